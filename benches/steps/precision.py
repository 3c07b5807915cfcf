"""What the int8 GEMM costs in held-out loss: paired training runs against PEFT in float32.

All runs of a seed start from the same adapters (r=16 on all linear layers) and see the same batches of Hamlet. This package runs once for
each setting of ``int8``, in bfloat16 or in float32 with the matmul precision "medium". Every trained adapter is evaluated by PEFT in
float32. "kept" is the run's fall in held-out loss divided by that of float32, and "error" is its standard error over the held-out rows.
"screened" is "backward" with ``logits=False``, and "trainer" is "auto" with it, which is what ``use_backend(model)`` does under ``Trainer``.
The task "preference" is DPO between a passage and a copy in which one late token is replaced.
In the task "recall", a passage states a code in its first quarter, and only the code is trained when it is asked for at the end.
With ``--device cuda``, this package runs on a GPU, with int8 in every layer whatever its size. On the stand-in
(``python -m support.stand_in 80 -m benches precision ...``), torch computes the arithmetic of the GPU's int8 kernels.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import peft
import torch
import transformers
from torch import Tensor

from benches import measure
from benches.steps import small_model
from support import stand_in
from support.stand_in import computing, int8_formulas
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import gpu_int8, quantized
from tsugi_kpool.backend.frozen.precision import SETTINGS
from tsugi_kpool.backend.rewrites.head import screening
from tsugi_kpool.cli.workload import silence_transformers
from tsugi_kpool.ops import int8_matmul

ROWS, TOKENS = 1, 128
#: One row in this many is held out, or more if that would be fewer than the second number.
HELD_OUT, MIN_HELD_OUT = 25, 6
#: The digits of a code.
CODE = 6
#: The token of a rejected passage that is replaced, and TRL's default beta.
REPLACED, BETA = -8, 0.1
#: The runs that return only their loss, and their settings.
WITHOUT_LOGITS = {"screened": "backward", "trainer": "auto"}


def load(options: argparse.Namespace, dtype: torch.dtype, seed: int, device: str = "cpu") -> Any:
    auto: Any = transformers.AutoModelForCausalLM
    settings: dict[str, Any] = {}
    if options.nf4:
        nf4 = dict(bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype)
        settings = dict(
            quantization_config=transformers.BitsAndBytesConfig(load_in_4bit=True, **nf4), device_map=device
        )
    base = auto.from_pretrained(options.model, dtype=dtype, **settings).to(device)
    base.config.use_cache = False
    for module in base.modules():
        if isinstance(module, torch.nn.Dropout):  # GPT-2's masks would differ between dtypes
            module.p = 0.0
    torch.manual_seed(seed)
    # Always in training mode: in evaluation mode bitsandbytes repacks its weights and computes in bfloat16.
    return peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")).train()


def split_text(options: argparse.Namespace) -> tuple[Tensor, Tensor]:
    """Return the training rows and the held-out rows."""
    tokens, length = small_model.text_tokens(options.model), options.tokens
    if options.task == "recall":
        return recall_rows(options, tokens, options.steps, 0), recall_rows(options, tokens, options.held_out or 32, 1)

    rows = tokens[: len(tokens) // length * length].view(-1, length)
    period = min(HELD_OUT, len(rows) // MIN_HELD_OUT)
    if period < 2:
        raise SystemExit(f"--tokens is {length}, but the text has only {len(rows)} such rows")
    is_held_out = torch.arange(len(rows)) % period == 5 % period
    return rows[~is_held_out], rows[is_held_out]


def recall_rows(options: argparse.Namespace, tokens: Tensor, count: int, seed: int) -> Tensor:
    """Return passages that end with their code. The question has other words than the statement."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    draw = random.Random(seed)

    def encode(text: str) -> list[int]:
        return tokenizer.encode(text, add_special_tokens=False)

    digits, question = [encode(str(digit))[-1] for digit in range(10)], encode("\n\nAnswer: ")
    rows = []
    for _ in range(count):
        code = draw.choices(digits, k=CODE)
        fact = [*encode(" The watchword is "), *code, *encode(". ")]
        start, at = draw.randrange(len(tokens) - options.tokens), draw.randrange(options.tokens // 4)
        passage = tokens[start : start + options.tokens - len(fact) - len(question) - CODE].tolist()
        rows.append([*passage[:at], *fact, *passage[at:], *question, *code])
    return torch.tensor(rows)


def text_loss(model: peft.PeftModel, rows: Tensor) -> Tensor:
    return model(input_ids=rows, labels=rows).loss


def preference_loss(model: peft.PeftModel, rows: Tensor) -> Tensor:
    """A row's first half is preferred, and its second half supplies the wrong token."""
    chosen, other = rows.chunk(2, 1)
    rejected = chosen.clone()
    rejected[:, REPLACED] = other[:, REPLACED]
    ids = torch.cat([chosen, rejected])

    def margins() -> Tensor:
        log_probs = model(input_ids=ids).logits[:, :-1].float().log_softmax(-1).gather(-1, ids[:, 1:, None])
        of_chosen, of_rejected = log_probs.sum((1, 2)).chunk(2)
        return of_chosen - of_rejected

    with torch.no_grad(), model.disable_adapter():
        reference = margins()
    return -torch.nn.functional.logsigmoid(BETA * (margins() - reference)).mean()


def recall_loss(model: peft.PeftModel, rows: Tensor) -> Tensor:
    labels = rows.masked_fill(torch.arange(rows.shape[1]) < rows.shape[1] - CODE, -100)
    return model(input_ids=rows, labels=labels).loss


LOSSES = {"text": text_loss, "preference": preference_loss, "recall": recall_loss}


def draw_rows(rows: Tensor, count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return ``count`` rows from shuffled epochs, and the rows that are not among them."""
    generator = torch.Generator().manual_seed(seed)
    epochs = [torch.randperm(len(rows), generator=generator) for _ in range(count // len(rows) + 1)]
    return rows[torch.cat(epochs)[:count]], rows[epochs[0][count:]]


def train(model: Any, rows: Tensor, options: argparse.Namespace) -> float:
    """Train with a linear schedule, and return the CPU seconds per step."""
    steps = options.steps
    parameters = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=options.lr, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda i: min(20 * (i + 1) / steps, 1 - i / steps))
    start = time.process_time()
    for batch in rows.split(ROWS):
        LOSSES[options.task](model, batch.to(model.device)).backward()
        torch.nn.utils.clip_grad_norm_(parameters, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return (time.process_time() - start) / steps


@torch.no_grad()
def evaluate(model: Any, rows: Tensor, task: str) -> Tensor:
    """Return the loss of each row."""
    return torch.stack([LOSSES[task](model, row) for row in rows.split(1)]).double()


def share_kept(fall: Tensor, exact_fall: Tensor) -> tuple[float, float]:
    """Return the ratio of the mean falls in the rows' losses, and its standard error."""
    share = fall.mean() / exact_fall.mean()
    residuals = (fall - share * exact_fall) / exact_fall.mean()
    return float(share), float(residuals.std() / len(residuals) ** 0.5)


def adapters_of(model: Any) -> dict[str, Tensor]:
    return {name: p.detach().clone() for name, p in model.named_parameters() if p.requires_grad}


@contextlib.contextmanager
def in_every_layer(device: str) -> Iterator[None]:
    """A GPU would leave rows as short as these to 16 bits."""
    with contextlib.ExitStack() as stack:
        if device == "cuda":
            stack.enter_context(mock.patch.object(gpu_int8, "method_for", lambda *_: int8_matmul.CUBLAS))
        if device == "cuda" and stand_in.is_loaded():
            stack.enter_context(int8_formulas.instead_of_kernels())
        yield


def runs(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    training, reserved = split_text(options)
    for seed in range(options.seeds):
        rows, unused = draw_rows(training, options.steps * ROWS, seed)
        held_out = torch.cat([reserved, unused])[: options.held_out or len(reserved)]

        exact = load(options, torch.float32, seed)
        initial = adapters_of(exact)
        before = evaluate(exact, held_out, options.task)
        seconds = train(exact, rows, options)
        best = evaluate(exact, held_out, options.task)
        losses = {"before": float(before.mean()), "loss": float(best.mean())}
        yield {"seed": seed, "run": "peft float32", **losses, "kept": 1.0, "step_s": seconds}

        for setting in options.int8:
            model = load(options, getattr(torch, options.dtype), seed, options.device)
            model.load_state_dict(initial, strict=False)
            int8 = WITHOUT_LOGITS.get(setting, setting)
            # A shared prefix would cancel before it is rounded.
            backend = "tsugi" if options.device == "cpu" else "auto"
            report = use_backend(model, backend, packing=False, logits=setting not in WITHOUT_LOGITS, int8=int8)
            torch.set_float32_matmul_precision("medium" if options.dtype == "float32" else "highest")
            with mock.patch.object(screening, "_MIN_ROWS", TOKENS - 1), in_every_layer(options.device):
                seconds = train(model, rows, options)
            torch.set_float32_matmul_precision("highest")
            exact.load_state_dict(adapters_of(model), strict=False)
            loss = evaluate(exact, held_out, options.task)
            kept, error = share_kept(before - loss, before - best)
            if options.device == "cuda" and setting == "trainer" and "with int8" not in str(report):
                raise SystemExit(f"no layer has used int8:\n{report}")
            chosen = "; ".join(map(": ".join, report.precisions))
            yield {
                "seed": seed,
                "run": f"int8 {setting}",
                "chosen": chosen,
                "loss": float(loss.mean()),
                "kept": kept,
                "error": error,
                "step_s": seconds,
            }


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches precision", description=__doc__)
    parser.add_argument("--model", default=small_model.MODEL, help="a causal language model (default: %(default)s)")
    parser.add_argument("--task", choices=LOSSES, default="text", help="default: %(default)s")
    parser.add_argument("--nf4", action="store_true", help="quantize the base model, also for the float32 run")
    parser.add_argument("--dtype", choices=["bfloat16", "float32"], default="bfloat16", help="default: %(default)s")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu", help="default: %(default)s")
    parser.add_argument("--tokens", type=int, default=TOKENS, help="tokens in a row (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=300, help="steps per run (default: %(default)s)")
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds (default: %(default)s)")
    parser.add_argument(
        "--held-out",
        type=int,
        help=f"the most rows to evaluate: one in {HELD_OUT} (default), and then those that a short run does not reach",
    )
    parser.add_argument("--lr", type=float, default=3e-4, help="peak learning rate (default: %(default)s)")
    settings = [*SETTINGS, *WITHOUT_LOGITS]
    parser.add_argument(
        "--int8", nargs="+", choices=settings, default=["auto", "trainer"], help="default: auto trainer"
    )
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    if options.device == "cpu" and not quantized.INT8_KERNELS.get(getattr(torch, options.dtype)):
        parser.error(f"this CPU does not use the int8 GEMM for {options.dtype}; TSUGI_CPU_PRODUCT=own forces it")
    if stand_in.is_loaded():
        computing.start()
    silence_transformers()
    rows = measure.print_rows(runs(options))
    names = [f"int8 {setting}" for setting in options.int8]
    kept = {name: statistics.mean(row["kept"] for row in rows if row["run"] == name) for name in names}
    print("mean share of the fall in held-out loss:", ", ".join(f"{name} {share:.1%}" for name, share in kept.items()))
    fields = "model", "task", "nf4", "dtype", "device", "tokens", "steps", "lr", "held_out"
    described = {name: getattr(options, name) for name in fields}
    measure.write(options.json, {**described, "kept": kept, "rows": rows})
