"""Per-adapter gradient buffers, and helpers for updating them atomically."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .. import ops
from ..comm.records import StepInfo
from ..ops.statistics import LENGTH, BufferSums
from ..util.rollback import Undo
from ..util.tensors import flatten, unflatten


class Decision(NamedTuple):
    """HOLD or FIRE, the reason, and the statistic and threshold compared (NaN if none)."""

    fires: bool
    reason: str
    statistic: float = math.nan
    threshold: float = math.nan


class WindowStats(NamedTuple):
    """Gradient statistics of an adapter's window over all ranks; see src/pool/trigger.rs."""

    m: float | None = None
    variance: float | None = None  # V
    signal: float | None = None  # ||E g||^2
    power: float | None = None  # P


class Trend(NamedTuple):
    """Moving averages used to plan window lengths."""

    variance: float
    signal: float


class Residual(NamedTuple):
    """This rank's quantization residual, sent with the next FIRE (error feedback)."""

    flat: Tensor  # float32 [numel], weighted like S
    weight: float  # weight of the FIRE that produced it


class LandedLoss(NamedTuple):
    """A loss averaged over ranks that has not yet been passed to the router."""

    step: int
    loss: float


@dataclass(frozen=True)
class Contribution:
    """This rank's weight and loss for a step."""

    weight: float
    loss: float | Tensor | None
    left_out: bool  # skip this rank's gradients

    @property
    def counted_loss(self) -> float | Tensor | None:
        """The loss, or None if this rank had no data."""
        return self.loss if self.weight > 0 else None


@dataclass
class PendingFire:
    """An in-flight FIRE, with the context needed to apply it."""

    moment: StepInfo
    decision: Decision
    payload: Any  # a wire.Payload
    rates: list[Any]  # learning rate of each parameter group when the FIRE was sent


@dataclass(frozen=True)
class GradientSum:
    """Accumulated gradients of one adapter."""

    flat: Tensor  # S, the sum of weight * gradient: float32 [numel]
    stats: Tensor  # float64 [8], see ops.statistics.BufferSums
    views: list[Tensor]  # views of S in the parameters' shapes

    def add(self, params: Sequence[nn.Parameter], weight: float) -> None:
        """Accumulate the parameters' gradients as one sample, ignoring those that are None."""
        pairs = [(view, p.grad) for view, p in zip(self.views, params) if p.grad is not None]
        ops.sideband_accumulate_([view for view, _ in pairs], self.stats, [grad for _, grad in pairs], weight)

    def leave_one_out(self) -> None:
        """Count a skipped gradient as non-finite."""
        BufferSums.of(self.stats).nonfinite.add_(1.0)


class AdapterBuffer:
    """One adapter's gradient buffer and window state. ``rule`` is its trigger.

    Subclasses implement ``hold_action`` (see holding.py); the defaults assume that the weights do not change during
    HOLD. Methods that take ``undo`` must be called inside :func:`atomic`.
    """

    hold_action = ""
    is_stepped = False  # the optimizer is stepped during HOLD
    sends_sum = False  # a FIRE sends the sum of the window's gradients

    def __init__(self, index: int, params: Sequence[nn.Parameter], rule: Any, world_size: int):
        self.index, self.params, self.rule = index, list(params), rule
        self.device = self.params[0].device
        self.numel = sum(p.numel() for p in self.params)
        self.shapes = tuple(p.shape for p in self.params)
        self.buffer = self.empty()
        self.loss = torch.zeros(2, dtype=torch.float64, device=self.device)  # sum of weight * loss, sum of weight
        self.anchor: Any = None  # last synchronized weights, for hold_action="local"
        self.rest: Residual | None = None
        self.flight: PendingFire | None = None
        self.landed: LandedLoss | None = None
        # Identical on all ranks:
        self.held = 0  # steps in the buffer
        self.trained: tuple[bool, ...] | None = None  # per parameter, whether trainable in any held step; None: all
        self.first_step = 0
        self.bound = self.planned = 0
        self.wanted = 0  # planned length before staggering
        self.trend: Trend | None = None
        self.highest_lr = 0.0  # highest learning rate at any FIRE
        self.agreed: WindowStats | None = None
        self.drift_ms: float | None = None
        self.lr_factor = 1.0
        self.nothing_finite = False  # no finite gradient in this window, as of the last sync
        self.left_out = 0  # skipped gradients over all ranks, as of the last count
        self.came_to_nothing = False  # the last FIRE had no finite gradient on any rank
        self.rows_without_finite = [0] * world_size  # per rank, consecutive steps without a finite gradient

    @property
    def flat(self) -> Tensor:
        return self.buffer.flat

    @property
    def stats(self) -> Tensor:
        return self.buffer.stats

    @property
    def outgoing(self) -> GradientSum:
        """The gradients that a FIRE sends."""
        return self.buffer

    @property
    def sent_weight(self) -> Tensor:
        """The weight of the outgoing gradients, or of the residual if only that remains."""
        n = BufferSums.of(self.outgoing.stats).n
        return n if self.held or self.rest is None else torch.full_like(n, self.rest.weight)

    @property
    def variance(self) -> float:
        """V / numel."""
        total = None if self.agreed is None else self.agreed.variance
        return math.inf if total is None else total / self.numel

    def views(self, flat: Tensor) -> list[Tensor]:
        """Split ``flat`` [>= numel] into views with the parameters' shapes."""
        return unflatten(flat, self.params)

    def values(self) -> Tensor:
        """Return the flattened parameters, float32 [numel]."""
        return flatten(self.params).float()

    def empty(self, used: GradientSum | None = None) -> GradientSum:
        """Return a zeroed buffer, reusing the memory of ``used`` if given."""
        stats = torch.zeros(LENGTH, dtype=torch.float64, device=self.device)
        if used is not None:
            return replace(used, flat=used.flat.zero_(), stats=stats)
        flat = torch.zeros(self.numel, dtype=torch.float32, device=self.device)
        return GradientSum(flat, stats, self.views(flat))

    def begin_step(self, step: int, undo: Undo) -> None:
        """Start a step on a copy of the buffer, so that :func:`atomic` can restore the original.

        An empty buffer is zeroed on rollback instead, because allocation is slower than accumulation.
        """
        stats = self.stats.clone()
        if self.held:
            flat = self.flat.clone()
            self.buffer = GradientSum(flat, stats, self.views(flat))
        else:
            undo.append(self.flat.zero_)
            self.buffer = replace(self.buffer, stats=stats)
        self.count_step(step, self.trainable)
        if any(p.grad is not None and p.grad.is_sparse for p in self.params):
            raise ValueError(f"adapter {self.index} has a sparse gradient; only dense gradients are supported")

    @property
    def trainable(self) -> tuple[bool, ...]:
        return tuple(p.requires_grad for p in self.params)

    def count_step(self, step: int, trained: tuple[bool, ...]) -> None:
        """Extend the window by a step, in which the parameters flagged in ``trained`` required gradients."""
        if self.held:  # only parameters frozen for the whole window are not updated by its FIRE
            trained = tuple(map(max, trained, self.trained or (True,) * len(trained)))
        else:
            self.first_step = step
        self.trained = None if all(trained) else trained
        self.held, self.left_out = self.held + 1, 0

    def take_over(self, unsent: "AdapterBuffer") -> None:
        """Move the steps of another buffer of this adapter here, for a FIRE during which that one fills again."""
        self.flat.add_(unsent.flat)
        self.stats.add_(unsent.stats)
        self.loss = self.loss + unsent.loss
        unsent.end_window(unsent.bound, unsent.buffer)

    def take(self, weight: float, undo: Undo) -> None:
        """Accumulate this step's gradients."""
        self.buffer.add(self.params, weight)

    @property
    def common(self) -> Sequence[Tensor]:
        """The tensors that must be identical on all ranks before a FIRE."""
        return self.params

    @property
    def share(self) -> Tensor:
        """This rank's term of the sum over ranks, float32 [numel]. Read-only."""
        return self.outgoing.flat

    def apply(self, rates: Sequence, arrival: Any, undo: Undo) -> None:
        """Apply a FIRE's result, a ``records.FireResult``. ``rates`` are the learning rates at the time it was sent."""
        raise NotImplementedError

    def follow_trend(self, arrival: Any) -> None:
        """React to the statistics of the FIRE that was just applied."""

    def restore_synced(self, undo: Undo) -> None:
        """Restore the last synchronized weights after a FIRE with nothing to apply."""

    def keep_loss(self, given: Contribution) -> None:
        """Accumulate this rank's loss until the next FIRE, without a device sync."""
        loss = given.counted_loss
        if loss is not None and not given.left_out:
            value = torch.as_tensor(loss, dtype=torch.float64, device=self.device).detach()
            pair = torch.stack((value * given.weight, torch.full_like(value, given.weight)))
            self.loss = self.loss + torch.where(torch.isfinite(value), pair, 0.0)

    def reset_streaks(self, ranks: Sequence[int]) -> None:
        """Reset the non-finite streak of ``ranks``, given as indices in the group."""
        self.rows_without_finite = [0 if k in ranks else row for k, row in enumerate(self.rows_without_finite)]

    @property
    def has_gradients(self) -> bool:
        return any(p.grad is not None for p in self.params)

    def end_window(self, bound: int, used: GradientSum | None = None) -> None:
        """Switch to an empty buffer, leaving the old one intact for rollback."""
        self.held, self.flight, self.agreed, self.nothing_finite = 0, None, None, False
        self.bound = bound
        self.loss = torch.zeros_like(self.loss)
        self.buffer = self.empty(used)


def drop_gradients(adapters: Sequence[AdapterBuffer]) -> None:
    for a in adapters:
        for p in a.params:
            p.grad = None
