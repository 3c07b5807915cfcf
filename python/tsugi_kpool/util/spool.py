"""Temporary files that hold an object's data, and a list that keeps its items in one."""

import contextlib
import os
import pickle
import tempfile
import weakref
from collections.abc import Iterator
from typing import BinaryIO, Generic, TypeVar

T = TypeVar("T")


def temporary_file(owner: object) -> BinaryIO:
    """Return an unnamed file that is closed when ``owner`` is garbage collected."""
    file = tempfile.TemporaryFile()
    weakref.finalize(owner, _discard, file)
    return file


def _discard(file: BinaryIO) -> None:
    with contextlib.suppress(OSError):  # closing writes the buffer, which fails on a full disk
        file.close()


class Spool(Generic[T]):
    def __init__(self) -> None:
        self._file, self._count = temporary_file(self), 0

    def append(self, item: T) -> None:
        self._file.seek(0, os.SEEK_END)
        pickle.dump(item, self._file)
        self._count += 1

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        offset = 0
        for _ in range(self._count):
            self._file.seek(offset)
            item = pickle.load(self._file)
            offset = self._file.tell()
            yield item

    def close(self) -> None:
        self._file.close()
