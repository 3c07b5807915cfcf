"""Train with transformers' ``Trainer``, from the start or from the last checkpoint.

What depends on the number of ranks and workers is left to the trainer's mode. See ``parallel/mode.py``.
"""

import contextlib
import dataclasses
import functools
import math
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel, load_peft_weights, set_peft_model_state_dict
from torch import Tensor, nn
from torch.utils.data import DataLoader
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainerState, TrainingArguments

from ...comm.errors import SyncError
from ...comm.job import from_all_ranks
from ...data.rows.report import counted
from ...data.tokens.encoder import Tokens
from ...data.tokens.store import TokenStore
from ...hf_trainer.states import checkpoint_folder
from ..console import Console
from ..disk import staged
from ..errors import FinetuneError, is_out_of_memory
from ..folder import last_checkpoint
from ..models.batches import count_trained
from ..models.memory import MemoryPlan
from ..planning.budget import HELD_OUT, Budget
from ..planning.plan import Plan
from ..planning.steps import step_tokens, steps_per_epoch
from ..tasks.base import Calibration, Variation
from .callbacks import Checkpoints, HeldOutSchedule, Progress
from .checkpoints import delete_old_checkpoints, write_checkpoint
from .folders import OutputFolders
from .measured import Measured
from .nonfinite import NonFiniteGuard
from .parallel.choice import ModeChoice
from .parallel.data_parallel import map_parts, trained_parameters
from .parallel.elastic import Complete, Synchronized
from .parallel.mode import Batch, Mode, Workload
from .parallel.sync_method import Method
from .parallel.timing import PassTimer
from .signals import Signals

#: How long a finished worker waits for a store that is down, in order to send its result.
_DELIVERY_S = 15.0


class AdapterTrainer(Trainer):
    """Trains on all micro-batches in one step. There is no DDP wrapper: see ``data_parallel`` and ``SyncCallback``."""

    wraps_in_ddp = False
    #: If set, it turns the rows of a step into its examples.
    rehearsal: Variation | None = None
    calibration: Calibration | None = None
    #: The held-out loss before training. At a coordinator, the first weights are already those of the run.
    _start_loss: float | None = None

    def __init__(
        self,
        model: PeftModel,
        args: TrainingArguments,
        plan: Plan,
        folders: OutputFolders,
        callbacks: list[TrainerCallback],
        sync: Synchronized,
        method: Method | None,
        console: Console,
    ):
        self.budget = Budget.of(plan)
        super().__init__(model, args, list, plan.data.train, _held_out_rows(plan, self.budget), callbacks=callbacks)
        self.accelerator.prepare_model = functools.partial(self.accelerator.prepare_model, evaluation_mode=True)
        self.accelerator.rng_types = []  # the ranks shuffle by the seed, without a collective

        self._plan = plan
        self.total_steps = plan.steps
        self.out = Path(plan.config.out)
        self.folders = folders
        self.console = console
        self.signals = Signals(console)
        self.measured = Measured(plan, folders.is_owner)
        self.collator = plan.task.collator(model, 0)
        with self.accelerator.autocast():
            tokens = step_tokens(plan.config, plan.data)
            self.memory = MemoryPlan(self.collator, plan.config, plan.data.longest, tokens)

        # This also waits for the rank that prepares the folder.
        dtypes = from_all_ranks("load the model", model.get_input_embeddings().weight.dtype)
        self.has_float16 = torch.float16 in dtypes
        self.mode = self._choose_mode(sync, method, callbacks)

        self.progress = Progress(self.run_step, lambda: self.mode.workers, console)
        self.guard = NonFiniteGuard(self.accelerator, self.has_float16, console)
        agreeing = self.sync if self.mode.runs_ahead else None
        self.checkpoints = Checkpoints(self.signals, self.guard, self.mode.role.vote_steps, agreeing)
        self._add_callbacks(callbacks)

    def _choose_mode(self, sync: Synchronized, method: Method | None, callbacks: list[TrainerCallback]) -> Mode:
        checkpoint, _ = last_checkpoint(self.out)
        if checkpoint is not None:
            self.state = TrainerState.load_from_json(str(checkpoint / "trainer_state.json"))

        timer = PassTimer(self.train_dataset, self.collator, self.accelerator, self._accumulate)
        sync.time_rows = timer.time_rows
        sync.must_stop = lambda: bool(self.signals.received)

        workload = Workload(
            self.model, self.collator, self.train_dataset, self.total_steps, self._plan.config, self.args
        )
        return ModeChoice(workload, sync, timer, callbacks, self.console).choose(method, checkpoint, self.state)

    def _add_callbacks(self, of_user: list[TrainerCallback]) -> None:
        self.remove_callback(PrinterCallback)
        # Signals are deferred until their callback has run, and SyncCallback may wait after any other one.
        self.callback_handler.callbacks[:0] = [*self.mode.first_callbacks(), self.signals]

        schedule = self._held_out_schedule(of_user) if self._plan.data.held_out else None
        for callback in filter(None, (self.sync, self.progress, self.checkpoints, schedule, self.guard)):
            self.add_callback(callback)

    def _held_out_schedule(self, of_user: list[TrainerCallback]) -> HeldOutSchedule:
        """An evaluation costs as much as training on a third of its examples, so these take under 4% of the time."""
        keeps_best = self._plan.config.keep_best
        rows = len(self.eval_dataset)
        least = 1 if keeps_best else math.ceil(10 * rows / self.args.train_batch_size)
        interval = max(self.total_steps // 8, least)
        schedule = HeldOutSchedule(interval, keeps_best, bool(of_user), self.run_step, lambda: self.mode.is_slow)

        if not (keeps_best or any(map(_reads_evaluations, of_user))):
            sums_of = functools.partial(self._loss_sums, self.eval_dataset)
            schedule.in_background = lambda: self.mode.start_evaluation(self.run_step(), rows, sums_of)
        return schedule

    def create_optimizer(self, *args: Any, **kwargs: Any) -> torch.optim.Optimizer:
        """Give the modules that are trained in full their own learning rate, if the task has one."""
        head_rate = self._plan.task.head_rate
        if self.optimizer is None and head_rate != 1:
            trained = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
            head = [trained.pop(name) for name in list(trained) if "modules_to_save" in name]
            groups = [
                {"params": [*trained.values()]},
                {"params": head, "lr": self.args.learning_rate * head_rate},
            ]
            optimizer_class, options = self.get_optimizer_cls_and_kwargs(self.args, self.model)
            self.optimizer: Any = optimizer_class(groups, weight_decay=0.0, **options)
        return super().create_optimizer(*args, **kwargs)

    def get_train_dataloader(self) -> DataLoader[int]:
        return self.mode.data_loader(self.accelerator)

    # ---- the state of the run ----------------------------------------------------------------------------------------

    @property
    def sync(self) -> Synchronized | None:
        return self.mode.sync

    @property
    def is_elastic(self) -> bool:
        return self.mode.is_elastic

    @property
    def throughput(self) -> float:
        return self.mode.throughput

    def run_step(self) -> int:
        """Return the progress out of ``total_steps``, including the steps of other workers."""
        return self.mode.run_step(self.state)

    def taken_steps(self) -> int:
        """Return the optimizer steps behind the weights. A batch that has grown needs fewer than planned."""
        return self.mode.taken_steps(self.state)

    # ---- a step ------------------------------------------------------------------------------------------------------

    def training_step(self, model: nn.Module, inputs: Batch, num_items_in_batch: object = None) -> Tensor:
        indexes = self.mode.rows_of_worker(inputs["indexes"])
        if not indexes:
            return self._skip_step()

        examples = self._examples(indexes)
        with self.mode.with_weights_of_worker():
            loss = self._compute_gradients(examples)
        self.mode.end_passes(examples)

        if not self.mode.steps_optimizer:
            return self._skip_step()
        if not self.guard.accepts(loss, self.state):
            return torch.zeros_like(loss)

        self.progress.tokens += sum(len(example.ids) for example in examples)
        self.mode.record_loss(loss)
        return loss

    def _examples(self, indexes: list[int]) -> list[Tokens]:
        if self.rehearsal is not None and self.mode.may_vary_rows:
            return self.rehearsal.examples(indexes, self.state.global_step)
        return [self.train_dataset[index] for index in indexes]

    def _compute_gradients(self, examples: list[Tokens]) -> Tensor:
        """Compute the gradients of a batch, together with the other ranks of this worker. Return its loss."""
        own = self.mode.own_examples(examples)
        weight = count_trained(own) / count_trained(examples)

        if not self.model.training:  # train() visits every module
            self.model.train()
        while (loss := self._accumulate(own, weight)) is None:
            self.model.zero_grad()
            self.mode.forget_passes()
            self.console.say("memory", f"out of memory; trying again with {self.memory}")
        return self.mode.sum_gradients(loss)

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

    # ---- logs and evaluations ----------------------------------------------------------------------------------------

    def _maybe_log_save_evaluate(self, loss: Tensor, grad_norm: Tensor | None, *args: Any, **kwargs: Any) -> None:
        """Log in place of ``Trainer``, whose mean would include the skipped steps and the ranks without rows."""
        control = self.control
        waits = control.should_save or control.should_evaluate or control.should_training_stop

        if control.should_log and self.state.global_step > self._globalstep_last_logged:
            self._globalstep_last_logged: int = self.state.global_step
            logs = self.mode.step_logs(self.guard, self.progress, float(grad_norm or 0.0), waits)
            self.log(logs | {"learning_rate": kwargs.get("learning_rate") or 0.0})

        for logs in self.mode.evaluation_logs(waits):
            self.log(logs)
        super()._maybe_log_save_evaluate(loss, grad_norm, *args, **kwargs)

    def store_flos(self) -> None:
        """``Trainer`` sees no tokens, so the ranks need not exchange its count of operations."""

    def evaluate(self, *_: Any, **kwargs: Any) -> dict[str, float]:
        loss = self.mean_loss(self.eval_dataset) if self._start_loss is None else self._start_loss
        self._start_loss = None
        metrics = {"eval_loss": loss}

        logs = dict(metrics)
        if self.sync is not None:
            logs["run_step"] = self.run_step() if self.state.global_step else 0
        self.log(logs)

        self.control: Any = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
        return metrics

    def mean_loss(self, examples: TokenStore) -> float:
        """Return the loss per trained token. All ranks must call it, because they divide the examples."""
        # The weights of the ranks that stand by may be outdated.
        throughput = self.throughput if self.mode.role.is_in_worker else 0.0
        sums_of = functools.partial(self._loss_sums, examples)
        totals, counts = zip(*map_parts(sums_of, len(examples), throughput))
        return sum(totals) / sum(counts)

    def _loss_sums(self, examples: TokenStore, part: range) -> tuple[float, int]:
        """Return the loss and the trained tokens of these examples. All ranks of a worker must call it."""
        total = 0.0
        count = 0
        with self.mode.with_weights_of_worker(), self.console.phase("scoring", "rows", len(part)):
            for start in range(0, len(part), 64):
                batch = [examples[index] for index in part[start : start + 64]]
                with self.accelerator.autocast():
                    total += self.collator.predict(batch)[0]
                count += count_trained(batch)
        return total, count

    # ---- saving and loading ------------------------------------------------------------------------------------------

    def _save_checkpoint(self, *_: Any) -> None:
        """In each output folder, the first rank that trains writes the checkpoint. All ranks must call it."""
        with self.signals.deferred():  # these files come first, so that the checkpoint can list those of all ranks
            with staged(checkpoint_folder(self.args, self.state)) as staging:
                self._save_rng_state(str(staging))
            if self.sync is not None:
                self.sync.save_state(self.args, self.state)

        can_save = from_all_ranks("save a checkpoint", self.mode.can_save)
        candidates = [rank for rank, each in enumerate(can_save) if each]
        writer = self.folders.first_of(candidates or [0])

        with self.signals.deferred():
            if writer == self.args.process_index:
                write_checkpoint(self, self.state)
            if writer == self.args.process_index or (writer is None and self.folders.is_owner):
                delete_old_checkpoints(self.out, self.state)

    def state_to_rescue(self) -> TrainerState | None:
        """Return how far this rank's weights are trained, if it can tell without the other ranks."""
        if not (self.signals.has_begun and self.mode.steps_optimizer):
            return None
        return self.mode.state_to_rescue(self.guard.with_unlogged_steps(self.state))

    def send_weights(self) -> None:
        self.mode.send_weights()

    def load_weights(self, checkpoint: Path) -> None:
        set_peft_model_state_dict(self.model, load_peft_weights(str(checkpoint), device="cpu"))

    def _load_scaler(self, checkpoint: str | None) -> None:
        """A run may resume in another dtype."""
        if self.accelerator.scaler is not None:
            super()._load_scaler(checkpoint)

    # ---- the whole run -----------------------------------------------------------------------------------------------

    def train_or_resume(self) -> None:
        """Train from the last checkpoint in the output folder. If that ended the run, only load it."""
        self.folders.clear_unusable(self.console)
        checkpoint, step = last_checkpoint(self.out)
        self._compare_ranks(step)
        if checkpoint is not None and self.run_step() >= self.total_steps:
            self._load_finished(checkpoint)
            return

        self._announce()
        self.args.eval_on_start = checkpoint is None and self.eval_dataset is not None
        if self.args.eval_on_start:
            self._start_loss = self.mean_loss(self.eval_dataset)

        if not self._train(checkpoint):
            text = "the run has completed this experiment; taking its adapter. --overwrite starts again"
            self.console.say("finished", text)

    def _compare_ranks(self, step: int) -> None:
        """Raise unless all ranks continue the same run from the checkpoint of this ``step``."""
        args = self.args
        identity = self._plan.data.identity
        schedule = self.total_steps, self.mode.workload.step_size, args.learning_rate, args.lr_scheduler_type, args.seed
        steps, identities, schedules = zip(*from_all_ranks("begin training", (step, identity, schedule)))

        if any(each != identity for each in identities):
            raise FinetuneError("the ranks read different data. Give every machine the same files")
        self.mode.check_schedules(schedules)
        if len(set(steps)) > 1:
            raise FinetuneError(
                f"the ranks see checkpoints of the steps {list(steps)} in {self.out}, whose file system may be slow to "
                "show new files. Run the same command again"
            )

    def _announce(self) -> None:
        epochs = self.total_steps / steps_per_epoch(self._plan.config, len(self.train_dataset))
        text = f"{counted(self.total_steps, 'step')} of {counted(self.mode.workload.step_size, 'example')}"
        text += f" ({epochs:.3g} epoch{'s' * (epochs != 1)}), learning rate {self.args.learning_rate:g}"
        if step := self.run_step():
            text += f", resuming after step {step}"
        self.console.say("plan", text)

        self.console.say("memory", f"{self.memory.free / 2**30:.1f} GiB free; {self.memory}")
        if not self.memory.free:
            self.console.warn("no memory is left beside the weights, so training may be very slow or be killed")

    def _load_finished(self, checkpoint: Path) -> None:
        step = self.run_step()
        self.console.say("finished", f"{self.out} already holds all {step} steps; raise --max-steps to continue")
        self.load_weights(checkpoint)
        if self.sync is not None and self.mode.owes_result(step):
            self._deliver(self.sync, checkpoint)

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
                self.mode.abort(error)
                raise
        return True


def _held_out_rows(plan: Plan, budget: Budget) -> TokenStore | None:
    """Return the rows that are evaluated during training."""
    held_out = plan.data.held_out
    if held_out and not plan.config.keep_best:  # which compares losses, also after the run has been extended
        held_out = held_out.sample(budget.rows(HELD_OUT, len(held_out), float(held_out.lengths.mean())))
    return held_out or None


def _reads_evaluations(callback: TrainerCallback) -> bool:
    return getattr(type(callback), "on_evaluate", None) is not TrainerCallback.on_evaluate
