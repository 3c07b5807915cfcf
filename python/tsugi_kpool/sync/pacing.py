"""When a rank may start its next sync, and how far it may train ahead of the others.

Apart from the budget, everything here follows from reports that all ranks have received, and so is equal on all.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence

from .lead import lead_steps
from .reports import Report, Status
from .speeds import Speeds

#: The unspent budget of this many steps is kept, so that the syncs after a late one can be larger.
MAX_SURPLUS = 16
#: The link's rate is the best of this many syncs, because the others may have waited for a host.
_HISTORY = 8
#: A link counts as slow only after this many syncs.
_ENOUGH = 5


class Pacing:
    """The schedule of one rank's syncs. Call :meth:`restart` before the first step."""

    def __init__(self, timeout_s: float):
        self._timeout_s = timeout_s
        self._links: deque[float] = deque(maxlen=_HISTORY)
        #: The bytes per step that the lowest ``max_mbit_s`` allows.
        self.allowed = math.inf
        #: The time of a step on the slowest rank, or NaN.
        self.step_s = math.nan
        #: The steps whose budget no rank has spent.
        self.surplus = 0
        #: The usual steps from the start of a sync to the end of the next.
        self.span = 0
        self.speeds = Speeds()

    def restart(self, step: int) -> None:
        """Begin with ``step``, at which all ranks are."""
        self._next_start = step + 1.0
        self.surplus = 0
        self.speeds.restart()
        #: The last step that this rank may begin before it has applied another sync. It never falls, so a rank that
        #: has begun a step has taken part in every sync that another needs for it. That rules out a deadlock with
        #: the program's own collectives.
        self.last_step = step + self._lead
        #: The last known step of the slowest rank, and of the fastest one that has data.
        self.slowest_step = self.leading_step = step

    @property
    def _lead(self) -> int:
        return lead_steps(self.speeds.longest_step_s, self._timeout_s, self.span)

    @property
    def link(self) -> float:
        """The bytes per step that the link carries, or infinity."""
        return max(self._links, default=math.inf)

    @property
    def settled_link(self) -> float:
        """The same, once one outlier cannot decide it."""
        return self.link if len(self._links) >= _ENOUGH else math.inf

    def is_due(self, step: int) -> bool:
        return step >= self._next_start - 1e-9

    def spend(self, step: int, cost: float, usual: float) -> int:
        """Pay ``cost`` steps of the budget for a sync that starts at ``step``. Return the surplus at the next step.

        The next sync is never delayed by more than the ``usual`` cost. The rest is paid by the surplus of the ranks
        that have trained, which one that has just returned from a stall does not have.
        """
        self._next_start = min(max(self._next_start, step - MAX_SURPLUS) + cost, step + usual)
        return max(int(step + 1 - self._next_start), 0)

    def extra_steps(self, rate: float, interval: int) -> int:
        """Return the steps of surplus that a sync may add to its ``interval``, and still take no longer than that.

        Args:
            rate: The bytes per step of the budget.
        """
        if not self._links:
            return 0
        return int(max(min(self.surplus, (self.link / rate - 1) * interval), 0))

    def update(self, reports: Sequence[Report], sent: int, cost: float) -> None:
        """Follow the reports of a sync of ``sent`` bytes, which was paid with ``cost`` steps."""
        # The rank that came last did not wait for the others, so the best rate is that of the link.
        if links := _known(report.link for report in reports):
            self._links.append(max(links))
        self.allowed = min(_known(report.allowed for report in reports), default=self.allowed)
        self.step_s = max(_known(report.step_s for report in reports if report.weight), default=self.step_s)
        self.span = 2 * math.ceil(max(cost, sent / self.link))

        training = [report for report in reports if report.status == Status.TRAINING]
        self.surplus = min((report.surplus for report in training), default=0)
        self.leading_step = max((report.step for report in reports if report.weight), default=self.leading_step)
        self.slowest_step = min((report.step for report in training), default=self.slowest_step)
        self.speeds.update(reports)
        self.last_step = max(self.last_step, self.slowest_step + self._lead)


def _known(values: Iterable[float]) -> list[float]:
    return [value for value in values if value > 0]
