"""Policies for the length of a window, the steps from one FIRE of an adapter to the next.

Decisions depend only on data that every rank has received, so all ranks decide identically.
"""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from .. import ops
from ..comm.records import largest
from ..ops.statistics import BufferStatistics, BufferSums
from ..util.warn import warn_user
from ..util.wrappers import group_indices
from .buffers import AdapterBuffer, Decision, Trend, WindowStats
from .records import AdapterStats, FireRecord


def rule_of(config: Any, world_size: int, params: Sequence[nn.Parameter]) -> Any:
    """Build an adapter's trigger; see src/pool/trigger.rs."""
    return ops.native.TriggerRule(
        config.trigger,
        config.threshold,
        capacity=config.buffer_capacity,
        max_hold_steps=config.max_hold_steps,
        max_drift_ms=config.max_drift_ms,
        world_size=world_size,
        numel=sum(p.numel() for p in params),
    )


class Windows:
    """Base class for window policies."""

    name: str  # stored in checkpoints
    measures_sums = False  # whether the statistics use the reduced sum

    def __init__(self, config: Any):
        self._capacity, self._stagger = config.buffer_capacity, config.stagger

    def first_window(self, a: AdapterBuffer) -> None:
        a.bound = a.rule.first_window(a.index, False, self._stagger)

    def decide(self, a: AdapterBuffer, step: int, flush: bool) -> Decision:
        raise NotImplementedError

    def decision(self, a: AdapterBuffer, step: int, flush: bool, **known: Any) -> Decision:
        """Evaluate the adapter's trigger."""
        age = step - a.first_step + 1
        return Decision(
            *a.rule.decide(held=a.held, age=age, bound=a.bound, flush=flush, nothing_finite=a.nothing_finite, **known)
        )

    def part(self, a: AdapterBuffer) -> Tensor:
        """Return this rank's :class:`AdapterStats` for the adapter's record, float64 [7] on its device."""
        sums = BufferSums.of(a.stats)
        return torch.stack((sums.m, sums.n, sums.n2, sums.q, self._norm2(a), sums.nonfinite, a.sent_weight))

    def _norm2(self, a: AdapterBuffer) -> Tensor:
        return BufferStatistics.of(ops.sideband_stats(a.buffer.views, a.stats)).norm2

    def lr(self, a: AdapterBuffer) -> float:
        """Return the adapter's learning rate, or NaN if it is unknown or this policy does not use it."""
        return math.nan

    def window(self, fires: Sequence[FireRecord], whole: Tensor | None) -> WindowStats | None:
        """Compute a finished window's statistics, identically on all ranks. ``fires`` is empty if it was skipped.

        ``whole`` is the sum of its gradients over all ranks, or None if the FIRE sent something else.
        """
        return fold([fire.part for fire in fires])

    def next_window(
        self,
        a: AdapterBuffer,
        window: WindowStats | None,
        held: int,
        others: Sequence[AdapterBuffer],
        fires: Sequence[FireRecord],
    ) -> None:
        """Prepare the adapter's next window after one of ``held`` steps."""
        if window is not None:
            _follow(a, window, held)


class Synchronous(Windows):
    """FIRE in every step."""

    name = "none"

    def decide(self, a: AdapterBuffer, step: int, flush: bool) -> Decision:
        return Decision(True, "fire")

    def _norm2(self, a: AdapterBuffer) -> Tensor:
        return a.stats.new_zeros(())  # only the trigger needs it

    def window(self, fires: Sequence[FireRecord], whole: Tensor | None) -> WindowStats | None:
        return None


class Planned(Windows):
    """Plan the next window's length at each FIRE, so that HOLD steps need no communication."""

    name = "planned"
    measures_sums = True

    def __init__(self, config: Any, optimizer: torch.optim.Optimizer | None = None):
        super().__init__(config)
        self._min_window = 1  # minimum window length for the slowest reported link
        self._warned = False  # warned that max_mbit_s cannot be met
        self._optimizer, self._group_of = optimizer, group_indices(optimizer)

    def lr(self, a: AdapterBuffer) -> float:
        group = self._group_of.get(id(a.params[0]))
        if self._optimizer is None or group is None:
            return math.nan
        return float(self._optimizer.param_groups[group]["lr"])

    def first_window(self, a: AdapterBuffer) -> None:
        a.planned = a.wanted = a.rule.first_window(a.index, True, self._stagger)
        a.bound = self._capacity

    def decide(self, a: AdapterBuffer, step: int, flush: bool) -> Decision:
        # Some windows, especially the first, were planned before the bandwidth limit was known.
        return self.decision(a, step, flush, drift_ms=a.drift_ms, planned=max(a.planned, self._min_window), agreed=None)

    def window(self, fires: Sequence[FireRecord], whole: Tensor | None) -> WindowStats | None:
        """Pool V and P over all ranks' gradients if their sum is available; otherwise average the per-rank values."""
        if whole is None or not fires:
            return super().window(fires, whole)
        # Quantization errors are uncorrelated, so their contributions to the squared norm add up across ranks.
        norm2 = max(_square_sum(whole.float()) - math.fsum(fire.added for fire in fires), 0.0)
        return WindowStats(*ops.native.trigger_pool([fire.part.buffer for fire in fires], norm2))

    def next_window(
        self,
        a: AdapterBuffer,
        window: WindowStats | None,
        held: int,
        others: Sequence[AdapterBuffer],
        fires: Sequence[FireRecord],
    ) -> None:
        lr = largest(fire.lr for fire in fires)
        a.highest_lr = max(a.highest_lr, lr or 0.0)
        share = lr / a.highest_lr if lr is not None and a.highest_lr > 0 else 1.0
        wanted = _follow(a, window, held, share)
        self._min_window = self._steps_for_link(fires)
        a.wanted = max(wanted, self._min_window)
        self.place(a, others)
        a.drift_ms = largest(fire.header.drift_ms for fire in fires)
        a.agreed = window

    def _steps_for_link(self, fires: Sequence[FireRecord]) -> int:
        """Return how many steps the slowest link needs to send one step's data, at the pace of the slowest rank."""
        link_s, step_s = largest(fire.link_s for fire in fires), largest(fire.step_s for fire in fires)
        if not (link_s and step_s):
            return 1
        least = link_s / step_s
        if least > self._capacity and not self._warned:
            self._warned = True
            warn_user(
                f"max_mbit_s on the slowest link requires accumulating {math.ceil(least)} steps of {step_s:.3g} s, but "
                f"buffer_capacity is {self._capacity}, so the limit will be exceeded. Increase buffer_capacity"
            )
        return math.ceil(min(least, self._capacity))

    def place(self, a: AdapterBuffer, others: Sequence[AdapterBuffer]) -> None:
        """Plan a window near the wanted length, staggered so that adapters active together do not all fire at once."""
        a.planned = a.wanted
        if self._stagger:
            a.planned = a.rule.apart(a.wanted, [(max(o.planned - o.held, 0), o.wanted) for o in others])


def _follow(a: AdapterBuffer, window: WindowStats | None, held: int, share_of_peak_lr: float = 1.0) -> int:
    """Add a window to the adapter's moving averages, and return the length that its trigger wants for the next."""
    trend, wanted = a.rule.plan(a.trend, window, held, share_of_peak_lr)
    a.trend = None if trend is None else Trend(*trend)
    return wanted


def fold(parts: Sequence[AdapterStats]) -> WindowStats:
    """Average V and P over ranks."""
    return WindowStats(*ops.native.trigger_fold([part.buffer for part in parts]))


def _square_sum(flat: Tensor) -> float:
    """Return ||flat||^2, bitwise reproducible across hardware, using float64 squares and a pairwise sum.

    Library reductions may order their sums by SIMD width, which can differ between ranks.
    """
    squares = flat.double().square_()
    while squares.numel() > 1:
        half = (squares.numel() + 1) // 2
        squares[: squares.numel() - half] += squares[half:]
        squares = squares[:half]
    return squares.item() if squares.numel() else 0.0
