"""The mode of local SGD in which the ranks may be at different steps. It has no blocking exchange in a step."""

import itertools
import time
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from ....comm.job import all_ranks
from ....comm.ranks import Collective
from ....sync.ahead import AheadSync
from ....sync.handle import Sync
from ..callbacks import Progress
from ..nonfinite import NonFiniteGuard
from .elastic import Synchronized
from .local_sgd import LocalSGD
from .mode import Logs, LossSums, Role, Workload
from .sync_plan import Job, SyncPlan


class _Evaluation(NamedTuple):
    run_step: int
    sums: Tensor  # each rank's loss and tokens, once the exchange has completed
    exchange: Collective


class RunningAhead(LocalSGD):
    """All ranks must create it together."""

    runs_ahead = True

    def __init__(self, workload: Workload, role: Role, sync: Synchronized, job: Job, plan: SyncPlan):
        super().__init__(workload, role, sync)
        self._step_s = plan.seconds
        self._ranks = all_ranks()
        self._ranks.longest_record = 2
        self._evaluations: deque[_Evaluation] = deque()

        # The ranks that train divide the held-out rows by their throughput.
        training = {rank for worker in plan.workers for rank in worker}
        throughputs = [(rank in training) / speed.seconds(job.rows) for rank, speed in enumerate(job.speeds)]
        self._bounds = [0.0, *itertools.accumulate(throughputs)]

    @property
    def _engine(self) -> AheadSync:
        handle = self.sync.pool
        if not (isinstance(handle, Sync) and isinstance(handle.engine, AheadSync)):
            raise RuntimeError("the ranks are not training")
        return handle.engine

    def rows_of_worker(self, indexes: list[int]) -> list[int]:
        """A rank that stands by takes as long as the workers. Far ahead of them, it would delay a checkpoint."""
        if not self.role.is_in_worker:
            time.sleep(self._engine.idle_seconds(self._step_s))
        return super().rows_of_worker(indexes)

    def record_loss(self, loss: Tensor) -> None:
        super().record_loss(loss)
        self._engine.losses.add(float(loss))

    def step_logs(self, guard: NonFiniteGuard, progress: Progress, grad_norm: float, waits: bool) -> Logs:
        """Log the losses that have arrived with the syncs. Skipped steps and failures are left for the next wait."""
        if waits:
            logs = super().step_logs(guard, progress, grad_norm, waits)
            self._engine.losses.take_mean()  # it belongs to the steps that are logged now
            return logs

        guard.forget_losses()
        loss = self._engine.losses.take_mean()
        if loss is None:
            return {"grad_norm": grad_norm}
        return {"loss": loss, "grad_norm": grad_norm}

    def start_evaluation(self, run_step: int, rows: int, sums_of: LossSums) -> bool:
        """Score this rank's share of the rows. All ranks must call it after the same step."""
        rank = self._ranks.rank
        start, stop = (round(rows * bound / self._bounds[-1]) for bound in self._bounds[rank : rank + 2])
        own = torch.tensor(sums_of(range(start, stop)), dtype=torch.float64)
        self._evaluations.append(_Evaluation(run_step, *self._ranks.gather(own, "collect the held-out loss")))
        return True

    def evaluation_logs(self, waits: bool) -> Iterator[Logs]:
        while self._evaluations and (waits or self._evaluations[0].exchange.is_completed):
            run_step, sums, exchange = self._evaluations.popleft()
            self._ranks.wait(exchange)
            total, tokens = sums.sum(0).tolist()
            yield {"eval_loss": total / tokens, "run_step": run_step}
