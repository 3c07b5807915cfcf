"""What showing the rewrites to be equal costs: the probes of the first step, and the checks of each later one.

It trains SmolLM2-135M with ``packing=True, logits=False`` on two padded rows. The checks are everything that decides
about a pass, including the layout of its batch.
"""

import argparse
import contextlib
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import peft
import torch
import transformers
from torch import Tensor, nn

from benches import measure
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.rewrites import model, passes, planning
from tsugi_kpool.cli.workload import silence_transformers

MODEL = "HuggingFaceTB/SmolLM2-135M"
CHECKS = [(passes, "decide_backbone"), (planning.Planner, "plan"), (model, "refuse_head")]


def timed_step(adapted: nn.Module, batch: dict[str, Tensor]) -> tuple[float, float]:
    """Return the seconds of a step, and those of its checks and probes."""
    checks: list[float] = []

    def timed(function: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object) -> object:
            start = time.perf_counter()
            result = function(*args)
            checks.append(time.perf_counter() - start)
            return result

        return call

    with contextlib.ExitStack() as patches:
        for module, name in CHECKS:
            patches.enter_context(mock.patch.object(module, name, timed(getattr(module, name))))
        start = time.perf_counter()
        adapted(**batch).loss.backward()
        return time.perf_counter() - start, sum(checks)


def costs(lengths: list[int], steps: int) -> Iterator[dict[str, float]]:
    for length in lengths:
        base = transformers.AutoModelForCausalLM.from_pretrained(MODEL)
        adapted = peft.get_peft_model(base, peft.LoraConfig(r=16, target_modules="all-linear")).train()
        report = use_backend(adapted, packing=True, logits=False)
        ids = torch.randint(base.config.vocab_size, (2, length))
        mask = torch.arange(length) < torch.tensor([[length], [length * 3 // 4]])
        batch = {"input_ids": ids, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100)}

        (_, probes), *later = (timed_step(adapted, batch) for _ in range(1 + steps))
        refused = [reason for reason in report.rewrites.values() if reason and "too small" not in reason]
        assert report.packed_share < 1 and not refused, report
        if length == min(lengths):  # PEFT's bfloat16 is slow on most CPUs
            assert check_backend(adapted, batch).agrees

        step, checks = (statistics.median(each) for each in zip(*later))
        yield {
            "tokens": 2 * length,
            "step_s": step,
            "probes_in_steps": probes / step,
            "checks_percent": 100 * checks / step,
        }


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches probe", description=__doc__)
    parser.add_argument("--lengths", type=int, nargs="+", default=[16, 256], help="tokens of the longer row")
    parser.add_argument("--steps", type=int, default=5, help="timed steps after the first")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    silence_transformers()
    measure.write(options.json, {"rows": measure.print_rows(costs(options.lengths, options.steps))})
