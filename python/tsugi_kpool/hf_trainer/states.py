"""Finds the handle's state in the checkpoint that ``Trainer`` resumes."""

from pathlib import Path

from transformers import TrainerState, TrainingArguments
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from ..checkpoints.state import State, file_of, read_all, read_candidates
from ..handle.base import Pool


class _StateNotFound(ValueError):
    """No folder has a state of this step and these weights."""


def has_state(pool: Pool, step: int, folders: list[Path]) -> bool:
    try:
        read_states(pool, step, folders)
    except (OSError, ValueError) as error:  # a corrupted state is reported when all ranks load theirs
        return not isinstance(error, _StateNotFound)
    return True


def read_states(pool: Pool, step: int, folders: list[Path]) -> list[State]:
    """Return the states of the first folder that matches ``step`` and the current weights."""
    reasons, weights = [], pool.fingerprint()
    for folder in folders:
        if pool.run_samples is not None:  # the ranks' weights differ, and the checkpoint has those of one rank
            for state in (state for states in read_candidates(folder, 0, 1).values() for state in states):
                if (state["extra"].get("step"), state["weights"]) == (step, weights):
                    return [state]
        try:
            states = read_all(folder, pool.rank, pool.world_size)
        except FileNotFoundError:
            reasons.append(f"{file_of(folder, pool.rank, pool.world_size)} does not exist")
            continue
        saved = states[0]["extra"]  # version 1 stored the fingerprint here
        if (saved.get("step"), saved.get("parameters", states[0]["weights"])) == (step, weights):
            return states
        file = file_of(folder, states[0]["aggregator"]["rank"], len(states))
        reasons.append(f"{file} is from step {saved.get('step')} and belongs to other weights")
    raise _StateNotFound(
        f"resuming from step {step}, but the pool's state was not found: {'; '.join(reasons)}. For a checkpoint "
        "outside of output_dir, also set TrainingArguments(resume_from_checkpoint=its folder)"
    )


def checkpoint_folder(args: TrainingArguments, state: TrainerState) -> Path:
    return Path(str(args.output_dir)) / f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}"
