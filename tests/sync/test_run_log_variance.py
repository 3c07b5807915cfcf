"""The variance trigger and the byte budget in an elastic run, in simulated time."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from support.elastic_schedules import read_result, unscaled
from support.simulated import Process, World
from tsugi_kpool import SyncConfig, SyncError
from tsugi_kpool.runlog.codec import SPARSE, Part
from tsugi_kpool.sync.coordinator.variance import VarianceCoordinatorSync

SIZES, STEP_S = (16384, 16384, 16384, 16381), 0.5
DDP_BYTES = 8 * sum(SIZES)


class Walker:
    """A worker whose steps are noise, ten times larger in the first fragment."""

    def __init__(self, world, **config):
        self.params = nn.ParameterList(nn.Parameter(torch.zeros(size)) for size in SIZES)
        self.optimizer, self.total = torch.optim.AdamW(self.params, lr=0.0), torch.zeros(sum(SIZES))
        given = {"model": self.params, "optimizer": self.optimizer, "clock": world.foreground(Process(world))}
        settings = SyncConfig(fragments_per_sync=1, **config)
        self.engine = VarianceCoordinatorSync([[p] for p in self.params], settings, given["clock"].address, **given)

    @torch.no_grad()
    def step(self, size=1.0):
        self.engine.before_step(self.engine.step + 1)
        self.engine.after_step(self.engine.step + 1)
        changes = [size * (10 if i == 0 else 1) * torch.randn(numel) for i, numel in enumerate(SIZES)]
        torch._foreach_add_(list(self.params), changes)
        self.total += torch.cat(changes)

    @property
    def values(self):
        return torch.cat(list(self.params)).detach()


def train(world, workers, steps):
    """Return the bytes that each worker sent and received per step."""
    before = sum(world.bytes.values())
    for _ in range(steps):
        for worker in workers:
            worker.step()
        world.sleep(STEP_S)
    return (sum(world.bytes.values()) - before) / steps / len(workers)


def assert_nothing_is_lost(workers):
    for worker in (*workers, *workers):
        worker.engine.flush()
    assert all(torch.equal(worker.values, workers[0].values) for worker in workers)
    torch.testing.assert_close(workers[0].values, sum(worker.total for worker in workers), atol=0.05, rtol=0)


@pytest.mark.long("long runs in simulated time")
@pytest.mark.parametrize("embedded", [True, False])
def test_large_drift_fires_and_nothing_is_lost(embedded):
    with unscaled(), World(0, embedded).running() as world:
        workers = [Walker(world, trigger="variance", compression=100) for _ in range(3)]
        train(world, workers, 30)
        weights = read_result(world).weights
        assert weights[0].count_nonzero() > 3 * weights[2].count_nonzero()
        for worker in workers:
            assert all(map(torch.equal, worker.engine.client.view.state.weights, weights))
        assert workers[0].engine.lr_factors[0] == pytest.approx(math.sqrt(3), rel=0.15)
        assert_nothing_is_lost(workers)
        train(world, workers, 10)
        assert_nothing_is_lost(workers)


@pytest.mark.long("long runs in simulated time")
@pytest.mark.sample(3)
@pytest.mark.parametrize("trigger", ["variance", "round_robin"])
@pytest.mark.parametrize("count, compression", [(2, 100), (4, 100), (2, 400)])
def test_traffic_follows_compression(trigger, count, compression):
    with World(0, embedded=True).running() as world:
        workers = [Walker(world, trigger=trigger, compression=compression) for _ in range(count)]
        train(world, workers, 10)
        assert 0.35 < train(world, workers, 100) * compression / DDP_BYTES <= 1.05


@pytest.mark.long("long runs in simulated time")
@pytest.mark.parametrize("mbit_s, is_sparse", [(100, False), (0.1, True)])
def test_slow_link_selects_the_variance_trigger(caplog, mbit_s, is_sparse):
    with unscaled(), World(0, embedded=True, latency_s=0.02, mbit_s=mbit_s).running() as world:
        workers = [Walker(world) for _ in range(2)]
        train(world, workers, 80)
        assert caplog.text.count("the variance trigger now selects") == 2 * is_sparse
        assert train(world, workers, 40) <= mbit_s * 1e6 / 8 * STEP_S
        assert max(worker.engine.client.round_trip_s for worker in workers) < 3 * STEP_S
        assert_nothing_is_lost(workers)


def test_workers_may_use_different_triggers():
    with unscaled(), World(0, embedded=True).running() as world:
        workers = [Walker(world, trigger="round_robin"), Walker(world, trigger="variance", max_mbit_s=0.05)]
        train(world, workers, 30)
        assert workers[1].engine._sent_bytes <= 0.05e6 / 8 * STEP_S
        assert_nothing_is_lost(workers)


def test_huge_steps_are_rejected():
    with World(0, embedded=True).running() as world:
        good, bad = (Walker(world, trigger="variance") for _ in range(2))
        train(world, [good], 12)
        with pytest.raises(SyncError, match="its updates are (99|10.) times as large"):
            for _ in range(10):
                bad.step(size=100.0)
                world.sleep(STEP_S)
        assert_nothing_is_lost([good])


@pytest.mark.parametrize("stop", [64, 10**9])
def test_malformed_sparse_delta_is_rejected(stop):
    with World(0, embedded=True).running() as world:
        good, bad = (Walker(world, trigger="variance") for _ in range(2))
        bad.engine.client.send({"scale": 1.0}, [Part(-1, SPARSE, torch.full((64,), 255, dtype=torch.uint8), 0, stop)])
        train(world, [good], 5)
        with pytest.raises(SyncError, match="its delta is malformed"):
            bad.step()
        assert_nothing_is_lost([good])


def test_nonfinite_weights_are_not_sent():
    with World(0, embedded=True).running() as world:
        worker = Walker(world, trigger="variance")
        train(world, [worker], 5)
        worker.step(size=math.nan)
        with pytest.warns(RuntimeWarning, match="non-finite adapter weights"):
            train(world, [worker], 5)
        worker.engine.flush()
        assert worker.values.isfinite().all() and worker.values.any()
