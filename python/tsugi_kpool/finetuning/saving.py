"""Save the adapter of a run that has ended, well or badly."""

import contextlib
import json

from ..comm.errors import NonFiniteError, SyncError
from ..data.tokens import Encoder
from ..runlog.joining import Conflict
from ..util.texts import first_line
from .callbacks import Diverged
from .console import Console
from .errors import FinetuneError, is_out_of_memory
from .folder import checkpoints_in, last_checkpoint, note_failure
from .plan import Plan
from .source import CHAT_SETTINGS
from .trainer import AdapterTrainer


def save_adapter(trainer: AdapterTrainer, plan: Plan) -> None:
    out, encoder, examples = trainer.out, plan.task.encoder, plan.data.examples
    trainer.model.save_pretrained(out)
    plan.task.save(trainer.model, out)
    plan.source.tokenizer.save_pretrained(out)

    # What turns a new row into the prompt that training would have given it.
    settings = {
        "system": examples.system,
        "enable_thinking": isinstance(encoder, Encoder) and encoder.has_thought,
        "tools": examples.tools,
        "columns": plan.config.columns,
    }
    (out / CHAT_SETTINGS).write_text(json.dumps(settings) + "\n", encoding="utf-8")


def load_best(trainer: AdapterTrainer, console: Console) -> None:
    step, last = trainer.state.best_global_step, trainer.state.global_step
    if step and step != last and (folder := checkpoints_in(trainer.out) / f"checkpoint-{step}").exists():
        trainer.load_weights(folder)
    else:
        step = last
    console.say("best", f"keeping step {step} of {last}, the checkpoint with the lowest held-out loss")


def explain_failure(error: Exception, trainer: AdapterTrainer, plan: Plan) -> None:
    """Save what was trained since the last checkpoint, and raise a known failure again with its remedy."""
    step = _save_after(error, trainer, plan)
    saved = "" if step is None else f". The adapter of step {step} is saved in {trainer.out}"

    if isinstance(error, Diverged):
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


def _save_after(error: Exception, trainer: AdapterTrainer, plan: Plan) -> int | None:
    """Return the step that was saved, or None."""
    is_diverged = isinstance(error, Diverged)
    step = trainer.guard.good_step if is_diverged else trainer.state.global_step
    stored = last_checkpoint(trainer.out)[1]
    is_finite = all(p.isfinite().all() for p in trainer.model.parameters() if p.requires_grad)
    has_trained = trainer.progress.seconds > 0  # else the model may not even hold the checkpoint's weights yet
    if not (trainer.args.should_save and has_trained and is_finite and step >= max(stored, 1)):
        return None

    with contextlib.suppress(Exception):  # the first error is the one to report
        if trainer.args.world_size == 1 and not is_diverged and step > stored:
            trainer._save_checkpoint(trainer.model, None)
        save_adapter(trainer, plan)
        note_failure(trainer.out)
        return step if is_diverged else trainer.run_step()
    return None
