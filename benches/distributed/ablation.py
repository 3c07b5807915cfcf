"""Loss versus traffic for DDP, local SGD and pool triggers, on the small GPT.

Each rank is a local process, and no network is emulated. All methods train on the same number of tokens. Each method's
learning rate is tuned on the first three seeds, and all seeds then run at the best rate. The table shows the mean loss with its
standard error, and the paired difference from the synchronous baseline. With --wires, each method also runs in these
communication formats and is compared with itself in the first format. Differences under two standard errors are not significant.
The method "one adapter, in parts" is local SGD; "its own rate" turns learning-rate scaling off.
"""

from __future__ import annotations

import argparse
import itertools
import math
import multiprocessing
import statistics
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from tqdm import tqdm

from benches.distributed import small_gpt
from benches.distributed.small_gpt import every, noise_scale
from benches.measure import append_run, load_runs
from tsugi_kpool.comm.background import Transfer

BASE = Path("target/small_gpt_ablation.pt")
WIRES = ("float32", "int8", "int4")
TUNED_ON = 3  # seeds
LORA = "one adapter, DDP"  # one adapter of rank N r, the baseline for a pool


def methods() -> dict[str, dict[str, Any]]:
    """Map method names to the ``fields`` of :func:`small_gpt.run`. Pools take local steps if they are named "local"."""
    held = {f"every {steps}": every(steps) for steps in (2, 3, 4, 6, 8, 16)}
    held |= {f"steps {count}": {"trigger": "steps", "hold_steps": count} for count in (1, 2, 3, 4, 8, 16)}
    held |= {f"noise scale {cost:g}": noise_scale(cost) for cost in (0.5, 1, 2, 4, 8)}
    together = {"wire_dtype": "float32", "together": True}
    return {
        LORA: {"aggregation_mode": "synchronous", **together},
        "one adapter, in parts": {"all_learn": True},
        "one adapter, in parts, its own rate": {"all_learn": True, "lr_scaling": "none"},
        # DDP with gradient accumulation, at the same traffic as local SGD.
        f"{LORA} every 30": {**every(30), "stagger": False, **together},
        "synchronous": {"aggregation_mode": "synchronous"},
        **held,
        **{f"{name}, local": {**fields, "hold_action": "local"} for name, fields in held.items()},
    }


def name_of(method: str, wire: str, wires: Sequence[str]) -> str:
    return method if wire == wires[0] else f"{method}, {wire}"


def train(
    rank: int, ranks: int, size: small_gpt.Size, fields: dict, lr: float, seed: int, beta1: float, store: str
) -> dict:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=ranks)
    learner = partial(small_gpt.learner, size, BASE)
    with mock.patch.object(Transfer, "has_ended", return_value=True):  # one sync per step, whatever the load
        result = small_gpt.run(rank, ranks, size, learner, fields, lr, seed, decay=True, beta1=beta1)
    dist.destroy_process_group()
    return {name: result[name] for name in ("loss", "fires", "holds", "megabytes", "windows")}


def best_rate(rows: list[list], name: str) -> tuple[float, bool]:
    """Return the learning rate with the lowest mean loss on the shared seeds, and whether it is at the edge of the grid."""
    by_lr: dict[float, dict[int, float]] = {}
    for n, lr, seed, result in rows:
        if n == name:
            by_lr.setdefault(lr, {})[seed] = result["loss"]
    common = set.intersection(*(set(losses) for losses in by_lr.values()))
    lr = min(by_lr, key=lambda rate: statistics.mean(by_lr[rate][seed] for seed in common))
    return lr, len(by_lr) > 1 and lr in (min(by_lr), max(by_lr))


def tuned(rows: list[list], name: str) -> tuple[float, bool, dict[int, dict]]:
    """Return the best learning rate, whether it is at the edge of the grid, and its results by seed."""
    best, edge = best_rate(rows, name)
    return best, edge, {seed: result for n, lr, seed, result in rows if (n, lr) == (name, best)}


def mean_and_error(values: Sequence[float], sign: str = "") -> str:
    error = statistics.stdev(values) / math.sqrt(len(values)) if len(values) > 1 else math.nan
    return f"{statistics.mean(values):{sign}.4f} ± {error:.4f}"


def show(rows: list[list], names: Sequence[str], wires: Sequence[str]) -> None:
    best = {name: tuned(rows, name) for name in names}
    print("| method | lr | seeds | loss | MB sent | steps per sync | difference from baseline |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    for name, (lr, edge, results) in best.items():
        megabytes = statistics.mean(r["megabytes"] for r in results.values())
        fires, holds = (sum(r[key] for r in results.values()) for key in ("fires", "holds"))
        plain, _, wire = name.rpartition(", ")
        other = plain if wire in wires else LORA if LORA in best else "synchronous"
        _, _, others = best.get(other, (0.0, False, {}))
        gaps = [result["loss"] - others[seed]["loss"] for seed, result in results.items() if seed in others]
        print(
            f"| {name} | {lr:g}{' (edge)' if edge else ''} | {len(results)} | "
            f"{mean_and_error([r['loss'] for r in results.values()])} | {megabytes:.2f} | {(fires + holds) / max(fires, 1):.2f} | "
            f"{mean_and_error(gaps, '+') if gaps and name != other else ''} |"
        )


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches ablation", description=__doc__)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--seeds", type=int, nargs="+", default=list(range(8)))
    parser.add_argument("--lrs", type=float, nargs="+", default=[5.6e-3, 8e-3, 1.12e-2])
    parser.add_argument("--beta1", type=float, default=0.8, help="Adam's beta1; use one value per results file")
    parser.add_argument("--ranks", type=int, default=2, help="world size; one per file")
    parser.add_argument("--adapters", type=int, default=4, help="pool size N; one per file")
    parser.add_argument("--r", type=int, default=small_gpt.R, help="LoRA rank per adapter; one per file")
    parser.add_argument("--judged", type=int, default=16, help="sequences per evaluation batch; one per file")
    parser.add_argument("--methods", nargs="+", default=list(methods()), choices=list(methods()), metavar="METHOD")
    parser.add_argument("--wires", nargs="+", default=["int4"], choices=WIRES)
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    size = small_gpt.Size(steps=options.steps, adapters=options.adapters, r=options.r, judged=options.judged)
    small_gpt.pretrained(size, BASE)
    rows = load_runs(options.json)
    pairs = {name_of(m, wire, options.wires): (m, wire) for m in options.methods for wire in options.wires}

    def run(jobs: list[tuple[str, float, int]], what: str) -> None:
        done = {tuple(row[:3]) for row in rows}
        for name, lr, seed in tqdm([job for job in jobs if job not in done], what, unit="run"):
            method, wire = pairs[name]
            with tempfile.TemporaryDirectory() as folder:
                given = size, {"wire_dtype": wire, **methods()[method]}, lr, seed, options.beta1, f"{folder}/store"
                results = workers.starmap(train, [(rank, options.ranks, *given) for rank in range(options.ranks)], 1)
            rows.append([name, lr, seed, results[0]])
            append_run(options.json, rows[-1])

    with multiprocessing.get_context("spawn").Pool(options.ranks) as workers:
        run([*itertools.product(pairs, options.lrs, options.seeds[:TUNED_ON])], "rates")
        run([(name, best_rate(rows, name)[0], seed) for name in pairs for seed in options.seeds], "seeds")
    show(rows, list(pairs), options.wires)
