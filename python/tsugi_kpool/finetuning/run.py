"""Run the stages of ``finetune`` in order: plan, load, train, report and publish."""

import contextlib
import dataclasses
import functools
import gc
from pathlib import Path

import torch
from transformers import TrainerCallback

from ..comm.job import all_ranks
from ..data.rows.formats import FORMATS
from ..sync.config import SyncConfig
from ..util import shell, windows
from .config import FinetuneConfig
from .console import Console
from .dataset import Examples
from .disk import explaining_full_disk
from .export import hub
from .export.checks import check_config, rehearse_merge
from .export.merged import write_merged
from .models.model import fast_matmuls
from .planning.needs import check_needs
from .planning.plan import Plan, make_plan
from .reading import can_read_again, read_data
from .result import FinetuneResult
from .tasks import writes_text
from .training.arguments import build_arguments, trackers
from .training.failures import explaining_failures, how_to_resume
from .training.folders import OutputFolders
from .training.loading import load, with_common_dtype
from .training.loop import build_trainer, train
from .training.mapped_files import MappedFiles
from .training.nonfinite import Overflow
from .training.parallel.data_parallel import broadcast_adapter
from .training.parallel.elastic import earlier_classifier_format, earlier_prompts, sync_config
from .training.parallel.sync_method import requested_method
from .training.report import Reporter


def run(
    given: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    callbacks: list[TrainerCallback],
    sync: SyncConfig | None,
    console: Console,
) -> FinetuneResult:
    resume = how_to_resume(given.overwrite)
    with contextlib.suppress(Overflow):
        return _run(given, examples, held_out, callbacks, sync, console, resume)

    console.warn("the loss or the gradients are not finite in float16, so training continues in float32")
    gc.collect()  # frees the model
    again = dataclasses.replace(given, dtype="float32", overwrite=False)
    return _run(again, examples, held_out, callbacks, sync, console, resume)


def _run(
    given: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    callbacks: list[TrainerCallback],
    sync: SyncConfig | None,
    console: Console,
    resume: str,
) -> FinetuneResult:
    sync, method = sync_config(given, sync), requested_method(given, sync)
    plan = _checked_plan(given, examples, held_out, console)
    callbacks = trackers(given.report_to) + callbacks
    out = Path(given.out)
    folders = OutputFolders(out, given.save_on_each_node)
    args = build_arguments(plan, folders.saves_results)
    repository = None
    if given.push_to_hub and args.process_index == 0:
        repository = hub.create(given.push_to_hub, given.hub_public, plan.is_from_dialogue)

    claim = folders.claim(plan.settings, plan.steps, given.overwrite)
    with claim, explaining_failures(out, resume), explaining_full_disk(out), fast_matmuls(), windows.at_full_speed():
        device = torch.device("cpu") if args.use_cpu else args.device
        plan, model = load(plan, args, device, console)
        if given.merge and args.should_save:
            rehearse_merge(given, plan.source, model, out / "merged", console)
        plan = _with_gguf_adapter(plan)

        with MappedFiles(plan.source).watching() as mapped:
            trainer = build_trainer(plan, model, folders, callbacks, sync, method, console)
            reporter = Reporter(plan, trainer.budget, console)
            saved = train(plan, trainer, reporter, mapped, resume)

            if args.world_size > 1:
                broadcast_adapter(model)
            reporter.measure_end(trainer)
            if trainer.run_step() >= trainer.total_steps:
                folders.delete_copies()
            all_ranks().close()

            result = FinetuneResult(out, plan.config, trainer.taken_steps())
            if not args.should_save:
                return result
            result.planned_steps = trainer.run_step()
            reporter.finish(trainer, result)
        hub.write_card(result, plan, repository)
        console.say("saved", f"adapter in {out}, plot in {out / 'loss.png'}")
        console.say("to share", _what_to_share(plan, saved))

        commands = _next_commands(plan, out)
        if given.merge:
            adapter_loss = reporter.sample_loss(model)
            del trainer, model
            gc.collect()
            result.merged = out / "merged"
            merged = write_merged(plan.config, out, result.merged, console, plan.source, rows=reporter.trained_rows)
            reporter.compare_merged(result.merged, device, adapter_loss, merged.rounding)
            commands += merged.commands
        elif (out / "merged").exists() and trainer.progress.tokens:
            console.warn(f"{out / 'merged'} is from before this training. Pass --merge to replace it")
        if repository is not None:
            console.say("uploaded", hub.upload(repository, out, saved))
            if not writes_text(plan.source):
                console.say("", hub.upload_classifier(repository, plan, console), wrap=False)

    console.say("next", "\n".join(commands), wrap=False)
    return result


def _checked_plan(given: FinetuneConfig, examples: Examples, held_out: Examples | None, console: Console) -> Plan:
    plan = make_plan(given, examples, held_out, console)
    if number := earlier_classifier_format(plan):
        console.say("note", "an earlier release began this run, so it keeps that release's recipe")
        given = dataclasses.replace(given, run_format=number)
        if can_read_again(given):
            examples, held_out = read_data(given, console)
        else:
            examples.format, examples.target = FORMATS[number], None
        plan = make_plan(given, examples, held_out, console)
    elif begun := earlier_prompts(plan):
        console.say("note", "the run at the coordinator has begun with other prompts, so this worker tries those")
        plan = make_plan(given, examples, held_out, console, begun)

    plan = with_common_dtype(plan, console)
    check_needs(plan, console)
    check_config(given, plan.source, console, examples)
    return plan


def _with_gguf_adapter(plan: Plan) -> Plan:
    """Let every save of an adapter on a GGUF file write that format too."""
    if not plan.source.gguf:
        return plan
    from .export.gguf_adapter import convert_in_place  # which needs the gguf package

    source = dataclasses.replace(plan.source, adapter=str(plan.config.out))
    return dataclasses.replace(plan, convert_adapter=functools.partial(convert_in_place, source))


def _what_to_share(plan: Plan, saved: list[str]) -> str:
    names = sorted({*hub.shareable(saved)}, key=str.lower)
    caution = ". The adapter itself can repeat messages that it has learned" * plan.is_from_dialogue
    return f"only {', '.join(names)}. The other files hold your rows or local paths{caution}"


def _next_commands(plan: Plan, out: Path) -> list[str]:
    """Repeat the flags without which the model may not load or not fit."""
    flags = {
        "--load-in-4bit": plan.config.load_in_4bit,
        "--use-cpu": plan.config.use_cpu,
        "--trust-remote-code": plan.config.trust_remote_code,
    }
    given = [flag for flag, is_set in flags.items() if is_set]

    commands = []
    if plan.data.content.is_closed:
        commands.append(shell.join(["tsugi-kpool", "predict", out, "NEW_ROWS.csv", *given]))
    if writes_text(plan.source):
        is_text = plan.data.examples.texts == plan.data.examples.count
        commands.append(shell.join(["tsugi-kpool", "chat", out, *["--continue"] * is_text, *given]))
    if plan.source.gguf:
        from .export.gguf_adapter import ADAPTER_FILE, serving_commands

        commands += serving_commands(dataclasses.replace(plan.source, adapter=str(out)), out / ADAPTER_FILE)
    return commands
