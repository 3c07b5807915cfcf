"""Decides what happens to the checkpoints that a kill has left unfinished, or that were damaged later, as by a copy."""

import shutil
from pathlib import Path

from transformers import TrainerState
from transformers.trainer import TRAINER_STATE_NAME

from ...hf_trainer.shared_run import run_step_of
from ...util import system
from .. import folder
from ..console import Console
from ..disk import delete_staged


def describe_damage(checkpoint: Path, damage: dict[str, str]) -> str:
    files = ", ".join(f"{name} {problem}" for name, problem in damage.items())
    return f"{checkpoint} is damaged ({files})"


def obstacle_to_resuming(out: Path, steps: int) -> str | None:
    """Return why the run in this folder cannot continue to ``steps``, with a remedy, or None if it can."""
    last, _ = folder.last_checkpoint(out)
    if last is None or (folder.damaged_files(last) and _run_step_of(last) < steps):
        return _without_whole_checkpoint(out)

    best = folder.best_checkpoint(out)
    if best is not None and (damage := folder.damaged_files(best, folder.ADAPTER_FILES)):
        return (
            f"{describe_damage(best, damage)}, and --keep-best needs it. Copy it again, or delete that folder to "
            "continue without it"
        )
    return None


def _run_step_of(checkpoint: Path) -> int:
    return run_step_of(TrainerState.load_from_json(str(checkpoint / TRAINER_STATE_NAME)))


def _without_whole_checkpoint(out: Path) -> str | None:
    damaged = [each for each in folder.numbered_checkpoints(out) if not folder.is_unfinished(each)]
    if not damaged:
        return None

    causes = "; ".join(describe_damage(each, folder.damaged_files(each)) for each in damaged)
    remedy = "pass --overwrite to start again"
    if folder.noted_run(out)[0]:  # --overwrite would discard the steps of all workers
        remedy = "delete what is named here to rejoin the elastic run"
    return f"no whole checkpoint is left: {causes}. Copy the checkpoints again, or {remedy}"


def clear_unusable(out: Path, console: Console) -> None:
    """Name and move away the checkpoints after the last whole one, so that none of their files ends up in a new one."""
    _, last_step = folder.last_checkpoint(out)
    for checkpoint, step in folder.numbered_checkpoints(out).items():
        if step <= last_step:
            delete_staged(checkpoint)
        elif folder.is_unfinished(checkpoint):
            shutil.rmtree(checkpoint)
            console.warn(f"{checkpoint} was never completed, and has been deleted")
        else:
            cause = describe_damage(checkpoint, folder.damaged_files(checkpoint))
            target = checkpoint.with_name(folder.DAMAGED + checkpoint.name)
            shutil.rmtree(target, ignore_errors=True)
            system.replace(checkpoint, target)
            console.warn(f"{cause}, so checkpoint-{last_step} is used. The damaged folder is now {target.name}")

    delete_staged(out)
    delete_staged(folder.checkpoints_in(out))
