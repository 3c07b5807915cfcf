"""What the variance trigger adds to local SGD on either transport: the buffer, and its learning-rate scaling."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ..util.rollback import uninterrupted
from ..util.tensors import outside_autograd
from .budget import Budget
from .engine import LocalSGD, PendingSync
from .lr_scale import MixingWeights, estimate_factor
from .optimizers import momentum_of

if TYPE_CHECKING:
    from .buffer import DriftBuffer

_MAX_LOOKAHEAD = 5.0  # steps
_SKETCHES = 16  # syncs from which the learning-rate factor is estimated
_MIN_STEPS = 4  # momentum averages gradients over at least this many steps, however short a sync


def local_share(lr_factor: float) -> float:
    """Return the share of the buffer to keep in the weights: all for pure signal, n^-3/4 for the pure noise of n workers.

    1 / n would be the closest to the mean of the replicas, but delays a worker's own corrections too much.
    """
    return lr_factor**-1.5


class BufferedSync(LocalSGD):
    """A mixin for an engine that synchronizes round-robin until its budget chooses the variance trigger."""

    _budget: Budget

    def __init__(self, *args: Any, **kwargs: Any):
        self._buffer: DriftBuffer | None = None  # from the first sparse sync until the next flush
        self._sketches: deque[Tensor] = deque(maxlen=_SKETCHES)  # this worker's and the mean, [2, SKETCH]
        super().__init__(*args, **kwargs)

    @outside_autograd
    def before_step(self, step: int) -> None:
        self._collect()
        try:
            super().before_step(step)
        finally:  # a rank that saves after an error must have the syncs that it has applied
            self._publish()

    def _collect(self) -> None:
        if self._buffer is not None:
            with uninterrupted():
                self._buffer.collect()

    def _publish(self) -> None:
        if self._buffer is not None:
            with uninterrupted():
                self._buffer.publish(local_share(self.lr_scaler.factor))

    def _open_buffer(self, parts: int = 1) -> DriftBuffer:
        from .buffer import DriftBuffer

        with uninterrupted():
            self._buffer = DriftBuffer(self._fragments, parts)
            self._sketches.clear()
            self._extrapolates = False  # the buffer has its own lookahead, and round-robin never returns
            for f in self._fragments:
                f.previous = None
        return self._buffer

    def _lookahead(self, wanted: float) -> float:
        """Limit an extrapolation to the steps that the momentum will still take."""
        momentum = momentum_of(self._optimizer)
        return min(wanted, _MAX_LOOKAHEAD, momentum / max(1 - momentum, 1e-3))

    def _scale_lr(self, own: Tensor, mean: Tensor, weights: MixingWeights, steps: int) -> None:
        """Estimate the factor from sketches of the raw steps. What fires is nearly uncorrelated between workers."""
        self._sketches.append(torch.stack((own, mean)))
        own, mean = torch.cat(tuple(self._sketches), 1)
        factor = estimate_factor(own, mean, weights, max(steps, _MIN_STEPS))
        self.lr_scaler.update(factor, min(steps / _MIN_STEPS, 1.0))

    def _update_lr_factor(self, sync: PendingSync, sent: Tensor, moved: Tensor, weights: MixingWeights) -> None:
        if not self._budget.fires_by_variance():  # otherwise this is a flush of what did not fire
            super()._update_lr_factor(sync, sent, moved, weights)

    def _recover_from_nan(self, who: str) -> None:
        with uninterrupted():
            try:
                super()._recover_from_nan(who)
            finally:  # its warning may be an error
                if self._buffer is not None:
                    self._buffer.clear()
