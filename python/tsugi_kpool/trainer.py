"""``SyncCallback``: ``attach`` for transformers' ``Trainer``."""

from __future__ import annotations

import contextlib
import copy
import functools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from accelerate.utils import DistributedType
from torch import Tensor, nn
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import CallbackHandler
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from .comm.checkpoint import Resumed
from .comm.handle import Pool, State, loss_in
from .comm.registry import find_pool
from .comm.state import file_of, read_all, read_candidates
from .comm.wrappers import unwrap
from .training import attach, is_config, is_ordinary, uses_local_sgd
from .warn import warn_user

__all__ = ["KPoolCallback", "SyncCallback"]


class SyncCallback(TrainerCallback):
    """Attaches the model for the duration of ``Trainer.train()``. ``KPoolCallback`` is the same class.

    The callback flushes before checkpoints, evaluations and the end of training, and saves its state in each checkpoint.
    For a K-of-N pool, ``args.max_grad_norm`` clips each adapter's aggregated gradient, and ``model.eval()`` activates the
    whole pool, so that evaluations match the exported adapter.

    With a coordinator, the workers divide the data and follow one schedule to one end: ``max_steps`` counts the steps of
    the run, and an epoch counts the samples of all workers.

    Args:
        config: See :func:`tsugi_kpool.attach`.
        flush_on_save: Flush before a checkpoint. If False, a pool stores held gradients in its state instead.
        flush_on_evaluate: Flush before an evaluation.
        evaluate_whole_pool: If False, a pool evaluates the K adapters of the last step.
        coordinator: See :func:`tsugi_kpool.attach`.
        balance_batches: With a coordinator, give slower workers smaller batches, as :class:`BalancedBatchSampler` does.

    Example:
        >>> Trainer(model=model, args=args, train_dataset=data, callbacks=[SyncCallback()]).train()
    """

    def __init__(
        self,
        config: Any = None,
        *,
        flush_on_save: bool = True,
        flush_on_evaluate: bool = True,
        evaluate_whole_pool: bool = True,
        coordinator: str | None = None,
        balance_batches: bool = False,
    ):
        if not is_config(config):
            raise ValueError(f"config is {config!r}, expected a SyncConfig, a KPoolLoraConfig or None")
        self.config, self.coordinator, self.evaluate_whole_pool = config, coordinator, evaluate_whole_pool
        self.flush_on_save, self.flush_on_evaluate = flush_on_save, flush_on_evaluate
        self.balance_batches = balance_batches
        #: The handle during training, else None.
        self.pool: Pool | None = None
        self._rotation: Any = None  # for a K-of-N pool; see pool/callback.py
        self._run: Any = None  # with a coordinator; see sync/trainer_run.py
        self._is_interrupted = False  # whether training stops in order to be resumed
        self._hooks: list[Any] = []
        self._losses: list[Tensor] = []
        self._flushed_at: int | None = None

    def on_init_end(self, *_: Any, **kwargs: Any) -> None:
        self._prepare_pool(kwargs["model"], for_optimizer=True)

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        model = kwargs["model"]
        self._release()
        if (left_over := find_pool(model)) is not None:
            if not left_over.state_is_saved:  # else it is a callback's, from a run that failed
                raise RuntimeError(
                    "SyncCallback: this model has a pool attached already, and the callback attaches by itself. Remove "
                    "attach(model), or call its close() before train()"
                )
            _detach(left_over, is_finished=False)
        _check_supported(args, kwargs["optimizer"])
        # accelerate's wrapper steps only after the last micro-batch, but a pool may step before the first.
        optimizer = kwargs["optimizer"].optimizer
        rotates = not uses_local_sgd(unwrap(model), self.config)
        clip = args.max_grad_norm if rotates and (args.max_grad_norm or 0) > 0 else None
        pool = self.pool = attach(
            model, optimizer=optimizer, max_grad_norm=clip, config=self.config, coordinator=self.coordinator
        )
        pool.state_is_saved, self._flushed_at, self._is_interrupted = True, None, False
        self._prepare_pool(model, for_optimizer=False)  # with model_init, this is a new model
        try:
            if rotates:
                from .pool.callback import Rotation

                self._rotation = Rotation(pool, model, optimizer, args)
                self._hooks.append(self._rotation)
            if pool.world_size > 1 and (not rotates or pool.config.hold_action == "local"):
                _check_checkpoints("hold_action='local'" if rotates else "local SGD", self.flush_on_save, args)
            if state.global_step > 0:
                with pool._resuming():
                    self._load(pool, args, state)
            if pool.run_samples is not None:
                from .sync.trainer_run import SharedRun

                self._run = SharedRun(pool._engine, args, state, kwargs, self.balance_batches)
                self._hooks.append(self._run)
        except BaseException as error:
            pool._close(False, error)
            self._release()
            raise
        self._needs_loss = rotates and pool.config.routing_strategy == "loss_aware"
        if self._needs_loss or pool.diagnostics.writes:
            self._hooks.append(model.register_forward_hook(self._collect_loss, with_kwargs=True))

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        if self.pool is not None:
            self.pool.abandon()  # an epoch may end within a step
            self._losses.clear()
            self.pool.begin(self.pool.current_step)
            if self._rotation is not None:
                self._rotation.before_step()
            if self._run is not None:
                self._run.begin_step(state)

    def on_substep_end(self, *_: Any, **kwargs: Any) -> None:
        if self._run is not None:
            self._run.end_micro_batch()

    def on_pre_optimizer_step(self, args: TrainingArguments, *_: Any, **kwargs: Any) -> None:
        if self.pool is not None:
            self._record_loss(self.pool, args)
            weight, self.pool._samples = (1.0, None) if self._run is None else self._run.trained()
            self.pool.end(self.pool.current_step, self.pool.active, weight)
            if self._rotation is not None:
                self._rotation.before_optimizer_step()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if self.pool is None:
            return
        if self._run is not None and self._run.end_step(state, control):
            self._flush(self.pool)
            self.pool._engine.settle()
        # save_strategy="best" decides after the evaluation, and saves the weights that were evaluated.
        may_save = control.should_save or (control.should_evaluate and args.save_strategy == "best")
        wants_flush = (may_save and self.flush_on_save) or (control.should_evaluate and self.flush_on_evaluate)
        if wants_flush or control.should_training_stop:
            self._flush(self.pool)
        elif may_save or control.should_evaluate:
            self.pool.abandon()
            self.pool.finish()

    on_epoch_end = on_step_end

    def on_save(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        if self.pool is not None and not state.is_hyper_param_search:  # a trial's folder is not known here
            folder = _checkpoint_folder(args, state)
            folder.mkdir(parents=True, exist_ok=True)
            self.pool.save(folder, finish=False, extra={"step": state.global_step})  # the model is already saved

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        self._flush_at_end(args, state)
        if self.pool is not None and state.is_world_process_zero:
            print(self.pool.summary())
        self._release(is_finished=not self._is_interrupted)

    def add_scalars(self, state: TrainerState, logs: dict[str, Any]) -> None:
        """Add the handle's metrics to the training logs, before any tracker sees them."""
        if self.pool is not None and "loss" in logs:
            scalars = self.pool.scalars()
            if self.pool.world_size == 1 and not self._holds_gradients():  # omit what always stays 0
                scalars = {name: value for name, value in scalars.items() if value}
            if self._run is not None:
                scalars["run_step"] = self._run.step
            logs.update(scalars)
            state.log_history[-1].update(scalars)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, logs: Any = None, **kwargs: Any
    ) -> None:
        """Remove most metrics again, after the trackers and before the progress bar prints them."""
        shown = ("kpool/fire", "kpool/hold", "kpool/held") if self._holds_gradients() else ()
        for name in [name for name in logs if name.startswith("kpool/") and name not in shown]:
            del logs[name]

    def _holds_gradients(self) -> bool:
        return (
            self.pool is not None and self._rotation is not None and self.pool.config.aggregation_mode != "synchronous"
        )

    def _prepare_pool(self, model: nn.Module, for_optimizer: bool) -> None:
        if not is_ordinary(unwrap(model), self.config):
            from .pool.callback import prepare_model

            prepare_model(model, self.config, self.evaluate_whole_pool, for_optimizer)

    def _flush(self, pool: Pool) -> None:
        pool.abandon()  # an epoch may end within a step
        if self._rotation is not None:
            self._rotation.flush()
        elif self._flushed_at != pool.current_step:
            pool.flush()
            self._flushed_at = pool.current_step

    def _flush_at_end(self, args: TrainingArguments, state: TrainerState) -> None:
        if self.pool is not None and not (args.load_best_model_at_end and state.best_model_checkpoint is not None):
            self._flush(self.pool)

    def _release(self, is_finished: bool = False) -> None:
        """Detach without flushing."""
        for hook in self._hooks:
            hook.remove()
        pool, self.pool, self._rotation, self._run, self._hooks = self.pool, None, None, None, []
        if pool is not None:
            _detach(pool, is_finished)

    def _collect_loss(self, model: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
        if model.training and (loss := loss_in(output)) is not None:
            self._losses.append(loss)
            self._is_normalized = kwargs.get("num_items_in_batch") is not None  # by the tokens of the whole step

    def _record_loss(self, pool: Pool, args: TrainingArguments) -> None:
        """Record the step's mean loss, unless the user called ``record_loss``."""
        if pool._losses or not (self._losses or self._needs_loss):
            return
        if not self._losses:
            raise ValueError(
                "routing_strategy is 'loss_aware', but the model's output has no loss (Trainer may have been given "
                "compute_loss_func or label_smoothing_factor): call tsugi_kpool.get_runtime(model).record_loss(loss) where "
                "the loss is computed"
            )
        loss = sum(self._losses[1:], self._losses[0])
        if not self._is_normalized:
            loss = loss / len(self._losses)
        elif args.average_tokens_across_devices:
            loss = loss * pool.world_size
        pool.record_loss(loss)

    def _load(self, pool: Pool, args: TrainingArguments, state: TrainerState) -> None:
        """Resume from the state in the loaded checkpoint. ``Trainer`` does not tell callbacks which folder that was."""
        step, folders = state.global_step, [_checkpoint_folder(args, state)]
        if isinstance(args.resume_from_checkpoint, str):
            folders.insert(0, Path(args.resume_from_checkpoint))
        if pool.run_samples is not None:  # the checkpoint may be another worker's
            from .sync.trainer_run import resumed_folder

            folders = folders if (resumed := resumed_folder()) is None else [resumed]

        def candidates() -> dict[Path, list[State]]:
            each = (read_candidates(folder, pool.rank, pool.world_size) for folder in folders)
            return {file: states for found in each for file, states in found.items()}

        if self._rotation is not None or any(pool._gather(_has_state(pool, step, folders))):
            pool._load("load", lambda: _read_states(pool, step, folders), candidates)
            return
        warn_user(
            f"SyncCallback: no synchronization state of step {step} was found in {' or '.join(map(str, folders))}. "
            "Training resumes from the model and the optimizer alone, and the learning-rate factor is measured again"
        )
        pool._engine.resume(Resumed({"epoch": 0, "step": step - 1, "world_size": None}, None, []))


KPoolCallback = SyncCallback


def _detach(pool: Pool, is_finished: bool) -> None:
    """Close without flushing. Unless training has finished, an elastic run stays open to be continued."""
    if not pool.is_closed:
        pool._close(False, None if is_finished or pool.run_samples is None else InterruptedError())


def _check_supported(args: TrainingArguments, optimizer: Any) -> None:
    if args.n_gpu > 1:
        raise ValueError(
            f"SyncCallback: n_gpu is {args.n_gpu}, so Trainer would copy the model in every step (DataParallel). Start "
            "one process per GPU with torchrun, or select one with CUDA_VISIBLE_DEVICES"
        )
    kind = optimizer.accelerator_state.distributed_type
    if kind in (DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM):
        raise ValueError(
            f"SyncCallback: the run is distributed by {kind.value}, which manages gradients itself; use DDP"
        )


def _check_checkpoints(mode: str, flush_on_save: bool, args: TrainingArguments) -> None:
    """Reject options that would save the weights while they differ between ranks."""
    if not flush_on_save:
        raise ValueError(f"flush_on_save is False with {mode}, so a checkpoint would hold only rank 0's weights")
    if getattr(args, "enable_jit_checkpoint", False):
        warn_user(
            f"SyncCallback: with {mode}, the checkpoint that enable_jit_checkpoint writes on SIGTERM holds only rank "
            "0's weights, and cannot be resumed exactly. Set save_steps, so that there is an earlier one"
        )


class _StateNotFound(ValueError):
    """No folder has a state of this step and these weights."""


def _has_state(pool: Pool, step: int, folders: list[Path]) -> bool:
    try:
        _read_states(pool, step, folders)
    except (OSError, ValueError) as error:  # a corrupted state is reported when all ranks load theirs
        return not isinstance(error, _StateNotFound)
    return True


def _read_states(pool: Pool, step: int, folders: list[Path]) -> list[State]:
    """Return the states of the first folder that matches ``step`` and the current weights."""
    reasons, weights = [], pool.fingerprint()
    for folder in folders:
        if pool.run_samples is not None:  # the ranks' weights differ, and the checkpoint has those of one rank
            for state in (state for states in read_candidates(folder, 0, 1).values() for state in states):
                if (state["extra"].get("step"), state["weights"]) == (step, weights):
                    return [state]
        try:
            states = read_all(folder, pool.rank, pool.world_size)
        except FileNotFoundError:
            reasons.append(f"{file_of(folder, pool.rank, pool.world_size)} does not exist")
            continue
        saved = states[0]["extra"]  # version 1 stored the fingerprint here
        if (saved.get("step"), saved.get("parameters", states[0]["weights"])) == (step, weights):
            return states
        file = file_of(folder, states[0]["aggregator"]["rank"], len(states))
        reasons.append(f"{file} is from step {saved.get('step')} and belongs to other weights")
    raise _StateNotFound(
        f"resuming from step {step}, but the pool's state was not found: {'; '.join(reasons)}. For a checkpoint "
        "outside of output_dir, also set TrainingArguments(resume_from_checkpoint=its folder)"
    )


def _checkpoint_folder(args: TrainingArguments, state: TrainerState) -> Path:
    return Path(str(args.output_dir)) / f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}"


# ---- Patches for what the callback interface does not offer ------------------------------------------------------------

_call_event = CallbackHandler.call_event


@functools.wraps(_call_event)
def _call_in_order(
    self: Any, event: str, args: Any, state: TrainerState, control: TrainerControl, **kwargs: Any
) -> Any:
    """Add metrics before the trackers run, and make local SGD independent of its callback's position in the list.

    Any callback may request a checkpoint, and any may write or upload one. So the adapter is flushed right after each
    request, and the state is saved before other callbacks see the folder.
    """
    ours: Any = next((c for c in self.callbacks if isinstance(c, SyncCallback) and c.pool is not None), None)
    if ours is not None and event == "on_log":
        ours.add_scalars(state, kwargs["logs"])
    if ours is None or ours._rotation is not None:
        return _call_event(self, event, args, state, control, **kwargs)
    handler = copy.copy(self)
    is_after_step = (event == "on_evaluate" or "loss" in kwargs.get("logs", ())) and not ours.pool.is_open
    if event == "on_save":
        handler.callbacks = sorted(self.callbacks, key=lambda callback: callback is not ours)
    elif event == "on_train_end":
        ours._flush_at_end(args, state)
    elif event in ("on_step_end", "on_epoch_end") or is_after_step:
        flush = SimpleNamespace(**{event: functools.partial(SyncCallback.on_step_end, ours)})
        handler.callbacks = [each for callback in self.callbacks for each in (callback, flush)]
    return _call_event(handler, event, args, state, control, **kwargs)


CallbackHandler.call_event = _call_in_order

with contextlib.suppress(ImportError):  # older versions of transformers do not have it
    from transformers.trainer_jit_checkpoint import CheckpointManager

    _execute = CheckpointManager.execute_jit_checkpoint

    @functools.wraps(_execute)
    def _save_state_too(self: Any) -> None:
        """``Trainer`` does not call ``on_save`` for the checkpoint that it writes on SIGTERM."""
        _execute(self)
        for callback in self.trainer.callback_handler.callbacks:
            if isinstance(callback, SyncCallback):
                callback._is_interrupted = True
                callback.on_save(self.trainer.args, self.trainer.state, self.trainer.control)

    CheckpointManager.execute_jit_checkpoint = _save_state_too
