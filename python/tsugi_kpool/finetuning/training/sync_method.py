"""Choose how the ranks of a ``torchrun`` job synchronize: exactly where the link allows it, and else by local SGD."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from accelerate.utils import gather_object
from torch import nn
from transformers import TrainerState

from ...checkpoints.state import file_of
from ...hf_trainer.shared_run import has_shared_progress
from ...sync.config import SyncConfig
from ..config import FinetuneConfig
from ..errors import FinetuneError
from .data_parallel import all_reduce_seconds, is_on_one_host
from .elastic import is_elastic

#: The key in a checkpoint's state that has the number of ranks and their last step, if its size depends on them.
DDP_RANKS = "tsugi_kpool_ddp_ranks"
#: The longest all-reduce that is worth an exact step, relative to the step's computation.
_AFFORDABLE = 0.5


class Method(NamedTuple):
    is_exact: bool
    reason: str

    def __str__(self) -> str:
        name = "DDP" if self.is_exact else "local SGD"
        return f"{dist.get_world_size()} ranks use {name}, because {self.reason}"


def requested_method(config: FinetuneConfig, sync: SyncConfig | None) -> Method | None:
    """Return the method that the options call for, if they do."""
    options = {
        "a coordinator": is_elastic(config),
        "--compression": config.compression,
        "--max-mbit-s": config.max_mbit_s,
        "--diagnostics-dir": config.diagnostics_dir,
        "a SyncConfig": sync,
    }
    needs = next((name for name, value in options.items() if value), None)
    if needs and config.sync_method == "ddp":
        raise FinetuneError(f"--sync-method is ddp, but {needs} needs local-sgd. Remove one of them")
    if config.sync_method:
        return Method(config.sync_method == "ddp", f"--sync-method is {config.sync_method}")
    return Method(False, f"{needs} needs it") if needs else None


def choose_method(
    requested: Method | None,
    checkpoint: Path | None,
    model: nn.Module,
    device: torch.device,
    time_step: Callable[[], float],
) -> Method:
    """Return the same method on all ranks.

    Args:
        checkpoint: From which the run resumes.
        time_step: Returns the seconds of this rank's part of a typical step.
    """
    is_bound = checkpoint is not None and _needs_local_sgd(checkpoint)
    wishes = gather_object([(requested and requested.is_exact, is_bound, is_on_one_host())])
    if len({wish for wish, _, _ in wishes}) > 1:
        raise FinetuneError("the ranks have different options for synchronizing. Give every machine the same command")

    if any(is_bound for _, is_bound, _ in wishes):
        if requested and requested.is_exact:
            raise FinetuneError(
                "--sync-method is ddp, but this run can only continue with local-sgd. Remove the option"
            )
        return requested or Method(False, "the checkpoint needs it")
    if requested:
        return requested
    if all(is_local for *_, is_local in wishes):
        return Method(True, "they share a host")

    step_s = time_step()
    dist.barrier()
    link_s, step_s = map(max, zip(*gather_object([(all_reduce_seconds(model, device), step_s)])))
    reason = f"an all-reduce takes {1000 * link_s:,.0f} ms, and a step {1000 * step_s:,.0f} ms"
    return Method(link_s <= _AFFORDABLE * step_s, reason)


def _needs_local_sgd(checkpoint: Path) -> bool:
    """Return whether several ranks have written it with local SGD, or its steps do not tell DDP the trained rows."""
    state = TrainerState.load_from_json(str(checkpoint / "trainer_state.json"))
    if state.stateful_callbacks.get(DDP_RANKS) == [dist.get_world_size(), state.global_step]:
        return False
    return has_shared_progress(state) or file_of(checkpoint, 1, 2).exists()
