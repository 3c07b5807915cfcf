"""How much this CPU's integer GEMMs round: in one layer, and in the log-probabilities of SmolLM2-135M.

The layers have random weights and normally distributed inputs in float32, so that no 16-bit result hides the error.
``TSUGI_CPU_PRODUCT=own`` selects the integer GEMMs on a CPU that would use torch's matmuls.
"""

import argparse
import copy
from collections.abc import Iterator
from pathlib import Path

import peft
import torch
from torch import Tensor, nn

from benches import measure
from benches.steps import small_model
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import silence_transformers

FEATURES = 1024
TOKENS = 256
#: The tokens of a row, which are too few for the int16 GEMM unless the row is in a batch.
ROW_TOKENS = 16

Row = dict[str, str | float]


def accelerated(layer: nn.Module) -> nn.Module:
    """Return the layer on the fused operators. Its adapter is zero, so that only the frozen matmul is measured."""
    model = nn.Sequential(layer, nn.Linear(FEATURES, 1))  # the last layer counts as the head, which never uses int8
    peft.inject_adapter_in_model(peft.LoraConfig(r=16, target_modules=["0"]), model)
    use_backend(model, "tsugi", int8="backward")
    return model[0]


def both_passes(layer: nn.Module, x: Tensor, grad: Tensor) -> tuple[Tensor, Tensor]:
    """Return the output and the input gradient."""
    x = x.detach().requires_grad_()
    y = layer(x)
    (dx,) = torch.autograd.grad(y, x, grad)
    return y.detach(), dx


def matmul_errors() -> Iterator[Row]:
    """Compare a layer with float64, under each of torch's matmul precisions."""
    x, grad = torch.randn(2, TOKENS, FEATURES)
    layer = nn.Linear(FEATURES, FEATURES, bias=False)
    nn.init.normal_(layer.weight)
    exact_y, exact_dx = both_passes(copy.deepcopy(layer).double(), x.double(), grad.double())

    ours = accelerated(layer)
    for precision in ("medium", "high", "highest"):  # ends with torch's default
        torch.set_float32_matmul_precision(precision)
        y, dx = both_passes(ours, x, grad)
        yield {
            "comparison": f"{precision} precision over float64",
            "output_error": measure.relative_error(y, exact_y),
            "gradient_error": measure.relative_error(dx, exact_dx),
        }


@torch.no_grad()
def llm_int8_difference() -> Row:
    """Compare an int8 layer in eval mode with bitsandbytes, which also quantizes its input."""
    import bitsandbytes

    x = torch.randn(TOKENS, FEATURES)
    layer = bitsandbytes.nn.Linear8bitLt(FEATURES, FEATURES, has_fp16_weights=False).to("cpu")
    theirs = layer.eval()(x)
    ours = accelerated(layer).eval()(x)
    return {"comparison": "int8 weights over LLM.int8()", "output_error": measure.relative_error(ours, theirs)}


@torch.no_grad()
def log_probs(model: nn.Module, ids: Tensor) -> Tensor:
    logits = model(input_ids=ids).logits[:, :-1].float()
    return logits.log_softmax(-1).gather(-1, ids[:, 1:, None])


def describe_shifts(comparison: str, found: Tensor, wanted: Tensor) -> Row:
    shifts = (found - wanted).abs()
    return {
        "comparison": comparison,
        "tokens": shifts.numel(),
        "mean_shift": shifts.mean().item(),
        "largest_shift": shifts.max().item(),
    }


def log_prob_shifts(rows: int) -> Iterator[Row]:
    """Score short rows of a play in bfloat16, as one batch and one at a time. PEFT in float32 gives the scale."""
    ids = small_model.text_tokens().unfold(0, ROW_TOKENS, ROW_TOKENS)[:rows]
    exact = log_probs(small_model.load(torch.float32).eval(), ids)
    model = small_model.load(torch.bfloat16).eval()
    yield describe_shifts("PEFT, bfloat16 over float32", log_probs(model, ids), exact)

    use_backend(model, "tsugi")
    batched = log_probs(model, ids)
    alone = torch.cat([log_probs(model, row) for row in ids.split(1)])
    yield describe_shifts("use_backend, bfloat16 over float32", batched, exact)
    yield describe_shifts("use_backend, batched over alone", batched, alone)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches rounding", description=__doc__)
    parser.add_argument("--rows", type=int, default=64, help=f"scored rows, each of {ROW_TOKENS} tokens")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    if options.rows < 2:
        parser.error(f"--rows must be at least 2, not {options.rows}")

    silence_transformers()
    torch.manual_seed(0)
    rows = [*matmul_errors(), llm_int8_difference(), *log_prob_shifts(options.rows)]
    measure.write(options.json, {"rounding": measure.print_rows(rows)})
