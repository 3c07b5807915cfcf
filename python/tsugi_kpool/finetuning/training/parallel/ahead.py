"""What ``train`` does in place of its blocking exchanges while the ranks of local SGD may be at different steps."""

import itertools
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ....comm.ballot import Ballots
from ....comm.job import all_ranks
from ....comm.ranks import Collective
from ....sync.ahead import AheadSync
from ....sync.handle import Sync
from ....sync.reports import SharedLoss
from .elastic import Synchronized


class _Evaluation(NamedTuple):
    run_step: int
    sums: Tensor  # each rank's loss and tokens, once the exchange has completed
    exchange: Collective


class RunningAhead:
    """All ranks must create it together.

    Args:
        throughputs: Those of all ranks, by which they divide the held-out rows. A rank that stands by has 0.
        step_s: The expected time of a step.
    """

    def __init__(self, sync: Synchronized, throughputs: Sequence[float], step_s: float):
        self._sync, self._step_s = sync, step_s
        self._ranks = all_ranks()
        self._ranks.longest_record = 2
        self._bounds = [0.0, *itertools.accumulate(throughputs)]
        self._evaluations: deque[_Evaluation] = deque()
        self.ballots = Ballots(self._ranks)

    @property
    def _engine(self) -> AheadSync:
        handle = self._sync.pool
        if not (isinstance(handle, Sync) and isinstance(handle.engine, AheadSync)):
            raise RuntimeError("the ranks are not training")
        return handle.engine

    @property
    def losses(self) -> SharedLoss:
        return self._engine.losses

    def stand_by(self) -> None:
        """Take as long as a step of the workers. A rank far ahead of them would delay a checkpoint."""
        time.sleep(self._engine.idle_seconds(self._step_s))

    def start_evaluation(self, run_step: int, rows: int, sums_of: Callable[[range], tuple[float, int]]) -> None:
        """Score this rank's share of the rows. All ranks must call it after the same step."""
        rank = self._ranks.rank
        start, stop = (round(rows * bound / self._bounds[-1]) for bound in self._bounds[rank : rank + 2])
        own = torch.tensor(sums_of(range(start, stop)), dtype=torch.float64)
        self._evaluations.append(_Evaluation(run_step, *self._ranks.gather(own, "collect the held-out loss")))

    def evaluations(self, waits: bool) -> Iterator[dict[str, float]]:
        """Yield the logs of the evaluations that all ranks have completed. With ``waits``, wait for the others."""
        while self._evaluations and (waits or self._evaluations[0].exchange.is_completed):
            run_step, sums, exchange = self._evaluations.popleft()
            self._ranks.wait(exchange)
            total, tokens = sums.sum(0).tolist()
            yield {"eval_loss": total / tokens, "run_step": run_step}
