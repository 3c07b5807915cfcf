"""Learning-rate scaling: local Adam optimizers together move as far as one under DDP."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from support.pool_models import pool_model
from support.sines import trained
from support.sync_worker import together, without_lead
from tsugi_kpool import attach
from tsugi_kpool.sync.lr_scale import LRScaler, MixingWeights, estimate_factor, gradients_in

# ---- the factor --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("steps", [1, 4])
@pytest.mark.parametrize("signal, noise", [(1.0, 0.0), (0.0, 1.0), (0.3, 1.0)])
@pytest.mark.parametrize("weights", [[1, 1], [1, 1, 1, 1], [3, 1, 0, 2]])
def test_factor_is_the_ratio_of_gradient_norms(weights, signal, noise, steps):
    generator = torch.Generator().manual_seed(0)
    shares = torch.tensor(weights) / sum(weights)
    common = signal * torch.randn(100_000, generator=generator)
    gradients = common + noise * torch.randn(steps, len(weights), 100_000, generator=generator)
    changes, mine = gradients.sum(0), shares[0].item()
    found = estimate_factor(
        changes[0], shares @ changes, MixingWeights(mine, 1 - mine, shares.square().sum().item()), steps
    )
    assert found == pytest.approx(float(gradients[0, 0].norm() / (shares @ gradients[0]).norm()), rel=0.02)


@pytest.mark.parametrize("steps", [1, 4])
def test_factor_allows_for_the_noise_that_momentum_has_removed(steps):
    generator = torch.Generator().manual_seed(0)
    common, momentum, changes = 0.3 * torch.randn(20_000, generator=generator), torch.zeros(4, 20_000), 0.0
    for step in range(-60, steps):
        gradients = common + torch.randn(4, 20_000, generator=generator)
        changes += momentum.lerp_(gradients, 0.1) * (step >= 0)
    found = estimate_factor(changes[0], changes.mean(0), MixingWeights(0.25, 0.75, 0.25), gradients_in(steps, 0.9))
    assert found == pytest.approx(float(gradients[0].norm() / gradients.mean(0).norm()), rel=0.02)


def test_factor_is_bounded_and_unknown_without_a_delta():
    own, shares = torch.ones(8), MixingWeights(0.25, 0.75, 0.25)
    assert [estimate_factor(own, by * own, shares, 4) for by in (-100.0, 100.0)] == [2.0, 1.0]
    assert estimate_factor(own, own, MixingWeights(1.0, 0.0, 1.0), 4) == 1.0  # alone
    assert [estimate_factor(by * own, own, shares, 4) for by in (0.0, 1e30, math.nan)] == [None] * 3


# ---- the optimizer -----------------------------------------------------------------------------------------------------


def optimizer_of(kind=torch.optim.AdamW, **settings):
    return kind([nn.Parameter(torch.ones(4))], **settings)


def stepped(optimizer, steps=3):
    (p,) = optimizer.param_groups[0]["params"]
    for step in range(steps):
        p.grad = torch.arange(4.0) - step
        optimizer.step()
    return p.detach()


def scaled(optimizer, factor=2.0):
    rate = LRScaler(optimizer)
    rate.update(factor, 1.0)
    return rate


@pytest.mark.parametrize("lr", [0.1, torch.tensor(0.1)])
@pytest.mark.parametrize("kind, decay", [(torch.optim.AdamW, 0.25), (torch.optim.Adam, 0.5), (torch.optim.NAdam, 0.5)])
def test_scaling_keeps_the_weight_decay(kind, decay, lr):
    optimizer = optimizer_of(kind, lr=lr, weight_decay=0.5)
    scaled(optimizer)
    torch.testing.assert_close(stepped(optimizer), stepped(optimizer_of(kind, lr=0.2, weight_decay=decay)))
    (saved,) = optimizer.state_dict()["param_groups"]
    assert (saved["lr"], saved["weight_decay"]) == (pytest.approx(0.1), 0.5)


def test_sgd_is_not_scaled():
    optimizer = optimizer_of(torch.optim.SGD, lr=0.1)
    assert scaled(optimizer).factor == 1.0
    assert torch.equal(stepped(optimizer), stepped(optimizer_of(torch.optim.SGD, lr=0.1)))


def test_scheduler_sees_the_unscaled_rate():
    optimizer = optimizer_of(lr=1.0)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaled(optimizer)
    for _ in range(3):
        stepped(optimizer, 1)
        schedule.step()
    assert optimizer.param_groups[0]["lr"] == 0.125


def test_shared_optimizer_is_scaled_once():
    optimizer, other = optimizer_of(lr=0.1, weight_decay=0), optimizer_of(lr=0.2, weight_decay=0)
    rates = [scaled(optimizer), scaled(optimizer)]
    assert torch.equal(stepped(optimizer), stepped(other))
    for rate in rates:
        rate.close()
    other.param_groups[0]["lr"] = 0.1
    assert torch.equal(stepped(optimizer), stepped(other))


@pytest.mark.parametrize("then", ["step", "close", "schedule"])
def test_interrupted_step_restores_the_rate(then):
    def interrupt():
        raise KeyboardInterrupt

    optimizer = optimizer_of(lr=0.1)
    rate, (group,) = scaled(optimizer), optimizer.param_groups
    with pytest.raises(KeyboardInterrupt):
        optimizer.step(interrupt)
    if then == "schedule":
        group["lr"] = 0.05
    rate.close() if then == "close" else stepped(optimizer)
    assert (group["lr"], group["weight_decay"]) == (0.05 if then == "schedule" else 0.1, 0.01)


# ---- real ranks --------------------------------------------------------------------------------------------------------

STEPS = 150
#: Gradient magnitudes: the part that all ranks share, and each rank's own noise.
KINDS = {"mostly noise": (0.1, 1.0), "the same on all": (1.0, 0.0)}


def gradient(step, rank, kind, numel):
    signal, noise = KINDS[kind]
    common, own = (torch.randn(numel, generator=torch.Generator().manual_seed(s)) for s in (0, 1 + 100 * step + rank))
    return signal * common + noise * own


def displacement(gradients, **settings):
    """Return how far ``gradients(step, numel)`` move the weights, on all ranks of the job."""
    model = pool_model(n=4, k=1, all_learn=True, sync_timeout_s=60.0, **settings)
    start, parameters = trained(model), [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=1e-3, weight_decay=0.0)
    with attach(model, optimizer=optimizer) as pool, without_lead():
        for step in range(STEPS):
            with pool.step():
                for p, part in zip(parameters, gradients(step, len(start)).split([p.numel() for p in parameters])):
                    p.grad = part.view_as(p)
            optimizer.step()
    return trained(model) - start


def on_a_rank(rank, kind, lr_scaling):
    return displacement(lambda step, numel: gradient(step, rank, kind, numel), lr_scaling=lr_scaling, overlap=False)


@pytest.mark.long("trains on several ranks, and with DDP")
@pytest.mark.parametrize("ranks", [2, pytest.param(4, marks=pytest.mark.exhaustive)])
def test_ranks_move_as_far_as_ddp(ranks):
    results = together(ranks, {(kind, how): (on_a_rank, kind, how) for kind in KINDS for how in (None, "none")})
    for kind in KINDS:
        ddp = displacement(lambda step, numel: sum(gradient(step, r, kind, numel) for r in range(ranks)) / ranks)
        far, plain = (results[kind, how][0].dot(ddp) / ddp.dot(ddp) for how in (None, "none"))
        assert far == pytest.approx(1.0, abs=0.1)
        assert plain == pytest.approx(ranks**-0.5 if kind == "mostly noise" else 1.0, abs=0.05)
