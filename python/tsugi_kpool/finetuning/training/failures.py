"""Saves what a failed run has trained, and tells the user the cause and how to continue."""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from ...comm.errors import NonFiniteError, SyncError, first_failure
from ...comm.job import all_ranks
from ...hf_trainer.shared_run import run_step_of
from ...runlog.joining import Conflict
from ...util.texts import first_line
from ..disk import is_full_disk
from ..errors import FinetuneError, FullDisk, Interrupted, is_out_of_memory
from ..folder import has_run, last_checkpoint, note_failure
from ..planning.plan import Plan
from .checkpoints import write_checkpoint
from .nonfinite import Diverged, Overflow
from .saving import save_adapter
from .trainer import AdapterTrainer


def how_to_resume(overwrite: bool) -> str:
    return f"run the same command{' without --overwrite' * overwrite} to resume"


@contextlib.contextmanager
def explaining_failures(out: Path, resume: str) -> Iterator[None]:
    """Explain a lost rank or a full disk, in a block that has nothing to save."""
    try:
        yield
    except Exception as error:
        _raise_if_resumable(error, out, "", resume)
        raise


def save_and_explain(error: BaseException, trainer: AdapterTrainer, plan: Plan, resume: str) -> None:
    """Save what was trained since the last checkpoint, and raise a known failure again with its remedy."""
    trainer.signals.defer()
    is_overflow = isinstance(error, Diverged | NonFiniteError) and trainer.has_float16
    if not is_overflow:
        all_ranks().close(error)  # so that the other ranks save now too

    saved = _save_diverged(error, trainer, plan) if isinstance(error, Diverged) else _rescue(trainer, plan)
    if is_overflow:
        raise Overflow from None
    if isinstance(error, Interrupted):
        trainer.console.say("stopped", f"{saved}; {resume}" if saved else resume)
        return

    remark = saved and f". {saved[0].upper()}{saved[1:]}"
    if isinstance(error, Diverged | NonFiniteError):
        remedy = f"Lower --learning-rate{' in a new --out' * has_run(trainer.out)}, or use --dtype float32"
        raise FinetuneError(f"{first_line(error).rstrip('.')}. {remedy}{remark}") from None
    _raise_if_resumable(error, trainer.out, remark, resume)
    if is_out_of_memory(error):
        raise FinetuneError(f"{trainer.args.device} is out of memory. {trainer.memory.remedy()}{remark}") from error
    if saved:
        trainer.console.say("stopped", f"{saved}; {resume}")


def _raise_if_resumable(error: BaseException, out: Path, remark: str, resume: str) -> None:
    if isinstance(error, SyncError):
        failure = first_failure(error)
        cause = f"another rank has failed: {failure}" if failure else str(error).removeprefix("attach: ")
        is_resumable = (error.first is not None or remark) and not isinstance(error, Conflict)
        advice = f". {resume.capitalize()}" if is_resumable else ""
        raise FinetuneError(f"{cause.rstrip('.')}{remark}{advice}") from error

    if is_full_disk(error) and not isinstance(error, FinetuneError):
        message = f"{os.strerror(errno.ENOSPC)}: {out}{remark}. Free some space, and {resume}"
        raise FullDisk(message) from error


def _rescue(trainer: AdapterTrainer, plan: Plan) -> str:
    """Write a checkpoint and the adapter, as far as this rank can. Return what is saved."""
    state = trainer.state_to_rescue()
    saved = ""
    with contextlib.suppress(Exception):  # the first error is the one to report
        stored = last_checkpoint(trainer.out)[1]
        if state is None or state.global_step < max(stored, 1):
            return ""
        if not all(p.isfinite().all() for p in trainer.model.parameters() if p.requires_grad):
            return ""

        if state.global_step > stored:
            write_checkpoint(trainer, state)
        saved = f"a checkpoint of step {run_step_of(state)} is saved in {trainer.out}"
        if trainer.args.should_save:
            save_adapter(trainer, plan)
            saved = f"the adapter of step {run_step_of(state)} is saved in {trainer.out}"
    return saved


def _save_diverged(error: Diverged, trainer: AdapterTrainer, plan: Plan) -> str:
    """Write the last good weights. They get no checkpoint, because the optimizer's state is a later one."""
    with contextlib.suppress(Exception):
        if trainer.args.should_save and error.step:
            note_failure(trainer.out)
            save_adapter(trainer, plan)
            return f"the adapter of step {error.step} is saved in {trainer.out}"
    return ""
