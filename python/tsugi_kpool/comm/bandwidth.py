"""Step times and transfer times, from which ``max_mbit_s`` is enforced."""

import math
import statistics
import time
from collections import deque

_HISTORY = 16  # syncs


class BandwidthLimit:
    """Estimate this rank's step and transfer times for a ``max_mbit_s`` limit (None for no limit).

    Ranks send both with each sync and plan with the maximum of each.
    """

    def __init__(self, max_mbit_s: float | None):
        self._max = max_mbit_s
        self._last: float | None = None  # arrival time of the last sync
        self._since = 0  # steps
        # Mean step time between consecutive completed syncs, at which the device has caught up with the host. Taking the
        # median removes outliers such as evaluations.
        self._steps: deque[float] = deque(maxlen=_HISTORY)

    def end_step(self) -> None:
        self._since += 1

    def arrived(self, waited_s: float) -> None:
        """Record a sync's arrival.

        ``waited_s`` is the total time blocked on collectives. It is excluded, so that a slow link does not shorten
        windows.
        """
        now = time.perf_counter() - waited_s
        if self._last is None:
            self._last, self._since = now, 0
        elif self._since:
            self._steps.append((now - self._last) / self._since)
            self._last, self._since = now, 0

    @property
    def step_s(self) -> float:
        """Seconds per step, excluding waits; NaN if unknown."""
        return statistics.median(self._steps) if self._steps else math.nan

    def link_s(self, sent: int) -> float:
        """Return the seconds needed to send ``sent`` bytes, or NaN without a limit."""
        return math.nan if self._max is None else 8e-6 * sent / self._max
