"""With held gradients, every GradScaler recipe must be bitwise equal to training without a scaler.

The scales are powers of two, so scaling and unscaling are exact.
"""

from __future__ import annotations

import pytest
import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch.amp import GradScaler
from torch.nn.utils import clip_grad_norm_

from support.pool_models import adapters, loss_of, pool_model
from tsugi_kpool import attach

STEPS, OVERFLOW = 12, 5
HELD = {"aggregation_mode": "buffer_convergence", "trigger": "steps", "hold_steps": 2, "lr_scaling": "none"}


def standard(scaler, optimizers):
    for optimizer in optimizers:
        scaler.step(optimizer)
    scaler.update()


def clipped(scaler, optimizers):
    """Follow the "Gradient clipping" recipe in PyTorch's AMP examples."""
    for optimizer in optimizers:
        scaler.unscale_(optimizer)
        clip_grad_norm_([p for group in optimizer.param_groups for p in group["params"]], 0.05)
    standard(scaler, optimizers)


def one_by_one(scaler, optimizers):
    """Update the scaler after each optimizer, like Lightning's manual optimization."""
    for optimizer in reversed(optimizers):
        clipped(scaler, [optimizer])


def one_by_one_without_clipping(scaler, optimizers):
    for optimizer in reversed(optimizers):
        standard(scaler, [optimizer])


def by_accelerate(scaler, optimizers):
    """Clip through accelerate. It enables fp16 only on GPUs, so a real scaler is injected manually."""
    accelerator = Accelerator(cpu=True)
    accelerator.scaler, accelerator.native_amp = scaler, True
    accelerator.state._mixed_precision = "fp16"
    accelerator._optimizers = [AcceleratedOptimizer(optimizer, scaler=scaler) for optimizer in optimizers]
    try:
        accelerator.clip_grad_norm_(
            [p for each in optimizers for group in each.param_groups for p in group["params"]], 0.05
        )
    finally:
        accelerator.state._mixed_precision = "no"
    standard(scaler, optimizers)


def trained(
    recipe,
    scaled,
    *,
    given=True,
    apart=False,
    inside=False,
    idle=(),
    weightless=(),
    overflow=False,
    fused=False,
    **fields,
):
    """Train, flush, and return the trainable parameters and the loss scale.

    Args:
        given: Pass the optimizer to attach.
        apart: Use a separate optimizer for the non-pool parameters.
        inside: Unscale inside ``pool.step()``.
        idle: Steps without data.
        weightless: Steps whose data counts only for the non-pool parameters.
    """
    model = pool_model(n=4, k=2, target_modules=["first"], modules_to_save=["second"], **HELD, **fields)
    everything = {name: p for name, p in model.named_parameters() if p.requires_grad}
    pooled = [p for name, p in everything.items() if ".lora_" in name]
    extra = [p for name, p in everything.items() if ".lora_" not in name]
    groups = [pooled, extra] if apart else [pooled + extra]
    optimizers = [torch.optim.AdamW(group, lr=1e-2, eps=1e-3, fused=fused) for group in groups]
    scaler = GradScaler("cpu", init_scale=2.0**10, growth_interval=3, enabled=scaled)
    with attach(model, optimizer=optimizers[0] if given else None) as pool:
        for t in range(STEPS):
            bad = overflow and t == OVERFLOW
            with pool.step(weight=float(t not in (*idle, *weightless))):
                if t not in idle:
                    loss = loss_of(model, t)
                    scaler.scale(loss * float("inf") if bad and scaled else loss).backward()
                    if inside:
                        scaler.unscale_(optimizers[0])
                if not scaled:
                    pool.record_found_inf(torch.tensor(float(bad)))
            if scaled or not bad:
                recipe(scaler, optimizers[:1] if t in idle else optimizers)  # scaler.step requires gradients
            for optimizer in optimizers:
                optimizer.zero_grad()
        pool.flush()
        standard(scaler, optimizers[:1])  # apply any gradients that the flush left in .grad
    return {name: p.detach().clone() for name, p in everything.items()}, scaler.get_scale()


RECIPES = [standard, clipped, one_by_one, one_by_one_without_clipping, by_accelerate]
CASES = ["plain", "overflow", "idle", "weightless", "fused"]
#: Half of the full grid, covering every pair of values.
GRID = [
    (recipe, case, overlap, apart)
    for recipe in RECIPES
    for number, case in enumerate(CASES)
    for overlap in (True, False)
    for apart in (True, False)
    if (number + overlap + apart) % 2
]


@pytest.mark.long("every mode of a pool")
@pytest.mark.pairwise
@pytest.mark.parametrize(("recipe", "case", "overlap", "apart"), GRID)
def test_scaler_does_not_change_result(recipe, case, overlap, apart):
    """The pool steps the optimizer with ``overlap``; otherwise the caller does."""
    more = {case: (4, 5) if case in ("idle", "weightless") else True} if case != "plain" else {}
    ours, scale = trained(recipe, True, overlap=overlap, apart=apart, **more)
    expected, _ = trained(recipe, False, overlap=overlap, apart=apart, **more)
    for name, value in expected.items():
        assert torch.equal(ours[name], value), name
    assert scale != 2.0**10


@pytest.mark.parametrize("apart", [False, True])
@pytest.mark.parametrize("given", [False, True])
@pytest.mark.parametrize("idle", [(), (4, 5)])
def test_unscale_inside_step(given, apart, idle):
    settings = dict(given=given, apart=apart, idle=idle, inside=True, overlap=False)
    (ours, _), (expected, _) = (trained(standard, scaled, **settings) for scaled in (True, False))
    for name, value in expected.items():
        assert torch.equal(ours[name], value), name


def test_single_process_clips_unscaled_gradients():
    results = []
    for scaled in (True, False):
        model = pool_model(n=2, k=1)
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=1.0)
        scaler = GradScaler("cpu", init_scale=2.0**10, enabled=scaled)
        with attach(model, optimizer=optimizer, max_grad_norm=0.01) as pool:
            with pool.step():
                scaler.scale(loss_of(model, 0)).backward()
            standard(scaler, [optimizer])
        results.append(adapters(model))
    assert all(torch.equal(value, results[1][name]) for name, value in results[0].items())
