"""Runs what users run on a pretrained model, and checks what it learns."""

import argparse
import copy
import subprocess
import sys
from collections.abc import Callable
from functools import partial

import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor

import tsugi_kpool
from benches.gpu.results import record
from benches.gpu.workloads import PRETRAINED
from benches.steps.precision import draw_rows, share_kept
from benches.steps.small_model import text_tokens
from support.gguf_models import to_gguf
from support.manual import block_with
from tsugi_kpool import _native

#: The least share of PEFT's fall in held-out loss, and the fewest of the 30 facts.
_LEAST_KEPT = 0.99
_FEWEST_FACTS = 29
_ROW_TOKENS = 256
_BATCH_ROWS = 4


def launches() -> int:
    return sum(_native.launch_counts().values())


def counts_of(report: tsugi_kpool.BackendReport) -> dict[str, int]:
    print(report)
    return {"calls": report.fast_calls, "fallbacks": sum(report.fallback_calls.values()), "launches": launches()}


def record_checked(is_right: bool, failure: str, **row: object) -> None:
    record(**row, **{} if is_right else {"failure": failure})


def readme(model: str, _: bool) -> None:
    """README's first script, and ``check_backend`` on its model."""
    script = argparse.Namespace()
    exec(block_with("../README.md", "# the one line").replace(PRETRAINED, model), vars(script))
    counts = counts_of(script.report)

    check = tsugi_kpool.check_backend(script.model, script.collator(script.rows).to("cuda"))
    print(check)
    errors = {"gradient_difference": check.gradient_difference, "gradient_rounding": check.gradient_rounding}
    record_checked(check.agrees, "check_backend does not agree", script="README", **counts, **errors)


class ReadsReport(transformers.TrainerCallback):
    """``finetune`` does not return the backend's report. Calling ``use_backend`` again, with its options, gives one."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def on_train_end(self, *_: object, model: PeftModel, **__: object) -> None:
        self.counts = counts_of(tsugi_kpool.use_backend(model, packing=True, logits=False))


def train(weights: str, model: str, is_tiny: bool) -> None:
    """Teach the 30 facts of ``builtin:faq``, and merge into a GGUF file."""
    if weights == "GGUF":
        transformers.AutoModelForCausalLM.from_pretrained(model).save_pretrained("base")
        transformers.AutoTokenizer.from_pretrained(model).save_pretrained("base")
        model = "base.gguf"
        to_gguf("base", model, "Q8_0")

    config = tsugi_kpool.FinetuneConfig(
        model,
        "builtin:faq",
        f"faq-{weights.replace(' ', '-')}",
        load_in_4bit=weights == "NF4",
        max_steps=1 if is_tiny else None,
        merge=True,
    )
    callback = ReadsReport()
    result = tsugi_kpool.finetune(config, callbacks=[callback], verbose=True)

    assert result.merged and (result.merged / "model.gguf").is_file(), "there is no merged GGUF file"
    row = {"train": weights, "facts": result.reproduced, **callback.counts}
    record_checked(is_tiny or result.reproduced >= _FEWEST_FACTS, f"fewer than {_FEWEST_FACTS} facts", **row)


def demo(model: str, is_tiny: bool) -> None:
    """Run ``make demo``, which checks its own results."""
    options = ["--compact", "--steps", "6", "--pool-adapters", "4", "--device", "cuda", "--model", model]
    options += ["--quick", "--steps", "2", "--batch", "2", "--length", "16"] if is_tiny else []
    subprocess.run([sys.executable, "-m", "tsugi_kpool", "demo", *options], check=True)


def paired(model: str, is_tiny: bool) -> None:
    """Train the same adapter on Hamlet with PEFT and with the one line. PEFT scores both in float32."""
    tokens = text_tokens(model)
    length = 8 if is_tiny else _ROW_TOKENS
    rows = tokens[: len(tokens) // length * length].view(-1, length)[: 16 if is_tiny else None]
    is_held_out = torch.arange(len(rows)) % 8 == 5
    held_out = rows[is_held_out].cuda()
    training, _ = draw_rows(rows[~is_held_out], _BATCH_ROWS * (2 if is_tiny else 80), seed=0)

    torch.manual_seed(0)
    base = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.bfloat16, device_map="cuda")
    lora = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    of_peft = get_peft_model(base, lora)
    ours = copy.deepcopy(of_peft)
    before = _losses(of_peft, held_out)

    _fit(of_peft, training)
    with tsugi_kpool.use_backend(ours):
        _fit(ours, training)
    peft_fall, our_fall = (before - _losses(each, held_out) for each in (of_peft, ours))

    kept, error = share_kept(our_fall, peft_fall)
    row = {"paired": "Hamlet", "peft_fall": float(peft_fall.mean()), "kept": kept, "error": error}
    record_checked(is_tiny or kept >= _LEAST_KEPT, f"less than {_LEAST_KEPT:.0%} is kept", **row, launches=launches())


def _fit(model: PeftModel, rows: Tensor) -> None:
    arguments = transformers.TrainingArguments(
        "paired",
        num_train_epochs=1,
        per_device_train_batch_size=_BATCH_ROWS,
        learning_rate=3e-4,
        bf16=True,
        save_strategy="no",
        disable_tqdm=True,
    )
    transformers.Trainer(model, arguments, train_dataset=[{"input_ids": row, "labels": row} for row in rows]).train()


@torch.no_grad()
def _losses(model: PeftModel, rows: Tensor) -> Tensor:
    """The base model is called, because Trainer has wrapped the model's ``forward`` in autocast."""
    exact = copy.deepcopy(model.get_base_model()).float().eval()
    return torch.stack([exact(input_ids=row, labels=row).loss for row in rows.split(1)]).double()


JOBS: dict[str, Callable[[str, bool], None]] = {
    "readme": readme,
    "train-16-bits": partial(train, "16 bits"),
    "train-nf4": partial(train, "NF4"),
    "train-gguf": partial(train, "GGUF"),
    "demo": demo,
    "paired": paired,
}


def _tiny_copy(folder: str) -> str:
    """Save a model with random weights and the pretrained model's tokenizer."""
    sizes = dict(num_hidden_layers=1, hidden_size=64, intermediate_size=128, head_dim=32)
    config = transformers.AutoConfig.from_pretrained(PRETRAINED, **sizes, num_attention_heads=2, num_key_value_heads=1)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(PRETRAINED).save_pretrained(folder)
    return folder


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", choices=JOBS)
    parser.add_argument("--tiny", action="store_true")
    options = parser.parse_args()
    JOBS[options.job](_tiny_copy(f"tiny-{options.job}") if options.tiny else PRETRAINED, options.tiny)


if __name__ == "__main__":
    main()
