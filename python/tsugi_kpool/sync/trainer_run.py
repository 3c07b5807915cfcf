"""One schedule, one end and one pass through the data for all ``Trainer`` processes of an elastic run.

``state.global_step`` keeps counting a worker's own steps. The schedule follows :attr:`SharedRun.step` instead: the step at
which one ``Trainer`` alone would be as far as the run.
"""

from __future__ import annotations

import inspect
import math
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset
from transformers import TrainerControl, TrainerState, TrainingArguments, set_seed

from ..warn import warn_user
from .batch_sizer import BatchSizer, Pace
from .data_share import DataShare, peer_paces
from .trainer_data import SharedBatches, SharedStream, batch_source, fingerprint_of


class SharedRun:
    """The part of ``SyncCallback`` that needs a coordinator. :meth:`remove` detaches it.

    Args:
        engine: The worker's :class:`.coordinator.worker.CoordinatorSync`, after it has loaded any checkpoint.
        objects: The model, the data loader and the scheduler, as ``Trainer`` passes them to callbacks.
        balances: Whether to size the batches as :class:`.sampler.BalancedBatchSampler` does.
    """

    def __init__(self, engine: Any, args: TrainingArguments, state: TrainerState, objects: Any, balances: bool):
        self._engine, self._args, self._scheduler = engine, args, objects["lr_scheduler"]
        self._first_step = self._own_step = state.global_step
        loader, accumulated = objects["train_dataloader"], args.gradient_accumulation_steps
        length = _length_of(loader)
        self._epoch_steps = math.ceil(length / accumulated) or state.max_steps
        self._epoch_samples = length * args.train_batch_size * args.world_size
        self._batches: SharedBatches | None = None
        self._share: DataShare | None = None
        self._job = _from_all_ranks(engine.worker_index, args)
        if isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset):
            self._share = DataShare(self._job)
            SharedStream(loader, self._share, 0 if state.global_step else round(engine.run_samples))
        elif (source := batch_source(loader)) is not None and length:
            engine.set_dataset(fingerprint_of(loader.dataset))
            epoch, steps = divmod(state.global_step, self._epoch_steps)
            done = epoch * len(source) + steps * accumulated * args.world_size
            seed = args.seed if args.data_seed is None else args.data_seed
            skipped = 0 if args.ignore_data_skip else steps * accumulated
            self._batches = SharedBatches(loader, source, engine, self._job, seed, done, skipped)
            self._batches.sizer = BatchSizer(source.batch_size, accumulated)
            self._share, self._epoch_samples = self._batches.share, self._batches.epoch_samples
        if balances and self._batches is None:
            warn_user("SyncCallback: balance_batches=True has no effect on an iterable dataset or a custom sampler")
        self._balances, self._samples, self._micro_batches = balances, 0, 0
        self._tokens: int | Tensor = 0
        #: The progress of the run, from 0 to ``state.max_steps``. It is the same on all ranks of a job.
        self.step = min(self._agreed(max(state.global_step, self._run_step())), state.max_steps)
        self._scheduled = max(state.global_step, getattr(self._scheduler, "last_epoch", 0))
        self._epoch = self.step // self._epoch_steps
        self._follow_workers()
        self._seed()
        self._hook = objects["model"].register_forward_pre_hook(self._count_tokens, with_kwargs=True)

    @property
    def has_full_batch(self) -> bool:
        return self._batches is None or self._batches.sizer.size == self._batches.batch_size

    def remove(self) -> None:
        self._hook.remove()

    def begin_step(self, state: TrainerState) -> None:
        """Advance the learning rate to that of the run. Call it after the handle's step has begun."""
        if state.global_step == self._first_step > 0:  # Trainer has loaded a random state, maybe of another worker
            self._seed()
        target = min(max(self.step, self._run_step()), state.max_steps - 1)
        if target > self._scheduled and "metrics" not in inspect.signature(self._scheduler.step).parameters:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", r".*optimizer\.step\(\)")  # a late joiner has not stepped yet
                for _ in range(target - self._scheduled):
                    self._scheduler.step()
        self._scheduled = max(self._scheduled, target) + 1  # Trainer steps the scheduler too
        if self._balances and self._batches is not None:
            self._batches.sizer.update(Pace(self._samples, self._engine.last_step_s), peer_paces(self._engine))
        self._tokens, self._micro_batches = 0, 1
        self._follow_workers()

    def end_micro_batch(self) -> None:
        self._micro_batches += 1

    def trained(self) -> tuple[float, int]:
        """Return the weight and the samples of the step whose backward passes have just ended."""
        count = self._micro_batches
        self._samples = count * self._args.train_batch_size if self._batches is None else self._batches.consume(count)
        return float(self._tokens) or self._samples, self._samples

    def end_step(self, state: TrainerState, control: TrainerControl) -> bool:
        """Update :attr:`step`, once per step. Return whether the run has now ended, and tell ``Trainer`` so."""
        if state.global_step == self._own_step:
            return False
        args, self._own_step = self._args, state.global_step
        self.step = min(self._agreed(max(self.step + 1, self._run_step())), state.max_steps)
        if args.max_steps <= 0:
            if self.step > state.global_step:
                state.epoch = self.step / self._epoch_steps
            control.should_epoch_stop |= self.step // self._epoch_steps > self._epoch
            self._epoch = self.step // self._epoch_steps
        if self.step < state.max_steps:
            return False
        control.should_training_stop = True
        if state.global_step < state.max_steps:  # otherwise Trainer does the same
            control.should_evaluate |= args.eval_strategy == "steps" and args.eval_delay <= self.step
            control.should_save |= args.save_strategy == "steps"
        return True

    def _run_step(self) -> int:
        if self._args.max_steps > 0:
            return int(self._engine.run_steps)
        return int(round(self._engine.dataset_samples) * self._epoch_steps // self._epoch_samples)

    def _agreed(self, step: int) -> int:
        """Return the largest value of this job's ranks, which must save, evaluate and stop together."""
        if self._args.world_size == 1:
            return step
        value = torch.tensor(step, device=self._args.device)
        dist.all_reduce(value, dist.ReduceOp.MAX)
        return int(value)

    def _follow_workers(self) -> None:
        if self._share is not None:
            self._share.follow(self._engine, self._job)

    def _seed(self) -> None:
        """Give each worker its own dropout masks and augmentations. The first one keeps those of plain ``Trainer``."""
        if index := self._engine.worker_index:
            set_seed(int(np.random.SeedSequence([self._args.seed, index, self._first_step]).generate_state(1)[0]))

    def _count_tokens(self, model: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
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


def _length_of(loader: Any) -> int:
    try:
        return len(loader)
    except TypeError:
        return 0


def _from_all_ranks(value: int, args: TrainingArguments) -> list[int]:
    values = [value] * args.world_size
    if args.world_size > 1:
        dist.all_gather_object(values, value)
    return values
