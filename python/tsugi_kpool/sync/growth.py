"""When a run's global batch grows: only if the workers' shares of it would be too small, and only in a long run.

A larger batch means fewer steps. That costs a short run more than the time that it saves.
"""

import itertools
import logging
import math
from collections import deque
from statistics import median, quantiles
from typing import NamedTuple

from .lr_scale import LRScaler

_log = logging.getLogger(__name__)
#: If the steps are too alike to tell their fixed cost, this many alternate between one and two shares.
_PROBES = 6
#: A smaller growth is left to rounding, and a larger one counts once it has lasted for this many steps.
_NOTICEABLE, _LASTING = 1.2, 6


class Limits(NamedTuple):
    """How far a run may depart from the steps of one process, in order to be faster."""

    #: The batch grows only so far that the run keeps this many steps.
    steps: float = 50
    #: The rows of a step that a worker needs. Workers for which too few are left stand by. With 0, each takes at least
    #: one row, even if that enlarges the batch.
    rows: int = 0

    def growth(self, steps: int) -> float:
        """Return the largest factor by which the batch of a run with these planned steps may grow."""
        return max(steps / self.steps, 1.0)

    def useful_workers(self, batch_size: int, steps: int) -> float:
        """Return the number of workers that may train at a time. Two always may, if each gets a row."""
        if not self.rows:
            return math.inf
        rows = int(batch_size * self.growth(steps))
        return min(max(rows // self.rows, 2), rows)


class Growth:
    """Measures this worker's smallest efficient batch, and scales the learning rate to the batch of all workers.

    Args:
        batch_size: The planned rows of a step.
        steps: The planned steps, or 0 if they are unknown.
    """

    def __init__(self, lr_scaler: LRScaler, batch_size: int, steps: int):
        self._steps = steps
        #: The rows of a step whose time is half fixed cost, once they have been measured.
        self.smallest = 0.0
        self._lr_scaler, self._batch_size = lr_scaler, batch_size
        self._timings: deque[tuple[float, float, int]] = deque(maxlen=32)  # tokens, seconds and rows
        self._probes_left = 0.0
        self._grown_for, self._has_logged = 0, False
        self.restrict(Limits())

    def restrict(self, limits: Limits) -> None:
        """Apply these limits. Call it before the first step."""
        self.limits = limits
        #: The largest factor by which the batch may grow.
        self.limit = limits.growth(self._steps)
        self._is_measured = self.limit < _NOTICEABLE

    @property
    def useful_workers(self) -> float:
        return self.limits.useful_workers(self._batch_size, self._steps)

    @property
    def least_share(self) -> float:
        """The rows of a worker's step below which the batch should grow."""
        return max(self.smallest, self.limits.rows)

    @property
    def is_grown(self) -> bool:
        return self._grown_for >= _LASTING

    @property
    def needs_probes(self) -> bool:
        tokens = [each[0] for each in self._timings]
        return not self._is_measured and len(tokens) >= 2 and max(tokens) < 1.2 * min(tokens)

    def start_probes(self) -> None:
        self._probes_left, self._is_measured = _PROBES, True

    def probe(self, steps: float) -> int:
        """Return the factor for a batch that makes up this fraction of a step."""
        self._probes_left = max((left := self._probes_left) - steps, 0)
        return 2 if left > steps / 2 and int(left - steps / 2) % 2 else 1

    def time(self, rows: int, tokens: float, seconds: float) -> None:
        """Record a step, and fit a line to the last ones. It uses tokens, because rows differ in length."""
        if not (rows and seconds and self.limit >= _NOTICEABLE):
            return
        self._timings.append((tokens or rows, seconds, rows))
        pairs = itertools.permutations(self._timings, 2)
        if len(slopes := [(b[1] - a[1]) / (b[0] - a[0]) for a, b in pairs if b[0] > 1.4 * a[0]]) >= 2 * _PROBES:
            slope = quantiles(slopes)[2]  # the upper quartile, so that noise does not make the batch grow
            sums = [sum(column) for column in zip(*self._timings)]
            fixed_s = median(seconds - slope * tokens for tokens, seconds, _ in self._timings)
            self.smallest = fixed_s / slope * sums[2] / sums[0] if slope > 0 else math.inf
            self._is_measured = True

    def follow(self, rows: float) -> None:
        """Take the rows that all workers now train per step."""
        growth = rows / self._batch_size
        is_grown = growth >= _NOTICEABLE and not self._probes_left
        self._grown_for = self._grown_for + 1 if is_grown else 0
        self._lr_scaler.grow(growth if self.is_grown else 1.0)
        if self.is_grown and not self._has_logged:
            self._has_logged = True
            _log.warning(
                f"the global batch has grown from {self._batch_size} to about {rows:.0f} examples and the learning rate by "
                f"{math.sqrt(growth):.2f}x, because smaller shares would be too small for the workers or their link"
            )
