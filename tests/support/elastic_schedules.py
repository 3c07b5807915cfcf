"""Seeded fault schedules of an elastic run in simulated time: every delta must be counted exactly once.

Workers add 1 to their own element in every step, and deltas are summed unscaled, so the global weights count steps. Workers
and the coordinator are killed (also all at once), paused and started; the store fills up, goes down and loses replies.
"""

from __future__ import annotations

import contextlib
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any
from unittest import mock

import torch
from torch import nn

from support.simulated import KEY, MemoryStore, Process, World
from tsugi_kpool import SyncConfig
from tsugi_kpool.runlog import aggregator
from tsugi_kpool.runlog.codec import decode
from tsugi_kpool.runlog.ledger import Mix, WorkerRecord
from tsugi_kpool.runlog.log import Index, RunLog, RunState
from tsugi_kpool.runlog.objects import Objects, unseal
from tsugi_kpool.sync.coordinator.variance import VarianceCoordinatorSync

FRAGMENTS, WIDTH = 3, 64
FAULTS = "kill", "kill all", "pause", "long pause", "start", "full disk", "outage", "coordinator"


@contextlib.contextmanager
def unscaled() -> Iterator[None]:
    """Make the aggregators of this process add deltas with a factor of 1."""

    def ones(workers: Mapping[str, WorkerRecord]) -> Mix:
        return Mix(dict.fromkeys(workers, 1.0), dict.fromkeys(workers, 1.0), 1.0)

    with mock.patch.object(aggregator, "mix", ones):
        yield


class CountingWorker:
    """A worker that adds 1 to element ``number`` of each fragment in each step."""

    def __init__(self, number: int, address: Any, clock: Any = None, **config: Any):
        self.number, self.steps = number, 0
        self.params = nn.ParameterList(nn.Parameter(torch.zeros(WIDTH)) for _ in range(FRAGMENTS))
        settings = SyncConfig(**{"fragments_per_sync": 1, "wire_dtype": "float32", **config})
        self.engine = VarianceCoordinatorSync(
            [[p] for p in self.params], settings, address, model=self.params, clock=clock
        )

    def step(self, size: float = 1.0, weight: float = 1.0) -> None:
        self.engine.before_step(self.engine.step + 1)
        self.engine.after_step(self.engine.step + 1, weight)
        with torch.no_grad():
            for p in self.params:
                p[self.number] += size
        self.steps += 1

    @property
    def counts(self) -> torch.Tensor:
        """[fragment, worker]: the steps as this worker sees them."""
        return torch.stack(list(self.params)).detach()


def open_log(world: World) -> RunLog:
    """Open the newest run, as a new process does."""
    objects = Objects(MemoryStore(world.main), KEY, world.main, world.announced.append)
    return RunLog.open(objects, Index.read(objects))


def read_result(world: World) -> RunState:
    return open_log(world).state


class Uploads(dict):
    """The world's objects. Keeps every message that has ever reached the inbox."""

    def __init__(self) -> None:
        self.messages: dict[str, bytes] = {}

    def __setitem__(self, name: str, data: bytes) -> None:
        super().__setitem__(name, data)
        if "/inbox/" in name:
            self.messages[name] = data

    def total(self) -> torch.Tensor:
        total = torch.zeros(FRAGMENTS, WIDTH)
        for name, data in self.messages.items():
            for part in unseal(KEY, name, data).parts:
                total[part.fragment] += decode(part, WIDTH)
        return total


def run_schedule(seed: int, faults: int = 6) -> Counter[str]:
    """Run one schedule, on a coordinator for odd seeds and on a bucket for even ones. Return its faults, or raise."""
    world, happened = World(seed, embedded=bool(seed % 2), latency_s=0.02), Counter()
    world.objects, draw = Uploads(), world.random
    processes: list[Process] = []
    steps, results, seen, stage = {}, {}, {}, ["train"]

    def start() -> None:
        number, process, step_s = len(processes), Process(world), draw.choice([0.2, 0.2, 0.5, 1.5])

        def work() -> None:
            worker, version = CountingWorker(number, process.address, process), 0
            while stage[0] == "train":
                worker.step()
                ledger, weights, _ = worker.engine.client.view.state
                assert ledger.version >= version, f"worker {number} went back from version {version}"
                version, weights = ledger.version, torch.cat(weights)
                assert torch.equal(seen.setdefault(version, weights), weights), f"version {version} differs"
                world.sleep(step_s)
            while not worker.engine.flush():
                world.sleep(1.0)
            steps[number] = worker.steps
            while stage[0] == "flush":
                world.sleep(1.0)
            worker.engine.flush()
            results[number] = worker.counts

        processes.append(process)
        process.spawn(work)

    def wait_for(reports: dict[int, Any]) -> None:
        deadline = max(world.now, *(process.paused_until for process in processes)) + 120
        while any(i not in reports and not process.is_dead for i, process in enumerate(processes)):
            assert not world.errors, world.errors
            assert world.now < deadline, f"workers hang: only {sorted(reports)} have finished"
            world.sleep(0.5)

    with unscaled(), warnings.catch_warnings(), world.running():
        warnings.simplefilter("ignore")
        world.loss = draw.choice([0.0, 0.02, 0.15])
        for _ in range(3):
            start()
        for fault in draw.choices(FAULTS, k=faults):
            world.sleep(draw.uniform(0, 2))
            happened[fault] += 1
            inject(world, fault, [process for process in processes if not process.is_dead])
            while fault == "start" or sum(not process.is_dead for process in processes) < 2:
                start()
                fault = ""
        world.sleep(max(world.down_until, world.full_until, world.now) - world.now + draw.uniform(0, 2))
        world.loss, stage[0] = 0.0, "flush"
        wait_for(steps)
        world.sleep(max(world.coordinator.paused_until - world.now, 0) if world.coordinator else 0)
        stage[0] = "read"
        wait_for(results)
        final = torch.stack(read_result(world).weights)
    assert torch.equal(final, world.objects.total()), "the result is not the sum of the uploaded deltas"
    for number, counts in results.items():
        assert final[:, number].tolist() == [steps[number]] * FRAGMENTS, f"worker {number} has lost steps"
        assert torch.equal(counts, final), f"worker {number} has different weights"
    return happened


def inject(world: World, fault: str, workers: list[Process]) -> None:
    draw, coordinator = world.random, world.coordinator
    if fault in ("kill", "kill all"):
        for process in workers if fault == "kill all" else [draw.choice(workers)]:
            process.kill()
    if fault in ("pause", "long pause"):  # a long one outlasts the compaction of the log
        victim = draw.choice([*workers, *filter(None, [coordinator])])
        victim.paused_until = world.now + draw.uniform(0.1, 3) * (8 if fault == "long pause" else 1)
    elif fault == "full disk":
        world.full_until = world.now + draw.uniform(0.1, 5)
    elif fault == "outage":
        world.down_until = world.now + draw.uniform(0.1, 5)
    elif fault == "coordinator" or (fault == "kill all" and coordinator):  # on a bucket, it competes with the workers
        if coordinator is not None:
            coordinator.kill()
            world.sleep(draw.uniform(0, 5))
        world.start_coordinator()
