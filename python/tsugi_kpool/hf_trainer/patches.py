"""Patches to transformers that give ``SyncCallback`` what the callback interface lacks. Without it, they do nothing."""

import contextlib
import copy
import functools
import math
from types import SimpleNamespace
from typing import Any

from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import CallbackHandler, DefaultFlowCallback

from ..comm.frozen_weights import without_broadcast
from ..comm.job import from_all_ranks
from .callback import SPARE_EPOCHS, SyncCallback

_call_event = CallbackHandler.call_event


@functools.wraps(_call_event)
def _call_in_order(
    self: Any, event: str, args: Any, state: TrainerState, control: TrainerControl, **kwargs: Any
) -> Any:
    """Add metrics before the trackers run, and make local SGD independent of its callback's position in the list.

    Any callback may request a checkpoint, and any may write or upload one. So the adapter is flushed right after each
    request, and the state is saved before other callbacks see the folder. Ranks that may be at different steps first
    agree on the request.
    """
    ours: Any = next((c for c in self.callbacks if isinstance(c, SyncCallback) and c.pool is not None), None)
    if ours is not None and event == "on_log":
        ours.add_scalars(state, kwargs["logs"])
    if ours is None or (ours._rotation is not None and ours.requests is None):
        return _call_event(self, event, args, state, control, **kwargs)
    handler = copy.copy(self)
    is_after_step = (event == "on_evaluate" or "loss" in kwargs.get("logs", ())) and not ours.pool.is_open
    if event == "on_save":
        handler.callbacks = sorted(self.callbacks, key=lambda callback: callback is not ours)
    elif event == "on_train_end":
        ours._flush_at_end(args, state)
    elif event in ("on_step_end", "on_epoch_end") or is_after_step:
        flush = SimpleNamespace(**{event: functools.partial(SyncCallback.on_step_end, ours)})
        # A shared run corrects the decisions of the default flow, so it must not come before that.
        first = next((i for i, each in enumerate(self.callbacks) if isinstance(each, DefaultFlowCallback)), 0)
        flushing = [each for callback in self.callbacks[first:] for each in (callback, flush)]
        handler.callbacks = self.callbacks[:first] + flushing
    with contextlib.nullcontext() if ours.requests is None else ours.requests.during(event, control):
        return _call_event(handler, event, args, state, control, **kwargs)


CallbackHandler.call_event = _call_in_order

_initial_values = Trainer.set_initial_training_values


@functools.wraps(_initial_values)
def _allow_more_steps(self: Any, args: TrainingArguments, *more: Any, **kwargs: Any) -> tuple[Any, ...]:
    """Lengthen the loop of a rank that needs more steps than its own arguments and data give it."""
    epochs, *others, steps = _initial_values(self, args, *more, **kwargs)
    ours = next((each for each in self.callback_handler.callbacks if isinstance(each, SyncCallback)), None)
    if ours is None:
        return epochs, *others, steps

    # A checkpoint has one step, so a rank with a shorter loader takes the remaining steps without training.
    most = steps if args.max_steps > 0 else max(from_all_ranks("compare the steps", steps, args.world_size))
    ours.own_steps = steps if 0 < steps < most else None
    if ours.own_steps is not None:
        epochs, steps = math.ceil(epochs * most / steps), most

    # ``SharedRun`` ends the loop. A worker whose helpers die needs more steps of its own than the run has.
    return epochs * (SPARE_EPOCHS if ours.is_binding else 1), *others, steps


Trainer.set_initial_training_values = _allow_more_steps

if hasattr(Trainer, "_prepare_for_training"):  # older versions of transformers do not have it
    _prepare = Trainer._prepare_for_training

    @functools.wraps(_prepare)
    def _prepare_without_broadcast(self: Trainer, *args: object, **kwargs: object) -> object:
        """``Trainer`` wraps the model in DDP before any callback runs."""
        has_callback = any(isinstance(each, SyncCallback) for each in self.callback_handler.callbacks)
        is_ddp = self.accelerator.distributed_type.name.startswith("MULTI_") and self.args.world_size > 1
        will_wrap = is_ddp and self.model_wrapped is self.model and getattr(self, "wraps_in_ddp", True)
        with without_broadcast(self.model) if has_callback and will_wrap else contextlib.nullcontext():
            return _prepare(self, *args, **kwargs)

    Trainer._prepare_for_training = _prepare_without_broadcast

with contextlib.suppress(ImportError):  # older versions of transformers do not have it
    from transformers.trainer_jit_checkpoint import CheckpointManager

    _execute = CheckpointManager.execute_jit_checkpoint

    @functools.wraps(_execute)
    def _save_state_too(self: Any) -> None:
        """``Trainer`` saves at each rank's own step on SIGTERM, and does not call ``on_save``."""
        trainer = self.trainer
        ours = next((each for each in trainer.callback_handler.callbacks if isinstance(each, SyncCallback)), None)
        if ours is not None and ours.requests is not None:
            self.is_checkpoint_requested = False
            ours.requests.interrupt(trainer.control)
            return

        _execute(self)
        if ours is not None:
            ours.is_interrupted = True
            ours.on_save(trainer.args, trainer.state, trainer.control)

    CheckpointManager.execute_jit_checkpoint = _save_state_too
