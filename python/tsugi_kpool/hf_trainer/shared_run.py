"""One schedule, one end and one pass through the data for all ``Trainer`` processes of a run.

``state.global_step`` keeps counting a worker's own steps. The schedule follows :attr:`SharedRun.step` instead: the step at
which one ``Trainer`` alone would be as far as the run. The checkpoints record it, so that any number of workers can continue.

A dead worker's rows go to the others, so an epoch misses none. A few are trained twice, and more after an outage, in
which each worker continues with the whole batch. A worker that is killed loses the deltas that it had not sent yet:
about two steps' worth, or more under compression.

At the end, each worker waits up to 10 s plus three syncs for the others, so that all have the same adapter.
"""

import inspect
import math
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import IterableDataset
from transformers import TrainerControl, TrainerState, TrainingArguments, set_seed

from ..comm.job import from_all_ranks
from ..runlog.experiment import Experiment
from ..runlog.ledger import UNKNOWN_RUN, Ledger
from ..runlog.rows import RowSet
from ..sync.collective import CollectiveSync
from ..sync.coordinator.leases import LeaseDivision
from ..sync.data_share import DataShare
from ..sync.division import Division, RankDivision
from ..sync.handle import Sync
from ..util.warn import warn_user
from .data_loader import SharedBatches, SharedStream, batch_source

#: The key of the run's progress in ``TrainerState.stateful_callbacks``, which every checkpoint contains.
_PROGRESS = "tsugi_kpool"
_STANDBY_POLL_S = 0.25


def run_step_of(state: TrainerState) -> int:
    """Return the run's step in a ``Trainer``'s state. Earlier releases only logged it."""
    logged = next((entry.get("run_step", 0) for entry in reversed(state.log_history) if "loss" in entry), 0)
    return int(state.stateful_callbacks.get(_PROGRESS, {}).get("step", max(state.global_step, logged)))


def has_shared_progress(state: TrainerState) -> bool:
    """Return whether ``global_step`` does not tell which rows this state has trained."""
    return _PROGRESS in state.stateful_callbacks or run_step_of(state) != state.global_step


def skipped_steps_of(state: TrainerState) -> int:
    """Return how many of the run's steps were not taken, because a grown batch trained their rows in fewer."""
    return int(state.stateful_callbacks.get(_PROGRESS, {}).get("skipped", 0))


def record_progress(state: TrainerState, step: int, run_id: str | None, rows: RowSet | None, skipped: int = 0) -> None:
    """Note in ``state`` what the weights are trained on, for a checkpoint."""
    progress = {"step": step, "run": run_id, "skipped": skipped}
    state.stateful_callbacks[_PROGRESS] = progress | ({} if rows is None else {"rows": rows})


def progress_of(state: TrainerState, plan: Experiment, run_id: str | None = None) -> Ledger:
    """Return how far the weights of this state are trained, and in which run."""
    stored, step = state.stateful_callbacks.get(_PROGRESS, {}), run_step_of(state)
    rows = RowSet(stored["rows"]) if "rows" in stored else RowSet.below(plan.rows_at(step))
    run_id = stored.get("run") or run_id or UNKNOWN_RUN
    chain = step - skipped_steps_of(state)
    return Ledger(run_id, steps=step, samples=rows.size, trained={plan.dataset: rows}, chain=chain)


class SharedRun:
    """The part of ``SyncCallback`` that divides a run among workers. :meth:`remove` detaches it.

    Args:
        sync: The handle, after it has loaded any checkpoint.
        objects: The model, the data loader and the scheduler, as ``Trainer`` passes them to callbacks.
        sizing: See :class:`.coordinator.leases.LeaseDivision`.
    """

    def __init__(
        self, sync: Sync, plan: Experiment, args: TrainingArguments, state: TrainerState, objects: Any, sizing: str
    ):
        self.plan, self._sync, self._args, self._scheduler = plan, sync, args, objects["lr_scheduler"]
        self._first_step = self._own_step = state.global_step
        self._is_global = sizing == "global"
        self.division: Division[Any] | None = None
        self._share: DataShare | None = None
        loader, batches, start = objects["train_dataloader"], args.gradient_accumulation_steps, progress_of(state, plan)
        if (worker := sync.worker) is not None and isinstance(getattr(loader, "dataset", None), IterableDataset):
            self._share = DataShare(from_all_ranks("divide the stream", worker.worker_index, args.world_size))
            self._share.follow(worker.ledger)
            SharedStream(loader, self._share, 0 if state.global_step else round(worker.run_samples))
        elif (source := batch_source(loader)) is not None and plan.rows:
            rows = start.trained_rows(plan.dataset)
            size = plan.batch_size // batches if sizing == "global" else source.batch_size
            if isinstance(engine := sync.engine, CollectiveSync):
                self.division = RankDivision(engine, plan, batches, size, sizing.replace("balanced", "fixed"), rows)
            else:
                rows = rows if rows.size > engine.ledger.trained_rows(plan.dataset).size else RowSet()
                self.division = LeaseDivision(engine, plan, batches, size, sizing, rows)
            skipped = 0 if args.ignore_data_skip else state.global_step % plan.epoch_steps * batches
            seed = args.seed if args.data_seed is None else args.data_seed
            SharedBatches(loader, source, self.division, plan.end, seed, skipped)
        if sizing == "balanced" and self.division is None:
            warn_user("SyncCallback: balance_batches=True has no effect on an iterable dataset or a custom sampler")
        #: The progress of the run, from 0 to ``plan.steps``. It is the same on all ranks of a job.
        self.step = self._agreed(start.steps)
        self._start = start
        self._scheduled = max(state.global_step, getattr(self._scheduler, "last_epoch", 0))
        self._epoch, self._micro_batches = self.step // plan.epoch_steps, 0
        self._tokens: int | Tensor = 0  # that are trained
        self._inputs = 0  # the tokens of this step's forward passes
        self._seed()
        self._hook = objects["model"].register_forward_pre_hook(self._count_tokens, with_kwargs=True)

    def remove(self) -> None:
        self._hook.remove()

    def begin_step(self, state: TrainerState) -> None:
        """Set the learning rate to that of the run. Call it after the handle's step has begun."""
        if state.global_step == self._first_step > 0:  # Trainer has loaded a random state, maybe of another worker
            self._seed()
        target = self._progress(self.step)
        if isinstance(self.division, LeaseDivision) and self.plan.counts_rows:  # the others are a step further by now
            unseen = sum(peer.batch_size for peer in self.division.peers)
            target = self.plan.step_at(self.division.trained.size + round(unseen))
        self._schedule(min(target, self.plan.steps - 1))
        self._tokens, self._inputs, self._micro_batches = 0, 0, 1
        if self.division is not None:
            self.division.begin_step()
        elif self._share is not None and self._sync.worker is not None:
            self._share.follow(self._sync.worker.ledger)

    def _schedule(self, step: int) -> None:
        if step != self._scheduled and isinstance(self._scheduler, LambdaLR):  # which can also go back
            self._scheduler.last_epoch = self._scheduled = step - 1
        if step > self._scheduled and "metrics" not in inspect.signature(self._scheduler.step).parameters:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", r".*optimizer\.step\(\)")  # a late joiner has not stepped yet
                for _ in range(step - self._scheduled):
                    self._scheduler.step()
        self._scheduled = max(self._scheduled, step) + 1  # Trainer steps the scheduler too

    def forget_passes(self) -> None:
        """Do not count the forward passes of this step so far, because their gradients were dropped."""
        self.count_passes(0, 0)

    def count_passes(self, weight: int, inputs: int) -> None:
        """Replace the tokens that were counted in this step, because other ranks have computed some of its passes."""
        self._tokens, self._inputs = weight, inputs

    def end_micro_batch(self) -> None:
        self._micro_batches += 1

    def trained(self) -> tuple[float, int]:
        """Return the weight and the samples of the step whose backward passes have just ended."""
        tokens, samples = float(self._tokens), self._micro_batches * self._args.train_batch_size
        if self.division is not None:
            samples = self.division.end_step(self._micro_batches, self._inputs)
        return self._sync.weight_of(tokens or samples), samples

    def end_step(self, state: TrainerState, control: TrainerControl) -> bool:
        """Update :attr:`step`, once per step. Return whether the run has now ended, and tell ``Trainer`` so."""
        if state.global_step == self._own_step:
            return False
        args, plan, self._own_step = self._args, self.plan, state.global_step
        if isinstance(self.division, LeaseDivision) and plan.counts_rows:
            self.division.wait_for_others(plan.end, self._sync.flush)
        self.step = self._agreed(self.step + 1)
        if not plan.is_binding and state.global_step >= plan.steps:  # Trainer's loop allows no further step
            self.step = plan.steps
        if plan.counts_rows:
            before, self._epoch = self._epoch, self.step // plan.epoch_steps
            control.should_epoch_stop |= self._epoch > max(before, math.ceil(state.epoch or 0) - 1)
            state.epoch = state.epoch if self.step == state.global_step else self.step / plan.epoch_steps
        if self.step < plan.steps:
            if state.global_step >= plan.steps:  # Trainer has just decided to end, but rows are left
                control.should_training_stop = control.should_save = control.should_evaluate = False
            return False
        control.should_training_stop = True
        if state.global_step < plan.steps:  # otherwise Trainer does the same
            control.should_evaluate |= args.eval_strategy == "steps" and args.eval_delay <= self.step
            control.should_save |= args.save_strategy == "steps"
        return True

    def stand_by(self, review: Callable[[], None], must_stop: Callable[[], bool]) -> None:
        """Wait for as long as an elastic run needs no rank of this job. All ranks must call it, between two steps.

        Args:
            review: Updates whether this rank stands by.
        """
        if not isinstance(division := self.division, LeaseDivision):
            return
        while True:
            has_rows = bool(RowSet.below(self.plan.end) - division.trained)
            if has_rows:
                review()
            is_idle = division.stands_by and has_rows and not must_stop()
            if not all(from_all_ranks("end the step", is_idle, self._args.world_size)):
                return
            division.engine.clock.wait(must_stop, _STANDBY_POLL_S)
            division.engine.finish()  # which raises the errors of its connection

    def settle(self) -> None:
        """After the last flush, agree with the other workers on the result."""
        if self._sync.worker is not None:
            self._sync.worker.settle()

    def record(self, state: TrainerState) -> None:
        """Note in ``state`` what the weights are trained on, for a checkpoint."""
        worker, rows = self._sync.worker, None if self.division is None else self.division.trained
        step = self._agreed(self.step) if self._args.world_size == 1 else self.step  # a flush may have brought news
        record_progress(state, step, None if worker is None else worker.ledger.id, rows, self._skipped(step))

    def _skipped(self, step: int) -> int:
        """Return how many of the run's first ``step`` steps were not taken, because its batch has grown."""
        division, start = self.division, self._start
        if isinstance(division, RankDivision):
            taken = start.taken_steps + self._own_step - self._first_step
        elif isinstance(division, LeaseDivision) and self._is_global and division.growth.limit > 1:
            taken = division.taken_steps
        else:  # every step has the planned batch, however its workers overlap
            taken = start.taken_steps + step - start.steps
        return max(step - taken, 0)

    def _progress(self, own: int) -> int:
        """Return the run's step as this worker sees it. It is at least ``own``, unless the rows tell it exactly."""
        worker = self._sync.worker
        if self.plan.counts_rows and self.division is not None:
            return self.plan.step_of(self.division.trained)
        if worker is None:
            return own
        return max(own, self.plan.step_at(round(worker.dataset_samples)) if self.plan.counts_rows else worker.run_steps)

    def _agreed(self, own: int) -> int:
        """Return the largest progress of this job's ranks, which must save, evaluate and stop together."""
        step = min(self._progress(own), self.plan.steps)
        if self._args.world_size == 1 or self._sync.worker is None:
            return step
        return max(from_all_ranks("agree on the progress", step, self._args.world_size))

    def _seed(self) -> None:
        """Give each worker its own dropout masks and augmentations. The first one keeps those of plain ``Trainer``."""
        if index := self._sync.worker_index:
            set_seed(int(np.random.SeedSequence([self._args.seed, index, self._first_step]).generate_state(1)[0]))

    def _count_tokens(self, model: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        if model.training and isinstance(ids := kwargs.get("input_ids"), Tensor):
            self._inputs += ids.numel()
        for name, ignored in (("labels", -100), ("attention_mask", 0), ("input_ids", -100)):
            if model.training and isinstance(values := kwargs.get(name), Tensor):
                self._tokens = self._tokens + values.ne(ignored).sum()
                return


def resumed_folder() -> Path | None:
    """Return the checkpoint that the calling ``Trainer`` has loaded, which it does not tell its callbacks."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "_inner_training_loop":
        frame = frame.f_back
    folder = None if frame is None else frame.f_locals.get("resume_from_checkpoint")
    return None if folder is None else Path(folder)
