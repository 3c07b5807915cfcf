"""Removes the collectives from ``Trainer``'s steps, because each would make all ranks wait for the slowest.

| Collective | Replacement |
| --- | --- |
| the count of trained tokens | each rank normalizes by its own count, which also weights its step |
| the logged loss | the mean of this rank's losses and of those that have arrived with the syncs |
| the count of operations | exchanged only for checkpoints and at the end |
| the count of input tokens | this rank's times the world size, corrected at each flush |
| the metrics of TRL's SFT, DPO and reward trainers | this rank's |
| the sampler's random state in each epoch | sent only for the first |

Any other collective still runs, because its result may be part of the loss.
"""

import inspect
import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, FrameType

import torch
import transformers.trainer
from accelerate.data_loader import DataLoaderDispatcher
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback

from ..handle.base import Pool
from ..sync.reports import SharedLoss

_log = logging.getLogger(__name__)
_COUNTS_TRAINED = "transformers.trainer._get_num_items_in_batch"
_COUNTS_INPUTS = "transformers.trainer._track_num_input_tokens"
#: These functions gather only in order to log.
_GATHER_METRICS = {
    "trl.trainer.sft_trainer.compute_loss",
    "trl.trainer.dpo_trainer._compute_loss",
    "trl.trainer.reward_trainer.compute_loss",
}
_DECISIONS = {"should_training_stop", "should_epoch_stop", "should_save", "should_evaluate"}
_LOGGED_STATE = {"log_history", "num_input_tokens_seen", "total_flos"}
_ABSENT = object()


class LocalSteps:
    """Changes one ``Trainer`` until :meth:`remove`.

    Args:
        losses: Those that the handle sends and receives. A pool has none, so each of its ranks logs its own.
    """

    def __init__(self, trainer: Trainer, loader: DataLoader[object], pool: Pool, losses: SharedLoss | None):
        self._trainer, self._loader, self._pool = trainer, loader, pool
        self._losses = losses or SharedLoss()
        self._replaced: list[tuple[object, str, object]] = []
        self._tokens: Tensor | None = None
        self._loss_before = 0.0  # the sum of the unlogged losses before this step
        self._steps = 0  # since the last log
        self._is_logging = self._has_hinted = self._has_stepped = False

        accelerator = trainer.accelerator
        for name in ("gather", "gather_for_metrics"):
            self._replace(accelerator, name, self._gather_locally(getattr(accelerator, name)))
        self._store_flos = trainer.store_flos
        self._replace(trainer, "store_flos", self._store_flos_unless_logging)
        if hasattr(transformers.trainer, "nested_gather"):
            self._nested_gather = transformers.trainer.nested_gather
            self._replace(transformers.trainer, "nested_gather", self._logged_loss)

        if isinstance(loader, DataLoaderDispatcher):
            self._hint("rank 0 sends every batch (set accelerator_config={'dispatch_batches': False})")

    def remove(self) -> None:
        while self._replaced:
            owner, name, original = self._replaced.pop()
            if original is _ABSENT:
                vars(owner).pop(name, None)
            else:
                setattr(owner, name, original)

    def end_step(self) -> float | None:
        """Return the trained tokens of the step whose backward passes have just ended, if ``Trainer`` counts them."""
        if not self._has_stepped and getattr(self._loader, "rng_types", None) == ["generator"]:
            self._replace(self._loader, "rng_types", None)  # the generators stay equal from now on
        self._has_stepped = True

        tokens = None if self._tokens is None else float(self._tokens)
        self._tokens = None
        self._steps += 1
        if (unlogged := getattr(self._trainer, "_tr_loss", None)) is not None:
            before, self._loss_before = self._loss_before, float(unlogged)
            self._losses.add(self._loss_before - before, tokens or 1.0)
        return tokens

    def correct_counts(self) -> None:
        """Give all ranks the exact count of input tokens. Call it on all ranks, after a flush."""
        state = self._trainer.state
        if self._trainer.args.include_num_input_tokens_seen not in ("no", False):
            state.num_input_tokens_seen = sum(self._pool.gather(state.num_input_tokens_seen)) // self._pool.world_size

    def _replace(self, owner: object, name: str, value: object) -> None:
        self._replaced.append((owner, name, vars(owner).get(name, _ABSENT)))
        setattr(owner, name, value)

    def _gather_locally(self, gather: Callable[..., object]) -> Callable[..., object]:
        def replacement(value: object, *args: object, **kwargs: object) -> object:
            frame = sys._getframe(1)
            caller = _name_of(frame)
            if isinstance(value, Tensor):
                if caller == _COUNTS_TRAINED and frame.f_back and frame.f_back.f_code.co_name == "get_batch_samples":
                    self._tokens = value.clamp(min=1)  # a batch without labels must not divide by 0
                    return self._as_if_equal(self._tokens)
                if caller == _COUNTS_INPUTS or (caller in _GATHER_METRICS and self._pool.is_open):
                    return self._as_if_equal(value)

            if self._pool.is_open:
                self._hint(f"{caller} gathers from all ranks")
            return gather(value, *args, **kwargs)

        return replacement

    def _as_if_equal(self, value: Tensor) -> Tensor:
        """Return what a gather would, if all ranks had this value."""
        return torch.cat([torch.atleast_1d(value.detach())] * self._pool.world_size)

    def _logged_loss(self, total: Tensor, *args: object, **kwargs: object) -> Tensor:
        """Stand in for the gather of the ranks' sums of losses, which ``Trainer`` divides by this rank's steps."""
        if sys._getframe(1).f_locals.get("self") is not self._trainer:
            return self._nested_gather(total, *args, **kwargs)

        steps, self._steps = self._steps, 0
        self._loss_before, self._is_logging = 0.0, True
        mean = self._losses.take_mean()
        if mean is None or not total.isfinite().all():
            return total.clone()
        return torch.full_like(total, mean * steps)

    def _store_flos_unless_logging(self) -> None:
        is_logging, self._is_logging = self._is_logging, False
        if not is_logging:
            self._store_flos()

    def _hint(self, cause: str) -> None:
        if not self._has_hinted:
            self._has_hinted = True
            hint_of_waiting(self._pool.rank, cause)


def hint_of_waiting(rank: int, cause: str) -> None:
    if rank == 0:
        _log.warning("a rank that stalls will stall the others, because %s", cause)


def hint_of_steering(rank: int, callback: str) -> None:
    hint_of_waiting(rank, f"{callback} may act on the logs, which all ranks must then share")


def calling_trainer() -> Trainer | None:
    """Return the ``Trainer`` that has called a callback, which it does not tell."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back
    return None if frame is None else frame.f_locals["self"]


def steering_callback(callbacks: Iterable[TrainerCallback]) -> str | None:
    """Return the name of a callback that may stop, save or evaluate by the logs, which all ranks then must share."""
    for callback in callbacks:
        classes = [cls for cls in type(callback).__mro__ if not _is_of_library(cls)]
        names = {name for cls in classes for value in vars(cls).values() for name in _names_in(value)}
        reads_logs = names & _LOGGED_STATE or any("on_log" in vars(cls) for cls in classes)
        if reads_logs and names & _DECISIONS:
            return type(callback).__name__
    return None


def _is_of_library(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in ("builtins", "transformers", "tsugi_kpool")


def _names_in(value: object) -> Iterator[str]:
    """Yield the attribute names that a function or a code object uses."""
    code = getattr(inspect.unwrap(value), "__code__", None) if inspect.isfunction(value) else value
    if isinstance(code, CodeType):
        yield from code.co_names
        for constant in code.co_consts:
            yield from _names_in(constant)


def _name_of(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
