"""Train with transformers' ``Trainer``, from the start or from the last checkpoint."""

import contextlib
import dataclasses
import functools
import math
import os
from pathlib import Path
from typing import Any

import torch
from accelerate.data_loader import prepare_data_loader
from peft import load_peft_weights, set_peft_model_state_dict
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainerState, TrainingArguments

from ...comm.errors import SyncError
from ...comm.job import all_ranks, from_all_ranks
from ...data.rows.report import counted
from ...data.tokens.encoder import Tokens
from ...data.tokens.store import TokenStore
from ...hf_trainer.local_steps import hint_of_waiting, steering_callback
from ...hf_trainer.shared_run import has_shared_progress, run_step_of, skipped_steps_of
from ...hf_trainer.states import checkpoint_folder
from ..config import FinetuneConfig
from ..console import Console
from ..disk import staged
from ..errors import FinetuneError, is_out_of_memory
from ..folder import last_checkpoint, noted_run
from ..models.batches import count_trained
from ..models.memory import MemoryPlan
from ..planning.budget import HELD_OUT, Budget
from ..planning.plan import Plan
from ..planning.steps import steps_per_epoch
from ..tasks.base import Calibration, Variation
from .callbacks import Checkpoints, HeldOutSchedule, Progress, RecordRows
from .checkpoints import delete_old_checkpoints, write_checkpoint
from .folders import OutputFolders
from .measured import Measured
from .nonfinite import Diverged, NonFiniteGuard, nonfinite_steps_of
from .parallel.ahead import RunningAhead
from .parallel.data_parallel import ExactSteps, broadcast_adapter, check_base_models, map_parts, trained_parameters
from .parallel.elastic import Complete, Synchronized
from .parallel.sync_method import Method, describe, measure_job, required_method, takes_exact_steps
from .parallel.sync_plan import Job, SyncPlan, choose_plan, steps_per_exchange, throughput_of
from .parallel.throughput import Speed
from .parallel.timing import PassTimer
from .signals import Signals

#: How long a finished worker waits for a store that is down, in order to send its result.
_DELIVERY_S = 15.0
#: Logging may take 1% of the time, in which the ranks need three exchanges.
_LOGGING_SHARE = 0.01 / 3


class AdapterTrainer(Trainer):
    """Trains on all micro-batches in one step. There is no DDP wrapper: see ``data_parallel`` and ``SyncCallback``."""

    wraps_in_ddp = False

    def __init__(
        self,
        model: Any,
        args: TrainingArguments,
        plan: Plan,
        folders: OutputFolders,
        callbacks: list[Any],
        sync: Synchronized,
        method: Method | None,
        console: Console,
    ):
        task, data, config = plan.task, plan.data, plan.config
        self.budget, self.measured = Budget.of(plan), Measured(plan, folders.is_owner)
        held_out = data.held_out
        if held_out and not config.keep_best:  # which compares losses, also after the run has been extended
            held_out = held_out.sample(self.budget.rows(HELD_OUT, len(held_out), float(held_out.lengths.mean())))

        super().__init__(model, args, list, data.train, held_out or None, callbacks=callbacks)
        self.accelerator.prepare_model = functools.partial(self.accelerator.prepare_model, evaluation_mode=True)
        self.accelerator.rng_types = []  # the ranks shuffle by the seed, without a collective
        self.folders = folders
        self.out, self.console, self.identity = Path(config.out), console, data.identity
        self.is_elastic, self._is_global = sync.experiment is not None, sync.global_batch
        self.epoch_steps = steps_per_epoch(config, len(data.train))
        self.total_steps = plan.steps
        #: If set, it turns the rows of a step into its examples.
        self.rehearsal: Variation | None = None
        self.calibration: Calibration | None = None
        #: The held-out loss before training. At a coordinator, the first weights are already those of the run.
        self._start_loss: float | None = None

        self.collator, self._head_rate = task.collator(model, 0), task.head_rate
        with self.accelerator.autocast():
            self.memory = MemoryPlan(self.collator, config, data.longest)
        self._timer = PassTimer(data.train, self.collator, self.accelerator, self._accumulate)

        # This also waits for the rank that prepares the folder.
        dtypes = from_all_ranks("load the model", model.get_input_embeddings().weight.dtype)
        self.has_float16 = torch.float16 in dtypes
        if (checkpoint := last_checkpoint(self.out)[0]) is not None:
            self.state = TrainerState.load_from_json(str(checkpoint / "trainer_state.json"))

        self.signals = Signals(console)
        self.checkpoints = Checkpoints(self.signals)
        #: Whether a job of several ranks has a single worker, which takes the steps of one process.
        self.is_exact = False
        #: The ranks whose optimizers step. The others stand by, or compute gradients for one of these.
        self._stepping_ranks = [0]
        self._exact_steps: ExactSteps | None = None
        #: Is set if the ranks need not stay at the same step.
        self._ahead: RunningAhead | None = None
        self._speed, self._is_in_worker = Speed(1.0), True
        if args.world_size > 1:
            check_base_models(model, config)
            broadcast_adapter(model)
            self._plan_ranks(config, required_method(method, checkpoint), sync, callbacks)
        is_shared = self.is_elastic or (args.world_size > 1 and not self.is_exact)
        is_needed = is_shared or has_shared_progress(self.state) or sync.config.diagnostics_dir is not None
        self.sync = sync if is_needed and not self.is_exact else None

        self.progress = Progress(self.run_step, self._workers, console)
        self.guard = NonFiniteGuard(self.accelerator, self.has_float16, console)
        sync.must_stop = lambda: bool(self.signals.received)
        sync.time_rows = self._timer.time_rows

        self.remove_callback(PrinterCallback)
        # Signals are deferred until their callback has run, and SyncCallback may wait after any other one.
        self.callback_handler.callbacks.insert(0, self.signals)
        if self.is_exact and not self._is_global:
            self.callback_handler.callbacks.insert(0, RecordRows(len(data.train), self._step_size))
        schedule = self._held_out_schedule(config.keep_best, callbacks) if data.held_out else None
        for callback in filter(None, (self.sync, self.progress, self.checkpoints, schedule, self.guard)):
            self.add_callback(callback)

    def _workers(self) -> int:
        return self.sync.workers if self.sync else len(self._stepping_ranks)

    def _held_out_schedule(self, keeps_best: bool, callbacks: list[Any]) -> HeldOutSchedule:
        """An evaluation costs as much as training on a third of its examples, so these take under 4% of the time."""
        least = 1 if keeps_best else math.ceil(10 * len(self.eval_dataset) / self.args.train_batch_size)
        interval = max(self.total_steps // 8, least)
        schedule = HeldOutSchedule(
            interval, keeps_best, bool(callbacks), self.run_step, lambda: bool(self.sync and self.sync.is_slow)
        )

        default = TrainerCallback.on_evaluate
        is_awaited = keeps_best or any(getattr(type(each), "on_evaluate", None) is not default for each in callbacks)
        if (ahead := self._ahead) is not None and not is_awaited:
            sums_of = functools.partial(self._loss_sums, self.eval_dataset)
            schedule.in_background = lambda: ahead.start_evaluation(self.run_step(), len(self.eval_dataset), sums_of)
        return schedule

    def _plan_ranks(
        self, config: FinetuneConfig, method: Method | None, sync: Synchronized, callbacks: list[Any]
    ) -> None:
        timed_rows = max(self._step_size // self.args.world_size, min(self._step_size, 4), 2)
        is_one_host = os.environ.get("LOCAL_WORLD_SIZE") == str(self.args.world_size)
        self._speed = self._timer.speed(timed_rows, is_relative=is_one_host or method is not None)

        lengths = self.train_dataset.lengths
        job = measure_job(config, method, self.model, self._speed, lengths, self._step_size, self.total_steps)
        plan = choose_plan(job)
        self.console.say("ranks", describe(job, plan, method, memorizes=config.goal == "memorize"))

        self.args.logging_steps = max(self.args.logging_steps, steps_per_exchange(job, plan, _LOGGING_SHARE))
        self.checkpoints.vote_steps = steps_per_exchange(job, plan, 0.5)  # which runs in the background

        self.is_exact = takes_exact_steps(plan, method)
        self._is_in_worker = any(self.args.process_index in worker for worker in plan.workers)
        if group := all_ranks().own_part(plan.workers):
            self._exact_steps = ExactSteps(self.model, group, job.speeds, float(lengths.mean()))
        if self.is_exact:
            self._stepping_ranks = list(plan.workers[0])
        else:
            self._stepping_ranks = [worker[0] for worker in plan.workers]
            sync.use_workers({worker[0]: throughput_of(job, worker) for worker in plan.workers})
            if sync.config.overlap and not self.is_elastic:
                self._ahead = self._running_ahead(sync, job, plan, callbacks)

    def _running_ahead(self, sync: Synchronized, job: Job, plan: SyncPlan, callbacks: list[Any]) -> RunningAhead | None:
        training = {rank for worker in plan.workers for rank in worker}
        throughputs = [(rank in training) / speed.seconds(job.rows) for rank, speed in enumerate(job.speeds)]
        ahead = RunningAhead(sync, throughputs, plan.seconds)

        if name := next(filter(None, from_all_ranks("compare the callbacks", steering_callback(callbacks))), None):
            hint_of_waiting(self.args.process_index, f"{name} may act on the logs, which all ranks must then share")
            return None
        if not ahead.ballots.is_possible:
            return None

        self.checkpoints.ballots = ahead.ballots
        self.checkpoints.has_news = lambda: self.guard.has_failed
        return ahead

    @property
    def throughput(self) -> float:
        """This rank's current steps per second, if it were alone."""
        speed = self._exact_steps.own_speed(self._step_size) if self._exact_steps else self._speed
        return 1 / speed.seconds(self._step_size)

    @property
    def steps_optimizer(self) -> bool:
        return self.args.process_index in self._stepping_ranks

    @property
    def _step_size(self) -> int:
        return self.args.train_batch_size * (1 if self._is_global else self.args.world_size)

    def run_step(self) -> int:
        """Return the progress out of ``total_steps``, including the steps of other workers."""
        shared = self.sync and self.sync.shared_run
        return shared.step if shared else run_step_of(self.state)

    def taken_steps(self) -> int:
        """Return the optimizer steps behind the weights. A batch that has grown needs fewer than planned."""
        steps = self.run_step() - skipped_steps_of(self.state)
        return steps if self.sync else steps - nonfinite_steps_of(self.state)  # which other workers may have taken

    def create_optimizer(self, *args: Any, **kwargs: Any) -> torch.optim.Optimizer:
        """Give the modules that are trained in full their own learning rate, if the task has one."""
        if self.optimizer is None and self._head_rate != 1:
            trained = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
            head = [trained.pop(name) for name in list(trained) if "modules_to_save" in name]
            groups = [
                {"params": [*trained.values()]},
                {"params": head, "lr": self.args.learning_rate * self._head_rate},
            ]
            optimizer_class, options = self.get_optimizer_cls_and_kwargs(self.args, self.model)
            self.optimizer: Any = optimizer_class(groups, weight_decay=0.0, **options)
        return super().create_optimizer(*args, **kwargs)

    def get_train_dataloader(self) -> DataLoader:
        """Yield lists of example indexes, shuffled anew in each epoch and divided among the ranks."""
        indexes: Any = range(len(self.train_dataset))
        size = self._step_size if self.is_exact else self.args.train_batch_size
        loader = DataLoader(indexes, size, shuffle=True, collate_fn=lambda ids: {"indexes": ids})
        if self.is_exact:  # every rank gets the batches of one process
            return prepare_data_loader(
                loader, num_processes=1, process_index=0, use_seedable_sampler=True, data_seed=self.args.seed
            )
        # The ranks divide a global batch by their throughput, which accelerate cannot do.
        return loader if self._is_global and self.args.world_size > 1 else self.accelerator.prepare(loader)

    def training_step(self, model: Any, inputs: dict[str, list[int]], num_items_in_batch: Any = None) -> Tensor:
        indexes, shared_run = inputs["indexes"], self.sync and self.sync.shared_run
        if self._exact_steps and not self.is_exact:
            indexes = self._exact_steps.of_first(indexes)
        if self._ahead and not self._is_in_worker:
            self._ahead.stand_by()
        if not (indexes and self._is_in_worker):
            return self._skip_step()

        if self.rehearsal is None or (self.sync and self.sync.has_earlier_plan):
            examples = [self.train_dataset[index] for index in indexes]
        else:
            examples = self.rehearsal.examples(indexes, self.state.global_step)
        with self._with_weights_of_worker():
            total = self._compute_gradients(examples)

        tokens = sum(len(example.ids) for example in examples)
        if shared_run and self._exact_steps:
            if not self._exact_steps.is_first:
                shared_run.forget_passes()
                return self._skip_step()
            shared_run.count_passes(self.collator.weight_of(examples), tokens)

        if not self.guard.accepts(total, self.state):
            return torch.zeros_like(total)

        self.progress.tokens += tokens
        if self.sync and self.sync.pool:  # the model's own losses are those of micro-batches of unequal size
            self.sync.pool.record_loss(total)
        if self._ahead:
            self._ahead.losses.add(float(total))
        return total

    def _with_weights_of_worker(self) -> contextlib.AbstractContextManager[None]:
        if self._exact_steps is None or self.is_exact:
            return contextlib.nullcontext()
        return self._exact_steps.with_weights_of_first()

    def _compute_gradients(self, examples: list[Tokens]) -> Tensor:
        """Compute the gradients of a batch, together with the other ranks of this worker. Return its loss."""
        own = self._exact_steps.own_examples(examples) if self._exact_steps else examples
        weight = count_trained(own) / count_trained(examples)

        if not self.model.training:  # train() visits every module
            self.model.train()
        while (total := self._accumulate(own, weight)) is None:
            self.model.zero_grad()
            if self.sync and self.sync.shared_run:
                self.sync.shared_run.forget_passes()
            self.console.say("memory", f"out of memory; trying again with {self.memory}")
        return self._exact_steps.sum_gradients(total) if self._exact_steps else total

    def _skip_step(self) -> Tensor:
        """Leave the gradients undefined, so that the optimizer does nothing.

        A GradScaler needs one to check. It must see any overflow, to keep the scale of this worker's other ranks.
        """
        parameters, zero = trained_parameters(self.model), torch.zeros((), device=self.args.device)
        gradients = [p.grad for p in parameters if p.grad is not None]
        self.model.zero_grad()
        if self.accelerator.scaler is not None:
            largest = torch.nn.utils.get_total_norm([zero, *gradients], math.inf)
            self.accelerator.backward(parameters[0].sum() * (0 * largest))
        return zero

    def _maybe_log_save_evaluate(self, loss: Tensor, grad_norm: Tensor | None, *args: Any, **kwargs: Any) -> None:
        """Log in place of ``Trainer``, whose mean would include the skipped steps and the ranks without rows."""
        control = self.control
        have_met = control.should_save or control.should_evaluate or control.should_training_stop
        if control.should_log and self.state.global_step > self._globalstep_last_logged:
            self._globalstep_last_logged: int = self.state.global_step
            figures = float(grad_norm or 0.0), kwargs.get("learning_rate") or 0.0
            if self._ahead and not have_met:
                self._log_own_steps(self._ahead, *figures)
            else:
                self._log_steps(*figures)
        for logs in self._ahead.evaluations(waits=have_met) if self._ahead else ():
            self.log(logs)
        super()._maybe_log_save_evaluate(loss, grad_norm, *args, **kwargs)

    def _log_own_steps(self, ahead: RunningAhead, grad_norm: float, learning_rate: float) -> None:
        """Log without a collective. Skipped steps and failures are left to :meth:`_log_steps`."""
        loss = ahead.losses.take_mean()
        self.guard.forget_losses()
        self.log(({} if loss is None else {"loss": loss}) | {"grad_norm": grad_norm, "learning_rate": learning_rate})

    def _log_steps(self, grad_norm: float, learning_rate: float) -> None:
        """Log the steps since the last call, or raise ``Diverged``. All ranks must call it."""
        progress = self.progress
        own = self.guard.take_steps(), (progress.tokens, progress.seconds, grad_norm)
        steps, figures = zip(*from_all_ranks("log the loss", own))
        if not self.steps_optimizer:
            progress.tokens, progress.seconds, grad_norm = figures[self._stepping_ranks[0]]

        logs = self.guard.summarize(steps)
        if self._ahead:
            self._ahead.losses.take_mean()  # it belongs to the steps that are logged now
        if self.args.world_size == 1 and self.sync and self.sync.stands_by:  # it has waited since those steps
            logs.pop("loss", None)
        self.log(logs | {"grad_norm": grad_norm, "learning_rate": learning_rate})

    def store_flos(self) -> None:
        """``Trainer`` sees no tokens, so the ranks need not exchange its count of operations."""

    def _load_scaler(self, checkpoint: str | None) -> None:
        """A run may resume in another dtype."""
        if self.accelerator.scaler is not None:
            super()._load_scaler(checkpoint)

    def _accumulate(self, examples: list[Tokens], weight: float = 1.0) -> Tensor | None:
        """Compute the gradient of the weighted loss and return that loss, or None if a smaller plan should be tried."""
        total = torch.zeros((), device=self.args.device)
        if not examples:
            self.accelerator.backward(torch.zeros_like(total, requires_grad=True))  # a GradScaler starts with this
            return total

        try:
            for loss in self.collator.losses(examples):
                self.accelerator.backward(loss * weight)
                total += loss.detach().to(total.device) * weight
        except (RuntimeError, MemoryError) as error:
            if is_out_of_memory(error) and self.memory.reduce([len(example.ids) for example in examples]):
                return None
            raise
        return total

    def evaluate(self, *_: Any, **kwargs: Any) -> dict[str, float]:
        start, self._start_loss = self._start_loss, None
        metrics = {"eval_loss": self.mean_loss(self.eval_dataset) if start is None else start}
        self.log(metrics | ({"run_step": self.run_step() * bool(self.state.global_step)} if self.sync else {}))
        self.control: Any = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
        return metrics

    def mean_loss(self, examples: TokenStore) -> float:
        """Return the loss per trained token. All ranks must call it, because they divide the examples."""
        sums_of = functools.partial(self._loss_sums, examples)
        totals, counts = zip(*map_parts(sums_of, len(examples), self.throughput * self._is_in_worker))
        return sum(totals) / sum(counts)

    def _loss_sums(self, examples: TokenStore, part: range) -> tuple[float, int]:
        """Return the loss and the trained tokens of these examples. All ranks of a worker must call it."""
        total, count = 0.0, 0
        # The weights of the ranks outside of all workers may be outdated.
        with self._with_weights_of_worker(), self.console.phase("scoring", "rows", len(part)):
            for start in range(0, len(part), 64):
                batch = [examples[index] for index in part[start : start + 64]]
                with self.accelerator.autocast():
                    total += self.collator.predict(batch)[0]
                count += count_trained(batch)
        return total, count

    def _save_checkpoint(self, *_: Any) -> None:
        """In each output folder, the first rank that trains writes the checkpoint. All ranks must call it."""
        trains = self.steps_optimizer and not (self.sync and self.sync.stands_by)
        training = [rank for rank, each in enumerate(from_all_ranks("save a checkpoint", trains)) if each]
        writer = self.folders.first_of(training or [0])

        with self.signals.deferred():
            with staged(checkpoint_folder(self.args, self.state)) as staging:
                self._save_rng_state(str(staging))
            if writer == self.args.process_index:
                write_checkpoint(self, self.state)
            if writer == self.args.process_index or (writer is None and self.folders.is_owner):
                delete_old_checkpoints(self.out, self.state)

    def state_to_rescue(self) -> TrainerState | None:
        """Return how far this rank's weights are trained, if it can tell without the other ranks."""
        if not (self.signals.has_begun and self.steps_optimizer):
            return None
        if self.sync and self.args.world_size > 1 and not self.is_elastic:
            return self.sync.synchronized_state()
        return self.guard.with_unlogged_steps(self.state)

    def send_weights(self) -> None:
        """Give the weights of a single worker to the ranks that have stood by. All ranks must call it."""
        if self.is_exact and len(self._stepping_ranks) < self.args.world_size:
            broadcast_adapter(self.model, self._stepping_ranks[0])

    def load_weights(self, checkpoint: Path) -> None:
        set_peft_model_state_dict(self.model, load_peft_weights(str(checkpoint), device="cpu"))

    def train_or_resume(self) -> None:
        """Train from the last checkpoint in the output folder. If that ended the run, only load it."""
        args, out, say = self.args, self.out, self.console.say
        checkpoint, step = last_checkpoint(out)
        schedule = self.total_steps, self._step_size, args.learning_rate, args.lr_scheduler_type, args.seed
        steps, identities, schedules = zip(*from_all_ranks("begin training", (step, self.identity, schedule)))
        if any(identity != self.identity for identity in identities):
            raise FinetuneError("the ranks read different data. Give every machine the same files")
        if self.is_exact and len(set(schedules)) > 1:
            raise FinetuneError("the ranks have different steps, rates or seeds. Give every machine the same options")
        if len(set(steps)) > 1:
            raise FinetuneError(
                f"the ranks see checkpoints of the steps {list(steps)} in {out}, whose file system may be slow to show "
                "new files. Run the same command again"
            )
        if (step := self.run_step()) >= self.total_steps and checkpoint is not None:
            say("finished", f"{out} already holds all {step} steps; raise --max-steps to continue")
            self.load_weights(checkpoint)
            delivered = from_all_ranks("find the result", noted_run(out)[1])[0]
            if self.sync and self.is_elastic and step == self.total_steps > delivered:
                self._deliver(self.sync, checkpoint)
            return
        plan = f"{counted(self.total_steps, 'step')} of {counted(self._step_size, 'example')}"
        epochs = self.total_steps / self.epoch_steps
        plan += f" ({epochs:.3g} epoch{'s' * (epochs != 1)}), learning rate {args.learning_rate:g}"
        say("plan", plan + f", resuming after step {step}" * (step > 0))
        say("memory", f"{self.memory.free / 2**30:.1f} GiB free; {self.memory}")
        if not self.memory.free:
            self.console.warn("no memory is left beside the weights, so training may be very slow or be killed")
        args.eval_on_start = checkpoint is None and self.eval_dataset is not None
        if args.eval_on_start:
            self._start_loss = self.mean_loss(self.eval_dataset)
        if not self._train(checkpoint):
            say("finished", "the run has completed this experiment; taking its adapter. --overwrite starts again")

    def _deliver(self, sync: Synchronized, checkpoint: Path) -> None:
        """Give the run a result that it lacks, or take the one that it has. Without a connection, keep this one."""
        sync.config = dataclasses.replace(sync.config, sync_timeout_s=_DELIVERY_S)
        try:
            self._train(checkpoint)
        except SyncError as error:
            self.console.warn(f"the result was not sent: {str(error).removeprefix('attach: ')}")
            self.load_weights(checkpoint)

    def _train(self, checkpoint: Path | None) -> bool:
        """Return False if the run was complete before the first step, and save its result as a checkpoint."""
        with contextlib.closing(self.progress):
            try:
                self.train(resume_from_checkpoint=checkpoint and str(checkpoint))
            except Complete:
                self.callback_handler.on_train_end(self.args, self.state, self.control)
                self.state.global_step += 1
                self._save_checkpoint()
                return False
            except BaseException as error:
                if self.sync is not None:
                    self.sync.abort(error)
                if isinstance(error, Diverged) and self.args.world_size > 1:  # which all ranks raise together
                    broadcast_adapter(self.model, self._stepping_ranks[0])
                raise
        return True
