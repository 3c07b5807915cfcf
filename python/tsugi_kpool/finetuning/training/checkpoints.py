"""Writes checkpoints in the format of ``Trainer``, on any rank and without the other ranks."""

import dataclasses
import io
import shutil
from pathlib import Path

import torch
from transformers import Trainer, TrainerState
from transformers.trainer import OPTIMIZER_NAME, SCALER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME, TRAINING_ARGS_NAME

from ...hf_trainer.states import checkpoint_folder
from ..disk import staged
from ..folder import LISTED_FILES, complete_checkpoints, numbered_checkpoints, optional_files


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
        trainer.model.base_record.write(staging)
        for name, value in files.items():
            buffer = io.BytesIO()  # torch would not tell why a write has failed
            torch.save(value, buffer)
            (staging / name).write_bytes(buffer.getbuffer())

        listed = {LISTED_FILES: optional_files(folder) + optional_files(staging)}
        state = dataclasses.replace(state, stateful_callbacks=state.stateful_callbacks | listed)
        state.save_to_json(str(staging / TRAINER_STATE_NAME))


def delete_old_checkpoints(out: Path, state: TrainerState) -> None:
    """Keep the newest complete checkpoint, and the best one or else the one before."""
    folders = numbered_checkpoints(out)
    kept = list(complete_checkpoints(out).values())[-2:]
    if state.best_global_step in folders.values() and state.best_global_step not in kept:
        kept = [state.best_global_step, *kept[-1:]]

    for folder, step in folders.items():
        if step < state.global_step and step not in kept:
            shutil.rmtree(folder, ignore_errors=True)
