"""Describe a ``torchrun`` job for ``sync_plan.py``: its options, its hosts, their speeds and their link."""

import itertools
import os
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch.distributed as dist
from peft import PeftModel
from transformers import TrainerState

from ....checkpoints.state import file_of
from ....comm.job import all_ranks, from_all_ranks
from ....data.rows.report import counted
from ....hf_trainer.shared_run import has_shared_progress
from ....sync.config import SyncConfig
from ...config import FinetuneConfig
from ...errors import FinetuneError
from .data_parallel import all_reduce_seconds, time_all_reduce
from .elastic import is_elastic, limits_of
from .sync_plan import Job, Link, MethodName, SyncPlan, Worker, better_batch, speedup
from .throughput import Speed

#: The key in a checkpoint's state that has the number of ranks and their last step, if its size depends on them.
DDP_RANKS = "tsugi_kpool_ddp_ranks"


class Method(NamedTuple):
    is_exact: bool
    reason: str
    #: Whether a plan with a single worker may take exact steps, although this asks for local SGD.
    allows_exact_worker: bool = False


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
        return Method(config.sync_method == "ddp", f"--sync-method is {config.sync_method}", not needs)
    return Method(False, f"{needs} needs it") if needs else None


def required_method(requested: Method | None, checkpoint: Path | None) -> Method | None:
    """Return the method that the options or the checkpoint require, which is the same on all ranks."""
    is_bound = checkpoint is not None and _needs_local_sgd(checkpoint)
    wishes, are_bound = zip(*from_all_ranks("agree on a method", (requested, is_bound)))
    if len({wish and wish.is_exact for wish in wishes}) > 1:
        raise FinetuneError("the ranks have different options for synchronizing. Give every machine the same command")

    if not any(are_bound):
        return requested and min(wishes, key=lambda wish: wish.allows_exact_worker)
    if requested and requested.is_exact:
        raise FinetuneError("--sync-method is ddp, but this run can only continue with local-sgd. Remove the option")
    return Method(False, requested.reason if requested else "the checkpoint needs it")


def takes_exact_steps(plan: SyncPlan, method: Method | None) -> bool:
    """Return whether one worker takes the steps of a single process, and so has nothing to synchronize."""
    return plan.is_ddp or (len(plan.workers) == 1 and (method is None or method.allows_exact_worker))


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
    speeds, first_ranks = zip(*from_all_ranks("compare the speeds", (speed, dist.get_rank() - local_rank)))
    hosts = [tuple(ranks) for _, ranks in itertools.groupby(range(len(speeds)), first_ranks.__getitem__)]

    limits = limits_of(config)
    job = Job(
        speeds,
        hosts,
        _measure_link(model, hosts),
        rows,
        useful_workers=limits.useful_workers(rows, steps),
        rows_per_worker=max(limits.rows, 1),
        method=_name_of(method, config),
        has_equal_shares=bool(config.per_device_train_batch_size),
        unevenness=float(lengths.std() / lengths.mean()),
    )
    return all_ranks().broadcast_object("agree on a plan", job)  # options that differ are reported later


def _measure_link(model: PeftModel, hosts: list[Worker]) -> Link:
    """Return the longest times that any rank has measured."""
    ranks = all_ranks()
    host = ranks.own_part(hosts)
    of_host = all_reduce_seconds(model, host) if host else 0.0
    of_job = all_reduce_seconds(model, ranks) if len(hosts) > 1 else of_host
    latency = time_all_reduce(1, ranks)

    of_ranks = from_all_ranks("compare the links", Link(of_job, of_host, latency))
    return Link(*map(max, zip(*of_ranks)))


def _name_of(method: Method | None, config: FinetuneConfig) -> MethodName | None:
    if is_elastic(config):
        return "coordinator"
    if method is None:
        return None
    return "ddp" if method.is_exact else "local-sgd"


def _describe_choice(size: int, plan: SyncPlan, method: Method | None) -> str:
    if plan.is_ddp:
        return f"{size} ranks use DDP"
    if takes_exact_steps(plan, method):
        used = len(plan.workers[0])
        return f"{used} of {size} ranks {'trains alone' if used == 1 else 'use DDP'}"
    if len(plan.workers) < size:
        return f"{size} ranks use local SGD as {counted(len(plan.workers), 'worker')}"
    return f"{size} ranks use local SGD"


def describe(job: Job, plan: SyncPlan, method: Method | None, memorizes: bool = False) -> str:
    size = len(job.ranks)
    reason = method.reason if method and method.is_exact == takes_exact_steps(plan, method) else plan.reason

    lines = [f"{_describe_choice(size, plan, method)}, because {reason}"]
    lines.append(f"expect {speedup(job, plan):.1f}x the speed of the fastest rank")
    if plan.busy_ranks < size:
        lines[-1] += f"; {counted(size - plan.busy_ranks, 'rank')} will stand by"
    if not job.has_equal_shares and (better := better_batch(job, plan)):
        lines.append(f"--global-batch-size {better[0]} would give {better[1]:.1f}x, in fewer steps")
        lines[-1] += ", which learn fewer facts" * memorizes
    return "\n".join(lines)


def _needs_local_sgd(checkpoint: Path) -> bool:
    """Return whether several ranks have written it with local SGD, or its steps do not tell DDP the trained rows."""
    state = TrainerState.load_from_json(str(checkpoint / "trainer_state.json"))
    if state.stateful_callbacks.get(DDP_RANKS) == [dist.get_world_size(), state.global_step]:
        return False
    return has_shared_progress(state) or file_of(checkpoint, 1, 2).exists()
