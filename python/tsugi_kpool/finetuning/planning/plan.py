"""The first stage of ``finetune``: from the rows and the user's options to every setting of a run, without weights."""

import dataclasses
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from ...comm.job import all_ranks
from ...data.rows.fields import as_option
from ...data.rows.report import counted
from ..config import RUN_FORMAT, DefaultLength, FinetuneConfig, flag_of
from ..console import Console
from ..dataset import Examples
from ..errors import FinetuneError
from ..folder import FROM_DIALOGUE, last_checkpoint, settings_in, stored_settings
from ..goal import Content
from ..models.base_location import Recorded, recorded_in
from ..models.source import ModelSource, open_model
from ..reading import can_read_again, read_data
from ..tasks import Task, task_for, writes_text
from .earlier_rows import rows_to_resume
from .growth import batch_growth
from .prompts import choose_prompts
from .splits import Splits, prepare
from .steps import batch_size, steps_per_epoch
from .texts import explain_goal

_ADAPTER = "lora_r lora_alpha lora_dropout lora_target_modules use_dora".split()
#: Options that a resumed run must share with its checkpoint. The number of steps may change.
_FIXED = [*_ADAPTER, "load_in_4bit", "learning_rate", "lr_scheduler_type", "seed"]


@dataclass(frozen=True)
class Plan:
    #: The options as the user gave them, and with every default filled in.
    given: FinetuneConfig
    config: FinetuneConfig
    task: Task
    data: Splits
    #: Converts the adapter after each save, and returns the name of the new file.
    convert_adapter: Callable[[], str] | None = None

    @property
    def source(self) -> ModelSource:
        return self.task.source

    @property
    def settings(self) -> dict[str, object]:
        """What tells this run from others."""
        config = self.config
        names = [*_FIXED, *(("goal", "replay") if self.data.examples.format.has_goals else ())]
        options = json.loads(json.dumps({flag_of(name): getattr(config, name) for name in names}))
        start, earlier = {"format": config.run_format, "model": config.model}, self.data.examples.earlier_settings
        return {**start, **self.data.identity, "batch size": batch_size(config), **options, **earlier}

    @property
    def is_resumed(self) -> bool:
        return bool(stored_settings(dataclasses.replace(self.config, overwrite=False)))

    @property
    def is_from_dialogue(self) -> bool:
        """Whether the adapter learns people's messages, or continues a model that has."""
        return self.data.examples.report.is_private or FROM_DIALOGUE in self.source.chat_settings()

    @property
    def steps(self) -> int:
        per_epoch = steps_per_epoch(self.config, len(self.data.train))
        return self.config.max_steps or math.ceil((self.config.num_train_epochs or 1) * per_epoch)

    @property
    def epochs(self) -> float:
        return self.steps / steps_per_epoch(self.config, len(self.data.train))

    def again(self, console: Console) -> "Plan":
        """Return the plan after the task's tokens have changed."""
        data = self.data
        return _complete(self.given, self.task, data.examples, data.eval_examples, data.content, console)

    def in_dtype(self, name: str) -> "Plan":
        given, config = (dataclasses.replace(each, dtype=name) for each in (self.given, self.config))
        return dataclasses.replace(self, given=given, config=config)

    def __str__(self) -> str:
        return f"{counted(self.steps, 'step')} ({self.epochs:.3g} epochs), learning rate {self.config.learning_rate:g}"


def recorded_checkpoint(config: FinetuneConfig) -> Recorded | None:
    """Return the checkpoint that this config would resume, if it has a record of its base."""
    checkpoint = None if config.overwrite else last_checkpoint(Path(config.out))[0]
    return recorded_in(str(checkpoint)) if checkpoint else None


def make_plan(
    given: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    console: Console,
    joined: Mapping[str, object] | None = None,
) -> Plan:
    """``joined`` has the settings of an elastic run whose prompts are to be kept."""
    examples = rows_to_resume(given, examples, console)
    source = open_model(given, recorded_checkpoint(given))
    _check(given, source)
    _choose_length(given, source, examples)
    choose_prompts(source, given, examples, joined or stored_settings(given), console)

    task = task_for(source, examples.report, examples.format)
    if can_read_again(given) and (columns := task.better_columns(examples, given)):
        console.say("note", f"{source.base} learns labels, so the data is read again with {as_option(columns)}")
        given = dataclasses.replace(given, columns=columns)
        return make_plan(given, *read_data(given, console), console)

    content, typed = task.prepare(examples, given), given
    if examples.format.has_batch_per_rank and not (given.global_batch_size or given.per_device_train_batch_size):
        given = dataclasses.replace(given, per_device_train_batch_size=8)
    given = task.with_defaults(given, content)
    plan = _complete(given, task, examples, held_out, content, console)
    if given.goal not in (None, plan.config.goal):
        raise FinetuneError(
            f"--goal {given.goal}: an earlier release planned this run to {plan.config.goal}. Leave the option out, or "
            f"start a new run with --overwrite --run-format {RUN_FORMAT}"
        )
    task.show(plan.data.content, examples, console)
    if writes_text(source):
        explain_goal(typed, plan.data.content, examples, console)
    for group in content.similar_labels()[:3]:
        console.warn(f"{' and '.join(map(repr, group))} count as different labels. If they are one, spell them alike")
    console.say("split", plan.data.summary())
    if source.gguf:
        console.warn(*source.gguf.differences)
    if given.keep_best and not plan.data.held_out:
        raise FinetuneError(f"--keep-best needs held-out rows, but {examples.name} has too few. Pass --eval-data")
    return plan


def _check(config: FinetuneConfig, source: ModelSource) -> None:
    if Path(config.out).resolve() in (Path(name).resolve() for name in (source.base, source.adapter) if name):
        raise FinetuneError(f"--out {config.out} is the folder of the model that is trained. Choose another folder")
    if config.base and not (source.adapter or settings_in(Path(config.out)) or all_ranks().size > 1):
        raise FinetuneError(
            f"--base {config.base} is for an adapter or a run to resume, but {config.model} is a whole model and "
            f"{config.out} holds no run. Pass the model to train as MODEL"
        )
    if config.load_in_4bit and (method := source.quantization.get("quant_method", "bitsandbytes")) != "bitsandbytes":
        raise FinetuneError(
            f"{source.base} is already quantized with {method}. For --load-in-4bit, use its 16-bit version"
        )
    if source.gguf:
        _check_for_gguf(config, source, source.gguf.decoder.without_adapter)
    for field in dataclasses.fields(config):
        if source.adapter and field.name in _ADAPTER and getattr(config, field.name) != field.default:
            raise FinetuneError(
                f"{source.adapter} is an adapter, which keeps its own settings. Remove {flag_of(field.name)}"
            )


def _check_for_gguf(config: FinetuneConfig, source: ModelSource, without_adapter: tuple[str, ...]) -> None:
    names = ",".join(config.lora_target_modules).split(",")
    outside = ("lm_head", "embed_tokens", "embed_tokens_per_layer", *without_adapter)
    options = [f"--lora-target-modules {name}" for name in names if name.endswith(outside)]
    options += ["--use-dora"] * config.use_dora
    if options:
        raise FinetuneError(
            f"{options[0]}: {source.base} is a GGUF file, which takes only plain LoRA inside its layers"
        )


def _choose_length(config: FinetuneConfig, source: ModelSource, examples: Examples) -> None:
    """A resumed run keeps the length to which its rows were cut, which may have depended on the free memory."""
    if not examples.format.has_goals or examples.texts == examples.count:
        return
    source.fit_conversations(config)
    stored = stored_settings(config).get("--max-length")
    if isinstance(config.max_length, DefaultLength) and isinstance(stored, int):
        source.max_length = stored


def _complete(
    given: FinetuneConfig, task: Task, examples: Examples, held_out: Examples | None, content: Content, console: Console
) -> Plan:
    """Split the rows, and fill in what the user left open. A resumed run keeps the learning rate that it began with."""
    data = prepare(given, examples, held_out, task, content, console)
    source, content, rows = task.source, data.content, len(data.train)

    epochs = given.num_train_epochs
    if not (epochs or given.max_steps):
        epochs = task.epochs(rows, steps_per_epoch(given, rows), content)

    growth = batch_growth(given, source.shape, data, epochs)
    default_rate = task.learning_rate(content) * round(math.sqrt(growth), 1)
    rate = given.learning_rate or stored_settings(given).get("--learning-rate") or default_rate

    config = dataclasses.replace(
        given,
        global_batch_size=growth * batch_size(given) if growth > 1 else given.global_batch_size,
        learning_rate=rate,
        num_train_epochs=epochs,
        eval_fraction=data.eval_fraction,
        goal=content.goal,
        max_length=int(source.max_length) if isinstance(given.max_length, DefaultLength) else given.max_length,
    )
    return Plan(given, config, task, data)
