"""Weights that the training loop masks or clamps, as AdaLoRA and pruning do, must not be amplified by the look-ahead."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from support.simulated import Process, World
from support.thread_ranks import run_ranks
from tsugi_kpool import SyncConfig
from tsugi_kpool.sync.coordinator.variance import VarianceCoordinatorSync
from tsugi_kpool.sync.variance import VarianceSync

pytestmark = pytest.mark.long("24 runs on several workers")

NUMEL, INITIAL, LIMIT, STEPS = 16384, 0.01, 0.05, 120
#: A bound for every second weight, and whether it is applied before the optimizer's step.
CONSTRAINTS = {"masked": (0.0, False), "masked before the step": (0.0, True), "clamped": (0.002, False)}
CONFIGS = {
    "round-robin": {"trigger": "round_robin"},
    "every step": {"trigger": "round_robin", "fragments_per_sync": 4},
    "variance 1/40": {"trigger": "variance", "compression": 40},
    "variance 1/100": {"trigger": "variance", "compression": 100},
}


class Worker:
    def __init__(self, seed, constraint, fields, engine):
        self.params = nn.ParameterList(nn.Parameter(torch.full((NUMEL // 4,), INITIAL)) for _ in range(4))
        self.optimizer = torch.optim.Adam(self.params, lr=1e-3)
        self.generator, (self.bound, self.is_early) = torch.Generator().manual_seed(seed), CONSTRAINTS[constraint]
        config = SyncConfig(**{"fragments_per_sync": 1, **fields})
        self.engine = engine([[p] for p in self.params], config, model=self.params, optimizer=self.optimizer)

    @torch.no_grad()
    def step(self, step):
        """Return the largest constrained weight that the forward pass would see."""
        self.engine.before_step(step)
        largest = max(p[::2].abs().max().item() for p in self.params)
        for p in self.params:
            p.grad = torch.randn(len(p), generator=self.generator)
        self.constrain(step >= 20 and self.is_early)
        self.engine.after_step(step)
        self.optimizer.step()
        self.constrain(step >= 20 and not self.is_early)
        return largest

    def constrain(self, applies):
        for p in self.params if applies else ():
            p[::2].clamp_(-self.bound, self.bound)


@pytest.mark.sample(3)
@pytest.mark.parametrize("config", CONFIGS)
@pytest.mark.parametrize("constraint", CONSTRAINTS)
def test_between_ranks(constraint, config):
    def train(ranks):
        worker = Worker(ranks.rank, constraint, CONFIGS[config], VarianceSync)
        return [worker.step(step) for step in range(STEPS)]

    assert max(max(largest[-30:]) for largest in run_ranks(3, train)) < LIMIT


@pytest.mark.sample(3)
@pytest.mark.parametrize("config", CONFIGS)
@pytest.mark.parametrize("constraint", CONSTRAINTS)
def test_in_an_elastic_run(constraint, config):
    with World(0, embedded=True).running() as world:

        def engine(*arguments, **given):
            clock = world.foreground(Process(world))
            return VarianceCoordinatorSync(*arguments, clock.address, clock=clock, **given)

        workers, largest = [Worker(seed, constraint, CONFIGS[config], engine) for seed in range(2)], []
        for step in range(STEPS):
            largest += [worker.step(step) for worker in workers]
            world.sleep(0.5)
    assert max(largest[-60:]) < LIMIT
