"""The stages of ``finetune``: plan, load, train, save and report."""

import contextlib
import dataclasses
import gc
import json
import shlex
import signal
import zlib
from pathlib import Path
from typing import Any

import torch

from ..comm.errors import NonFiniteError, SyncError
from ..runlog.joining import Conflict
from ..sync.config import SyncConfig
from ..util.texts import first_line
from . import defaults, hub
from .callbacks import Diverged
from .config import FinetuneConfig, flag_of
from .console import Console
from .dataset import Examples
from .elastic import Synchronized, sync_config
from .errors import FinetuneError, Interrupted, is_out_of_memory
from .folder import checkpoints_in, claim, last_checkpoint, note_failure, stored_settings, write_config
from .merged import ollama_commands, write_merged
from .model import accelerate, fast_matmuls, load_adapter, load_base, unlearned_tokens
from .report import Reporter
from .result import FinetuneResult
from .source import CHAT_SETTINGS, ModelSource, open_model
from .splits import Splits, prepare
from .targets import add_adapter
from .trainer import AdapterTrainer, build_arguments, steps_per_epoch, trackers

_ADAPTER = "lora_r lora_alpha lora_dropout lora_target_modules use_dora".split()
#: Options that a resumed run must share with its checkpoint. The number of steps may change.
_FIXED = [*_ADAPTER, "load_in_4bit", "learning_rate", "lr_scheduler_type", "seed"]
#: Tokens that end the documents of pretraining, and that a base model has therefore learned.
_DOCUMENT_ENDS = ("<|endoftext|>", "<|end_of_text|>", "<eos>", "</s>")


def run(
    given: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    callbacks: list[Any],
    sync: SyncConfig | None,
    console: Console,
) -> FinetuneResult:
    sync = sync_config(given, sync)
    out, source = Path(given.out), open_model(given)
    _check(given, source)
    if examples.is_earlier and not (given.global_batch_size or given.per_device_train_batch_size):
        given = dataclasses.replace(given, per_device_train_batch_size=8)  # the default of that version
    data = prepare(given, examples, held_out, source, console)
    console.say("split", data.summary())
    if given.keep_best and not data.held_out:
        raise FinetuneError(f"--keep-best needs held-out rows, but {examples.name} has too few. Pass --eval-data")
    callbacks = trackers(given.report_to) + callbacks
    config = _with_defaults(given, data, source)
    args = build_arguments(config, data, source.config.model_type)
    if config.push_to_hub and args.process_index == 0:
        hub.create(config.push_to_hub)
    settings = {"model": config.model, **data.identity, "batch size": args.train_batch_size}
    settings |= json.loads(json.dumps({flag_of(name): getattr(config, name) for name in _FIXED}))
    with claim(out, settings, config.overwrite) if args.should_save else contextlib.nullcontext(), fast_matmuls():
        device = torch.device("cpu") if args.use_cpu else args.device
        model = load_base(source, config, device, examples.is_earlier)
        if unlearned := _replace_unlearned_stops(model, source, data):
            data = prepare(given, examples, held_out, source, console, unlearned)
            args = build_arguments(config := _with_defaults(given, data, source), data, source.config.model_type)
        source.add_stops(sorted({stop for _, stop in data.encoder.endings}))
        torch.manual_seed(config.seed)
        if source.adapter is None:
            model = add_adapter(model, config, console, examples.is_earlier)
        else:
            model = load_adapter(model, source.adapter, is_trainable=True)
        console.say("model", accelerate(model, config))
        synchronized = Synchronized(config, sync, _experiment(config, settings, model, source), console)
        trainer = AdapterTrainer(model, args, data, config, callbacks, synchronized, console)
        reporter = Reporter(config, data, source, console)
        try:
            if args.should_save:
                write_config(config, examples, held_out)
                reporter.measure_start(model)
            trainer.train_or_resume()
        except Exception as error:
            _fail(error, trainer, source, data)
            raise
        if args.should_save:
            if config.keep_best and not trainer.checkpoints.has_stopped:
                _load_best(trainer, console)
            save_adapter(trainer, source, data)
        trainer.accelerator.wait_for_everyone()  # torchrun ends all ranks once one exits with an error status
        if (trainer.checkpoints.has_stopped or trainer.is_elastic) and trainer.run_step() < trainer.total_steps:
            console.say("stopped", f"saved step {trainer.run_step()}; run the same command to resume")
            raise Interrupted(trainer.checkpoints.signal or signal.SIGINT)
        result = FinetuneResult(out, config, trainer.run_step())
        if not args.should_save:
            return result
        reporter.finish(trainer, result)
        hub.write_card(result, source, data)
        console.say("saved", f"adapter in {out}, plot in {out / 'loss.png'}")
        if config.merge:
            adapter_loss = reporter.sample_loss(model)
            del trainer, model
            gc.collect()
            result.merged = out / "merged"
            rounding = write_merged(config, out, result.merged, console, source.base)
            reporter.compare_merged(result.merged, device, adapter_loss, rounding)
        elif (out / "merged").exists() and trainer.progress.tokens:
            console.warn(f"{out / 'merged'} is from before this training. Pass --merge to replace it")
        if config.push_to_hub and args.process_index == 0:
            console.say("uploaded", hub.upload(config.push_to_hub, out))
    commands = [f"tsugi-kpool chat {shlex.quote(str(out))}", *(ollama_commands(result.merged) if result.merged else ())]
    console.say("next", "\n".join(commands), wrap=False)
    return result


def _check(config: FinetuneConfig, source: ModelSource) -> None:
    if Path(config.out).resolve() in (Path(name).resolve() for name in (source.base, source.adapter) if name):
        raise FinetuneError(f"--out {config.out} is the folder of the model that is trained. Choose another folder")
    for field in dataclasses.fields(config):
        if source.adapter and field.name in _ADAPTER and getattr(config, field.name) != field.default:
            raise FinetuneError(
                f"{source.adapter} is an adapter, which keeps its own settings. Remove {flag_of(field.name)}"
            )


def _experiment(config: FinetuneConfig, settings: dict[str, Any], model: Any, source: ModelSource) -> dict[str, Any]:
    """Return what all workers must share. The run compares base models by their weights, in any path and precision."""
    shared = {name: value for name, value in settings.items() if name not in ("model", "batch size", "--load-in-4bit")}
    shared["--global-batch-size"] = None if config.per_device_train_batch_size else settings["batch size"]
    weights = (p.detach().float().cpu() for p in model.parameters() if p.requires_grad and source.adapter)
    adapter = sum(zlib.crc32(each.numpy().tobytes()) for each in weights)
    return shared | {"--warmup-steps": config.warmup_steps, "adapter": adapter}


def _with_defaults(config: FinetuneConfig, data: Splits, source: ModelSource) -> FinetuneConfig:
    """Fill in what the user left open. A resumed run keeps the learning rate that it began with."""
    rate = stored_settings(config).get("--learning-rate") or defaults.learning_rate(source.width, data.is_small)
    epochs = None if config.max_steps else defaults.epochs(steps_per_epoch(config, len(data.train)), data.is_small)
    chosen: Any = {"learning_rate": config.learning_rate or rate, "num_train_epochs": config.num_train_epochs or epochs}
    return dataclasses.replace(config, eval_fraction=data.eval_fraction, **chosen)


def _replace_unlearned_stops(model: Any, source: ModelSource, data: Splits) -> set[str]:
    """If answers end in tokens that the model has never learned, give it a stop token that it has, and return them."""
    tokenizer = source.tokenizer
    used = {token for ending in data.encoder.endings for token in data.encoder.added_tokens_in("".join(ending))}
    added = tokenizer.get_added_vocab()
    candidates = [token for token in (*source.stops, *_DOCUMENT_ENDS) if token in added]
    unlearned = unlearned_tokens(model, tokenizer, sorted({*used, *candidates}))
    learned = [token for token in candidates if token not in unlearned]
    if not (used & unlearned and learned):
        return set()
    source.add_stops(learned[:1])
    if tokenizer.eos_token in unlearned and "eos_token" not in str(source.template):  # else prompts would change
        tokenizer.eos_token = learned[0]
    return unlearned


def save_adapter(trainer: AdapterTrainer, source: ModelSource, data: Splits) -> None:
    trainer.model.save_pretrained(trainer.out)
    source.tokenizer.save_pretrained(trainer.out)
    source.generation.to_json_file(trainer.out / "generation_config.json")
    chat = {"system": data.examples.system, "enable_thinking": data.encoder.has_thought}
    (trainer.out / CHAT_SETTINGS).write_text(json.dumps(chat) + "\n", encoding="utf-8")


def _load_best(trainer: AdapterTrainer, console: Console) -> None:
    step, last = trainer.state.best_global_step, trainer.state.global_step
    if step and step != last and (folder := checkpoints_in(trainer.out) / f"checkpoint-{step}").exists():
        trainer.load_weights(folder)
    else:
        step = last
    console.say("best", f"keeping step {step} of {last}, the checkpoint with the lowest held-out loss")


def _fail(error: Exception, trainer: AdapterTrainer, source: ModelSource, data: Splits) -> None:
    """Save what was trained since the last checkpoint, and raise a known failure again with its remedy."""
    is_diverged, saved = isinstance(error, Diverged), ""
    step = trainer.guard.good_step if is_diverged else trainer.state.global_step
    is_finite = all(p.isfinite().all() for p in trainer.model.parameters() if p.requires_grad)
    has_trained = trainer.progress.seconds > 0  # else the model may not even hold the checkpoint's weights yet
    if trainer.args.should_save and has_trained and is_finite and step >= max(last_checkpoint(trainer.out)[1], 1):
        with contextlib.suppress(Exception):  # the first error is the one to report
            if trainer.args.world_size == 1 and not is_diverged and step > last_checkpoint(trainer.out)[1]:
                trainer._save_checkpoint(trainer.model, None)
            save_adapter(trainer, source, data)
            note_failure(trainer.out)
            step = step if is_diverged else trainer.run_step()
            saved = f". The adapter of step {step} is saved in {trainer.out}"
    if is_diverged:
        raise FinetuneError(f"{error}{saved}") from None
    if isinstance(error, NonFiniteError):
        raise FinetuneError(f"{first_line(error).rstrip('.')}. Lower --learning-rate{saved}") from error
    if isinstance(error, SyncError):
        retry = ". Run the same command to continue" if saved and not isinstance(error, Conflict) else ""
        raise FinetuneError(f"{str(error).removeprefix('attach: ').rstrip('.')}{saved}{retry}") from error
    if is_out_of_memory(error):
        raise FinetuneError(f"{trainer.args.device} is out of memory. {trainer.memory.remedy()}{saved}") from error
    if saved:
        trainer.console.say("saved", f"the adapter of step {step} in {trainer.out}")
