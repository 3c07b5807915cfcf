"""Times training steps of whole models: eager and compiled, PEFT and our backend, with and without Liger-Kernel."""

from __future__ import annotations

import copy
import importlib.util
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from benches.device.clock import Clock, ratios
from benches.device.layers import R
from benches.steps import models
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import share_weights

#: Four layers of Llama-3-8B: large enough for the device not to wait for Python.
LARGE = dict(hidden_size=4096, intermediate_size=14336, num_hidden_layers=4, num_attention_heads=32, head_dim=128)
LARGE |= dict(num_key_value_heads=8, vocab_size=128256)
SMALL = dict(hidden_size=64, intermediate_size=96)


def llama(device: torch.device, tiny: bool) -> Any:
    with device:
        model = models.base("Llama", torch.bfloat16, **(SMALL if tiny else LARGE))
    model.config.use_cache = False
    return model


def loss_of(model: nn.Module, ids: Tensor) -> Tensor:
    """Match ``Trainer`` with ``bf16=True``: float32 adapters and a bfloat16 base model, under autocast."""
    with torch.autocast(ids.device.type, torch.bfloat16):
        return model(input_ids=ids, labels=ids).loss


def step(model: nn.Module, ids: Tensor) -> None:
    model.zero_grad(set_to_none=True)
    loss_of(model, ids).backward()


def whole_models(clock: Clock, tiny: bool) -> Iterator[dict[str, Any]]:
    """Time a Llama training step: eager relative to the frozen model, compiled relative to PEFT. Then repeat with
    Liger-Kernel's norms, RoPE, SwiGLU and loss."""
    plain = llama(clock.device, tiny)
    ids = models.inputs(plain, 16 if tiny else 8192)["input_ids"].to(clock.device)
    theirs = models.adapted(share_weights(plain), "K = 1", R)
    ours = share_weights(theirs)
    use_backend(ours, "tsugi")
    models.check(models.Contender(ours, {"input_ids": ids}), models.Contender(theirs, {"input_ids": ids}))
    frozen = models.frozen(plain, {}).model
    yield from _rows(clock, "transformers' layers", {"frozen": frozen, "peft": theirs, "ours": ours}, ids)
    if not clock.cuda or importlib.util.find_spec("liger_kernel") is None:
        yield {
            "with": "Liger-Kernel's",
            "skipped": "it needs a GPU" if not clock.cuda else "liger-kernel is not installed",
        }
        return
    from liger_kernel.transformers import apply_liger_kernel_to_llama  # type: ignore[import-not-found]

    for model in (frozen, theirs.get_base_model(), ours.get_base_model()):  # type: ignore[operator]
        apply_liger_kernel_to_llama(model=model)
    yield from _rows(clock, "Liger-Kernel's", {"frozen": frozen, "peft": theirs, "ours": ours}, ids)


def _rows(clock: Clock, what: str, contenders: dict[str, nn.Module], ids: Tensor) -> Iterator[dict[str, Any]]:
    for mode in ("eager", "compiled"):
        calls: dict[str, Callable[[], object]] = {}
        for name, model in contenders.items():
            if mode == "compiled":
                if name == "frozen":  # compiling takes a minute
                    continue
                torch.compiler.reset()
                model = torch.compile(model, backend="inductor" if clock.cuda else "eager")  # type: ignore[assignment]
            calls[name] = lambda m=model: step(m, ids)  # type: ignore[misc]
        times = clock.in_turns(f"a Llama with {what}, {mode}", calls)
        row = {"with": what, "mode": mode, "tokens_s": ids.numel() / times["ours"].step}
        row |= ratios(times, "frozen" if mode == "eager" else "peft")
        if clock.cuda:
            row |= {f"peak_mb_{name}": peak(calls[name]) / 1e6 for name in times}
        yield row


def peak(call: Callable[[], object]) -> int:
    """Return the peak additional memory of a step, in bytes."""
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    call()
    return torch.cuda.max_memory_allocated() - before


def families(clock: Clock, tiny: bool) -> Iterator[dict[str, Any]]:
    """Time multiple adapters, DoRA and MoE in eager mode."""
    tokens, sizes = (16, SMALL) if tiny else (4096, dict(hidden_size=2048, intermediate_size=8192, num_hidden_layers=4))
    for family, variant in (("Llama", "K = 2"), ("Llama", "DoRA"), ("Qwen3-MoE", "K = 1")):
        with clock.device:
            plain = models.base(family, torch.bfloat16, **sizes)
        plain.config.use_cache = False
        arguments = {name: value.to(clock.device) for name, value in models.inputs(plain, tokens).items()}
        theirs = models.adapted(share_weights(plain), variant, R)
        ours = models.Contender(share_weights(theirs), arguments)
        contenders = {
            "frozen": models.frozen(plain, arguments),
            "peft": models.Contender(theirs, arguments),
            "ours": ours,
        }
        use_backend(ours.model, "tsugi")
        models.check(ours, contenders["peft"])
        times = clock.in_turns(f"{family}, {variant}", {name: one.step for name, one in contenders.items()})
        yield {"model": f"{family}, {variant}", **ratios(times)}


def curves(clock: Clock, tiny: bool) -> dict[str, Any]:
    """Overfit a small Llama on one batch with PEFT and with our backend. The loss curves must match."""
    plain = llama(clock.device, tiny=True)
    ids = models.inputs(plain, 256)["input_ids"].to(clock.device)
    theirs = models.adapted(plain, "K = 1", R)
    contenders = {"peft": theirs, "ours": copy.deepcopy(theirs)}
    use_backend(contenders["ours"], "tsugi")
    found: dict[str, Any] = {}
    for name, model in contenders.items():
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3)
        losses = []
        for _ in range(5 if tiny else 200):
            optimizer.zero_grad()
            loss = loss_of(model, ids)
            loss.backward()
            optimizer.step()
            losses.append(loss.detach())
        found[name] = torch.stack(losses).tolist()
    begin, end = found["peft"][0], found["peft"][-1]
    off = max(abs(a - b) for a, b in zip(found["ours"], found["peft"], strict=True))
    if not (end < begin and off < 0.1 * begin):
        raise AssertionError(f"PEFT's loss went from {begin:.3f} to {end:.3f}; ours differed by up to {off:.3f}")
    return found
