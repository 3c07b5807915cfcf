"""Lets ranks that are at different steps agree on one at which all do something, such as save a checkpoint.

A rank with a wish sends its vote to all. Their liveness threads vote in reply, even while training stalls or waits in
a collective. Each vote has the first step at which its rank can still act, and the highest of these is chosen.
"""

import threading
from collections import defaultdict
from typing import NamedTuple

from .job import RankGroup

_POLL_S = 0.02


class Vote(NamedTuple):
    step: int
    wish: int


class Ballots:
    """A sequence of ballots, which costs nothing until a rank has a wish. All ranks must create it together."""

    def __init__(self, ranks: RankGroup):
        self._ranks = ranks
        self._changed = threading.Condition()
        self._votes: defaultdict[int, dict[int, Vote]] = defaultdict(dict)  # by ballot and global rank
        self._number = 0  # of the first ballot that this rank has not acted on
        self._step = 0  # the first at which it can act
        ranks.on_message(self._receive)
        #: Whether every rank has a connection to every other. Otherwise, :meth:`decide` must not be called.
        self.is_possible = all(ranks.gather_objects("compare the connections", ranks.reaches_all))

    def decide(self, step: int, wish: int) -> int:
        """Return the highest wish that all ranks fulfill after this step, or 0. Call it once after every step."""
        with self._changed:
            self._step = step
            if wish:
                self._vote(self._number, wish)
            if not self._votes[self._number]:
                self._step = step + 1
                return 0

        self._ranks.wait_for_messages("agree on a step", lambda: self._is_decided(step))
        with self._changed:
            self._step = step + 1
            votes = self._votes[self._number].values()
            if any(vote.step > step for vote in votes):
                return 0
            del self._votes[self._number]
            self._number += 1
            return max(vote.wish for vote in votes)

    def _is_decided(self, step: int) -> bool:
        """Wait briefly until it is known whether ``step`` is the chosen one."""

        def is_known() -> bool:
            votes = self._votes[self._number].values()
            return len(votes) == self._ranks.size or any(vote.step > step for vote in votes)

        with self._changed:
            return self._changed.wait_for(is_known, _POLL_S)

    def _vote(self, number: int, wish: int) -> None:
        if self._ranks.me not in self._votes[number]:
            self._votes[number][self._ranks.me] = Vote(self._step, wish)
            self._ranks.send_message([number, self._step, wish])

    def _receive(self, rank: int, message: list[int]) -> None:
        number, step, wish = message
        with self._changed:
            self._votes[number][rank] = Vote(step, wish)
            self._vote(number, 0)
            self._changed.notify_all()
