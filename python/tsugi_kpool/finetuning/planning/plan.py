"""The first stage of ``finetune``: from the rows and the user's options to every setting of a run, without weights."""

import dataclasses
import json
import math
from dataclasses import dataclass
from pathlib import Path

from ...data.report import counted
from ..config import RUN_FORMAT, DefaultLength, FinetuneConfig, flag_of
from ..console import Console
from ..dataset import Examples
from ..errors import FinetuneError
from ..folder import stored_settings
from ..goal import Content, read_content
from ..models.source import ModelSource, open_model
from ..tasks import Task, defaults, task_for
from .splits import Splits, prepare
from .steps import batch_size, steps_per_epoch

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

    @property
    def source(self) -> ModelSource:
        return self.task.source

    @property
    def settings(self) -> dict[str, object]:
        """What tells this run from others."""
        config = self.config
        names = [*_FIXED, *(("goal", "replay") if config.run_format == RUN_FORMAT else ())]
        options = json.loads(json.dumps({flag_of(name): getattr(config, name) for name in names}))
        start = {"format": config.run_format, "model": config.model}
        return {**start, **self.data.identity, "batch size": batch_size(config), **options}

    @property
    def is_resumed(self) -> bool:
        return bool(stored_settings(dataclasses.replace(self.config, overwrite=False)))

    def again(self, console: Console) -> "Plan":
        """Return the plan after the task's tokens have changed."""
        data = self.data
        return _complete(self.given, self.task, data.examples, data.eval_examples, data.content, console)

    def __str__(self) -> str:
        config, per_epoch = self.config, steps_per_epoch(self.config, len(self.data.train))
        steps = config.max_steps or math.ceil((config.num_train_epochs or 1) * per_epoch)
        return f"{counted(steps, 'step')} ({steps / per_epoch:.3g} epochs), learning rate {config.learning_rate:g}"


def make_plan(given: FinetuneConfig, examples: Examples, held_out: Examples | None, console: Console) -> Plan:
    source = open_model(given)
    _check(given, source)
    _choose_length(given, source, examples)

    if examples.is_legacy and not source.is_encoder:
        content = Content("text", 0.0, "an earlier release planned this run", is_guess=False)
    else:
        content = read_content(examples, given.goal, needs_labels=source.is_encoder)
    if not (given.global_batch_size or given.per_device_train_batch_size):
        if examples.is_earlier:
            given = dataclasses.replace(given, per_device_train_batch_size=8)  # the default of that version
        elif source.is_encoder:
            given = dataclasses.replace(given, global_batch_size=defaults.ENCODER_BATCH_SIZE)

    if source.is_encoder and given.dtype is None:  # as transformers loads the result, also on a GPU
        given = dataclasses.replace(given, dtype="float32")

    task = task_for(source, examples.report, content.labels)
    plan = _complete(given, task, examples, held_out, content, console)
    if given.goal not in (None, plan.config.goal):
        raise FinetuneError(
            f"--goal {given.goal}: an earlier release planned this run to {plan.config.goal}. Leave the option out, or "
            "start a new run with --overwrite --run-format 3"
        )
    console.say("goal", str(plan.data.content))
    for group in content.similar_labels()[:3]:
        console.warn(f"{' and '.join(map(repr, group))} count as different labels. If they are one, spell them alike")
    console.say("split", plan.data.summary())
    if given.keep_best and not plan.data.held_out:
        raise FinetuneError(f"--keep-best needs held-out rows, but {examples.name} has too few. Pass --eval-data")
    return plan


def _check(config: FinetuneConfig, source: ModelSource) -> None:
    if Path(config.out).resolve() in (Path(name).resolve() for name in (source.base, source.adapter) if name):
        raise FinetuneError(f"--out {config.out} is the folder of the model that is trained. Choose another folder")
    if config.replay and source.is_encoder:
        raise FinetuneError(f"--replay is for causal language models, but {source.base} is an encoder")
    for field in dataclasses.fields(config):
        if source.adapter and field.name in _ADAPTER and getattr(config, field.name) != field.default:
            raise FinetuneError(
                f"{source.adapter} is an adapter, which keeps its own settings. Remove {flag_of(field.name)}"
            )


def _choose_length(config: FinetuneConfig, source: ModelSource, examples: Examples) -> None:
    """A resumed run keeps the length to which its rows were cut, which may have depended on the free memory."""
    if examples.is_legacy or examples.texts == examples.count:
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

    rate = defaults.learning_rate(source.width, content, source.is_encoder)
    rate = given.learning_rate or stored_settings(given).get("--learning-rate") or rate
    epochs = given.num_train_epochs
    if not (epochs or given.max_steps):
        epochs = defaults.epochs(rows, steps_per_epoch(given, rows), content, source.is_encoder)

    replay = given.replay
    if replay is None:
        replay = defaults.REPLAY * (content.goal == "memorize" and not (source.is_encoder or examples.is_legacy))

    config = dataclasses.replace(
        given,
        learning_rate=rate,
        num_train_epochs=epochs,
        eval_fraction=data.eval_fraction,
        goal=content.goal,
        replay=replay,
        max_length=int(source.max_length) if isinstance(given.max_length, DefaultLength) else given.max_length,
    )
    return Plan(given, config, task, data)
