"""The modes in which each worker has its own optimizer: local SGD over collectives, and through a coordinator.

A single process also uses them, in order to continue a run of several workers or to write diagnostics.
"""

import contextlib
from pathlib import Path

from accelerate import Accelerator
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import TrainerState

from ....comm.job import from_all_ranks
from ....data.tokens.encoder import Tokens
from ....hf_trainer.shared_run import skipped_steps_of
from ...folder import noted_run
from ..callbacks import Progress
from ..nonfinite import NonFiniteGuard
from .elastic import Synchronized
from .mode import Logs, Mode, Role, Workload


class LocalSGD(Mode):
    """The first rank of a worker gets its rows, steps and synchronizes. The others only compute gradients for it."""

    sync: Synchronized

    def __init__(self, workload: Workload, role: Role, sync: Synchronized):
        super().__init__(workload, role)
        self.sync = sync

    def data_loader(self, accelerator: Accelerator) -> DataLoader[int]:
        """The ranks divide a global batch by their throughput, which accelerate cannot do."""
        if self.workload.has_global_batch and self._args.world_size > 1:
            return self.workload.loader(self._args.train_batch_size)
        return super().data_loader(accelerator)

    def rows_of_worker(self, indexes: list[int]) -> list[int]:
        return super().rows_of_worker(self._worker.of_first(indexes))

    def with_weights_of_worker(self) -> contextlib.AbstractContextManager[None]:
        return self._worker.with_weights_of_first()

    def forget_passes(self) -> None:
        if self.sync.shared_run is not None:
            self.sync.shared_run.forget_passes()

    def end_passes(self, examples: list[Tokens]) -> None:
        """Count the tokens of all ranks of this worker for its first rank."""
        if self.sync.shared_run is None or self._worker.size == 1:
            return

        if self.steps_optimizer:
            tokens = sum(len(example.ids) for example in examples)
            self.sync.shared_run.count_passes(self.workload.collator.weight_of(examples), tokens)
        else:
            self.forget_passes()

    def record_loss(self, loss: Tensor) -> None:
        """The model's own losses are those of micro-batches of unequal size."""
        if self.sync.pool is not None:
            self.sync.pool.record_loss(loss)

    @property
    def workers(self) -> int:
        return self.sync.workers

    def run_step(self, state: TrainerState) -> int:
        if self.sync.shared_run is not None:
            return self.sync.shared_run.step
        return super().run_step(state)

    def taken_steps(self, state: TrainerState) -> int:
        """A step whose gradient was not finite still counts, because other workers may have taken it."""
        return self.run_step(state) - skipped_steps_of(state)

    @property
    def can_save(self) -> bool:
        return self.steps_optimizer and not self.sync.stands_by

    def state_to_rescue(self, own: TrainerState) -> TrainerState | None:
        """The weights lack the last deltas of the other ranks, so the rows of those steps must be trained again."""
        return self.sync.synchronized_state() if self._args.world_size > 1 else own

    def abort(self, error: BaseException) -> None:
        self.sync.abort(error)
        super().abort(error)


class Elastic(LocalSGD):
    """The run decides which workers stand by, and its log tells which rows are trained."""

    is_elastic = True

    def owes_result(self, step: int) -> bool:
        _, delivered = noted_run(Path(self.workload.config.out))
        return step == self.workload.steps > from_all_ranks("find the result", delivered)[0]

    @property
    def may_vary_rows(self) -> bool:
        return not self.sync.has_earlier_plan

    @property
    def is_slow(self) -> bool:
        return self.sync.is_slow

    def step_logs(self, guard: NonFiniteGuard, progress: Progress, grad_norm: float, waits: bool) -> Logs:
        logs = super().step_logs(guard, progress, grad_norm, waits)
        if self._args.world_size == 1 and self.sync.stands_by:  # it has waited since those steps
            logs.pop("loss", None)
        return logs

    def state_to_rescue(self, own: TrainerState) -> TrainerState | None:
        return own
