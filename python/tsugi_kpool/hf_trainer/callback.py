"""``SyncCallback``: ``attach`` for transformers' ``Trainer``."""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from accelerate.utils import DistributedType
from torch import Tensor, nn
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import has_length

from ..attachment import Coordinator, attach_with, find_coordinator, is_config, is_ordinary, uses_local_sgd
from ..checkpoints.state import State, read_candidates
from ..handle.base import Pool, loss_in
from ..handle.registry import find_pool
from ..sync.collective import CollectiveSync
from ..sync.handle import Sync
from ..util.launchers import size_variable
from ..util.warn import warn_user
from ..util.wrappers import unwrap
from .local_steps import LocalSteps, calling_trainer, hint_of_steering, hint_of_waiting, steering_callback
from .requests import Requests
from .states import checkpoint_folder, has_state, read_states

if TYPE_CHECKING:
    from ..pool.callback import Rotation
    from ..runlog.experiment import Experiment
    from ..runlog.joining import Intent
    from .shared_run import SharedRun


#: The factor by which a worker's own steps may exceed those of its run.
SPARE_EPOCHS = 1000


class SyncCallback(TrainerCallback):
    """Attaches the model for the duration of ``Trainer.train()``. ``KPoolCallback`` is the same class.

    The callback flushes before checkpoints, evaluations and the end of training, and saves its state in each checkpoint.
    For a K-of-N pool, ``args.max_grad_norm`` clips each adapter's aggregated gradient, and ``model.eval()`` activates the
    whole pool, so that evaluations match the exported adapter.

    Between flushes, a rank does not wait for the others. It normalizes the loss by its own tokens, and logs the mean of
    the losses that have reached it. If a callback on any rank asks to save, evaluate or stop, all ranks do so after the
    same step, which is that of the leading one.

    With a coordinator, the workers divide the data and follow one schedule to one end: ``max_steps`` counts the steps of
    the run, and an epoch counts the samples of all workers.

    Args:
        config: See :func:`tsugi_kpool.attach`.
        flush_on_save: Flush before a checkpoint. If False, a pool stores held gradients in its state instead.
        flush_on_evaluate: Flush before an evaluation.
        evaluate_whole_pool: If False, a pool evaluates the K adapters of the last step.
        coordinator: See :func:`tsugi_kpool.attach`.
        balance_batches: With a coordinator, give slower workers smaller batches, as :class:`BalancedBatchSampler` does.
        global_batch: Make the batch that this job would train alone the batch of the whole run. Its workers and ranks
            divide it by throughput, so the steps do not depend on the number of workers. All need the same arguments and data.
        experiment: JSON values that identify the experiment, such as a hash of the data. An elastic run stores them with
            its length, and refuses a worker that differs. With ``global_batch``, the default is taken from the arguments.
        overwrite: Start a new elastic run instead of continuing a stopped one, or taking the result of a finished one.

    Examples:
        >>> Trainer(model=model, args=args, train_dataset=data, callbacks=[SyncCallback()]).train()
    """

    # These defaults also serve the pickles of earlier releases.
    #: The handle during training, else None.
    pool: Pool | None = None
    #: The progress of the run during training, if workers or ranks divide it.
    shared_run: SharedRun | None = None
    #: The callbacks' requests during training, if the ranks may be at different steps.
    requests: Requests | None = None
    #: The steps for which this rank has data, if other ranks have data for more.
    own_steps: int | None = None
    #: Set it if training stops in order to be resumed, so that an elastic run stays open.
    is_interrupted = False
    #: The elastic run that the checkpoint belongs to, if it does not say so itself.
    run_id: str | None = None
    coordinator: str | None = None
    experiment: Mapping[str, Any] | None = None
    balance_batches = global_batch = overwrite = False
    _rotation: Rotation | None = None
    _local_steps: LocalSteps | None = None
    _hooks: tuple[Any, ...] = ()
    _losses: tuple[Tensor, ...] = ()
    _flushed_at: int | None = None
    _finished_at: int | None = None

    def __init__(
        self,
        config: Any = None,
        *,
        flush_on_save: bool = True,
        flush_on_evaluate: bool = True,
        evaluate_whole_pool: bool = True,
        coordinator: str | None = None,
        balance_batches: bool = False,
        global_batch: bool = False,
        experiment: Mapping[str, Any] | None = None,
        overwrite: bool = False,
    ):
        if not is_config(config):
            raise ValueError(f"config is {config!r}, expected a SyncConfig, a KPoolLoraConfig or None")
        self.config, self.coordinator, self.evaluate_whole_pool = config, coordinator, evaluate_whole_pool
        self.flush_on_save, self.flush_on_evaluate = flush_on_save, flush_on_evaluate
        self.balance_batches, self.global_batch = balance_batches, global_batch
        self.experiment, self.overwrite = _as_json(experiment), overwrite

    @property
    def is_binding(self) -> bool:
        """Whether all workers of an elastic run must have this one's experiment."""
        return self.global_batch or self.experiment is not None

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
        state.num_train_epochs //= SPARE_EPOCHS if self.is_binding else 1
        # accelerate's wrapper steps only after the last micro-batch, but a pool may step before the first.
        optimizer = kwargs["optimizer"].optimizer
        rotates = not uses_local_sgd(unwrap(model), self.config)
        clip = args.max_grad_norm if rotates and (args.max_grad_norm or 0) > 0 else None
        coordinator = find_coordinator(self.coordinator)
        intent = None if rotates else self._intent(args, state, kwargs["train_dataloader"], coordinator)
        plan = intent and intent.experiment
        if rotates and self.global_batch:
            raise ValueError("SyncCallback: global_batch is True, but a K-of-N pool has no local SGD. Leave it out")
        pool = self.pool = attach_with(model, optimizer, None, clip, self.config, coordinator, intent)
        pool.state_is_saved, self.is_interrupted = True, False
        self._flushed_at = self._finished_at = None
        self._prepare_pool(model, for_optimizer=False)  # with model_init, this is a new model
        try:
            if rotates:
                from ..pool.callback import Rotation

                self._rotation = Rotation(pool, model, optimizer, args)
                self._hooks += (self._rotation,)
            if pool.world_size > 1 and (self._rotation is None or self._rotation.steps_locally):
                mode = "hold_action='local', which is the sideband's default" if rotates else "local SGD"
                _check_checkpoints(mode, self.flush_on_save, args, pool)
            if state.global_step > 0 and not (plan and plan.is_binding and coordinator):  # else it has joined with it
                with pool.resuming() if isinstance(pool, Sync) else contextlib.nullcontext():
                    self._load(pool, args, state)
            if plan and isinstance(pool, Sync) and not _is_past(pool, plan, state):
                from .shared_run import SharedRun

                sizing = "global" if self.global_batch else "balanced" if self.balance_batches else "fixed"
                self.shared_run = SharedRun(pool, plan, args, state, kwargs, sizing)
                self._hooks += (self.shared_run,)
            self._stop_waiting(pool, model, kwargs["train_dataloader"])
            self.requests = self._open_requests(pool, args, kwargs["train_dataloader"])
        except BaseException as error:
            self.abort(error)
            raise
        self._needs_loss = rotates and pool.config.routing_strategy == "loss_aware"
        if self._needs_loss or pool.diagnostics.writes:
            self._hooks += (model.register_forward_hook(self._collect_loss, with_kwargs=True),)

    def _stop_waiting(self, pool: Pool, model: nn.Module, loader: Any) -> None:
        """Remove the collectives from the steps, if the handle lets a rank run ahead."""
        engine = pool.engine if isinstance(pool, Sync) else None
        losses = engine.losses if isinstance(engine, CollectiveSync) and engine.runs_ahead else None
        if not (losses or _holds_for_stragglers(pool, model)) or (trainer := calling_trainer()) is None:
            return
        if (name := steering_callback(trainer.callback_handler.callbacks)) is not None:
            hint_of_steering(pool.rank, name)
            return
        self._local_steps = LocalSteps(trainer, loader, pool, losses)
        self._hooks += (self._local_steps,)

    def _open_requests(self, pool: Pool, args: TrainingArguments, loader: Any) -> Requests | None:
        if pool.ballots is None:
            return None
        if pool.ballots.must_wait:
            cause = "some ranks could not connect to each other, as they must to agree on a checkpoint"
            hint_of_waiting(pool.rank, cause)

        lengths = pool.gather(len(loader) if has_length(loader) else None)
        has_common_epochs = self.shared_run is not None or len(set(lengths)) == 1
        return Requests(pool.ballots, has_common_epochs, functools.partial(self._meet, pool, args))

    def _intent(
        self, args: TrainingArguments, state: TrainerState, loader: Any, at: Coordinator | None
    ) -> Intent | None:
        """Return the plan that this worker shares with the others, or None if it counts only its own steps."""
        is_elastic = at is not None
        if not (is_elastic or self.global_batch or state.global_step):
            return None
        from ..runlog.joining import Intent
        from .data_loader import plan_of
        from .shared_run import has_shared_progress, progress_of

        if not (is_elastic or self.global_batch or has_shared_progress(state)):
            return None
        plan = plan_of(args, state.max_steps, loader, self.global_batch, self.experiment)
        start = progress_of(state, plan, self.run_id) if state.global_step or self.run_id else None
        return Intent(plan._replace(is_restart=self.overwrite and not state.global_step), start)

    def abort(self, error: BaseException) -> None:
        """Detach after ``train()`` has raised: tell the others, and leave an elastic run open."""
        if self.pool is not None:
            self.pool.abort(error)
        self._release()

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        if self.pool is not None:
            self.pool.abandon()  # an epoch may end within a step
            self._losses = ()
            self.pool.begin(self.pool.current_step)
            if self._rotation is not None:
                self._rotation.before_step()
            if self.shared_run is not None:
                self.shared_run.begin_step(state)

    def on_substep_end(self, *_: Any, **kwargs: Any) -> None:
        if self.shared_run is not None:
            self.shared_run.end_micro_batch()

    def on_pre_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        if self.pool is not None:
            self._record_loss(self.pool, args)
            weight, samples = 1.0, None
            if self._local_steps is not None and (tokens := self._local_steps.end_step()) is not None:
                weight = self.pool.weight_of(tokens) if isinstance(self.pool, Sync) else tokens
            if self.shared_run is not None:
                weight, samples = self.shared_run.trained()
            if self.own_steps is not None and state.global_step >= self.own_steps:  # its loader repeats rows
                weight = 0.0
                kwargs["model"].zero_grad(set_to_none=not args.fp16)  # a GradScaler needs gradients
            self.pool.record_samples(samples)
            self.pool.end(self.pool.current_step, self.pool.active, weight)
            if self._rotation is not None:
                self._rotation.before_optimizer_step()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if self.pool is None:
            return
        if self.shared_run is not None and self._ends_run(self.shared_run, state, control):
            self._flush(self.pool)
            self.shared_run.settle()
        if self.requests is not None:
            self.requests.review(control)
        if control.should_save or control.should_evaluate or control.should_training_stop:
            self._meet(self.pool, args, control)
        if self.shared_run is not None:
            self.shared_run.record(state)

    on_epoch_end = on_step_end

    def _ends_run(self, run: SharedRun, state: TrainerState, control: TrainerControl) -> bool:
        end_step = functools.partial(run.end_step, state, control)
        return end_step() if self.requests is None else self.requests.exempt(control, end_step)

    def _meet(self, pool: Pool, args: TrainingArguments, control: TrainerControl) -> None:
        """Wait for the other ranks, and flush if ``Trainer`` is about to use the weights."""
        # save_strategy="best" decides after the evaluation, and saves the weights that were evaluated.
        may_save = control.should_save or (control.should_evaluate and args.save_strategy == "best")
        wants_flush = (may_save and self.flush_on_save) or (control.should_evaluate and self.flush_on_evaluate)
        if wants_flush or control.should_training_stop:
            self._flush(pool)
            return

        pool.abandon()
        if pool.current_step not in (self._flushed_at, self._finished_at):
            pool.finish()
            self._finished_at = pool.current_step

    def on_save(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        if self.pool is not None and not state.is_hyper_param_search:  # a trial's folder is not known here
            folder = checkpoint_folder(args, state)
            folder.mkdir(parents=True, exist_ok=True)
            self.pool.save(folder, finish=False, extra={"step": state.global_step})  # the model is already saved

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **kwargs: Any) -> None:
        self._flush_at_end(args, state)
        if self.requests is not None:
            self.requests.close()
        if self.pool is not None and state.is_world_process_zero:
            self.show_summary(self.pool.summary())
        self._release(is_finished=not self.is_interrupted)

    def show_summary(self, summary: str) -> None:
        """Print the handle's summary at the end of training."""
        print(summary)

    def add_scalars(self, state: TrainerState, logs: dict[str, Any]) -> None:
        """Add the handle's metrics to the training logs, before any tracker sees them."""
        if self.pool is not None and "loss" in logs:
            scalars = self.pool.scalars()
            if self.pool.world_size == 1 and not self._holds_gradients():  # omit what always stays 0
                scalars = {name: value for name, value in scalars.items() if value}
            if self.shared_run is not None:
                scalars["run_step"] = self.shared_run.step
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
        return bool(self.pool and self._rotation and self.pool.config.aggregation_mode != "synchronous")

    def _prepare_pool(self, model: nn.Module, for_optimizer: bool) -> None:
        if not is_ordinary(unwrap(model), self.config):
            from ..pool.callback import prepare_model

            prepare_model(model, self.config, self.evaluate_whole_pool, for_optimizer)

    def _flush(self, pool: Pool) -> None:
        pool.abandon()  # an epoch may end within a step
        if self._flushed_at == pool.current_step:
            return
        (self._rotation or pool).flush()
        self._flushed_at = pool.current_step
        if self._local_steps is not None:
            self._local_steps.correct_counts()

    def _flush_at_end(self, args: TrainingArguments, state: TrainerState) -> None:
        if self.pool is not None and not (args.load_best_model_at_end and state.best_model_checkpoint is not None):
            self._flush(self.pool)

    def _release(self, is_finished: bool = False) -> None:
        """Detach without flushing."""
        for hook in self._hooks:
            hook.remove()
        pool, self.pool, self._rotation, self.shared_run, self._hooks = self.pool, None, None, None, ()
        self._local_steps = self.requests = None
        if pool is not None:
            _detach(pool, is_finished)

    def _collect_loss(self, model: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
        if model.training and (loss := loss_in(output)) is not None:
            self._losses += (loss,)
            self._is_normalized = kwargs.get("num_items_in_batch") is not None  # by the tokens of the whole step

    def _record_loss(self, pool: Pool, args: TrainingArguments) -> None:
        """Record the step's mean loss, unless the user called ``record_loss``."""
        if pool.has_loss or not (self._losses or self._needs_loss):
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
        step, folders = state.global_step, [checkpoint_folder(args, state)]
        if isinstance(args.resume_from_checkpoint, str):
            folders.insert(0, Path(args.resume_from_checkpoint))
        if pool.run_samples is not None:  # the checkpoint may be another worker's
            from .shared_run import resumed_folder

            folders = folders if (resumed := resumed_folder()) is None else [resumed]

        def candidates() -> dict[Path, list[State]]:
            each = (read_candidates(folder, pool.rank, pool.world_size) for folder in folders)
            return {file: states for found in each for file, states in found.items()}

        if not isinstance(pool, Sync) or any(pool.gather(has_state(pool, step, folders))):
            pool.load_states("load", lambda: read_states(pool, step, folders), candidates)
            return
        if not self.global_batch:  # with which a checkpoint of any number of workers is as good as another
            warn_user(
                f"SyncCallback: no synchronization state of step {step} was found in {' or '.join(map(str, folders))}. "
                "Training resumes from the model and the optimizer alone, and the learning-rate factor is measured again"
            )
        pool.engine.resume({"epoch": 0, "step": step - 1, "world_size": None})


KPoolCallback = SyncCallback


def _detach(pool: Pool, is_finished: bool) -> None:
    """Close without flushing. Unless training has finished, an elastic run stays open to be continued."""
    pool.abort(None if is_finished or pool.run_samples is None else InterruptedError())


def _holds_for_stragglers(pool: Pool, model: nn.Module) -> bool:
    """Return whether this is a pool with a sideband, and DDP has no other parameters to average in each step."""
    if isinstance(pool, Sync) or pool.sideband is None or pool.world_size == 1:
        return False
    pooled = {p for own in pool.adapter_params.values() for p in own}
    return all(p in pooled for p in model.parameters() if p.requires_grad)


def _as_json(experiment: Mapping[str, Any] | None) -> dict[str, Any] | None:
    try:
        return None if experiment is None else json.loads(json.dumps(dict(experiment), allow_nan=False))
    except (TypeError, ValueError):
        raise ValueError(f"experiment is {experiment!r}, expected a dict of JSON values or None") from None


def _is_past(sync: Sync, plan: Experiment, state: TrainerState) -> bool:
    """Return whether a new worker has found a run that is already beyond its ``max_steps``, and warn."""
    if sync.worker is None or plan.is_binding or plan.counts_rows or state.global_step:
        return False
    ledger = sync.worker.ledger
    # A run of the same script may end a step late.
    if is_past := ledger.steps >= plan.steps + 2 * (plan.dataset in ledger.samples_by_dataset):
        warn_user(
            f"SyncCallback: run {ledger.id} is at step {ledger.steps:,} already, so max_steps={plan.steps} counts this "
            "worker's own steps instead of the run's"
        )
    return is_past


def _check_supported(args: TrainingArguments, optimizer: Any) -> None:
    if args.n_gpu > 1:
        raise ValueError(
            f"SyncCallback: n_gpu is {args.n_gpu}, so Trainer would copy the model in every step (DataParallel). Start "
            "one process per GPU with torchrun, or select one with CUDA_VISIBLE_DEVICES"
        )
    has_other_ranks = size_variable() and dist.is_available() and dist.is_initialized()
    if has_other_ranks and args.device.type == "cpu" and args.world_size == 1 and not args.use_cpu:
        raise ValueError(
            "SyncCallback: use_cpu is False although there is no GPU, so Trainer would give all "
            f"{dist.get_world_size()} ranks the same batches. Pass use_cpu=True to the training arguments"
        )
    kind = optimizer.accelerator_state.distributed_type
    if kind in (DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM):
        raise ValueError(
            f"SyncCallback: the run is distributed by {kind.value}, which manages gradients itself; use DDP"
        )


def _check_checkpoints(mode: str, flush_on_save: bool, args: TrainingArguments, pool: Pool) -> None:
    """Reject options that would save the weights while they differ between ranks."""
    if not flush_on_save:
        raise ValueError(f"flush_on_save is False with {mode}, so a checkpoint would hold only rank 0's weights")
    if getattr(args, "enable_jit_checkpoint", False) and pool.ballots is None:
        warn_user(
            f"SyncCallback: with {mode}, the checkpoint that enable_jit_checkpoint writes on SIGTERM holds only rank "
            "0's weights, and cannot be resumed exactly. Set save_steps, so that there is an earlier one"
        )
