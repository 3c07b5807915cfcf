"""Lets ranks that are at different steps agree on a moment at which all do something, such as save a checkpoint.

A rank with a wish sends its vote to all. Their liveness threads vote in reply, even while training stalls or waits in
a collective. Each vote has the first moment at which its rank can still act, and the latest of these is chosen.
"""

import functools
import operator
import threading
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from .ranks import Ranks

_POLL_S = 0.02
_WHAT = "agree on a step"


class Vote(NamedTuple):
    moment: int
    wish: int


class Ballots:
    """A sequence of ballots, which costs nothing until a rank has a wish. All ranks must create it together.

    A moment is a point of the program that all ranks pass, such as the end of a step. A wish is a set of bits.
    """

    def __init__(self, ranks: Ranks):
        self._ranks = ranks
        self._changed = threading.Condition()
        self._votes: defaultdict[int, dict[int, Vote]] = defaultdict(dict)  # by ballot and global rank
        self._number = 0  # of the first ballot that this rank has not acted on
        self._moment = 0  # the first at which it can act
        self._wish = 0  # of this rank, until it is granted
        ranks.on_message(self._receive)
        #: Whether the ranks wait for each other at every moment, because some have no connection for their votes.
        self.must_wait = not all(ranks.gather_objects("compare the connections", ranks.reaches_all))

    def add(self, wish: int) -> None:
        """Note a wish, which the next calls of :meth:`decide` put to the vote until it is granted."""
        self._wish |= wish

    def decide(self, *, ends_moment: bool) -> int:
        """Return the wishes of one ballot that all ranks fulfill at this moment, or 0.

        Args:
            ends_moment: Go on to the next moment if the result is 0. Every moment must be ended in this way.
        """
        if self.must_wait:
            granted = _union(self._ranks.gather_objects(_WHAT, self._wish)) if ends_moment else 0
        else:
            granted = self._count_votes(ends_moment)
        self._wish &= ~granted
        return granted

    def close(self) -> None:
        """Wait until all ranks have passed their last moment, because until then they may need this rank's vote."""
        self._ranks.barrier("end training")

    def _count_votes(self, ends_moment: bool) -> int:
        with self._changed:
            if self._wish:
                self._vote(self._number, self._wish)
            if not self._votes[self._number]:
                self._moment += ends_moment
                return 0

        self._ranks.wait_for_messages(_WHAT, self._is_decided)
        with self._changed:
            if self._is_later():
                self._moment += ends_moment
                return 0
            votes = self._votes.pop(self._number)
            self._number += 1
            return _union(vote.wish for vote in votes.values())

    def _is_later(self) -> bool:
        return any(vote.moment > self._moment for vote in self._votes[self._number].values())

    def _is_decided(self) -> bool:
        """Wait briefly until it is known whether this moment is the chosen one."""

        def is_known() -> bool:
            return len(self._votes[self._number]) == self._ranks.size or self._is_later()

        with self._changed:
            return self._changed.wait_for(is_known, _POLL_S)

    def _vote(self, number: int, wish: int) -> None:
        if self._ranks.me not in self._votes[number]:
            self._votes[number][self._ranks.me] = Vote(self._moment, wish)
            self._ranks.send_message([number, self._moment, wish])

    def _receive(self, rank: int, message: list[int]) -> None:
        number, moment, wish = message
        with self._changed:
            self._votes[number][rank] = Vote(moment, wish)
            self._vote(number, 0)
            self._changed.notify_all()


def _union(wishes: Iterable[int]) -> int:
    return functools.reduce(operator.or_, wishes, 0)
