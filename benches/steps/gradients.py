"""The error of a new adapter's gradient on pretrained models, with this package's attention and with torch's.

The adapter has rank 16 on all linear layers, and a batch is one row of Hamlet. Errors are against PEFT in float32,
and are averaged over the rows that make up 1,024 tokens. The loss is scaled, as a GradScaler would for float16.
Both attentions run under ``use_backend(model, int8="off")``. "int8" is the error in bfloat16 with int8 input gradients.
The exit status is 1 if this package's error exceeds 1.5 times that with torch's attention, plus 0.5%.
"""

import argparse
import contextlib
import copy
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import peft
import torch
import transformers
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from benches import measure
from benches.steps.small_model import text_tokens
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import silence_transformers

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}
#: From this length on, torch's attention needs checkpointing. The models that have such rows have no dropout.
_LONG = 2048
_AVERAGED_TOKENS = 1024
_LOSS_SCALE = 1024.0
Batch = dict[str, Tensor]
Result = dict[str, float]


class Model(NamedTuple):
    repository: str
    auto_class: Any
    lengths: tuple[int, ...]


_CAUSAL, _MASKED = transformers.AutoModelForCausalLM, transformers.AutoModelForMaskedLM
MODELS = {
    "Pythia-160M": Model("EleutherAI/pythia-160m", _CAUSAL, (256, 2048)),
    "GPT-2": Model("openai-community/gpt2", _CAUSAL, (256, 1024)),
    "SmolLM2-135M": Model("HuggingFaceTB/SmolLM2-135M", _CAUSAL, (256, 4096)),
    "Granite 3.1 1B-A400M": Model("ibm-granite/granite-3.1-1b-a400m-instruct", _CAUSAL, (512,)),
    "BERT": Model("google-bert/bert-base-uncased", _MASKED, (512,)),
    "RoBERTa": Model("FacebookAI/roberta-base", _MASKED, (512,)),
    "Flan-T5-small": Model("google/flan-t5-small", transformers.AutoModelForSeq2SeqLM, (512,)),
}


def batch_of(model: Model, tokens: Tensor, length: int) -> Batch:
    """An encoder predicts every seventh token, and an encoder-decoder the text that follows."""
    ids, following = tokens[None, : 2 * length].split(length, dim=1)
    if model.auto_class is _CAUSAL:
        return {"input_ids": ids, "labels": ids}
    if model.auto_class is not _MASKED:
        return {"input_ids": ids, "labels": following}

    mask_token = transformers.AutoTokenizer.from_pretrained(model.repository).mask_token_id
    is_masked = torch.arange(length) % 7 == 3
    return {"input_ids": ids.masked_fill(is_masked, mask_token), "labels": ids.masked_fill(~is_masked, -100)}


def adapted(model: Model, dtype: torch.dtype, length: int) -> peft.PeftModel:
    base = model.auto_class.from_pretrained(model.repository, dtype=dtype)
    base.config.use_cache = False
    if length >= _LONG:
        base.gradient_checkpointing_enable({"use_reentrant": False})

    torch.manual_seed(0)
    return peft.get_peft_model(base, peft.LoraConfig(r=16, target_modules="all-linear")).train(length >= _LONG)


def gradient(model: peft.PeftModel, batch: Batch) -> Tensor:
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    parts = torch.autograd.grad(_LOSS_SCALE * model(**batch).loss, trained, materialize_grads=True)
    return torch.cat([part.flatten() for part in parts])


@contextlib.contextmanager
def high_precision() -> Iterator[None]:
    torch.set_float32_matmul_precision("high")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision("highest")


def run(name: str, length: int) -> Result:
    tokens = text_tokens(MODELS[name].repository)
    starts = range(0, _AVERAGED_TOKENS, length)
    batches = [batch_of(MODELS[name], tokens[start:], length) for start in starts]

    model = adapted(MODELS[name], torch.float32, length)
    wanted = [gradient(model, batch) for batch in batches]
    adapter = copy.deepcopy(peft.get_peft_model_state_dict(model))

    def mean_error(model: peft.PeftModel) -> float:
        found = (gradient(model, batch) for batch in batches)
        return statistics.fmean(map(measure.relative_error, found, wanted))

    errors = {}
    for dtype_name, dtype in DTYPES.items():
        model = adapted(MODELS[name], dtype, length)
        peft.set_peft_model_state_dict(model, adapter)  # PEFT would round a new one to the model's dtype
        with high_precision(), use_backend(model, int8="off"):
            errors[dtype_name] = mean_error(model)
            with sdpa_kernel(SDPBackend.MATH):
                errors[f"{dtype_name}, torch"] = mean_error(model)
        if dtype is torch.bfloat16:
            with use_backend(model, int8="backward"):
                errors["int8"] = mean_error(model)
    return errors


def is_within_bound(result: Result) -> bool:
    return all(result[dtype] <= 1.5 * result[f"{dtype}, torch"] + 0.005 for dtype in DTYPES)


def percent(error: float) -> str:
    if error < 0.01:
        return f"{error:.2%}"
    return f"{error:.1%}" if error < 0.2 else f"{error:.0%}"


def table(rows: list[list[Any]]) -> str:
    lines = ['| Model | Tokens | float32 under `"high"` | bfloat16 | float16 | bfloat16 with int8 |']
    lines += ["| --- | ---: | ---: | ---: | ---: | ---: |"]
    for name, length, result in rows:
        cells = [f"{percent(result[dtype])} ({percent(result[f'{dtype}, torch'])})" for dtype in DTYPES]
        lines += [f"| {name} | {length:,} | {' | '.join(cells)} | {percent(result['int8'])} |"]
    return "\n".join(lines) + "\n"


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches gradients", description=__doc__)
    parser.add_argument("--models", nargs="+", default=list(MODELS), choices=list(MODELS), metavar="MODEL")
    parser.add_argument("--tokens", type=int, nargs="+", help="the lengths of the row (default: those of the manual)")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)

    silence_transformers()
    jobs = [(name, length) for name in options.models for length in options.tokens or MODELS[name].lengths]
    rows = measure.run_missing(options.json, jobs, run)
    print(table(rows), end="")
    return int(not all(is_within_bound(result) for *_, result in rows))
