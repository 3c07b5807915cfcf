"""Times a LoRA linear layer, forward and backward, relative to the frozen layer: ours, PEFT and optimized eager PyTorch."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from benches.device.clock import Clock, ratios
from benches.kernels import layer
from tsugi_kpool import ops
from tsugi_kpool.backend.lora import matmuls

#: Llama-3-8B: name, in-features, out-features, count per decoder layer.
LLAMA = [("q,o", 4096, 4096, 2), ("k,v", 4096, 1024, 2), ("gate,up", 4096, 14336, 2), ("down", 14336, 4096, 1)]
TINY = [("q,o", 64, 64, 2), ("k,v", 64, 16, 2), ("gate,up", 64, 224, 2), ("down", 224, 64, 1)]
R = 16


class InPlace(torch.autograd.Function):
    """The best eager PyTorch baseline: stacked adapters, with every matmul accumulating in place."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, a: Tensor, b: Tensor) -> Tensor:
        h = x @ a.t()
        y = torch.mm(x, weight.t())
        y.addmm_(h, b.t())
        ctx.save_for_backward(x, weight, a, b, h)
        return y

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, a, b, h = ctx.saved_tensors
        dh = dy @ b
        dx = torch.mm(dy, weight)
        dx.addmm_(dh, a)
        return dx, None, dh.t() @ x, dy.t() @ h


class Layer(layer.Layer):
    """A layer with additional implementations to compare."""

    def by_torch(self, x: Tensor) -> Tensor:
        """Use the PyTorch fallback, to find the size up to which it is faster."""
        return matmuls.lora_linear(x, self.frozen.weight, self.frozen.bias, [(self.A, self.B, self.scaling, 0.0)])

    def behind(self, x: Tensor) -> Tensor:
        """Add only the LoRA delta, as for a quantized layer whose base matmul runs in another library."""
        return ops.lora_delta(self.frozen(x), x, self.A, self.B, self.scaling)

    def in_place(self, x: Tensor) -> Tensor:
        b = torch.cat([b * s for b, s in zip(self.B, self.scaling)], dim=1)
        return InPlace.apply(x, self.frozen.weight, torch.cat(self.A), b)


def layer_table(clock: Clock, shapes: list, tokens: int, adapters: list[int]) -> Iterator[dict[str, Any]]:
    """Time all linears of a block for each K and dropout, forward and backward, relative to the frozen layers."""
    warnings.filterwarnings("ignore", message=".*adapter.*")
    for k in adapters:
        for p in (0.0, 0.1):
            totals: dict[str, float] = {}
            parts = {}
            for name, inputs, outputs, count in shapes:
                layer = Layer(tokens, inputs, outputs, k, p, torch.bfloat16, str(clock.device))
                calls = {
                    "frozen": lambda: layer.step(layer.frozen),
                    "ours": lambda: layer.step(layer.ours),
                    "peft": lambda: layer.step(layer.peft),
                }
                checks = {}
                if p == 0:
                    calls["in_place"] = lambda: layer.step(layer.in_place)
                    checks = {name: lambda n=name: layer.check(getattr(layer, n), n) for name in ("ours", "in_place")}
                    if clock.cuda and k == 2:
                        torch.compiler.reset()
                        forward = torch.compile(layer.peft)
                        calls["peft_compiled"] = lambda: layer.step(forward)
                times = clock.in_turns(f"{name}, K = {k}, dropout {p}", calls, checks)
                parts[name] = ratios(times)
                for contender, one in times.items():
                    totals[contender] = totals.get(contender, 0.0) + count * one.step
            complete = {c: t for c, t in totals.items() if all(c in part or c == "frozen" for part in parts.values())}
            row = {"K": k, "dropout": p, "frozen_us": totals["frozen"] * 1e6}
            yield row | {c: t / totals["frozen"] for c, t in complete.items() if c != "frozen"} | {"shapes": parts}


def variant_table(clock: Clock, tiny: bool) -> Iterator[dict[str, Any]]:
    """Time one linear across dtypes, ranks and row counts, forward and backward, relative to the frozen layer."""
    inputs, outputs, many = (64, 96, 32) if tiny else (4096, 4096, 8192)
    low, half, wide = torch.bfloat16, torch.float16, torch.float32
    variants = [  # what, rows, K, r, dtype, adapters' dtype, autocast
        ("float32 adapters", many, 2, R, low, wide, False),
        ("float32 adapters, autocast", many, 2, R, low, wide, True),
        ("float16", many, 2, R, half, half, False),
        ("r = 128", many, 1, 8 if tiny else 128, low, low, False),
        ("K = 8", many, 8, R, low, low, False),
        *((f"{rows} rows", rows, 2, R, low, low, False) for rows in ((1, 3) if tiny else (1, 128, 1024))),
        # Finds the row count at which the kernels beat the PyTorch fallback for one adapter (linear._SHORT).
        *((f"{rows} rows, one adapter", rows, 1, R, low, low, False) for rows in ((3,) if tiny else (128, 1024, 4096))),
        ("a bias", many, 2, R, low, low, False),
        ("lora_delta", many, 2, R, low, low, False),
    ]
    for what, tokens, k, r, dtype, adapter_dtype, autocast in variants:
        layer = Layer(
            tokens, inputs, outputs, k, 0.0, dtype, str(clock.device), r, adapter_dtype, bias=what == "a bias"
        )
        forwards: dict[str, Any] = {
            "frozen": layer.frozen,
            "ours": layer.behind if what == "lora_delta" else layer.ours,
            "peft": layer.peft,
        }
        if "one adapter" in what:
            forwards["torch"] = layer.by_torch
        with torch.autocast(clock.device.type, dtype, enabled=autocast):
            steps = {name: lambda f=f: layer.step(f) for name, f in forwards.items()}
            checked = {name: f for name, f in forwards.items() if name in ("ours", "torch")}
            checks = {name: lambda f=f, n=name: layer.check(f, n) for name, f in checked.items()}
            times = clock.in_turns(what, steps, checks)
        yield {"what": what, **ratios(times)}
