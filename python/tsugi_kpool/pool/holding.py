"""Implementations of ``hold_action``: how HOLD and FIRE update an adapter."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .. import ops
from ..ops.statistics import BufferSums
from ..sync.lr_scale import factor_for
from ..sync.optimizers import is_adam_like
from ..util.rollback import Undo, backup_optimizer, backup_tensors
from ..util.warn import warn_user
from .buffers import AdapterBuffer, drop_gradients
from .records import FireResult
from .stepping import SCALINGS, clip, learning_rates, step_optimizer


class Deferred(AdapterBuffer):
    """Accumulate gradients during HOLD and apply their mean in one optimizer step on FIRE.

    Args:
        stepped: Optimizer to step for this adapter. If None, the mean is left in ``.grad`` for the caller.
        scaling: A key of ``SCALINGS``.
    """

    hold_action = "defer"
    sends_sum = True

    def __init__(self, *adapter: Any, stepped: Optimizer | None, max_grad_norm: float | None, scaling: str):
        super().__init__(*adapter)
        self._stepped, self._max_grad_norm, self._scaling = stepped, max_grad_norm, SCALINGS[scaling]

    def apply(self, rates: Sequence, arrival: FireResult, undo: Undo) -> None:
        scaled = self._scaling(arrival.steps or max(self.held, 1))  # held is 0 when only a residual is flushed
        self.lr_factor = scaled.rate
        grads = [torch.empty_like(p) for p in self.params]
        scale = scaled.gradient / arrival.total
        ops.sideband_drain_(self.views(arrival.body), torch.zeros_like(self.stats), grads, scale)
        undo.append(lambda: drop_gradients([self]))
        if self._stepped is not None:
            undo.append(backup_optimizer(self._stepped, self.params))
        for p, grad, trained in zip(self.params, grads, self.trained or [True] * len(grads)):
            p.grad = grad if trained else None  # a zero gradient would apply weight decay to frozen parameters
        clip(self.params, self._max_grad_norm)
        if self._stepped is not None:
            step_optimizer(self._stepped, self.params, rates, scaled.rate, scaled.steps)


class Local(AdapterBuffer):
    """Step the optimizer on local gradients during HOLD and average the weights across ranks on FIRE.

    Args:
        scales_rate: Whether to raise Adam's learning rate, so that the ranks' mean step is as large as the step for
            their mean gradient. See ``sync/lr_scale.py`` for the reason.
    """

    hold_action = "local"
    is_stepped = True
    _sent: Tensor | None = None  # the weights when the FIRE in flight started, if they may have moved since

    def __init__(self, *adapter: Any, optimizer: Optimizer, max_grad_norm: float | None, scales_rate: bool):
        super().__init__(*adapter)
        self._optimizer, self._max_grad_norm, self._scales_rate = optimizer, max_grad_norm, scales_rate
        self._is_alone = len(self.rows_without_finite) == 1
        self.anchor = self.values()

    def take(self, weight: float, undo: Undo) -> None:
        left_out = BufferSums.of(self.stats).nonfinite.clone()
        super().take(weight, undo)
        if bool(BufferSums.of(self.stats).nonfinite > left_out):
            return
        undo.append(backup_optimizer(self._optimizer, self.params))
        if self._max_grad_norm is not None:
            for p in self.params:
                p.grad = None if p.grad is None else p.grad.clone()  # keep the unclipped gradient for a retry
        clip(self.params, self._max_grad_norm)
        step_optimizer(self._optimizer, self.params, learning_rates(self._optimizer), self.lr_factor, keeps_decay=True)

    def follow_trend(self, arrival: FireResult) -> None:
        if not (self._scales_rate and self.trend and 0 < self.trend.variance < math.inf):
            return
        if all(is_adam_like(self._optimizer, group) for group in self._optimizer.param_groups):
            share_of_noise = math.fsum((part.sent / arrival.total) ** 2 for part in arrival.parts)
            self.lr_factor = factor_for(max(self.trend.signal, 0.0), self.trend.variance, share_of_noise)

    def take_over(self, unsent: AdapterBuffer) -> None:
        super().take_over(unsent)
        self._sent = self.values()

    @property
    def common(self) -> Sequence[Tensor]:
        return [self.anchor]

    @property
    def share(self) -> Tensor:
        if self._is_alone:  # a single rank keeps its weights
            return self.values()
        return (self.values() - self.anchor) * BufferSums.of(self.stats).n.float()

    def apply(self, rates: Sequence, arrival: FireResult, undo: Undo) -> None:
        if self._is_alone:
            self.anchor = arrival.body
        else:
            self.anchor = self.anchor + arrival.body / arrival.total
            self.restore_synced(undo)

    def restore_synced(self, undo: Undo) -> None:
        undo.append(backup_tensors(self.params, self._optimizer))
        weights = self.anchor
        if self._sent is not None:  # keep the steps since then
            weights = weights + (self.values() - self._sent).nan_to_num_(0.0, 0.0, 0.0)
            self._sent = None
        for p, start in zip(self.params, self.views(weights)):
            p.copy_(start)


def hold_action_of(config: Any, optimizer: Optimizer | None) -> str:
    """Return the configured hold action, or the default.

    With the sideband, an adapter must learn while a host is late. That takes a pool that steps the optimizer itself.
    """
    if config.aggregation_mode == "synchronous":
        return "defer"
    is_stepped = optimizer is not None and config.overlap
    return config.hold_action or ("local" if is_stepped and getattr(config, "sideband_enabled", False) else "defer")


def kind_of(
    hold_action: str, config: Any, optimizer: Optimizer | None, stepped: Optimizer | None, max_grad_norm: float | None
) -> Callable[..., AdapterBuffer]:
    """Return a factory for the :class:`.buffers.AdapterBuffer` subclass of ``hold_action``.

    ``stepped`` is the optimizer if the aggregator steps it when a FIRE completes, else None.
    """
    if hold_action == "local":
        assert optimizer is not None  # enforced by check_choices
        scales_rate = config.hold_action is None and config.lr_scaling != "none"
        return functools.partial(Local, optimizer=optimizer, max_grad_norm=max_grad_norm, scales_rate=scales_rate)
    scaling = _scaling(config, stepped) if _defers(hold_action, config) else "none"
    return functools.partial(Deferred, stepped=stepped, max_grad_norm=max_grad_norm, scaling=scaling)


def _defers(hold_action: str, config: Any) -> bool:
    """Return whether gradients from several steps are applied in one optimizer step."""
    return hold_action == "defer" and config.aggregation_mode != "synchronous"


def _scaling(config: Any, stepped: Optimizer | None) -> str:
    return config.lr_scaling or ("adam" if isinstance(stepped, torch.optim.Adam) else "linear")  # includes AdamW


def check_choices(
    config: Any, optimizer: Optimizer | None, stepped: Optimizer | None, max_grad_norm: float | None
) -> None:
    """Raise ValueError for inconsistent arguments, and warn about risky ``lr_scaling`` settings."""
    if max_grad_norm is not None and not max_grad_norm > 0:
        raise ValueError(f"max_grad_norm is {max_grad_norm}, expected a number > 0")
    hold_action = hold_action_of(config, optimizer)
    if hold_action == "local" and optimizer is None:
        raise ValueError("hold_action is 'local', which steps the optimizer during HOLD: pass optimizer=")
    if not _defers(hold_action, config) or isinstance(stepped, torch.optim.Adam):
        return
    kind = type(stepped).__name__
    if config.lr_scaling == "adam":
        what = "the caller steps the optimizer" if stepped is None else f"got {kind}"
        raise ValueError(
            f"lr_scaling is 'adam', which requires torch.optim.Adam or AdamW, but {what}: pass one as optimizer= with "
            "overlap=True, or use 'linear', 'sqrt' or 'none'"
        )
    if stepped is None and config.lr_scaling != "none":
        warn_user(
            f"lr_scaling is {_scaling(config, stepped)!r}, but it has no effect when the caller steps the optimizer: "
            "multiply the learning rate by lr_factors, or pass optimizer= with overlap=True"
        )
    if config.lr_scaling is None and stepped is not None and any("betas" in group for group in stepped.param_groups):
        warn_user(
            f"lr_scaling is 'linear' for {kind}, because 'adam' supports only torch.optim.Adam and AdamW. Adam-like "
            "updates do not scale with the gradient, so m accumulated steps can overshoot by up to sqrt(m). Set "
            "lr_scaling='sqrt', or 'linear' to silence this warning"
        )
