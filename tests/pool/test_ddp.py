"""DDP around a pool skips the pool's gradients and averages all other trainable parameters."""

from __future__ import annotations

import warnings

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from support.pool_models import pool_model
from support.sync_worker import launch
from tsugi_kpool import attach

pytestmark = pytest.mark.long("starts ranks")

HELD = dict(aggregation_mode="buffer_convergence", trigger="steps", hold_steps=2)
STEPS = 6


class Classifier(nn.Module):
    """A custom module that contains the PEFT model."""

    def __init__(self, model, head: bool, buffer: bool = False):
        super().__init__()
        self.model = model
        self.head = nn.Linear(7, 3) if head else None
        if buffer:
            self.register_buffer("seen", torch.zeros(1))

    def forward(self, x):
        y = self.model(x)
        return y if self.head is None else self.head(y)


def make(head=False, **settings):
    torch.manual_seed(0)
    return Classifier(pool_model(n=4, k=2, **settings), head)


def optimizer_of(module):
    return torch.optim.AdamW([p for p in module.parameters() if p.requires_grad], lr=1e-2)


def loss_of(module, step, rank):
    x = torch.randn(5, 12, generator=torch.Generator().manual_seed(100 * step + rank))
    return module(x).square().mean()


def wrap(module, **options):
    return DistributedDataParallel(module, find_unused_parameters=True, **options)


def train(module, call, rank, weights=lambda step, rank: 1.0, before=lambda step: None):
    """Train the module's pool, running forward through ``call()``, and return the trainable parameters."""
    opt = optimizer_of(module)
    with attach(module.model, optimizer=opt) as pool:
        for step in range(STEPS):
            weight = weights(step, rank)
            with pool.step(weight=weight):
                before(step)
                if weight:
                    loss_of(call(), step, rank).backward()
            opt.step()
            opt.zero_grad()
    return {name: p.detach().clone() for name, p in module.named_parameters() if p.requires_grad}


def equal(ours, theirs):
    return ours.keys() == theirs.keys() and all(torch.equal(ours[name], theirs[name]) for name in theirs)


def mismatched_ddp_setups(rank):
    """Return the names of the DDP setups whose result is not bitwise equal to the unwrapped model's."""
    warnings.simplefilter("ignore")
    bare = make(**HELD)
    expected = train(bare, lambda: bare, rank)
    wrong = []

    def check(name, module, call, **more):
        if not equal(train(module, call, rank, **more), expected):
            wrong.append(name)

    module = make(**HELD)
    outer = wrap(module)
    check("around a module that holds the model", module, lambda: outer)

    module = make(**HELD)
    hooked = wrap(module)
    hooked.register_comm_hook(None, bf16_compress_hook)
    check("with a communication hook of its own", module, lambda: hooked)

    module = make(**HELD)
    seen = wrap(module)
    check("after a forward pass without it", module, lambda: seen, before=lambda step: loss_of(module, step, rank))

    module, later = make(**HELD), []

    def wrap_later(step):
        if step == 2:
            later.append(wrap(module))

    check("made during training", module, lambda: later[0] if later else module, before=wrap_later)

    module = make(**HELD)
    compiled = torch.compile(wrap(module), backend="eager")
    check("inside of torch.compile", module, lambda: compiled)
    return wrong


def test_ddp_wrapper_does_not_change_training():
    assert launch(2, mismatched_ddp_setups, timeout=240.0) == [[], []]


def data_runs_out(step, rank):
    return 0.0 if rank == 1 and step in (0, 3) else 1.0


def without_data(rank):
    warnings.simplefilter("ignore")
    bare, module = make(), make()
    outer = wrap(module)
    alone = equal(train(module, lambda: outer, rank, data_runs_out), train(bare, lambda: bare, rank, data_runs_out))

    errors = []
    for stateful in (make(head=True), Classifier(pool_model(n=4, k=2), head=False, buffer=True)):
        outer, opt = wrap(stateful), optimizer_of(stateful)
        pool = attach(stateful.model, optimizer=opt)
        with pool.step():
            loss_of(outer, 0, rank).backward()
        if rank == 1:
            with pytest.raises(RuntimeError) as caught, pool.step(weight=0):
                pass
            errors.append(str(caught.value))
        with pool.step(weight=1 - rank):  # the fix that the error suggests
            (loss_of(outer, 1, rank) * (1 - rank)).backward()
        pool.close()
    return alone, errors


def test_rank_without_data():
    """The rank can skip forward and backward only if DDP has nothing to synchronize; otherwise the others would hang."""
    (first, _), (second, errors) = launch(2, without_data, timeout=240.0)
    assert first and second and len(errors) == 2
    assert all("Run any batch here too, and call (0 * loss).backward()" in error for error in errors)


def train_with_head(rank):
    warnings.simplefilter("ignore")
    module = make(head=True)
    outer = wrap(module)
    trained = train(module, lambda: outer, rank)

    module = make(head=True)
    hooked = wrap(module)
    hooked.register_comm_hook(None, bf16_compress_hook)
    with pytest.raises(ValueError) as caught:
        train(module, lambda: hooked, rank)
    return trained, str(caught.value)


def test_extra_parameters_are_averaged():
    (first, error), (second, _) = launch(2, train_with_head, timeout=240.0)
    assert equal(first, second)
    assert "has a communication hook already" in error and "Remove that hook" in error

    module = make(head=True)
    opt = optimizer_of(module)
    with attach(module.model, optimizer=opt) as pool:
        for step in range(STEPS):
            with pool.step():
                ((loss_of(module, step, 0) + loss_of(module, step, 1)) / 2).backward()
            opt.step()
            opt.zero_grad()
    for name, p in module.named_parameters():
        if p.requires_grad:
            torch.testing.assert_close(first[name], p.detach(), rtol=1e-4, atol=1e-5)
