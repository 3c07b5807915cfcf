"""Say what a run needs before its model is downloaded, and refuse a run that cannot fit."""

import dataclasses
import importlib.util
import os
from collections.abc import Iterator
from pathlib import Path

import psutil
import torch
from huggingface_hub import constants

from ...data.rows.report import counted
from ...ops.selftest import dtype_name
from ..config import FinetuneConfig
from ..console import Console
from ..disk import are_on_one_disk, format_size, require_space
from ..errors import FinetuneError, is_out_of_memory
from ..folder import last_checkpoint, stored_settings
from ..models.limits import free_host_memory, total_host_memory
from ..models.model import dtype_for, fast_matmuls, find_device
from ..models.placement import free_bytes_on, usable_gpus
from ..models.shape import Shape
from .command import how_to_run
from .duration import seconds_of
from .footprint import Disk, Memory, Passes, disk_of, memory_of, passes_of
from .growth import larger_batch
from .plan import Plan

_OVERRIDE = "To try anyway, pass --ignore-estimates"
#: Estimates may be too high or too low by about a tenth.
_MARGIN = 0.9


def check_needs(plan: Plan, console: Console) -> None:
    shape, device = plan.source.shape, find_device(plan.config)
    if shape is None:
        console.say("needs", f"unknown, because {plan.source.base} cannot be built from its config alone")
        return

    memory, disk = memory_of(plan, shape, device), disk_of(plan, shape)
    if console.is_printing:
        lines = [_describe_memory(plan, memory, device), _describe_disk(disk)]
        if device.type == "cpu":
            lines += _describe_speed(plan, shape, disk, _free_memory(plan, device, memory.planned))
        else:
            lines.append(f"a time that the first steps on {device} will show")
        console.say("needs", "\n".join(lines))

    if not plan.config.ignore_estimates:
        _check_memory(plan, shape, memory, device, console)
        _check_disk(plan, disk)


def _describe_memory(plan: Plan, memory: Memory, device: torch.device) -> str:
    precision = "NF4" if plan.config.load_in_4bit else dtype_name(dtype_for(plan.source, plan.config, device))
    precision = plan.source.gguf.format if plan.source.gguf else precision
    total = _total_memory(plan, device)
    usual = max(memory.usual, memory.planned)
    least = f"from {format_size(memory.planned)} to " if usual > max(total, memory.planned) else ""
    return f"{least}about {format_size(usual)} of memory in {precision}, of {format_size(total)}"


def _describe_disk(disk: Disk) -> str:
    download = f", and {format_size(disk.download)} for the download" if disk.download else ""
    return f"{format_size(disk.adapter + disk.merged)} of disk space for the results{download}"


def _describe_speed(plan: Plan, shape: Shape, disk: Disk, free: int) -> Iterator[str]:
    passes = passes_of(plan, shape, free)
    yield _describe_time(plan, shape, disk, passes)
    if passes.read:
        yield f"{format_size(free)} is free, so each pass reads about {format_size(passes.read)} of the file again"
    if advice := larger_batch(plan.config, shape, plan.data):
        size, speedup = advice
        yield f"--global-batch-size {size} would give about {speedup:.1f}x the speed, in fewer steps"


def _describe_time(plan: Plan, shape: Shape, disk: Disk, passes: Passes) -> str:
    done = last_checkpoint(Path(plan.config.out))[1] if stored_settings(plan.config) else 0
    with fast_matmuls():
        minutes = seconds_of(plan, shape, max(plan.steps - done, 0), disk.merged, passes) / 60
        threads = counted(torch.get_num_threads(), "thread")

    time = counted(max(round(minutes), 1), "minute") if minutes < 100 else f"{minutes / 60:,.1f} hours"
    is_shared = plan.config.coordinator or int(os.environ.get("WORLD_SIZE", 1)) > 1
    return f"roughly {time} on {threads}{', without other workers' if is_shared else ''}"


def _total_memory(plan: Plan, device: torch.device) -> int:
    if device.type == "cpu":
        return total_host_memory()
    if device.type == "mps":
        return min(total_host_memory(), torch.mps.recommended_max_memory())
    backend = torch.get_device_module(device)
    return sum(backend.get_device_properties(gpu.index).total_memory for gpu in usable_gpus(plan.source, device))


def _free_memory(plan: Plan, device: torch.device, needed: float) -> int:
    """Asking a GPU takes some of its memory, so this asks no more of them than it needs."""
    if device.type in ("cpu", "mps"):
        return min(free_host_memory() + psutil.Process().memory_info().rss, _total_memory(plan, device))

    free = 0
    for gpu in usable_gpus(plan.source, device):
        try:
            free += free_bytes_on(gpu)
        except RuntimeError as error:
            if not is_out_of_memory(error):  # a full GPU has no room even for this question
                raise
        if free >= needed:
            break
    return free


def _memory_limit(plan: Plan, device: torch.device) -> int:
    """Return what the run could get if other programs ended, and with swapping."""
    if device.type not in ("cpu", "mps"):
        return _total_memory(plan, device)
    total = total_host_memory()
    return total + psutil.swap_memory().total if total == psutil.virtual_memory().total else total


def _check_memory(plan: Plan, shape: Shape, memory: Memory, device: torch.device, console: Console) -> None:
    """Refuse only what neither closing other programs nor swapping would help."""
    total, free = _total_memory(plan, device), _free_memory(plan, device, memory.planned)
    if memory.planned <= free:
        return

    need = f"{plan.source.base} needs at least {format_size(max(memory.least, memory.planned))} of memory"
    if memory.least > _memory_limit(plan, device):
        remedy = _remedy(plan, shape, device, total)
        raise FinetuneError(f"{need}, but there is only {format_size(total)}. {_OVERRIDE}. {remedy}")

    risk = "so training may be very slow or be killed. Close other programs"
    if device.type not in ("cpu", "mps"):
        risk = "so training may run out of memory"
        if memory.planned <= total:
            risk += ". End other programs on the GPU, such as a model in Ollama"
    console.warn(f"{need}, but only {format_size(free)} is free, {risk}. {_remedy(plan, shape, device, free)}")


def _remedy(plan: Plan, shape: Shape, device: torch.device, room: float) -> str:
    """Return the smallest change with which the run fits."""
    for given, config in zip(_smaller(plan.given, plan, device), _smaller(plan.config, plan, device)):
        least = memory_of(dataclasses.replace(plan, given=given, config=config), shape, device).planned
        if least < _MARGIN * room:
            is_missing = config.load_in_4bit and importlib.util.find_spec("bitsandbytes") is None
            package = ", and `pip install bitsandbytes`" if is_missing else ""
            return f"This needs at least {format_size(least)}{package}:\n{how_to_run(given, plan.given)}"
    if stored_settings(plan.config):
        return f"To continue the run, copy {plan.config.out} to a machine with more memory"
    return "No option makes it fit, so choose a smaller model"


def _smaller(config: FinetuneConfig, plan: Plan, device: torch.device) -> Iterator[FinetuneConfig]:
    if dtype_for(plan.source, config, device) is torch.float32 and device.type == "cpu":
        config = dataclasses.replace(config, dtype="bfloat16")
        yield config
    if stored_settings(config):  # the other options would make it another run
        return
    if not (plan.source.is_encoder or plan.source.quantization or plan.source.gguf):
        config = dataclasses.replace(config, load_in_4bit=True)
        yield config
    for length in (8192, 4096, 2048, 1024, 512):
        if length < plan.data.longest:
            yield dataclasses.replace(config, max_length=length)


def _check_disk(plan: Plan, disk: Disk) -> None:
    """Once the weights are here, ``check_merge`` knows the exact size of the merged model."""
    if not disk.download:
        return

    cache, out = Path(constants.HF_HUB_CACHE), Path(plan.config.out)
    require_space(cache, disk.download, f"Free some space, or set HF_HOME to a folder on another disk. {_OVERRIDE}")
    if disk.merged:
        needed = _MARGIN * disk.merged + (disk.download if are_on_one_disk(cache, out) else 0)
        require_space(out, needed, f"Free some space, or leave out --merge. {_OVERRIDE}")
