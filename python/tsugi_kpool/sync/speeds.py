"""The ranks' step times, and the pause that keeps a fast rank near a host that is always slower.

A lead over such a host gains no time, because the run ends with its last step. It would only let that host take its
remaining steps alone, so that the result leans to its data.
"""

import math
from collections import deque
from collections.abc import Sequence

from .reports import Report, Status

#: A rank's usual step time is the lower quartile of this many steps, so that stalls and slow phases do not change it.
_HISTORY = 256
#: It counts only after this many.
_ENOUGH = 4
#: A report stores it in float16.
_LONGEST_S = 6e4
#: A host is always slower if its usual step takes this many times as long.
_SLOWER = 1.25


class Speeds:
    """Times this rank's steps, and follows the times in the reports of all ranks."""

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=_HISTORY)
        self._began: float | None = None
        self._reports: Sequence[Report] = ()
        #: The time of a step on the slowest rank, or NaN until it is known for all.
        self.longest_step_s = math.nan

    def begin_step(self, now: float) -> None:
        """Note the beginning of a step, on a clock that stops while this rank waits."""
        if self._began is not None:
            self._times.append(min(now - self._began, _LONGEST_S))
        self._began = now

    @property
    def usual_s(self) -> float:
        """The time of this rank's steps without stalls, or NaN."""
        return sorted(self._times)[(len(self._times) - 1) // 4] if len(self._times) >= _ENOUGH else math.nan

    def update(self, reports: Sequence[Report]) -> None:
        self._reports = reports
        times = [report.step_s for report in reports if report.status == Status.TRAINING]
        if times and all(seconds > 0 for seconds in times):
            self.longest_step_s = max(times)

    def restart(self) -> None:
        """Forget the ranks' steps, because all are at the same one."""
        self._reports = ()

    def pause_s(self, rank: int) -> float:
        """Return how long ``rank`` should pause before a step, so that its lead over slower hosts shrinks.

        While such a host stalls, the rank trains on at nearly that host's usual speed.
        """
        pause_s = 0.0
        for report in self._reports:
            own = self._reports[rank]
            step_s = min(report.usual_s, report.step_s)  # a host that has become faster counts as such at once
            is_behind = report.status == Status.TRAINING and report.step < own.step
            if is_behind and own.weight and step_s > _SLOWER * own.step_s:
                pause_s = max(pause_s, _SLOWER * step_s - own.step_s)
        return pause_s
