"""The peak memory of a training step, for the demo and the benchmarks."""

import contextlib
import ctypes
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn


@dataclass
class Peak:
    #: None where the system cannot tell.
    megabytes: float | None = None


@contextlib.contextmanager
def peak_memory(model: nn.Module) -> Iterator[Peak]:
    """Measure the model's weights plus the most that the block adds. That includes native scratch memory."""
    peak, device = Peak(), next(model.parameters()).device
    before = _reset(device)
    yield peak

    if before is not None:
        highest = torch.cuda.max_memory_allocated(device) if device.type == "cuda" else resident_bytes("VmHWM")
        weights = sum(parameter.nbytes for parameter in model.parameters())
        peak.megabytes = (weights + highest - before) / 1e6


def _reset(device: torch.device) -> int | None:
    """Forget the peak so far, and return the bytes in use."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        return torch.cuda.memory_allocated(device)

    clear_refs = Path("/proc/self/clear_refs")
    if device.type != "cpu" or not clear_refs.exists():
        return None
    try:
        ctypes.CDLL("libc.so.6").malloc_trim(0)  # the block would otherwise reuse freed pages unnoticed
        clear_refs.write_text("5", encoding="ascii")
    except OSError:
        return None
    return resident_bytes("VmRSS")


def resident_bytes(field: str, pid: int | None = None) -> int:
    """Return a field of a process's status on Linux, by default of this one."""
    status = Path("/proc", str(pid or "self"), "status").read_bytes()
    (kibibytes,) = re.findall(rf"{field}:\s*(\d+)".encode(), status)
    return 1024 * int(kibibytes)
