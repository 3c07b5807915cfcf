"""Find out that a disk is too full, before a long write and after a failed one."""

import contextlib
import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from .errors import FinetuneError

#: With less free space, a failure is put down to the disk.
_FULL_BYTES = 2**16


def free_bytes(path: Path) -> int | None:
    """Return the free space where ``path`` is or will be, or None if its file system does not tell."""
    existing = next(each for each in (path.absolute(), *path.absolute().parents) if each.exists())
    try:
        usage = shutil.disk_usage(existing)
    except OSError:
        return None
    return usage.free if usage.total else None


def require_space(folder: Path, needed: int, remedy: str) -> None:
    free = free_bytes(folder)
    if free is not None and free < needed:
        raise FinetuneError(f"{folder} needs {_size(needed)} of disk space, but only {_size(free)} is free. {remedy}")


@contextlib.contextmanager
def explaining_full_disk(folder: Path) -> Iterator[None]:
    """``torch.save`` reports a full disk as a ``RuntimeError`` about a position in its file."""
    try:
        yield
    except RuntimeError as error:
        free = free_bytes(folder)
        if isinstance(error, FinetuneError) or free is None or free >= _FULL_BYTES:
            raise
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(folder)) from error


def _size(count: int) -> str:
    return f"{count / 1e9:,.2f} GB" if count >= 1e9 else f"{count / 1e6:.2f} MB"
