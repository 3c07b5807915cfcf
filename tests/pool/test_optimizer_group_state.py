"""Optimizers that keep state in their parameter groups must step each adapter independently."""

from __future__ import annotations

import copy
import io

import pytest
import torch
from torch import nn

from support.pool_models import pool_model
from test_trainer import make, same, trainer_of
from tsugi_kpool import attach
from tsugi_kpool.pool.stepping import learning_rates, step_optimizer
from tsugi_kpool.util.rollback import backup_optimizer

STEPS = 12


class Counting(torch.optim.Optimizer):
    """Keeps a step count in the group, like schedule-free optimizers. ``count`` appears only after the first step."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr, "k": 0, "total": 0.0})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["k"] += 1
            group["count"] = group.get("count", 0) + 2
            group["total"] += group["k"] ** 2
            for p in group["params"]:
                if p.grad is not None:
                    p -= group["lr"] * group["k"] ** 2 / group["total"] * group["count"] * p.grad


class AdaptiveLR(torch.optim.Optimizer):
    """Adapts one shared learning rate, read from the first group, like Prodigy and D-Adaptation."""

    def __init__(self, params, lr=1.0):
        super().__init__(params, {"lr": lr, "d": 1e-3, "moved": 0.0})

    @torch.no_grad()
    def step(self, closure=None):
        moved, d = self.param_groups[0]["moved"], self.param_groups[0]["d"]
        given = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        if not given:
            return
        moved += sum(p.grad.square().sum().item() for p in given)
        for group in self.param_groups:
            group["moved"] = moved
            if moved > 5.0:
                group["d"] = d * 1.1
        for p in given:
            p -= d * p.grad


def installed(package: str, name: str, **settings):
    """Return a factory for a third-party optimizer that skips the test if the package is missing."""

    def make_(params):
        cls = getattr(pytest.importorskip(package), name)
        optimizer = cls(params, **settings)
        getattr(optimizer, "train", lambda: None)()
        return optimizer

    make_.__name__ = name
    return make_


OPTIMIZERS = [
    Counting,
    AdaptiveLR,
    torch.optim.AdamW,
    installed("schedulefree", "AdamWScheduleFree", lr=1e-2, warmup_steps=4),
    installed("schedulefree", "SGDScheduleFree", lr=1e-1),
    installed("schedulefree", "RAdamScheduleFree", lr=1e-2),
    installed("prodigyopt", "Prodigy"),
    installed("dadaptation", "DAdaptAdam"),
    installed("bitsandbytes.optim", "AdamW8bit", lr=1e-2),
]


def set_gradients(params, adapter: int, own: int):
    """Set the deterministic gradient for an adapter's ``own``-th step."""
    generator = torch.Generator().manual_seed(100 * adapter + own)
    for p in params:
        p.grad = torch.randn(p.shape, generator=generator) * (1 + adapter)


def expected(make_, steps: list[int], extra: int) -> list[list[torch.Tensor]]:
    """Train each adapter, and the extra trainable parameters, with a separate optimizer."""
    model = pool_of()
    parts = [*parts_of(model)]
    for adapter, (params, count) in enumerate(zip(parts, [*steps, extra])):
        optimizer = make_(params)
        for own in range(count):
            set_gradients(params, adapter, own)
            optimizer.step()
    return [[p.detach().clone() for p in params] for params in parts]


def pool_of(**settings):
    return pool_model(n=4, k=2, target_modules=["first"], modules_to_save=["second"], **settings)


def parts_of(model) -> list[list[nn.Parameter]]:
    named = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    pooled = [[p for name, p in named if f"default_{i}." in name or f"adapter_{i}." in name] for i in range(4)]
    parts = [*pooled, [p for name, p in named if ".lora_" not in name]]
    assert [len(params) for params in parts] == [2, 2, 2, 2, 1]
    return parts


def assert_same(parts, make_, own: list[int]):
    for ours, theirs in zip(parts, expected(make_, own[:4], own[4]), strict=True):
        for one, other in zip(ours, theirs, strict=True):
            torch.testing.assert_close(one, other, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("make_", OPTIMIZERS, ids=lambda each: each.__name__)
@pytest.mark.parametrize("extra", [True, False], ids=["with head", "without head"])
def test_user_stepped_adapters_are_independent(make_, extra):
    model = pool_of(routing_strategy="random")
    parts = parts_of(model)
    optimizer = make_([p for params in (parts if extra else parts[:4]) for p in params])
    own = [0] * 5
    with attach(model) as pool:
        for _ in range(STEPS):
            with pool.step() as active:
                for i in [*active, 4] if extra else active:
                    set_gradients(parts[i], i, own[i])
                    own[i] += 1
            optimizer.step()
            optimizer.zero_grad()
    assert len(set(own[:4])) > 1, "the adapters' step counts should differ"
    assert_same(parts, make_, own)


@pytest.mark.parametrize("make_", OPTIMIZERS, ids=lambda each: each.__name__)
def test_pool_stepped_adapters_are_independent(make_):
    """Interleaves user steps of the extra parameters, and saves and reloads the optimizer midway."""
    model = pool_of()
    parts = parts_of(model)
    optimizer, own = make_([p for params in parts for p in params]), [0] * 5
    with attach(model):
        for i in (4, 0, 1, 0, 3, 4, 4, 0, 3, 3, 2, 0, 4, 1, 3, 2):
            set_gradients(parts[i], i, own[i])
            own[i] += 1
            if i == 4:
                optimizer.step()
            else:
                step_optimizer(optimizer, parts[i], learning_rates(optimizer), 1.0)
            optimizer.zero_grad()
            if sum(own) == 8:
                file = io.BytesIO()
                torch.save(optimizer.state_dict(), file)
                file.seek(0)
                optimizer = make_([p for params in parts for p in params])
                optimizer.load_state_dict(torch.load(file, weights_only=True))
    assert_same(parts, make_, own)


def test_optimizer_with_only_lora_b():
    """A is frozen and not in the optimizer."""
    model = pool_of(routing_strategy="random")
    halves = [[params[1]] for params in parts_of(model)[:4]]
    for name, p in model.named_parameters():
        if "lora_A" in name:
            p.requires_grad_(False)
    optimizer, own = Counting([p for params in halves for p in params]), [0] * 4
    with attach(model) as pool:
        for _ in range(STEPS):
            with pool.step() as active:
                for i in active:
                    set_gradients(halves[i], i, own[i])
                    own[i] += 1
            optimizer.step()
            optimizer.zero_grad()
    for i, (params, (_, alone)) in enumerate(zip(halves, parts_of(pool_of())[:4])):
        optimizer = Counting([alone])
        for step in range(own[i]):
            set_gradients([alone], i, step)
            optimizer.step()
        torch.testing.assert_close(params[0], alone, rtol=1e-6, atol=1e-7)


def test_undone_step_leaves_no_state():
    parts = parts_of(pool_of())
    optimizer = Counting([p for params in parts for p in params])
    before = copy.deepcopy(optimizer.state_dict())
    for first in (True, False):
        set_gradients(parts[1], 1, 0)
        restore = backup_optimizer(optimizer, parts[1])
        step_optimizer(optimizer, parts[1], learning_rates(optimizer), 1.0)
        assert optimizer.state_dict() != before
        restore()
        assert optimizer.state_dict() == before
        if first:
            set_gradients(parts[2], 2, 0)
            step_optimizer(optimizer, parts[2], learning_rates(optimizer), 1.0)
            before = copy.deepcopy(optimizer.state_dict())


@pytest.mark.long("whole runs, saved and resumed")
def test_trainer_resume_with_group_state(tmp_path):
    held = dict(aggregation_mode="buffer_convergence", trigger="steps", hold_steps=2)
    training = dict(max_steps=12, save_strategy="steps", save_steps=5)
    run, resumed = make(**held), make(**held)
    for model, checkpoint in ((run, None), (resumed, str(tmp_path / "checkpoint-5"))):
        trainer = trainer_of(model, tmp_path, **training)
        trainer.optimizer = Counting([p for p in model.parameters() if p.requires_grad], lr=1e-2)
        trainer.train(resume_from_checkpoint=checkpoint)
    assert same(run, resumed) and not same(run, make(**held))
