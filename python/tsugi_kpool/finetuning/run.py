"""The stages of ``finetune``: plan, load, train, report and publish."""

import contextlib
import gc
import signal
import zlib
from pathlib import Path

import torch
from peft import PeftModel
from transformers import TrainerCallback, TrainingArguments

from ..sync.config import SyncConfig
from ..util import shell
from . import hub
from .arguments import build_arguments, trackers
from .config import DefaultLength, FinetuneConfig
from .console import Console
from .data_parallel import broadcast_adapter
from .dataset import Examples
from .disk import explaining_full_disk
from .elastic import Synchronized, is_elastic, sync_config
from .errors import Interrupted
from .folder import CONFIG, claim, record, write_config
from .memory import longest_example
from .merged import check_merge, write_merged
from .model import accelerate, fast_matmuls, load_adapter
from .placement import devices_of, visible_gpus
from .plan import Plan, make_plan
from .rehearsal import rehearsal_for
from .report import Reporter
from .result import FinetuneResult
from .saving import explain_failure, inference_files, load_best, save_adapter
from .sync_method import Method, requested_method
from .trainer import AdapterTrainer

#: Settings in which the workers of a run may differ.
_OWN_SETTINGS = ("format", "model", "batch size", "--load-in-4bit")


def run(
    given: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    callbacks: list[TrainerCallback],
    sync: SyncConfig | None,
    console: Console,
) -> FinetuneResult:
    sync, method = sync_config(given, sync), requested_method(given, sync)
    plan = make_plan(given, examples, held_out, console)
    callbacks = trackers(given.report_to) + callbacks
    args, out = _arguments(plan), Path(given.out)
    repository = hub.create(given.push_to_hub) if given.push_to_hub and args.process_index == 0 else None

    lock = claim(out, plan.settings, given.overwrite) if args.should_save else contextlib.nullcontext()
    with lock, explaining_full_disk(out), fast_matmuls():
        device = torch.device("cpu") if args.use_cpu else args.device
        plan, model = _load(plan, args, device, console)
        if given.merge and args.should_save:
            check_merge(given, plan.source, out / "merged", console)
        trainer = _build_trainer(plan, model, callbacks, sync, method, console)
        reporter = Reporter(plan, console)
        saved = _train(plan, trainer, reporter, console)

        if args.world_size > 1:
            broadcast_adapter(model)
        reporter.measure_end(trainer)

        result = FinetuneResult(out, plan.config, trainer.taken_steps())
        if not args.should_save:
            return result
        result.planned_steps = trainer.run_step()
        reporter.finish(trainer, result)
        hub.write_card(result, plan, repository)
        console.say("saved", f"adapter in {out}, plot in {out / 'loss.png'}")

        commands = _next_commands(plan, out)
        if given.merge:
            adapter_loss = reporter.sample_loss(model)
            del trainer, model
            gc.collect()
            result.merged = out / "merged"
            merged = write_merged(plan.config, out, result.merged, console, plan.source.base)
            reporter.compare_merged(result.merged, device, adapter_loss, merged.rounding)
            commands += merged.commands
        elif (out / "merged").exists() and trainer.progress.tokens:
            console.warn(f"{out / 'merged'} is from before this training. Pass --merge to replace it")
        if repository is not None:
            console.say("uploaded", hub.upload(repository, out, saved))

    console.say("next", "\n".join(commands), wrap=False)
    return result


def _arguments(plan: Plan) -> TrainingArguments:
    return build_arguments(plan.config, plan.data, plan.source.config.model_type)


def _load(plan: Plan, args: TrainingArguments, device: torch.device, console: Console) -> tuple[Plan, PeftModel]:
    """Return the model with its adapter, and the plan, which its weights and the free memory may have changed."""
    task, source, config, is_earlier = plan.task, plan.source, plan.config, plan.data.examples.is_earlier
    encoder = task.encoder
    base = task.load(config, device, is_earlier)
    if task.encoder is not encoder:
        plan = plan.again(console)

    torch.manual_seed(config.seed)
    if source.adapter is None:
        model = task.adapt(base, config, plan.data.train, console, is_earlier)
    else:
        model = load_adapter(base, source.adapter, is_trainable=True)
    console.say("model", accelerate(model, config))

    # Workers must agree on the length, whatever their memory.
    default = plan.given.max_length
    is_free = isinstance(default, DefaultLength) and args.world_size == 1 and not is_elastic(config)
    if is_free and plan.data.longest > default and not plan.is_resumed:
        if (length := max(longest_example(model) // 256 * 256, default)) < plan.data.longest:
            console.warn(f"only {length:,} tokens fit in the free memory, so that is the --max-length")
            source.max_length = task.encoder.max_length = length
            plan = plan.again(console)
            record(Path(config.out), plan.settings)
    return plan, model


def _build_trainer(
    plan: Plan,
    model: PeftModel,
    callbacks: list[TrainerCallback],
    sync: SyncConfig,
    method: Method | None,
    console: Console,
) -> AdapterTrainer:
    synchronized = Synchronized(plan.config, sync, _experiment(plan, model), inference_files(plan), console)
    trainer = AdapterTrainer(
        model, _arguments(plan), plan.task, plan.data, plan.config, callbacks, synchronized, method, console
    )
    trainer.rehearsal = rehearsal_for(plan.task, model, plan.data, plan.config, console)
    return trainer


def _experiment(plan: Plan, model: PeftModel) -> dict[str, object]:
    """Return what all workers must share. The run compares base models by their weights, in any path and precision."""
    config, settings = plan.config, plan.settings
    shared = {name: value for name, value in settings.items() if name not in _OWN_SETTINGS}
    shared["--global-batch-size"] = None if config.per_device_train_batch_size else settings["batch size"]
    weights = (p.detach().float().cpu() for p in model.parameters() if p.requires_grad and plan.source.adapter)
    adapter = sum(zlib.crc32(each.numpy().tobytes()) for each in weights)
    return shared | {"--warmup-steps": config.warmup_steps, "adapter": adapter}


def _train(plan: Plan, trainer: AdapterTrainer, reporter: Reporter, console: Console) -> list[str]:
    """Train to the end of the plan, and return the names of the saved files. After a failure, save and raise."""
    saves, checkpoints = trainer.args.should_save, trainer.checkpoints
    try:
        if saves:
            write_config(plan.config, plan.data.examples, plan.data.eval_examples)
        reporter.measure_start(trainer.model)
        _mention_idle_gpus(trainer, console)
        trainer.train_or_resume()
    except Exception as error:
        explain_failure(error, trainer, plan)
        raise

    if plan.config.keep_best and not checkpoints.has_stopped:
        load_best(trainer, console)
    saved = save_adapter(trainer, plan) if saves else []
    trainer.accelerator.wait_for_everyone()  # torchrun ends all ranks once one exits with an error status

    if (checkpoints.has_stopped or trainer.is_elastic) and trainer.run_step() < trainer.total_steps:
        console.say("stopped", f"saved step {trainer.run_step()}; run the same command to resume")
        raise Interrupted(checkpoints.signal or signal.SIGINT)
    return saved


def _mention_idle_gpus(trainer: AdapterTrainer, console: Console) -> None:
    gpus = visible_gpus(trainer.model.device)
    if gpus > 1 and len(devices_of(trainer.model)) == 1 and not trainer.is_elastic:
        launcher = ["torchrun", "--nproc-per-node", gpus, "-m", "tsugi_kpool"]
        command = shell.join([*launcher, "train", "--config", trainer.out / CONFIG])
        console.say("GPUs", f"this uses 1 of {gpus}. To use all, press Ctrl-C and continue with\n{command}", wrap=False)


def _next_commands(plan: Plan, out: Path) -> list[str]:
    commands = [f"tsugi-kpool predict {shell.quote(out)} NEW_ROWS.csv"] if plan.data.content.is_closed else []
    if not plan.source.is_encoder:
        commands.append(f"tsugi-kpool chat {shell.quote(out)}")
    return commands
