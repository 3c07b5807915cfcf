"""Logs for whom a rank waits, once that has taken unusually long."""

import logging
import time
from collections.abc import Callable, Sequence

from .errors import format_ranks

_log = logging.getLogger(__name__)
_FIRST_NOTICE_S = 20.0


class WaitNotice:
    """One wait, which is logged after 20 s and whenever its time has doubled.

    Args:
        what: Completes "in order to ...".
        late_ranks: Returns the ranks that have not arrived.
        usual_s: The time of the previous wait of this kind. A rank that stands by waits in every step.
    """

    def __init__(self, rank: int, what: str, late_ranks: Callable[[], Sequence[int]], usual_s: float = 0.0):
        self._rank = rank
        self._what = what
        self._late_ranks = late_ranks
        self._start = time.monotonic()
        self._due_s = max(_FIRST_NOTICE_S, 2 * usual_s)

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._start

    def log_if_due(self) -> None:
        seconds = self.seconds
        if seconds < self._due_s:
            return

        self._due_s = 2 * seconds
        late = self._late_ranks()
        whom = format_ranks(late) if late else "the network"
        _log.warning("rank %d has waited %.0f s for %s, in order to %s", self._rank, seconds, whom, self._what)
