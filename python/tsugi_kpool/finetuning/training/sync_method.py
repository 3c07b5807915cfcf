"""Describe a ``torchrun`` job for ``sync_plan.py``: its options, its hosts, their speeds and their link."""

import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch.distributed as dist
from accelerate.utils import gather_object
from peft import PeftModel
from transformers import TrainerState

from ...checkpoints.state import file_of
from ...data.report import counted
from ...data.tokens import Tokens
from ...hf_trainer.shared_run import has_shared_progress
from ...sync.config import SyncConfig
from ..config import FinetuneConfig
from ..errors import FinetuneError
from .data_parallel import all_reduce_seconds, own_group, time_all_reduce
from .elastic import is_elastic, limits_of
from .sync_plan import Job, Link, SyncPlan, better_batch, speedup
from .throughput import Speed

#: The key in a checkpoint's state that has the number of ranks and their last step, if its size depends on them.
DDP_RANKS = "tsugi_kpool_ddp_ranks"
#: The seconds of timing after which a rank does not repeat it.
_TIMING_S = 2.0


class Method(NamedTuple):
    is_exact: bool
    reason: str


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


def required_method(requested: Method | None, checkpoint: Path | None) -> Method | None:
    """Return the method that the options or the checkpoint require, which is the same on all ranks."""
    is_bound = checkpoint is not None and _needs_local_sgd(checkpoint)
    wishes, are_bound = zip(*gather_object([(requested and requested.is_exact, is_bound)]))
    if len(set(wishes)) > 1:
        raise FinetuneError("the ranks have different options for synchronizing. Give every machine the same command")

    if not any(are_bound):
        return requested
    if requested and requested.is_exact:
        raise FinetuneError("--sync-method is ddp, but this run can only continue with local-sgd. Remove the option")
    return requested or Method(False, "the checkpoint needs it")


def measure_speed(time_examples: Callable[[list[Tokens]], float], examples: list[Tokens], row_tokens: float) -> Speed:
    """Time passes over the first of several examples, and over all."""
    batches = examples[:1], examples
    time_examples(batches[0])  # the first has one-time costs
    rounds: list[list[float]] = []
    while len(rounds) < 3 and sum(map(sum, rounds)) < _TIMING_S:
        rounds.append([*map(time_examples, batches)])

    rows = (sum(len(example.ids) for example in batch) / row_tokens for batch in batches)
    return Speed.through(*zip(rows, map(min, zip(*rounds))))


def measure_job(
    config: FinetuneConfig,
    method: Method | None,
    model: PeftModel,
    speed: Speed,
    lengths: np.ndarray,
    rows: int,
    steps: int,
) -> Job:
    """Return the same description on all ranks, for ``steps`` steps of ``rows`` rows with these ``lengths``."""
    local_rank = int(os.environ.get("LOCAL_RANK", 0)) % int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    speeds, first_ranks = zip(*gather_object([(speed, dist.get_rank() - local_rank)]))
    hosts = [tuple(ranks) for _, ranks in itertools.groupby(range(len(speeds)), first_ranks.__getitem__)]

    of_host = all_reduce_seconds(model, model.device, host[1]) if (host := own_group(hosts)) else 0.0
    of_job = all_reduce_seconds(model, model.device) if len(hosts) > 1 else of_host
    link = Link(*map(max, zip(*gather_object([(of_job, of_host, time_all_reduce(1, model.device))]))))

    job = Job(
        speeds,
        hosts,
        link,
        rows,
        limits_of(config).useful_workers(rows, steps),
        "coordinator" if is_elastic(config) else None if method is None else "ddp" if method.is_exact else "local-sgd",
        has_equal_shares=bool(config.per_device_train_batch_size),
        unevenness=float(lengths.std() / lengths.mean()),
    )
    return gather_object([job])[0]  # options that differ are reported later


def describe(job: Job, plan: SyncPlan, method: Method | None) -> str:
    size, used = len(job.ranks), sum(map(len, plan.workers))
    if plan.is_ddp:
        choice = f"{size} ranks use DDP"
    elif len(plan.workers) == 1 and method is None:
        choice = f"{used} of {size} ranks {'takes' if used == 1 else 'take'} exact steps"
    else:
        choice = f"{size} ranks use local SGD" + f" as {counted(len(plan.workers), 'worker')}" * (
            len(plan.workers) < size
        )

    lines = [f"{choice}, because {method.reason if method else plan.reason}"]
    lines.append(f"expect {speedup(job, plan):.1f}x the speed of the fastest rank")
    if plan.busy_ranks < size:
        lines[-1] += f"; {counted(size - plan.busy_ranks, 'rank')} will stand by"
    if not job.has_equal_shares and (better := better_batch(job, plan)):
        lines.append(f"--global-batch-size {better[0]} would give {better[1]:.1f}x, in fewer steps")
    return "\n".join(lines)


def _needs_local_sgd(checkpoint: Path) -> bool:
    """Return whether several ranks have written it with local SGD, or its steps do not tell DDP the trained rows."""
    state = TrainerState.load_from_json(str(checkpoint / "trainer_state.json"))
    if state.stateful_callbacks.get(DDP_RANKS) == [dist.get_world_size(), state.global_step]:
        return False
    return has_shared_progress(state) or file_of(checkpoint, 1, 2).exists()
