"""Time until several workers reach the held-out loss that the fastest of them reaches alone, in simulated time.

The workers run the product's protocol within the limits of ``train``, divide a global batch of 8 rows, and train the small
GPT (LoRA r=32). A row takes 1/8 s on the fastest worker, with 5% of jitter; the link has 50 Mbit/s and a round trip of 100 ms.
Alone, that worker trains the same rows at the best of several batch sizes. The learning rate grows with the square root of
the batch. As in ``train``, it warms up for 5% of the run and then falls linearly to 0, so a loss counts only at the end. A
group that misses the loss trains again for longer, and its time is interpolated between the means of the seeds.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Iterable

import numpy as np
import torch

from benches.distributed import small_gpt
from benches.elastic.elastic_loss import SIZE, Learner, prepare
from benches.measure import run_missing
from support.simulated import Process, World
from tsugi_kpool import SyncConfig
from tsugi_kpool.finetuning.training.parallel.elastic import TO_GENERALIZE
from tsugi_kpool.runlog.experiment import Experiment
from tsugi_kpool.runlog.joining import Intent
from tsugi_kpool.runlog.rows import RowSet
from tsugi_kpool.sync.coordinator.leases import LeaseDivision
from tsugi_kpool.sync.coordinator.variance import VarianceCoordinatorSync

BATCH, RATE, WARMUP = 8, 4e-3, 0.05
#: The workers' speeds.
GROUPS = {
    "2 equal": (1.0,) * 2,
    "4 equal": (1.0,) * 4,
    "8 equal": (1.0,) * 8,
    "1, 1/2, 1/4": (1.0, 1 / 2, 1 / 4),
    "1, 1/8": (1.0, 1 / 8),
    "1 and 7 x 1/8": (1.0, *[1 / 8] * 7),
}
#: The batch sizes of one worker alone.
ALONE = {f"alone, batch {size}": size for size in (4, 8, 16)}
LENGTHS = 1.0, 1.25, 1.5, 2.0  # of a group's runs, relative to the run alone


def rate_at(progress: float) -> float:
    return RATE * min(progress / WARMUP, (1 - progress) / (1 - WARMUP))


def backward(learner: Learner, rows: Iterable[int], seed: int) -> None:
    starts = (np.random.default_rng([seed, row]).integers(len(learner.text) - SIZE.length) for row in rows)
    block = torch.stack([learner.text[start : start + SIZE.length + 1] for start in starts])
    small_gpt.loss_of(learner.model, block[:, :-1], block[:, 1:]).backward()


def train_alone(size: int, steps: int, seed: int) -> dict[str, float]:
    learner, rows = Learner(seed, 0), steps * BATCH
    for first in range(0, rows, size):
        backward(learner, range(first, min(first + size, rows)), seed)
        learner.step(rate_at(first / rows) * (size / BATCH) ** 0.5)
    return {"seconds": float(steps), "loss": learner.loss()}


def train(group: str, steps: int, seed: int) -> dict[str, float]:
    if group in ALONE:
        return train_alone(ALONE[group], steps, seed)

    speeds, world, ended = GROUPS[group], World(seed, embedded=True, latency_s=0.05, mbit_s=50), []
    plan = Experiment({}, "text", steps * BATCH, BATCH, steps, counts_rows=True, is_binding=True)
    trained: list[int] = []

    def work(speed: float, process: Process) -> None:
        learner = Learner(seed, 0)
        given = {"model": learner.model, "optimizer": learner.optimizer, "clock": process, "intent": Intent(plan)}
        engine = VarianceCoordinatorSync(
            small_gpt.to_fragments([learner.params]), SyncConfig(), process.address, **given
        )
        division = LeaseDivision(engine, plan, 1, BATCH, "global", RowSet())
        division.growth.restrict(TO_GENERALIZE)
        world.sleep(5 - world.now)
        while (step := plan.step_of(division.trained)) < steps:
            division.review_standby(engine.flush, lambda rows: rows / BATCH / speed)
            if division.stands_by:
                world.sleep(0.25)
                continue

            engine.before_step(engine.step + 1)
            division.begin_step()
            rows = division.draw(plan.end)
            backward(learner, rows, seed)
            world.sleep(len(rows) / BATCH / speed * world.random.uniform(0.95, 1.05))
            engine.after_step(engine.step + 1, division.end_step(1))
            learner.step(rate_at(step / steps))
            trained.extend(rows)
            division.wait_for_others(plan.end, engine.flush)
        engine.flush()
        engine.settle()
        ended.append({"seconds": world.now - 5, "loss": learner.loss()})

    with world.running():
        for speed in speeds:
            (process := Process(world)).spawn(lambda speed=speed, process=process: work(speed, process))
        while len(ended) < len(speeds) and not world.errors:
            world.sleep(10.0)
    assert set(trained) >= set(range(plan.end)), "rows were left out"
    assert len({each["loss"] for each in ended}) == 1, "the workers' adapters differ"
    return ended[0] | {"repeated": len(trained) / plan.end - 1}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches elastic-time", description=__doc__)
    options = prepare(parser, list(GROUPS), arguments)

    def mean(group: str, length: float) -> tuple[float, float]:
        jobs = [[group, round(length * options.steps), seed] for seed in options.seeds]
        results = [row[-1] for row in run_missing(options.json, jobs, train) if row[:-1] in jobs]
        return statistics.fmean(each["loss"] for each in results), statistics.fmean(each["seconds"] for each in results)

    alone = {name: mean(name, 1.0) for name in ALONE}
    best = min(alone, key=alone.__getitem__)
    (target, alone_s), lines = alone[best], []
    for group in options.groups:
        runs = [mean(group, LENGTHS[0])]
        while runs[-1][0] > target and len(runs) < len(LENGTHS):
            runs.append(mean(group, LENGTHS[len(runs)]))
        losses, seconds = zip(*reversed(runs[-2:]))
        sooner = f"{alone_s / np.interp(target, losses, seconds):.2f}x" if losses[0] <= target else "not reached"
        lines.append(f"| {group} | {runs[0][0] - target:+.3f} | {sooner} |")
    print(f"Best {best}: loss {target:.3f} after {alone_s:.0f} s.\n")
    print(
        "| workers | loss of the same plan, above alone | sooner to equal loss |\n| --- | ---: | ---: |",
        *lines,
        sep="\n",
    )
    return 0
