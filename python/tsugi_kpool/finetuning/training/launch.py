"""Connects the ranks that a launcher has started, before any of them reads the data or the output folder."""

import contextlib
import dataclasses
import functools
import os
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import PartialState

from ...comm.job import LONGEST_TIMEOUT_S, TIMEOUT_S, open_job
from ...comm.rendezvous import in_background, restarts
from ...comm.waiting import WaitNotice
from ...util.texts import first_line
from ..config import FinetuneConfig
from ..console import Console
from ..errors import FinetuneError
from ..models.model import find_device
from .failures import explaining_failures
from .folders import OutputFolders


@contextlib.contextmanager
def joined(config: FinetuneConfig, console: Console) -> Iterator[FinetuneConfig]:
    """Open the job, and give every folder its newest checkpoint. Yields the config with the job's ``overwrite``."""
    state = _start_process_group(config)
    if state.num_processes == 1:
        yield dataclasses.replace(config, overwrite=config.overwrite and not restarts())
        return

    out = Path(config.out)
    with explaining_failures(out, "run the same command again"), open_job(state.device) as ranks:
        wishes, counts = zip(*ranks.gather_objects("compare the options", (config.overwrite, restarts())))
        overwrite = wishes[0] and not any(counts)  # torchrun restarts a failed job with the same options
        if not overwrite:
            folders = OutputFolders(out, config.save_on_each_node)
            with folders.locked():
                folders.share_run(console)
        yield dataclasses.replace(config, overwrite=overwrite)


def _start_process_group(config: FinetuneConfig) -> PartialState:
    """Our own timeouts end first, so that NCCL's watchdog does not end a rank that has yet to save."""
    is_cpu = find_device(config).type == "cpu"
    start = functools.partial(PartialState, cpu=is_cpu, timeout=timedelta(seconds=LONGEST_TIMEOUT_S))

    rank = int(os.environ.get("RANK", 0))
    others = [each for each in range(int(os.environ.get("WORLD_SIZE", 1))) if each != rank]
    PartialState._reset_state()  # as TrainingArguments does
    try:
        state = in_background(start, TIMEOUT_S, notice=WaitNotice(rank, "start the job", lambda: others))
    except (TimeoutError, dist.DistError) as error:
        cause = first_line(error).rstrip(".")
        raise FinetuneError(f"the ranks could not connect: {cause}. Run the same command on every machine") from error

    if state.num_processes > 1 and not is_cpu:
        torch.accelerator.set_device_index(state.device)  # each thread has its own
    return state
