"""Writes checkpoints in the format of ``Trainer``, on any rank and without the other ranks."""

import io
import shutil
from pathlib import Path

import torch
from transformers import Trainer, TrainerState
from transformers.trainer import OPTIMIZER_NAME, SCALER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME, TRAINING_ARGS_NAME

from ...hf_trainer.states import checkpoint_folder
from ..disk import staged
from ..folder import checkpoints_in, complete_checkpoints

_KEPT = 2


def write_checkpoint(trainer: Trainer, state: TrainerState) -> None:
    """Save the weights and the optimizer, to be resumed after ``state``. Several ranks may do so at the same time."""
    folder = checkpoint_folder(trainer.args, state)
    if state.best_global_step:
        state.best_model_checkpoint = str(folder.with_name(f"checkpoint-{state.best_global_step}"))

    schedule = trainer.lr_scheduler.state_dict()
    schedule["last_epoch"] -= min(trainer.state.global_step - state.global_step, schedule["last_epoch"])
    files = {OPTIMIZER_NAME: trainer.optimizer.state_dict(), SCHEDULER_NAME: schedule, TRAINING_ARGS_NAME: trainer.args}
    if trainer.accelerator.scaler is not None:
        files[SCALER_NAME] = trainer.accelerator.scaler.state_dict()

    with staged(folder, last=TRAINER_STATE_NAME) as staging:
        trainer.model.save_pretrained(staging)
        for name, value in files.items():
            buffer = io.BytesIO()  # torch would not tell why a write has failed
            torch.save(value, buffer)
            (staging / name).write_bytes(buffer.getbuffer())
        state.save_to_json(str(staging / TRAINER_STATE_NAME))


def delete_old_checkpoints(out: Path, state: TrainerState) -> None:
    """Keep the newest complete checkpoint, and the best one or else the one before."""
    steps = list(complete_checkpoints(out).values())
    older = sorted(steps[:-1], key=lambda step: step == state.best_global_step)
    kept = (older + steps[-1:])[-_KEPT:]

    for folder in checkpoints_in(out).glob("checkpoint-*"):
        number = folder.name.removeprefix("checkpoint-")
        if number.isdecimal() and int(number) < state.global_step and int(number) not in kept:
            shutil.rmtree(folder, ignore_errors=True)
