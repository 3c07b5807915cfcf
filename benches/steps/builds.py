"""A padded step and a pass of TRL on the installed build, native or pure Python, against eager PEFT in float32.

The model is SmolLM2-135M-Instruct in bfloat16, as it loads. The padded step has ``packing=True, logits=False``, and TRL
has the manual's settings and 8 rows of ``builtin:faq``. In both, PEFT gets one padding-free row. For the Windows wheel,
run ``python -m tools.windows.wine -m benches builds --cases padded``.
"""

import argparse
import csv
import functools
import sys
import tempfile
import time
from collections.abc import Callable
from importlib import resources
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import measure
from benches.steps.families import time_rounds
from tsugi_kpool import ops, use_backend
from tsugi_kpool.cli.demo.passes import padding_free
from tsugi_kpool.cli.workload import silence_transformers

_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
#: The rounding of bfloat16 moves this model's gradient by up to a quarter, in PEFT too.
_GRADIENT_LIMIT = 0.35
Loss = Callable[[], Tensor]


def padded_loss(model: PeftModel, is_ours: bool) -> Loss:
    ids = torch.randint(100, 20000, (4, 96), generator=torch.Generator().manual_seed(0))
    mask = torch.arange(96) < torch.tensor([[96], [66], [44], [28]])
    batch = {"input_ids": ids, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100)}
    if not is_ours:
        return lambda: next(padding_free(model, batch))

    use_backend(model, packing=True, logits=False)
    return lambda: model(**batch).loss


def trl_loss(model: PeftModel, is_ours: bool) -> Loss:
    from datasets import Dataset
    from trl.trainer.sft_config import SFTConfig
    from trl.trainer.sft_trainer import SFTTrainer

    lines = (resources.files("tsugi_kpool.data") / "faq.csv").read_text(encoding="utf-8").splitlines()
    chats = [
        [{"role": "user", "content": row["question"]}, {"role": "assistant", "content": row["answer"]}]
        for row in csv.DictReader(lines[:9])
    ]
    with tempfile.TemporaryDirectory() as folder:
        config = SFTConfig(
            folder, use_cpu=True, bf16=False, gradient_checkpointing=False, padding_free=not is_ours, max_length=None
        )
        trainer = SFTTrainer(
            model,
            config,
            train_dataset=Dataset.from_dict({"messages": chats}),
            processing_class=AutoTokenizer.from_pretrained(model.name_or_path),
        )
    if is_ours:
        use_backend(model)
    batch = trainer.data_collator([*trainer.train_dataset])
    return lambda: trainer.compute_loss(model, dict(batch))


_CASES = {"padded": padded_loss, "TRL": trl_loss}


def seconds(loss: Loss) -> float:
    start = time.perf_counter()
    loss().backward()
    return time.perf_counter() - start


def compare(case: str, name: str, rounds: int) -> dict[str, object]:
    timers, answers = {}, {}
    for who, dtype in (("PEFT", torch.float32), ("ours", torch.bfloat16)):
        base = AutoModelForCausalLM.from_pretrained(name, dtype=dtype)
        torch.manual_seed(0)
        model = get_peft_model(base, LoraConfig(r=16, target_modules="all-linear")).train()
        timers[who] = functools.partial(seconds, _CASES[case](model, who == "ours"))
        timers[who]()
        answers[who] = {
            "gradient": torch.cat([each.grad.flatten() for each in model.parameters() if each.requires_grad])
        }

    measure.check(case, answers["ours"], answers["PEFT"], _GRADIENT_LIMIT)
    times = time_rounds(timers, rounds)
    return {"case": case, "speedup": measure.ratio(times["PEFT"], times["ours"])}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches builds", description=__doc__)
    parser.add_argument("--cases", nargs="+", default=[*_CASES], choices=_CASES)
    parser.add_argument("--model", default=_MODEL, help="a name or a folder")
    parser.add_argument("--rounds", type=int, default=7, help="timed steps of each contender (default: 7)")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    silence_transformers()

    rows = measure.print_rows(compare(case, options.model, options.rounds) for case in options.cases)
    measure.write(options.json, {"system": sys.platform, "native": ops.available(), "cases": rows})
