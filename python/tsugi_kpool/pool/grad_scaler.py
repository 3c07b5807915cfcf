"""GradScaler support.

A pool holds or sends gradients before ``scaler.step(optimizer)`` unscales them, and the loss scale can differ between
ranks and steps. The pool therefore unscales them at the end of ``pool.step()``. A later ``scaler.unscale_``, as called
by PyTorch's clipping recipe, accelerate and Lightning, is a no-op.
"""

import functools
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler, OptState

from ..handle.registry import AttachedPool
from .watch import holds, rotating_pools


def patch_grad_scaler() -> None:
    """Patch GradScaler to share its state with attached pools. PyTorch has no hooks for this."""
    if hasattr(GradScaler.scale, "__wrapped__"):
        return
    scale, unscale_, step = GradScaler.scale, GradScaler.unscale_, GradScaler.step

    @functools.wraps(scale)
    def scale_for_pools(self: GradScaler, outputs: Any) -> Any:
        for pool in rotating_pools():
            if pool.is_open and self.is_enabled():
                if pool.scaler is None:  # first loss of the step: discard the previous step's state
                    pool.unscaled.clear()
                pool.scaler = self
        return scale(self, outputs)

    @functools.wraps(unscale_)
    def unscale_once(self: GradScaler, optimizer: torch.optim.Optimizer) -> None:
        if not self.is_enabled() or _is_unscaled(self, optimizer):
            return
        unscale_(self, optimizer)
        for pool in rotating_pools():
            parameters = (p for adapter in pool.members.parameters for p in adapter)
            if pool.is_open and holds(optimizer, parameters, with_gradient=False):
                pool.unscaled[optimizer] = self._per_optimizer_states[id(optimizer)]

    @functools.wraps(step)
    def step_unscaled(self: GradScaler, optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
        _is_unscaled(self, optimizer)
        return step(self, optimizer, *args, **kwargs)

    GradScaler.scale = scale_for_pools  # type: ignore[method-assign]
    GradScaler.unscale_ = unscale_once  # type: ignore[method-assign]
    GradScaler.step = step_unscaled  # type: ignore[method-assign]


def _is_unscaled(scaler: GradScaler, optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a pool has already unscaled this optimizer's gradients, and restore that state in the scaler.

    The scaler clears its state in every ``update()``, which may have followed another optimizer's step.
    """
    for pool in rotating_pools():
        state = pool.unscaled.get(optimizer)
        if state is not None and state["stage"] is OptState.UNSCALED:
            scaler._per_optimizer_states[id(optimizer)] = state
            return True
    return False


def unscaled(pool: AttachedPool, scaler: GradScaler, optimizer: torch.optim.Optimizer | None) -> list[Tensor]:
    """Unscale the open step's gradients, unless already done, and return the scaler's per-device found_inf flags.

    The first flag accumulates the others. Raises RuntimeError if gradients remain scaled because ``optimizer`` is None.
    """
    if optimizer is not None and optimizer not in pool.unscaled:
        scaler.unscale_(optimizer)
    covered = {id(p) for each in pool.unscaled for group in each.param_groups for p in group["params"]}
    if any(p.grad is not None and id(p) not in covered for adapter in pool.members.parameters for p in adapter):
        raise RuntimeError(
            "pool.step: a GradScaler scaled the loss, but gradients must be unscaled before they are held or sent. "
            "Use attach(model, optimizer=opt), or call scaler.unscale_(opt) inside `with pool.step():`"
        )
    flags = [flag for state in pool.unscaled.values() for flag in state["found_inf_per_device"].values()]
    for flag in flags[1:]:
        flags[0] += flag.to(flags[0].device)
    return flags or unscaled_without_data(pool, scaler, optimizer)


def unscaled_without_data(
    pool: AttachedPool, scaler: GradScaler, optimizer: torch.optim.Optimizer | None
) -> list[Tensor]:
    """Create the found_inf flags that ``scaler.step`` requires, for a step in which this rank has no gradients."""
    optimizers = list(pool.unscaled) if optimizer is None else [optimizer]
    flags = [_mark_finite(pool, each) for each in optimizers]
    for each in optimizers:
        _is_unscaled(scaler, each)
    return flags


def leave_unscaled(pool: AttachedPool) -> None:
    """Mark flushed gradients as unscaled, so that ``scaler.step`` can apply them."""
    for optimizer, state in list(pool.unscaled.items()):
        if state["stage"] is OptState.STEPPED:
            _mark_finite(pool, optimizer)


def _mark_finite(pool: AttachedPool, optimizer: torch.optim.Optimizer) -> Tensor:
    device = optimizer.param_groups[0]["params"][0].device
    flag = torch.zeros((), device=device)
    pool.unscaled[optimizer] = {"stage": OptState.UNSCALED, "found_inf_per_device": {device: flag}}
    return flag
