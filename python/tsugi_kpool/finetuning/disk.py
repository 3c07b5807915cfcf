"""Cope with writes that fail: foresee or explain a full disk, leave no partial file, and recognize one."""

import contextlib
import errno
import json
import os
import secrets
import shutil
import zipfile
from collections.abc import Iterator
from pathlib import Path

from ..util import system
from ..util.private_files import private
from .errors import FinetuneError

#: With less free space, a failure is put down to the disk.
_FULL_BYTES = 2**16
_STAGING = ".partial-"


def free_bytes(path: Path) -> int | None:
    """Return the free space where ``path`` is or will be, or None if its file system does not tell."""
    try:
        usage = shutil.disk_usage(_nearest_existing(path))
    except OSError:
        return None
    return usage.free if usage.total else None


def are_on_one_disk(first: Path, second: Path) -> bool:
    return _nearest_existing(first).stat().st_dev == _nearest_existing(second).stat().st_dev


def _nearest_existing(path: Path) -> Path:
    return next(each for each in (path.absolute(), *path.absolute().parents) if each.exists())


def require_space(folder: Path, needed: float, remedy: str) -> None:
    free = free_bytes(folder)
    if free is not None and free < needed:
        lack = f"{folder} needs {format_size(needed)} of disk space, but only {format_size(free)} is free"
        raise FinetuneError(f"{lack}. {remedy}")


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


def is_full_disk(error: BaseException) -> bool:
    return "No space left" in str(error) or getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)


@contextlib.contextmanager
def staged(folder: Path, last: str = "") -> Iterator[Path]:
    """Yield an empty folder. If the block succeeds, its files move into ``folder``, the one named ``last`` last."""
    staging = folder / f"{_STAGING}{secrets.token_hex(4)}"
    staging.mkdir(parents=True)
    try:
        with explaining_full_disk(folder):
            yield staging
        files = [path for path in staging.rglob("*") if path.is_file()]
        for file in files:  # a full disk may show only now, and must do so before any file has moved
            with file.open("r+b") as opened:
                os.fsync(opened.fileno())

        for file in sorted(files, key=lambda file: file.name == last):
            target = folder / file.relative_to(staging)
            target.parent.mkdir(exist_ok=True)
            system.replace(file, target)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def staged_in(folder: Path) -> list[Path]:
    """Return the folders of :func:`staged` that are being written, or that a killed process has left."""
    return list(folder.glob(f"{_STAGING}*"))


def delete_staged(folder: Path) -> None:
    for staging in staged_in(folder):
        shutil.rmtree(staging, ignore_errors=True)


def write_whole(file: Path, data: bytes, is_private: bool = False) -> None:
    """Replace a file, or leave it as it was."""
    with staged(file.parent) as staging:
        new = staging / file.name
        (private(new) if is_private else new).write_bytes(data)


def damage_of(file: Path) -> str | None:
    """Return what is wrong with a file of JSON, of safetensors or of ``torch.save``. It reads no tensor."""
    from safetensors import SafetensorError, safe_open

    try:
        if not file.stat().st_size:
            return "is empty"
        if file.suffix == ".json":
            json.loads(file.read_bytes())
        elif file.suffix == ".safetensors":
            safe_open(file, "numpy")  # which compares the header with the size
        else:
            zipfile.ZipFile(file).close()  # whose index is at its end
    except FileNotFoundError:
        return "is missing"
    except OSError as error:
        return f"cannot be read: {error.strerror or error}"
    except (ValueError, SafetensorError, zipfile.BadZipFile):
        return "is truncated or corrupted"
    return None


def format_size(count: float) -> str:
    return f"{count / 1e9:,.1f} GB" if count >= 0.1e9 else f"{round(count / 1e6, 2):.3g} MB"
