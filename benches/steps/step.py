"""One plain LoRA adapter against the fastest PEFT configuration: training step, peak memory, NF4 decode, and the GEMM alone.

r=16 on all linear layers. PEFT runs in float32, and in bfloat16 too if this CPU has instructions for it (or with --emulated). This
package runs in bfloat16, as ``from_pretrained`` loads most models, also with ``prepack=True`` or TSUGI_KPOOL_INT8=all, and in
float32 with matmul precision "high". On padded rows it gets ``packing=True, logits=False``, and PEFT gets one row
without padding, with logits only for its trained tokens. With --compile, every decoder layer and the loss are
also timed under ``torch.compile``, in each backend's fastest dtype. Loss and gradients are checked before anything is timed.
``ONEDNN_MAX_CPU_ISA=AVX2 ATEN_CPU_CAPABILITY=avx2 MKL_ENABLE_INSTRUCTIONS=AVX2`` limits all contenders to AVX2.
Peak memory is the weights plus the growth of the resident set during a step, so it includes native scratch memory.
"""

from __future__ import annotations

import argparse
import functools
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

import peft
import torch
import transformers
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from benches import measure
from benches.steps.compiled import compile_layers
from benches.turns import Turns
from tsugi_kpool import _native, ops, use_backend
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.cli.demo.passes import Passes, padded, padding_free
from tsugi_kpool.cli.peak_memory import peak_memory
from tsugi_kpool.cli.workload import packaged_text, read, silence_transformers

MODEL = "HuggingFaceTB/SmolLM2-135M"
#: 2 of the 16 layers of Llama-3.2-1B and the same share of its vocabulary, with random weights.
LLAMA_1B = dict(hidden_size=2048, intermediate_size=8192, num_attention_heads=32, num_key_value_heads=8)
LLAMA_1B |= dict(num_hidden_layers=2, vocab_size=128256 // 8, tie_word_embeddings=True)
#: Tokens in each padded row. The first third of a row is the prompt and has no labels.
LENGTHS = (192, 128, 96, 48)
WORKLOADS = ("full", "long", "short", "padded", "1b", "nf4")
#: The rows and tokens per row of the batches without padding, unless they are 2 and 256.
SHAPES = {"long": (1, 1024), "short": (4, 48)}
OPTIONAL = ("tsugi float32", "tsugi bfloat16 prepacked", "tsugi bfloat16 int8", "tsugi bfloat16 compiled")
#: Largest relative error of float32 results against PEFT's.
FLOAT32_TOLERANCE = 1e-2
#: The same for quantized models, whose input gradients use int8 in float32 too.
INT8_TOLERANCE = 5e-2


def tolerance(name: str, workload: str, peft_error: float) -> float:
    """Return the largest relative error that a contender may have against PEFT in float32.

    ``peft_error`` is the error of PEFT in bfloat16 on the same batch, which ranges from 1% to 24% for the gradients.
    """
    if "float32" in name:
        return INT8_TOLERANCE if workload == "nf4" else FLOAT32_TOLERANCE
    if "int8" in name:  # an int8 forward pass changes the activations, which gave up to 3.7 times PEFT's error
        return min(4 * peft_error + 0.015, 0.6)
    return 1.25 * peft_error + 0.015  # int8 input gradients add up to 0.013


def text_tokens(model: str = MODEL) -> Tensor:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    return torch.tensor(tokenizer(read(packaged_text("hamlet_gut.txt")))["input_ids"])


def batch_for(workload: str, tokens: Tensor) -> dict[str, Tensor]:
    if workload != "padded":
        count, length = SHAPES.get(workload, (2, 256))
        ids = tokens[2000 : 2000 + count * length].view(count, length)
        ids = ids % (LLAMA_1B["vocab_size"] if workload == "1b" else 2**31)
        return {"input_ids": ids, "labels": ids}
    ids = tokens[2000 : 2000 + len(LENGTHS) * LENGTHS[0]].view(len(LENGTHS), -1)
    positions, lengths = torch.arange(LENGTHS[0]), torch.tensor(LENGTHS)[:, None]
    labels = ids.masked_fill((positions >= lengths) | (positions < lengths // 3), -100)
    return {"input_ids": ids, "attention_mask": (positions < lengths).long(), "labels": labels}


def load(workload: str, dtype: torch.dtype, seed: int = 0) -> Any:
    torch.manual_seed(seed)
    auto: Any = transformers.AutoModelForCausalLM
    if workload == "1b":
        base = auto.from_config(transformers.LlamaConfig(**LLAMA_1B), dtype=torch.float32).to(dtype)  # type: ignore[arg-type]
    elif workload == "nf4":
        nf4 = dict(bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype)
        config = transformers.BitsAndBytesConfig(load_in_4bit=True, **nf4)
        base = auto.from_pretrained(MODEL, dtype=dtype, quantization_config=config, device_map="cpu")
    else:
        base = auto.from_pretrained(MODEL, dtype=dtype)
    base.config.use_cache = False
    torch.manual_seed(seed)
    return peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=16, target_modules="all-linear")).train()


@dataclass
class Contender:
    model: Any
    precision: str
    int8: str = quantized.INT8
    passes: Passes = padded

    @classmethod
    def named(cls, name: str, workload: str, seed: int = 0) -> Contender:
        """Build a contender from a name such as "peft float32 compiled" or "tsugi bfloat16 int8"."""
        backend, dtype, *options = name.split()
        model = load(workload, getattr(torch, dtype), seed)
        if backend == "tsugi":
            settings = {"packing": True, "logits": False} if workload == "padded" else {}
            use_backend(model, "tsugi", prepack="prepacked" in options, **settings)
        if "compiled" in options:
            compile_layers(model.get_base_model(), dynamic=False)
        precision = "high" if backend == "tsugi" else "highest"
        passes = padding_free if (backend, workload) == ("peft", "padded") else padded
        return cls(model, precision, "all" if "int8" in options else cls.int8, passes)

    def step(self, batch: dict[str, Tensor]) -> Tensor:
        torch.set_float32_matmul_precision(self.precision)
        self.model.zero_grad()
        with mock.patch.object(quantized, "INT8", self.int8):
            (loss,) = self.passes(self.model, batch)
            loss.backward()
        return loss.detach()

    @torch.no_grad()
    def decode(self, batch: dict[str, Tensor]) -> Tensor:
        torch.set_float32_matmul_precision(self.precision)
        return self.model(input_ids=batch["input_ids"][:1, :1]).logits

    def randomize_adapter(self) -> None:
        """Give every contender the same nonzero adapter."""
        generator = torch.Generator().manual_seed(1)
        for name, p in self.model.named_parameters():
            if p.requires_grad:
                p.data.normal_(0, 0.003 if "lora_B" in name else 0.02, generator=generator)

    def answer(self, batch: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Return the loss and the gradients of that adapter."""
        self.randomize_adapter()
        loss = self.step(batch)
        return loss, torch.cat([p.grad.flatten() for p in self.model.parameters() if p.requires_grad])

    def peak_mb(self, batch: dict[str, Tensor]) -> float | None:
        self.model.zero_grad()
        with peak_memory(self.model) as peak:
            self.step(batch)
        return peak.megabytes


def speedups(times: dict[str, list[float]]) -> dict[str, dict[str, Any]]:
    """Compare each contender with the fastest PEFT configuration that is eager, or compiled, like itself, and with all."""
    peers = sorted((name for name in times if name.startswith("peft")), key=lambda name: measure.median_ms(times[name]))
    rows = {}
    for name, own in times.items():
        alike = next(peer for peer in peers if ("compiled" in peer) == ("compiled" in name))
        rows[name] = {"ms": measure.median_ms(own), "speedup": measure.ratio(times[alike], own), "peer": alike}
        rows[name]["over_fastest"] = measure.ratio(times[peers[0]], own)
    return rows


def peft_bfloat16(workload: str, contenders: dict[str, Contender]) -> Contender:
    """Return the contender whose error sets the tolerance. It runs even where it is too slow to be timed."""
    return contenders.get("peft bfloat16") or Contender.named("peft bfloat16", workload)


class Float32Matmuls(TorchDispatchMode):
    """Sums bfloat16 matmuls in float32 and rounds once, as torch does. Its own emulation takes minutes for a step."""

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in (torch.ops.aten.mm.default, torch.ops.aten.addmm.default) and args[0].dtype is torch.bfloat16:
            return function(*(each.float() for each in args), **kwargs or {}).bfloat16()
        return function(*args, **kwargs or {})


def check_gradients(workload: str, contenders: dict[str, Contender], batch: dict[str, Tensor]) -> dict[str, float]:
    """Raise if a loss or a gradient is too far from PEFT's in float32. Return the relative errors of the gradients."""
    answers = {name: contender.answer(batch) for name, contender in contenders.items()}
    if "peft bfloat16" not in answers:
        peer = peft_bfloat16(workload, contenders)
        with Float32Matmuls():
            answers["peft bfloat16"] = peer.answer(batch)

    loss, gradient = answers["peft float32"]
    errors = {name: measure.relative_error(own_gradient, gradient) for name, (_, own_gradient) in answers.items()}
    for name, (own_loss, own_gradient) in answers.items():
        limit = tolerance(name, workload, errors["peft bfloat16"])
        measure.check(name, {"loss": own_loss}, {"loss": loss}, 1e-2)
        measure.check(name, {"gradient": own_gradient}, {"gradient": gradient}, limit)
    return errors


def check_decode(workload: str, contenders: dict[str, Contender], batch: dict[str, Tensor]) -> None:
    """Raise if the logits of one token are too far from PEFT's in float32."""
    peer = peft_bfloat16(workload, contenders)
    peer.randomize_adapter()
    logits = contenders["peft float32"].decode(batch)
    peft_error = measure.relative_error(peer.decode(batch), logits)

    for name, contender in contenders.items():
        limit = FLOAT32_TOLERANCE if "float32" in name else tolerance(name, workload, peft_error)
        measure.check(name, {"logits": contender.decode(batch)}, {"logits": logits}, limit)


def load_step(name: str, workload: str, batch: dict[str, Tensor]) -> Callable[[], Tensor]:
    contender = Contender.named(name, workload)
    contender.randomize_adapter()
    return functools.partial(contender.step, batch)


def steps(workload: str, names: list[str], tokens: Tensor, turns: Turns, seconds: float) -> Iterator[dict[str, Any]]:
    batch, contenders = batch_for(workload, tokens), {name: Contender.named(name, workload) for name in names}
    errors = check_gradients(workload, contenders, batch)

    times = turns.time({name: functools.partial(load_step, name, workload, batch) for name in names}, seconds)
    for name, row in speedups(times).items():
        extra = {"peak_mb": contenders[name].peak_mb(batch), "gradient_error": errors[name]}
        extra["peft_bfloat16_gradient_error"] = errors["peft bfloat16"]
        yield {"workload": workload, "contender": name, **row, **extra}
    if workload == "nf4":
        eager = [name for name in names if len(name.split()) == 2]
        check_decode(workload, {name: contenders[name] for name in eager}, batch)
        calls: dict[str, Any] = {name: functools.partial(contenders[name].decode, batch) for name in eager}
        for name, row in speedups(measure.time_interleaved(calls, seconds / 5)).items():
            yield {"workload": "nf4 decode", "contender": name, **row}


def gemm(seconds: float) -> Iterator[dict[str, Any]]:
    """Time the frozen matmul alone, 1024 x 2048 x 2048, against torch's in float32."""
    x, weight = torch.randn(1024, 2048), torch.randn(2048, 2048)
    torch.set_float32_matmul_precision("high")
    calls: dict[str, Any] = {"peft float32": lambda: x @ weight.T}
    for dtype in ("float32", "bfloat16"):
        a, b = x.to(getattr(torch, dtype)), weight.to(getattr(torch, dtype))
        calls[f"tsugi {dtype}"] = call = lambda a=a, b=b: ops.lora_linear(a, b, None, [b[:0]], [b[:, :0]], [0.0])
        measure.check(dtype, {"y": call()}, {"y": a.double() @ b.double().T}, 2e-4 if dtype == "float32" else 3e-3)
    for name, row in speedups(measure.time_interleaved(calls, seconds)).items():
        yield {"workload": "gemm", "contender": name, **row}


def rows(o: argparse.Namespace, turns: Turns) -> Iterator[dict[str, Any]]:
    names, tokens = ["peft float32", "tsugi bfloat16", "tsugi float32"], text_tokens()
    for workload in o.workloads:
        if workload == "gemm":
            yield from gemm(o.seconds / 5)
        else:
            native = o.emulated or _native.build_info()["torch_bfloat16_product_is_fast"]
            eager = names + ["peft bfloat16"] * bool(native)
            fastest = "peft bfloat16" if native and not o.emulated else "peft float32"
            compiled = [f"{name} compiled" for name in (fastest, "tsugi bfloat16") if o.compile]
            chosen = [*eager, "tsugi bfloat16 prepacked", "tsugi bfloat16 int8", *compiled]
            yield from steps(workload, [name for name in chosen if name not in o.without], tokens, turns, o.seconds)


def main(arguments: list[str] | None = None) -> None:
    parser = measure.make_parser("step", __doc__, seconds=20.0)
    parser.add_argument("--workloads", nargs="+", default=[*WORKLOADS, "gemm"], choices=[*WORKLOADS, "gemm"])
    parser.add_argument("--compile", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--without", nargs="+", default=[], choices=OPTIONAL, metavar="NAME", help="contenders to skip")
    parser.add_argument("--emulated", action="store_true", help="time PEFT in bfloat16 even if this CPU emulates it")
    o = parser.parse_args(arguments)
    silence_transformers()
    with warnings.catch_warnings(), Turns() as turns:
        warnings.simplefilter("ignore")  # of PEFT and bitsandbytes
        measure.write(o.json, {"rows": measure.print_rows(rows(o, turns))})
