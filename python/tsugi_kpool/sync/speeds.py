"""The ranks' step times, and the pause that keeps a fast rank near a host that is always slower.

A lead over such a host gains no time, because the run ends with its last step. It would only let that host take its
remaining steps alone, so that the result leans to its data.
"""

import math
import statistics
from collections import defaultdict, deque
from collections.abc import Sequence

from .reports import Report, Status

#: A rank's usual step time is the median over this many syncs, so that a slow phase does not change it.
_HISTORY = 256
#: It counts only after this many.
_ENOUGH = 3
#: A host is always slower if its usual step takes this many times as long.
_SLOWER = 1.25


class Speeds:
    """Follows the step times in the reports that all ranks have received."""

    def __init__(self) -> None:
        self._times: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=_HISTORY))  # by rank
        self._reports: Sequence[Report] = ()
        #: The time of a step on the slowest rank, or NaN until it is known for all.
        self.longest_step_s = math.nan

    def update(self, reports: Sequence[Report]) -> None:
        self._reports = reports
        for rank, report in enumerate(reports):
            if report.weight and report.step_s > 0:
                self._times[rank].append(report.step_s)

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
        for other, report in enumerate(self._reports):
            is_behind = report.status == Status.TRAINING and report.step < self._reports[rank].step
            if is_behind and (step_s := self._usual_s(other)) > _SLOWER * (own_s := self._usual_s(rank)):
                pause_s = max(pause_s, _SLOWER * step_s - own_s)
        return pause_s

    def _usual_s(self, rank: int) -> float:
        """Return NaN if it is unknown. A host that has become faster counts as such at once."""
        times = self._times[rank]
        return min(statistics.median(times), times[-1]) if len(times) >= _ENOUGH else math.nan
