"""What ``AdapterTrainer`` asks of its mode, and the answers for one process.

| Mode | File | The optimizers that step |
| --- | --- | --- |
| ``Mode`` | this one | that of the only process |
| ``DDP`` | ``ddp.py`` | those of all ranks of the only worker, with the same gradients |
| ``LocalSGD`` | ``local_sgd.py`` | that of the first rank of each worker |
| ``Elastic`` | ``local_sgd.py`` | the same, with workers that join and leave through a coordinator |
| ``RunningAhead`` | ``ahead.py`` | those of ``LocalSGD``, but the workers may be at different steps |

A worker is a set of ranks that sum their gradients. Ranks outside of all workers stand by.
"""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from accelerate import Accelerator
from peft import PeftModel
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import TrainerCallback, TrainerState, TrainingArguments

from ....comm.job import from_all_ranks
from ....data.tokens.encoder import Tokens
from ....data.tokens.store import TokenStore
from ....hf_trainer.shared_run import run_step_of, skipped_steps_of
from ...config import FinetuneConfig
from ...models.batches import Collator
from ..callbacks import Progress
from ..nonfinite import Diverged, NonFiniteGuard, nonfinite_steps_of
from .data_parallel import ExactSteps, SingleRank, broadcast_adapter
from .elastic import Synchronized

Batch = dict[str, list[int]]
Logs = dict[str, float]
#: Returns the summed loss and the trained tokens of some held-out rows.
LossSums = Callable[[range], tuple[float, int]]


@dataclass(frozen=True)
class Workload:
    """The training that the ranks divide."""

    model: PeftModel
    collator: Collator
    rows: TokenStore
    steps: int
    config: FinetuneConfig
    args: TrainingArguments

    @property
    def has_global_batch(self) -> bool:
        return not self.config.per_device_train_batch_size

    @property
    def step_size(self) -> int:
        """The rows that all ranks together train in one step."""
        return self.args.train_batch_size * (1 if self.has_global_batch else self.args.world_size)

    def loader(self, batch_size: int) -> DataLoader[int]:
        """Return batches of row indexes, which are shuffled anew in each epoch."""
        indexes = range(len(self.rows))
        return DataLoader(indexes, batch_size, shuffle=True, collate_fn=_as_batch)  # type: ignore[arg-type]


def _as_batch(indexes: list[int]) -> Batch:
    return {"indexes": indexes}


@dataclass(frozen=True)
class Role:
    """The place of this rank in its job. The defaults describe one process."""

    #: This rank and those with which it sums its gradients.
    worker: ExactSteps | SingleRank = SingleRank()
    is_in_worker: bool = True
    #: The ranks whose optimizers step. The others stand by, or compute gradients for one of these.
    stepping_ranks: Sequence[int] = (0,)
    #: The steps between two votes on a checkpoint.
    vote_steps: int = 1


class Mode:
    """One process. The other modes override what differs."""

    is_elastic = False
    #: The callback that synchronizes the workers, if there may be several.
    sync: Synchronized | None = None
    #: Whether the ranks may be at different steps.
    runs_ahead = False

    def __init__(self, workload: Workload, role: Role):
        self.workload = workload
        self.role = role
        self._args = workload.args
        self._worker = role.worker

    # ---- before training ---------------------------------------------------------------------------------------------

    def data_loader(self, accelerator: Accelerator) -> DataLoader[int]:
        return accelerator.prepare(self.workload.loader(self._args.train_batch_size))

    def first_callbacks(self) -> list[TrainerCallback]:
        """Return the callbacks that must run before a signal can end a step."""
        return []

    def check_schedules(self, of_ranks: Sequence[object]) -> None:
        """Raise unless ranks with these steps, learning rates and seeds can train together."""

    def owes_result(self, step: int) -> bool:
        """Return whether a run that ended at ``step`` has yet to send its result. All ranks must call it."""
        return False

    # ---- a step ------------------------------------------------------------------------------------------------------

    def rows_of_worker(self, indexes: list[int]) -> list[int]:
        """Return the rows of this step, given those of this rank's loader. A rank that stands by gets none."""
        return indexes if self.role.is_in_worker else []

    @property
    def may_vary_rows(self) -> bool:
        """Whether the rows may be rephrased or mixed with others."""
        return True

    def with_weights_of_worker(self) -> contextlib.AbstractContextManager[None]:
        """Give this rank the current weights of its worker in a block. All ranks of the worker must call it."""
        return contextlib.nullcontext()

    def own_examples(self, examples: list[Tokens]) -> list[Tokens]:
        return self._worker.own_examples(examples)

    def forget_passes(self) -> None:
        """Note that the gradients of this step so far were dropped."""

    def sum_gradients(self, loss: Tensor) -> Tensor:
        """Sum the gradients over the ranks of this worker, and return the sum of their losses."""
        return self._worker.sum_gradients(loss)

    def end_passes(self, examples: list[Tokens]) -> None:
        """Note that the worker has the gradients of these examples."""

    @property
    def steps_optimizer(self) -> bool:
        return self._args.process_index in self.role.stepping_ranks

    def record_loss(self, loss: Tensor) -> None:
        """Note the loss of a step that this rank's optimizer will take."""

    # ---- logs and evaluations ----------------------------------------------------------------------------------------

    @property
    def workers(self) -> int:
        """The number of processes that train now."""
        return len(self.role.stepping_ranks)

    @property
    def throughput(self) -> float:
        """This rank's current steps per second, if it were alone."""
        rows = self.workload.step_size
        return 1 / self._worker.own_speed(rows).seconds(rows)

    @property
    def is_slow(self) -> bool:
        """Whether an evaluation would cost this worker too many steps of the run."""
        return False

    def run_step(self, state: TrainerState) -> int:
        return run_step_of(state)

    def taken_steps(self, state: TrainerState) -> int:
        return self.run_step(state) - skipped_steps_of(state) - nonfinite_steps_of(state)

    def step_logs(self, guard: NonFiniteGuard, progress: Progress, grad_norm: float, waits: bool) -> Logs:
        """Return the logs of the steps since the last call, or raise ``Diverged``. All ranks must call it.

        Args:
            waits: Whether the ranks wait for each other after this step in any case.
        """
        own = guard.take_steps(), (progress.tokens, progress.seconds, grad_norm)
        steps, figures = zip(*from_all_ranks("log the loss", own))
        if not self.steps_optimizer:
            progress.tokens, progress.seconds, grad_norm = figures[self.role.stepping_ranks[0]]
        return guard.summarize(steps) | {"grad_norm": grad_norm}

    def start_evaluation(self, run_step: int, rows: int, sums_of: LossSums) -> bool:
        """Start an evaluation that does not wait for the other ranks, or return False if this mode has none."""
        return False

    def evaluation_logs(self, waits: bool) -> Iterable[Logs]:
        """Return the logs of the started evaluations that all ranks have completed. With ``waits``, of all."""
        return ()

    # ---- saving ------------------------------------------------------------------------------------------------------

    @property
    def can_save(self) -> bool:
        """Whether this rank has current weights and a current optimizer, and so may write a checkpoint."""
        return self.steps_optimizer

    def state_to_rescue(self, own: TrainerState) -> TrainerState | None:
        """Return the state from which this rank's weights can resume after a failure, if there is one."""
        return own

    def send_weights(self) -> None:
        """After training, give the weights to the ranks that lack them. All ranks must call it."""

    def abort(self, error: BaseException) -> None:
        """End a training that has raised. If it has diverged, which all ranks raise together, share the weights."""
        if isinstance(error, Diverged) and self._args.world_size > 1:
            broadcast_adapter(self.workload.model, self.role.stepping_ranks[0])
