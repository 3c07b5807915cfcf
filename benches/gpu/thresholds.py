"""Times a forward and a backward pass on both sides of each threshold at which the backend changes its path."""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from types import ModuleType
from unittest import mock

import torch
from peft import LoraConfig, PeftModel, get_peft_model

from benches.gpu import checkpoints
from benches.gpu.results import record
from benches.measure import relative_error
from support.nf4 import to_nf4
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import base_layer
from tsugi_kpool.backend.lora import linear
from tsugi_kpool.cli.bench.timing import time_in_turns

IS_TINY = "--tiny" in sys.argv
DEVICE = torch.device("cuda")
_NEVER = 1 << 62


def adapted(model: str, rank: int = 16, is_nf4: bool = False, adapter_dtype: torch.dtype = torch.float32) -> PeftModel:
    """Return four decoder layers of a model. The vocabulary is small, so that the head does not hide them."""
    base = checkpoints.build(model, IS_TINY, num_hidden_layers=4, vocab_size=512)
    if is_nf4:
        to_nf4(base, torch.bfloat16)
    lora = LoraConfig(r=rank, lora_alpha=rank, target_modules="all-linear", init_lora_weights=False)
    peft_model = get_peft_model(base, lora).train()
    for parameter in peft_model.parameters():
        if parameter.requires_grad:
            parameter.data = (0.1 * parameter.data).to(adapter_dtype)

    use_backend(peft_model, packing=True, logits=False)
    return peft_model


def pass_of(model: PeftModel, tokens: int) -> Callable[[], torch.Tensor]:
    """Return a function that runs a forward and a backward pass, and returns one of the gradients."""
    length = min(tokens, 8 if IS_TINY else 512)
    ids = torch.randint(3, 512, (1 if IS_TINY else tokens // length, length), device=DEVICE)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]

    def run() -> torch.Tensor:
        with torch.autocast("cuda", torch.bfloat16):
            loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        return torch.autograd.grad(loss, trained)[-1]

    return run


@torch.no_grad()
def next_logits(model: PeftModel, ids: torch.Tensor) -> torch.Tensor:
    with torch.autocast("cuda", torch.bfloat16):
        return model(input_ids=ids).logits


def compare(
    run: Callable[[], torch.Tensor], module: ModuleType, threshold: str, paths: Mapping[str, int], **case: object
) -> None:
    """``paths`` has the value of the threshold that forces each path."""

    def with_value(value: int) -> torch.Tensor:
        with mock.patch.object(module, threshold, value):
            return run()

    calls = {name: partial(with_value, value) for name, value in paths.items()}
    error = relative_error(*(call() for call in calls.values()))
    assert error < 0.1, f"the gradients on the two sides of {threshold} differ by {error:.1e} for {case}"

    milliseconds = {f"{name}_ms": round(time * 1e3, 2) for name, time in time_in_turns(calls, DEVICE).items()}
    record(threshold=threshold, **case, **milliseconds)


def short_layers(model: str) -> None:
    peft_model = adapted(model, adapter_dtype=torch.bfloat16)
    for tokens in (128, 1024, 4096):
        paths = {"kernels": 0, "matmuls": _NEVER}
        compare(pass_of(peft_model, tokens), linear, "_SHORT", paths, model=model, tokens=tokens)


def high_ranks(model: str) -> None:
    for rank in (16, 32, 64, 128, 256):
        peft_model = adapted(model, rank)
        for tokens in (512, 8192):
            paths = {"kernels": _NEVER, "matmuls": 0}
            compare(pass_of(peft_model, tokens), linear, "_MOST_RANK", paths, model=model, rank=rank, tokens=tokens)


def few_rows_of_nf4(model: str) -> None:
    peft_model = adapted(model, is_nf4=True)
    for tokens in (4, 32, 128, 512):
        paths = {"base_layer": 0, "bitsandbytes": _NEVER}
        compare(pass_of(peft_model, tokens), base_layer, "MIN_ROWS", paths, model=model, tokens=tokens)
        generate = partial(next_logits, peft_model, torch.randint(3, 512, (tokens, 1), device=DEVICE))
        compare(generate, base_layer, "MIN_ROWS", paths, model=model, tokens=tokens, is_inference=True)


def fixed_cost_of_a_pass(model: str) -> None:
    """A short pass takes the host's time. Express that as the tokens that the GPU could have computed meanwhile."""
    peft_model = adapted(model)
    many = 16384
    seconds = time_in_turns({"short": pass_of(peft_model, 64), "long": pass_of(peft_model, many)}, DEVICE)
    record(threshold="_GPU_PASS_TOKENS", model=model, tokens=round(many * seconds["short"] / seconds["long"]))


def main() -> None:
    for measure in (short_layers, high_ranks, few_rows_of_nf4, fixed_cost_of_a_pass):
        for model in ("1B",) if IS_TINY else ("1B", "8B"):
            measure(model)


if __name__ == "__main__":
    main()
