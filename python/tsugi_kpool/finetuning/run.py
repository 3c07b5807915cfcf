"""Train with transformers' ``Trainer``, or resume, and write the results."""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import math
import os
import signal
import warnings
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import gather_object
from peft import load_peft_weights, set_peft_model_state_dict
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import PrinterCallback, Trainer, TrainerState, TrainingArguments

from ...data.report import counted
from ...data.store import TokenStore
from ...trainer import SyncCallback
from ...training import COORDINATOR_VARIABLES
from ..common import CommandError
from .batches import Batch, Collator
from .callbacks import Checkpoints, HeldOutLoss, Progress, StopOnNonFinite
from .console import say
from .dataset import Splits
from .elastic import ElasticWorker, load_result
from .folder import checkpoints_in, claim, last_checkpoint, noted_run
from .model import choose_dtype, load_model, sample, write_merged
from .plot import curve, plot_loss

#: Options that a resumed run must share with its checkpoint. The number of steps may change.
_FIXED = "lora_r lora_alpha lora_dropout lora_target_modules use_dora load_in_4bit learning_rate lr_scheduler_type seed"
#: By default, small data is repeated to reach this many steps, but for at most this many epochs.
_MIN_STEPS, _MAX_EPOCHS = 100, 3


class AdapterTrainer(Trainer):
    """Trains on a ``Batch`` per step. ``SyncCallback`` synchronizes the ranks, so the DDP wrapper is bypassed."""

    def __init__(self, worker: ElasticWorker | None, **arguments: Any):
        super().__init__(**arguments)
        self.worker, self.progress, self.checkpoints = worker, Progress(self.run_step), Checkpoints()
        args = self.args
        self.epoch_steps = math.ceil(len(self.train_dataset) / (args.train_batch_size * args.world_size))
        self.total_steps = args.max_steps if args.max_steps > 0 else math.ceil(args.num_train_epochs * self.epoch_steps)
        self.remove_callback(PrinterCallback)
        for callback in (self.progress, self.checkpoints):
            self.add_callback(callback)

    def run_step(self) -> int:
        """Return the progress out of ``total_steps``, including the steps of other workers."""
        run = self.worker and self.worker._run
        return int(run.step) if run else _run_step_of(self.state)

    def get_train_dataloader(self) -> DataLoader:
        """Yield lists of example indexes, shuffled anew in each epoch and divided among the ranks."""
        indexes: Any = range(len(self.train_dataset))
        loader = DataLoader(
            indexes, self.args.train_batch_size, shuffle=True, collate_fn=lambda batch: {"indexes": batch}
        )
        return self.accelerator.prepare(loader)

    def training_step(self, model: Any, inputs: dict[str, list[int]], num_items_in_batch: Any = None) -> Tensor:
        batch: Batch = self.data_collator([self.train_dataset[index] for index in inputs["indexes"]])
        total = torch.zeros((), device=self.args.device)
        self.model.train()
        for loss in batch.losses(self.model):
            self.accelerator.backward(loss)
            total += loss.detach()
        self.progress.tokens += batch.tokens
        return total

    @torch.no_grad()
    def mean_loss(self, examples: TokenStore) -> float:
        """Return the loss per trained token. Every rank computes it on all examples."""
        total, count = 0.0, 0
        self.model.eval()
        for start in range(0, len(examples), 64):
            batch = self.data_collator([examples[i] for i in range(start, min(start + 64, len(examples)))])
            total += sum(loss.item() for loss in batch.losses(self.model)) * batch.trained_tokens
            count += batch.trained_tokens
        return total / count


def _run_step_of(state: TrainerState) -> int:
    logged = next((entry.get("run_step", 0) for entry in reversed(state.log_history) if "loss" in entry), 0)
    return int(max(state.global_step, logged))


def is_elastic(options: argparse.Namespace) -> bool:
    return bool(options.coordinator) or any(map(os.environ.get, COORDINATOR_VARIABLES))


def run(options: argparse.Namespace, tokenizer: Any, data: Splits) -> int:
    args = build_arguments(options, len(data.train))
    settings = {"model": options.model, "data": data.train.fingerprint(), "batch size": args.train_batch_size}
    settings |= {f"--{name.replace('_', '-')}": getattr(options, name) for name in _FIXED.split()}
    with claim(options.out, settings, options.overwrite) if args.should_save else contextlib.nullcontext():
        trainer = build_trainer(options, args, data)
        with trainer.data_collator.attention():
            train(trainer, options.out)
            if args.should_save:
                save_adapter(trainer, tokenizer, options.out)
            trainer.accelerator.wait_for_everyone()  # torchrun ends all ranks once one exits with an error status
            if trainer.run_step() < trainer.total_steps:
                say("stopped", f"saved step {trainer.run_step()}; run the same command to resume")
                return 128 + (trainer.checkpoints.signal or signal.SIGINT)
            if not args.should_save:
                return 0
            report_loss(trainer, data, options)
        for label, text in sample(trainer.model, tokenizer, (data.held_out or data.train)[0]).items():
            say(label, text)
        say("saved", f"adapter in {options.out}, plot in {options.out / 'loss.png'}")
        if options.merge:
            del trainer
            write_merged(options.model, options.out, tokenizer, options.out / "merged")
            say("merged", str(options.out / "merged"))
    return 0


def build_arguments(options: argparse.Namespace, examples: int) -> TrainingArguments:
    device = torch.device("cpu") if options.use_cpu else torch.accelerator.current_accelerator(check_available=True)
    is_cpu, is_cuda = device is None or device.type == "cpu", device is not None and device.type == "cuda"
    dtype = choose_dtype(options.dtype, torch.device("cuda")) if is_cuda else None
    batch_size = options.per_device_train_batch_size * options.gradient_accumulation_steps
    world_size = int(os.environ.get("WORLD_SIZE", 1))
    per_epoch = math.ceil(examples / (batch_size * world_size))
    if options.num_train_epochs is None:
        steps = max(per_epoch, min(_MIN_STEPS, _MAX_EPOCHS * per_epoch))
    else:
        steps = math.ceil(options.num_train_epochs * per_epoch)
    steps = options.max_steps or steps
    # Logging makes the ranks wait for each other, and the history stays in memory.
    logging_steps = max(1, steps // 2000, min(10, steps // 10) * (world_size > 1))
    args = TrainingArguments(
        str(checkpoints_in(options.out)),
        # An elastic run's epochs count the examples of all workers. Trainer rounds their steps up.
        max_steps=-1 if is_elastic(options) and not options.max_steps else steps,
        num_train_epochs=(steps - 0.5) / per_epoch,
        per_device_train_batch_size=batch_size,
        learning_rate=options.learning_rate,
        lr_scheduler_type=options.lr_scheduler_type,
        warmup_steps=steps // 20 if options.warmup_steps is None else options.warmup_steps,
        seed=options.seed,
        use_cpu=is_cpu,
        bf16=dtype is torch.bfloat16,  # autocast is for CUDA only
        fp16=dtype is torch.float16,
        gradient_checkpointing=options.gradient_checkpointing,
        gradient_checkpointing_kwargs={"use_reentrant": False},
        logging_steps=logging_steps,
        logging_nan_inf_filter=False,
        save_steps=options.save_steps or steps,
        save_total_limit=2,
        save_on_each_node=options.save_on_each_node,
        disable_tqdm=True,
        report_to="none",
    )
    args._n_gpu = min(args.n_gpu, 1)  # further GPUs need torchrun; Trainer would use DataParallel
    return args


def build_trainer(options: argparse.Namespace, args: TrainingArguments, data: Splits) -> AdapterTrainer:
    device = torch.device("cpu") if args.use_cpu else args.device
    model = load_model(options, device, choose_dtype(options.dtype, device))
    collator = Collator(model, data.longest, options.micro_batch_tokens)
    worker = ElasticWorker(options.coordinator, options.out) if is_elastic(options) else None
    trainer = AdapterTrainer(worker, model=model, args=args, train_dataset=data.train, data_collator=collator)
    if data.held_out:
        # An evaluation costs as much as training on a third of its examples, so this takes under 4% of the time.
        interval = max(trainer.total_steps // 8, math.ceil(10 * len(data.held_out) / args.train_batch_size))
        measure = functools.partial(trainer.mean_loss, data.held_out)
        trainer.add_callback(
            HeldOutLoss(measure, interval, trainer.run_step, lambda: not worker or worker.has_full_batch)
        )
    if worker or args.world_size > 1:
        trainer.add_callback(worker or SyncCallback())
    else:  # SyncCallback restores diverged weights from the other workers
        trainer.add_callback(StopOnNonFinite())
    return trainer


def train(trainer: AdapterTrainer, out: Path) -> None:
    """Train from the last checkpoint in ``out``. If that ended the run, only load it."""
    args = trainer.args
    trainer.accelerator.wait_for_everyone()  # for the rank that prepares the folder
    checkpoint, step = last_checkpoint(out)
    steps, hashes = zip(*gather_object([(step, trainer.train_dataset.fingerprint())]))
    if len(set(hashes)) > 1:
        raise CommandError("the ranks read different data. Give every machine the same files")
    if len(set(steps)) > 1:
        raise CommandError(
            f"the ranks found checkpoints of the steps {list(steps)} in {out}. Without a shared folder, copy the newest "
            "to every machine and pass --save-on-each-node"
        )
    if checkpoint is not None:
        trainer.state = TrainerState.load_from_json(str(checkpoint / "trainer_state.json"))
    step = trainer.run_step()
    if checkpoint is not None and step >= trainer.total_steps:
        say("finished", f"{out} already holds all {step} steps; raise --max-steps to continue")
        set_peft_model_state_dict(trainer.model, load_peft_weights(str(checkpoint), device="cpu"))
        return
    if trainer.worker is not None and (run_id := gather_object([noted_run(out, trainer.total_steps)])[0]):
        result = trainer.worker.find_result(run_id)
        if all(gather_object([result is not None])) and result is not None:
            say("finished", f"the other workers have completed run {result.id}; taking its adapter")
            load_result(result, trainer.model)
            trainer.state.global_step = trainer.total_steps
            return
    plan = f"{counted(trainer.total_steps, 'step')} of {counted(args.train_batch_size * args.world_size, 'example')}"
    epochs = trainer.total_steps / trainer.epoch_steps
    say("plan", f"{plan} ({epochs:.3g} epoch{'s' * (epochs != 1)})" + f", resuming after step {step}" * (step > 0))
    with trainer.checkpoints.catching_signals(), contextlib.closing(trainer.progress):
        try:
            trainer.train(resume_from_checkpoint=checkpoint and str(checkpoint))
        except torch.OutOfMemoryError as error:
            fixes = "Lower --micro-batch-tokens and --max-length, or pass --gradient-checkpointing or --load-in-4bit"
            raise CommandError(f"{args.device} is out of memory. {fixes}") from error


def save_adapter(trainer: AdapterTrainer, tokenizer: Any, out: Path) -> None:
    trainer.model.save_pretrained(out)
    tokenizer.save_pretrained(out)


def report_loss(trainer: AdapterTrainer, data: Splits, options: argparse.Namespace) -> None:
    """Print the final held-out loss, and write the plot and its numbers."""
    history, progress = list(trainer.state.log_history), trainer.progress
    results: dict[str, Any] = {
        "steps": trainer.run_step(),
        "tokens": progress.tokens,
        "seconds": progress.seconds,
    }
    if data.held_out:
        before, after = curve(history, "eval_loss").get(0), trainer.mean_loss(data.held_out)
        history.append({"step": trainer.run_step(), "eval_loss": after})
        say("held-out", f"loss {after:.3f}" if before is None else f"loss {before:.3f} before, {after:.3f} after")
    results |= {"loss": curve(history, "loss"), "held_out_loss": curve(history, "eval_loss")}
    (options.out / "train_results.json").write_text(json.dumps(results) + "\n", encoding="utf-8")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph")  # file names in scripts that the font lacks
        plot_loss(history, f"{Path(options.model).name} on {Path(options.data).name}", options.out / "loss.png")
