"""Held-out loss of elastic training, against DDP on the same data and against the fastest worker alone.

The workers run the product's protocol and train the small GPT (LoRA r=32) in simulated time. A step takes 1 s on the fastest
worker, with 5% of jitter; the link has 50 Mbit/s and a round trip of 100 ms. The learning rate falls linearly with the run's
steps. "Gain" is the fraction of DDP's improvement over the fastest worker alone.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benches.distributed import small_gpt
from benches.measure import run_missing
from support.simulated import Process, World
from tsugi_kpool import SyncConfig
from tsugi_kpool.sync.batch_sizer import BatchSizer, Pace
from tsugi_kpool.sync.coordinator.variance import VarianceCoordinatorSync

BASE = Path("target/small_gpt_elastic.pt")
SIZE = small_gpt.Size(adapters=1, r=32)
#: The workers' speeds, the batch size of the fastest, and the learning rate.
GROUPS = {
    "2 equal": ((1.0,) * 2, 4, 8e-3),
    "8 equal": ((1.0,) * 8, 4, 8e-3),
    "1, 1/2, 1/4, 1/8": ((1.0, 1 / 2, 1 / 4, 1 / 8), 8, 4e-3),
    "1 and 7 x 1/8": ((1.0, *[1 / 8] * 7), 8, 4e-3),
}
METHODS: dict[str, dict[str, Any]] = {
    "fixed batch": {},
    "sampler": {"sampler": True},
    "bucket": {"embedded": False},
    "round-robin 1/100": {"trigger": "round_robin", "compression": 100},
    "variance 1/100": {"trigger": "variance", "compression": 100},
    "round-robin 1/300": {"trigger": "round_robin", "compression": 300},
    "variance 1/300": {"trigger": "variance", "compression": 300},
}


class Learner:
    """The small GPT with its optimizer and data order."""

    def __init__(self, seed: int, index: int):
        self.model, self.text, self.held_out = small_gpt.learner(SIZE, BASE, seed)
        self.model.activate((0,))
        self.model.requires_grad_(False)
        (self.params,) = self.model.adapters()
        self.optimizer = torch.optim.AdamW([p.requires_grad_() for p in self.params], weight_decay=0.0, fused=True)
        self.generator = torch.Generator().manual_seed(1000 * seed + index)

    def backward(self, rows: int) -> None:
        small_gpt.loss_of(self.model, *small_gpt.batch(self.text, rows, SIZE.length, self.generator)).backward()

    def step(self, lr: float) -> None:
        self.optimizer.param_groups[0]["lr"] = lr
        self.optimizer.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def loss(self) -> float:
        generator = torch.Generator().manual_seed(99)
        batches = (small_gpt.batch(self.held_out, 64, SIZE.length, generator) for _ in range(4))
        return statistics.mean(small_gpt.loss_of(self.model, *batch).item() for batch in batches)


def train_centrally(rows: float, lr: float, steps: int, seed: int) -> dict[str, float]:
    learner = Learner(seed, 0)
    for step in range(steps):
        learner.backward(int((step + 1) * rows) - int(step * rows))
        learner.step(lr * (1 - step / steps))
    return {"loss": learner.loss()}


def train_elastic(
    speeds: Sequence[float],
    rows: int,
    lr: float,
    steps: int,
    seed: int,
    sampler: bool = False,
    embedded: bool = True,
    **config: Any,
) -> dict[str, float]:
    world, ended = World(seed, embedded, latency_s=0.05, mbit_s=50), []

    def work(speed: float, process: Process) -> None:
        learner, sizer = Learner(seed, next(indices)), BatchSizer(rows)
        fragments = small_gpt.to_fragments([learner.params])
        given = {"model": learner.model, "optimizer": learner.optimizer, "clock": process}
        engine = VarianceCoordinatorSync(fragments, SyncConfig(**config), process.address, **given)
        world.sleep(5 - world.now + world.random.random())
        joined = sum(world.bytes.values())
        while engine.run_steps < steps:
            size = sizer.size
            engine.before_step(engine.step + 1)
            rate = lr * max(1 - engine.run_steps / steps, 0)
            learner.backward(size)
            world.sleep(seconds := size / rows / speed * world.random.uniform(0.95, 1.05))
            engine.after_step(engine.step + 1, size)
            learner.step(rate)
            if sampler:
                sizer.update(Pace(size, seconds), (Pace(w.batch_size, w.step_s) for w in engine.peers))
        traffic = sum(world.bytes.values()) - joined
        engine.flush()
        ended.append((engine, learner, traffic))
        while len(ended) < len(speeds):
            world.sleep(1.0)
        engine.flush()

    with world.running():
        indices = itertools.count()
        for speed in speeds:
            process = Process(world)
            process.spawn(lambda speed=speed, process=process: work(speed, process))
        while len(ended) < len(speeds) and not world.errors:
            world.sleep(10.0)
        world.sleep(10.0)
    engine, learner, traffic = ended[0]
    ddp_bytes = 8 * sum(p.numel() for p in learner.params) * steps * len(speeds)
    return {"loss": learner.loss(), "compression": ddp_bytes / traffic}


def run(group: str, method: str, steps: int, seed: int) -> dict[str, float]:
    speeds, rows, lr = GROUPS[group]
    if method in ("alone", "DDP"):
        return train_centrally(rows * (sum(speeds) if method == "DDP" else 1), lr, steps, seed)
    return train_elastic(speeds, rows, lr, steps, seed, **METHODS[method])


def prepare(parser: argparse.ArgumentParser, groups: list[str], arguments: list[str] | None) -> argparse.Namespace:
    """Parse the options that the simulated loss benchmarks share, and pretrain their base model."""
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--groups", nargs="+", default=groups, choices=groups, metavar="GROUP")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    logging.getLogger("tsugi_kpool").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    small_gpt.pretrained(SIZE, BASE)
    return options


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches elastic-loss", description=__doc__)
    parser.add_argument("--methods", nargs="+", default=list(METHODS)[:2], choices=list(METHODS), metavar="METHOD")
    options = prepare(parser, list(GROUPS), arguments)
    cells = [
        (group, method)
        for group, method in itertools.product(options.groups, ["alone", "DDP", *options.methods])
        if "sampler" not in method or len(set(GROUPS[group][0])) > 1
    ]
    rows = run_missing(options.json, [(*cell, options.steps, seed) for cell in cells for seed in options.seeds], run)

    def mean(group: str, method: str, name: str = "loss") -> float:
        wanted = [[group, method, options.steps, seed] for seed in options.seeds]
        return statistics.mean(row[-1].get(name, 1.0) for row in rows if row[:-1] in wanted)

    print("| workers | method | loss | gain | fraction of DDP's bytes |\n| --- | --- | ---: | ---: | ---: |")
    for group, method in cells:
        gain = (mean(group, "alone") - mean(group, method)) / (mean(group, "alone") - mean(group, "DDP"))
        traffic = "" if method == "alone" else f"1/{mean(group, method, 'compression'):.0f}"
        print(f"| {group} | {method} | {mean(group, method):.3f} | {gain:.0%} | {traffic} |")
    return 0
