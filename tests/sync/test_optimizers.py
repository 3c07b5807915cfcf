"""Local SGD with third-party optimizers: one process equals PEFT, and several ranks end equal."""

from __future__ import annotations

import contextlib
import importlib

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from support.pool_models import two_linears
from support.sines import batch, loss_of, trained
from support.sync_worker import together, without_lead
from tsugi_kpool import attach
from tsugi_kpool.sync.lr_scale import LRScaler
from tsugi_kpool.sync.optimizers import momentum_of

pytestmark = pytest.mark.long("starts ranks")


class TwoBetasSGD(torch.optim.Optimizer):
    """Momentum and dampening under the name ``betas``."""

    def __init__(self, params, lr):
        super().__init__(params, dict(lr=lr, betas=(0.9, 0.1)))

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                buffer = self.state[p].setdefault("buffer", torch.zeros_like(p))
                p.sub_(buffer.mul_(group["betas"][0]).add_(p.grad, alpha=1 - group["betas"][1]), alpha=group["lr"])


#: name -> arguments, and whether its learning rate is scaled.
OPTIMIZERS = {
    "torch.optim.AdamW": (dict(lr=1e-2), True),
    "torch.optim.Adamax": (dict(lr=1e-2), True),
    "torch.optim.RMSprop": (dict(lr=1e-3), False),
    "torch.optim.Adafactor": (dict(lr=1e-2), False),
    "prodigyopt.Prodigy": (dict(lr=1.0, d0=1e-3), True),
    "schedulefree.AdamWScheduleFree": (dict(lr=1e-2), True),
    "schedulefree.RAdamScheduleFree": (dict(lr=5e-2), True),
    "schedulefree.SGDScheduleFree": (dict(lr=1e-1), False),
    "schedulefree.ScheduleFreeWrapper": ({}, False),
    "bitsandbytes.optim.AdamW8bit": (dict(lr=1e-2), True),
    "bitsandbytes.optim.Lion": (dict(lr=1e-3), True),
    "bitsandbytes.optim.SGD": (dict(lr=1e-2, momentum=0.9), False),
    "bitsandbytes.optim.RMSprop": (dict(lr=1e-3), False),
    "bitsandbytes.optim.Adagrad": (dict(lr=1e-2), False),
    f"{__name__}.TwoBetasSGD": (dict(lr=1e-2), False),
}


def make(name, params):
    module, _, kind = name.rpartition(".")
    if kind == "ScheduleFreeWrapper":
        params = torch.optim.SGD(params, lr=1e-1)
    return getattr(importlib.import_module(module), kind)(params, **OPTIMIZERS[name][0])


def lora_model():
    base = two_linears()
    torch.manual_seed(1)
    return get_peft_model(base, LoraConfig(r=4, target_modules=["first"], modules_to_save=["second"]))


def run(rank, name, attached=True, eval_first=False):
    """Train two rounds with one optimizer. Return the final weights and the largest learning-rate factor."""
    model = lora_model()
    optimizer, factor = make(name, [p for p in model.parameters() if p.requires_grad]), 1.0
    to_train, to_eval = (getattr(optimizer, mode, lambda: None) for mode in ("train", "eval"))
    for start in (0, 10):
        to_train()
        with attach(model, optimizer=optimizer) if attached else contextlib.nullcontext() as sync, without_lead():
            for step in range(start, start + 10):
                with sync.step() if attached else contextlib.nullcontext():
                    loss_of(model, batch(step, rank)).backward()
                optimizer.step()
                optimizer.zero_grad()
            factor = max(factor, sync.lr_factors[0] if attached else 1.0)
            if eval_first:
                to_eval()
        to_eval()
    return trained(model), factor, float(loss_of(model, torch.cat([batch(99, k) for k in range(20)])).detach())


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_one_process_equals_peft(name):
    assert torch.equal(run(0, name)[0], run(0, name, attached=False)[0])


CASES = [(name, False) for name in OPTIMIZERS] + [("schedulefree.AdamWScheduleFree", True)]


@pytest.fixture(scope="module")
def on_two_ranks():
    return together(2, {case: (run, case[0], True, case[1]) for case in CASES})


@pytest.mark.parametrize("name, eval_first", CASES)
def test_two_ranks_end_equal_and_only_adam_is_scaled(on_two_ranks, name, eval_first):
    (weights, factor, loss), (other_weights, _, _) = on_two_ranks[name, eval_first]
    assert torch.equal(weights, other_weights)
    assert (factor > 1.0) == OPTIMIZERS[name][1]
    start = float(loss_of(lora_model(), torch.cat([batch(99, k) for k in range(20)])).detach())
    assert start - loss > 0.7 * (start - run(0, name, attached=False)[2]) > 0


@pytest.mark.parametrize("name, momentum", [("bitsandbytes.optim.RMSprop", 0.0), ("bitsandbytes.optim.SGD", 0.9)])
def test_momentum_of_bitsandbytes(name, momentum):
    assert momentum_of(make(name, [nn.Parameter(torch.ones(4))])) == momentum


def test_compiled_optimizer_is_not_recompiled_for_each_factor():
    from torchao.optim import AdamW8bit

    graphs = []
    p = nn.Parameter(torch.ones(4))
    optimizer = AdamW8bit([p], lr=1e-3, weight_decay=0.1)
    scaler = LRScaler(optimizer)
    with torch.compiler.set_stance("default", force_backend=lambda graph, _: graphs.append(1) or graph.forward):
        for factor in (1.25, 1.3, 1.35, 1.4):
            scaler.update(factor, 1.0)
            p.grad = torch.ones(4)
            optimizer.step()
    assert len(graphs) == 1


@pytest.mark.parametrize("scheduler_first", [True, False])
def test_learning_rate_is_restored_when_the_step_raises(scheduler_first, recwarn):
    optimizer = torch.optim.AdamW([nn.Parameter(torch.ones(4))], lr=0.1)
    scaler = LRScaler(optimizer)
    if not scheduler_first:
        scaler.update(2.0, 1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaler.update(2.0, 1.0)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    scheduler.step()
    (saved,) = optimizer.state_dict()["param_groups"]
    assert (saved["lr"], saved["weight_decay"]) == (0.05, 0.01)
    scaler.close()
    assert optimizer.step(lambda: optimizer.param_groups[0]["lr"]) == 0.05
    assert not recwarn


def test_method_bound_before_scaling_is_scaled_too():
    """accelerate keeps ``optimizer.step`` and calls that under a GradScaler."""
    optimizer = torch.optim.AdamW([nn.Parameter(torch.ones(4))], lr=0.1)
    step = optimizer.step
    LRScaler(optimizer).update(2.0, 1.0)
    assert step(lambda: optimizer.param_groups[0]["lr"]) == 0.2
    assert optimizer.param_groups[0]["lr"] == 0.1


def test_l2_penalty_is_not_rescaled():
    optimizer = torch.optim.Adamax([nn.Parameter(torch.ones(4))], weight_decay=0.5)
    LRScaler(optimizer).update(2.0, 1.0)
    assert optimizer.step(lambda: optimizer.param_groups[0]["weight_decay"]) == 0.5


def test_optimizer_with_some_parameters_warns_and_with_none_raises():
    model = lora_model()
    with pytest.warns(UserWarning, match="1 of 3 are missing"):
        attach(model, optimizer=torch.optim.AdamW(p for n, p in model.named_parameters() if "lora_" in n)).close()
    with pytest.raises(ValueError, match="3 of 3 are missing.*after get_peft_model"):
        attach(model, optimizer=torch.optim.AdamW(lora_model().parameters()))
