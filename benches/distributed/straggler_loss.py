"""The share of DDP's fall in held-out loss that local SGD keeps at equal steps, while hosts stall.

Four ranks fine-tune SmolLM2-135M on an encyclopedia, as in ``users``. They are threads that run the real engine in
simulated time, with the stalls of ``stragglers``.
"""

import argparse
import contextlib
import itertools
import statistics
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from torch import Tensor

import tsugi_kpool
from benches.distributed import trigger, users
from benches.measure import run_missing
from support import stalls
from support.thread_ranks import ThreadRanks, run_ranks
from tsugi_kpool.cli.workload import silence_transformers

TRIGGERS = {"local SGD": "auto", "variance trigger": "variance"}
RANKS, R = 4, 16


def held_out_loss(model: PeftModel, batches: Sequence[dict[str, Tensor]]) -> float:
    with torch.no_grad():
        return statistics.fmean(model(**batch).loss.item() for batch in batches)


def train(
    method: str, pattern: stalls.Stalls, steps: int, lr: float, seed: int, ranks: ThreadRanks
) -> dict[str, float]:
    torch.manual_seed(seed)
    model, draw, held_out = users.text(partial(users.configured, "DDP", R))
    tsugi_kpool.use_backend(model)
    result = {"first_loss": held_out_loss(model, held_out)} if method == "DDP" and ranks.rank == 0 else {}

    parameters = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=lr, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 20, 1) * (1 - step / steps))
    generator = torch.Generator().manual_seed(1000 * seed + ranks.rank)

    with contextlib.ExitStack() as stack:
        sync = None
        if method == "DDP":
            stack.enter_context(trigger.ddp(ranks, ranks.rank, RANKS, [parameters], optimizer))
        else:
            config = tsugi_kpool.SyncConfig(trigger=TRIGGERS[method])  # type: ignore[arg-type]
            sync = stack.enter_context(tsugi_kpool.attach(model, optimizer=optimizer, config=config))
        for seconds in pattern.durations(RANKS, steps, seed)[ranks.rank]:
            with sync.step() if sync else contextlib.nullcontext():
                model(**draw(generator)).loss.backward()
                ranks.spend(seconds, pattern.is_frozen)
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()

    return result | {"loss": held_out_loss(model, held_out)} if ranks.rank == 0 else {}


def run(method: str, pattern: str, steps: int, lr: float, seed: int) -> dict[str, float]:
    return run_ranks(RANKS, partial(train, method, stalls.PATTERNS[pattern], steps, lr, seed))[0]


def show(rows: Sequence[list[Any]]) -> None:
    ddp = {tuple(row[2:5]): row[5] for row in rows if row[0] == "DDP"}
    print("| method | stalls | seed | held-out loss | share of DDP's fall |")
    print("| --- | --- | ---: | ---: | ---: |")
    for method, pattern, steps, lr, seed, result in sorted(rows, key=lambda row: row[:5]):
        first, wanted = (ddp[steps, lr, seed][name] for name in ("first_loss", "loss"))
        share = (first - result["loss"]) / (first - wanted)
        print(f"| {method} | {pattern} | {seed} | {result['loss']:.3f} | {share:.1%} |")


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches straggler-loss", description=__doc__)
    parser.add_argument("--methods", nargs="+", default=list(TRIGGERS), choices=list(TRIGGERS), metavar="METHOD")
    parser.add_argument("--stalls", nargs="+", default=["rare", "frequent", "pause"], choices=list(stalls.PATTERNS))
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--lr", type=float, default=5e-4, help="highest learning rate; decays linearly to 0")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)

    silence_transformers()
    runs = [("DDP", "none"), *itertools.product(options.methods, options.stalls)]
    jobs = [(*each, options.steps, options.lr, seed) for seed in options.seeds for each in runs]
    show(run_missing(options.json, jobs, run))
