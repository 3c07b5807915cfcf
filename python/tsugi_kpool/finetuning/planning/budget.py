"""How many rows each measurement of a run gets, so that together they cost a small part of its training."""

import math
from dataclasses import dataclass
from typing import NamedTuple

from ..tasks import writes_text
from .plan import Plan

#: A model of 100M weights measures at least as if it trained on this many tokens. That falls with the square of the
#: size, so that a small model gets all of its rows, and the trial of a large one stays short.
_LEAST_TOKENS = 1e6


class Use(NamedTuple):
    #: Its tokens, relative to those of training. Each costs about as much, because only training runs in int8.
    share: float
    least_rows: int


#: Trained rows after training. The share covers all rows from 15 epochs on, as facts have them.
AFTER = Use(0.07, 4)
BEFORE = Use(0.012, 2)
REPLAY = Use(0.05, 4)
#: Wrong answers that are generated to their end. The others stop after their first wrong token.
GENERATED = Use(0.01, 0)
#: These two run twice: with and without the adapter, and before and after the merge.
DRIFT = Use(0.01, 2)
MERGED = Use(0.007, 4)
#: Held-out rows get a loss before and after training, and a score.
HELD_OUT = Use(0.06, 4)
UNTRAINED = Use(0.02, 2)


@dataclass(frozen=True)
class Budget:
    """It does not depend on the machine, so all ranks and a resumed run choose the same rows."""

    #: The tokens of training, and the mean of a row.
    tokens: float
    row_tokens: float

    @classmethod
    def of(cls, plan: Plan) -> "Budget":
        """An encoder is small, and has no limit."""
        train, shape = plan.data.train, plan.source.shape
        row_tokens = float(train.lengths.sum()) / len(plan.data.trained_rows)
        if shape is None or not writes_text(plan.source):
            return cls(math.inf, row_tokens)

        planned = plan.epochs * float(train.lengths.sum())
        least = _LEAST_TOKENS * (1e8 / (shape.active + shape.head)) ** 2
        return cls(max(planned, least), row_tokens)

    def rows(self, use: Use, wanted: int, row_tokens: float | None = None) -> int:
        """Return how many of the ``wanted`` rows to take. By default, they are as long as those of the data."""
        affordable = use.share * self.tokens / (row_tokens or self.row_tokens)
        return int(min(max(affordable, use.least_rows), wanted))
