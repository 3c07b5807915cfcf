"""The limits of memory and CPU time that Linux control groups (cgroups) put on this process.

Docker, Kubernetes, Slurm and systemd set them, on the process's own group or on any group above it.
"""

import contextlib
import math
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import psutil

_MEMBERSHIP, _ROOT = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")


def memory_limit() -> int | None:
    """Return the limit in bytes, if there is one."""
    limits = []
    for group in _groups("memory"):
        limits += _numbers(group / "memory.max") + _numbers(group / "memory.limit_in_bytes")
    return min(limits, default=None)


def total_host_memory() -> int:
    total = psutil.virtual_memory().total
    return min(total, memory_limit() or total)


def free_host_memory() -> int:
    """Return what the machine and each group have left. Cached files count as free."""
    free = [psutil.virtual_memory().available]
    for group in _groups("memory"):
        for limit in _numbers(group / "memory.max") + _numbers(group / "memory.limit_in_bytes"):
            free.append(max(limit - _anonymous_bytes(group), 0))
    return min(free)


def _anonymous_bytes(group: Path) -> int:
    with contextlib.suppress(OSError, ValueError):
        counts = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        return int(counts.get("anon") or counts.get("total_rss") or 0)
    return 0


def cpu_limit() -> int | None:
    """Return the quota in whole CPUs, if there is one."""
    limits = []
    for group in _groups("cpu"):
        older = _numbers(group / "cpu.cfs_quota_us") + _numbers(group / "cpu.cfs_period_us")
        values = _numbers(group / "cpu.max") or older
        if len(values) == 2 and min(values) > 0:
            limits.append(math.ceil(values[0] / values[1]))
    return min(limits, default=None)


def _groups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's groups and of their ancestors, in cgroup v2 and in v1."""
    lines = ["0::/"]
    with contextlib.suppress(OSError):
        lines = _MEMBERSHIP.read_text(errors="replace").splitlines()

    for line in lines:
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        root, group = _ROOT / controller if controllers else _ROOT, PurePosixPath(name.lstrip("/"))
        for each in (group, *group.parents):  # a container may see its own group as the root
            yield root / each


def _numbers(file: Path) -> list[int]:
    """Return nothing if the file is absent, or says "max"."""
    try:
        return [int(word) for word in file.read_text().split()]
    except (OSError, ValueError):
        return []
