"""Save the adapter of a run that has ended, well or badly."""

import contextlib
import json
from pathlib import Path

from peft.utils import CONFIG_NAME, SAFETENSORS_WEIGHTS_NAME
from transformers import TrainerState

from ...comm.errors import NonFiniteError, SyncError
from ...data.tokens import Encoder
from ...hf_trainer.shared_run import run_step_of
from ...runlog.joining import Conflict
from ...util.texts import first_line
from ..console import Console
from ..errors import FinetuneError, is_out_of_memory
from ..folder import CHAT_SETTINGS, CHAT_TEMPLATE, LABELS, checkpoints_in, last_checkpoint, note_failure
from ..planning.plan import Plan
from .callbacks import Diverged, Overflow
from .data_parallel import describe_lost_connection, is_lost_connection
from .trainer import AdapterTrainer


def inference_files(plan: Plan) -> dict[str, str]:
    """Return the small files that make an adapter answer as it was trained. An elastic run stores them too."""
    task, tokenizer, examples = plan.task, plan.source.tokenizer, plan.data.examples
    settings = {
        "system": examples.system,
        "enable_thinking": isinstance(task.encoder, Encoder) and task.encoder.has_thought,
        "tools": examples.tools,
        "columns": plan.config.columns,
        "longest": plan.data.longest,
        "tokenizer": task.tokenizer_settings(),
        "format": task.format.number,
        "dtype": plan.config.dtype,
        "layouts": examples.layouts,
        **task.answer_settings(),
    }
    files = {CHAT_SETTINGS: json.dumps(settings) + "\n", **task.files()}
    if tokenizer.chat_template is not None:
        files[CHAT_TEMPLATE] = tokenizer.get_chat_template()
    if task.labels:
        labels = dict(enumerate(task.labels))
        names = {"id2label": labels, "label2id": {label: index for index, label in labels.items()}}
        files[LABELS] = json.dumps(names, indent=2) + "\n"
    return files


def save_adapter(trainer: AdapterTrainer, plan: Plan) -> list[str]:
    """Return the names of the files that others need to use the adapter."""
    out, tokenizer, files = trainer.out, plan.source.tokenizer, inference_files(plan)
    trainer.model.save_pretrained(out)
    plan.task.save(out)

    (out / LABELS).unlink(missing_ok=True)
    for name, text in files.items():
        (out / name).write_text(text, encoding="utf-8", newline="")

    for name, value in plan.task.tokenizer_settings().items():
        setattr(tokenizer, name, value)
    of_tokenizer = [Path(file).relative_to(out).as_posix() for file in tokenizer.save_pretrained(out)]
    return [CONFIG_NAME, SAFETENSORS_WEIGHTS_NAME, *files, *of_tokenizer]


def load_best(trainer: AdapterTrainer, console: Console) -> None:
    """Load the best checkpoint, unless the weights are better. Those of an elastic run may be newer than any."""
    step, best = trainer.state.best_global_step, trainer.state.best_metric
    folder = checkpoints_in(trainer.out) / f"checkpoint-{step}"
    is_earlier = bool(step) and step != trainer.state.global_step
    kept = last = trainer.run_step()

    if is_earlier and best < trainer.mean_loss(trainer.eval_dataset) and trainer.args.should_save and folder.exists():
        trainer.load_weights(folder)
        kept = run_step_of(TrainerState.load_from_json(str(folder / "trainer_state.json")))
    console.say("best", f"keeping step {kept} of {last}, the checkpoint with the lowest held-out loss")


def explain_failure(error: Exception, trainer: AdapterTrainer, plan: Plan) -> None:
    """Save what was trained since the last checkpoint, and raise a known failure again with its remedy."""
    step = _save_after(error, trainer, plan)
    saved = "" if step is None else f". The adapter of step {step} is saved in {trainer.out}{_unless_resumed(trainer)}"

    if isinstance(error, Diverged | NonFiniteError) and trainer.has_float16:
        if trainer.args.should_save:
            note_failure(trainer.out)  # so that the next attempt may replace any adapter
        raise Overflow from None
    if isinstance(error, Diverged):
        raise FinetuneError(f"{error}{saved}") from None
    if isinstance(error, NonFiniteError):
        raise FinetuneError(f"{first_line(error).rstrip('.')}. Lower --learning-rate{saved}") from error
    if isinstance(error, SyncError):
        retry = ". Run the same command to continue" if saved and not isinstance(error, Conflict) else ""
        raise FinetuneError(f"{str(error).removeprefix('attach: ').rstrip('.')}{saved}{retry}") from error
    if is_out_of_memory(error):
        raise FinetuneError(f"{trainer.args.device} is out of memory. {trainer.memory.remedy()}{saved}") from error
    if is_lost_connection(error):
        raise FinetuneError(f"{describe_lost_connection(error)}{saved}") from error
    if saved:
        trainer.console.say("saved", f"the adapter of step {step} in {trainer.out}{_unless_resumed(trainer)}")


def _unless_resumed(trainer: AdapterTrainer) -> str:
    """Return a remark if the ranks could not write a checkpoint beside that adapter."""
    checkpoint, step = last_checkpoint(trainer.out)
    if trainer.args.world_size == 1 or trainer.is_elastic or step >= trainer.state.global_step:
        return ""
    return f", but a new start resumes from {checkpoint.name if checkpoint else 'the beginning'}"


def _save_after(error: Exception, trainer: AdapterTrainer, plan: Plan) -> int | None:
    """Return the step that was saved, or None."""
    is_diverged = isinstance(error, Diverged)
    step = trainer.guard.good_step if is_diverged else trainer.state.global_step
    stored = last_checkpoint(trainer.out)[1]
    is_finite = all(p.isfinite().all() for p in trainer.model.parameters() if p.requires_grad)
    has_trained = trainer.progress.seconds > 0  # else the model may not even hold the checkpoint's weights yet
    has_trained &= trainer.args.world_size == 1 or trainer.is_elastic or trainer.progress.tokens > 0
    if not (trainer.args.should_save and has_trained and is_finite and step >= max(stored, 1)):
        return None

    with contextlib.suppress(Exception):  # the first error is the one to report
        if not is_diverged and step > stored:
            trainer.save_without_other_ranks()
        save_adapter(trainer, plan)
        note_failure(trainer.out)
        return step if is_diverged else trainer.run_step()
    return None
