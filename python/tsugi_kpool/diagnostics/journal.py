"""The size-bounded JSON Lines file that diagnostics are written to."""

import contextlib
import json
import math
import os
import re
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, BinaryIO

from ..util.warn import warn_user

#: Maximum size that one run adds to a file.
MOST_BYTES = 32 * 2**20
_RETRY_S = 10.0  # delay before retrying a failed write
_CHUNK_BYTES = 2**20  # copy chunk size in bytes
_STEP = re.compile(rb'\{"step": (\d+),')


class Journal:
    """A size-bounded JSON Lines log that never stops training and stays readable after a crash.

    A write error causes one warning; the line is dropped and counted, and the file is retried later. Once a run has
    added ``MOST_BYTES``, its lines are evenly downsampled to about half of the steps, and logging continues at that
    rate. Lines from earlier runs are preserved. Without a ``path``, nothing is written.
    """

    def __init__(self, path: Path | None):
        self.path = path
        #: Number of lines that could not be written.
        self.dropped = 0
        self._file: BinaryIO | None = None
        self._size = 0
        self._initial_size = sys.maxsize  # file size at the start of the run, once known
        self._halvings = 0  # one in 2**halvings steps is logged
        self._closed = self._warned = False
        self._retry_at = 0.0

    def write(self, row: Mapping[str, Any], always: bool = False) -> None:
        """Append ``row``, subject to downsampling unless ``always`` is set. Never raises on I/O errors."""
        if self.path is None or not (always or _is_sampled(row.get("step"), self._halvings)):
            return
        finite = {
            key: None if isinstance(value, float) and not math.isfinite(value) else value for key, value in row.items()
        }
        if not self.append((json.dumps(finite) + "\n").encode()):
            self.dropped += 1

    def append(self, line: bytes) -> bool:
        """Append ``line`` and return False if it was dropped."""
        if self.path is None:
            return True
        if self._closed or time.monotonic() < self._retry_at:
            return False
        try:
            self._append_atomically(self._ensure_open(self.path), line)
            self._size += len(line)
            if self._size - self._initial_size > MOST_BYTES:
                self._downsample(self.path)
        except (OSError, ValueError) as error:  # ValueError: the file was closed externally
            self._retry_at = time.monotonic() + _RETRY_S
            self._close_file()
            if not self._warned:
                self._warned = True
                warn_user(
                    f"diagnostics: could not write to {self.path} ({error}). Training continues; dropped lines are counted in "
                    f"scalars() as kpool/dropped_lines, and the file is retried every {_RETRY_S:g} s",
                    RuntimeWarning,
                )
            return False
        return True

    def close(self) -> None:
        self._closed = True
        self._close_file()

    def _ensure_open(self, path: Path) -> BinaryIO:
        if self._file is not None and os.fstat(self._file.fileno()).st_nlink == 0:
            self._close_file()  # the file was deleted, so writes would be lost
        if self._file is None:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = path.open("ab", buffering=0)
            self._size = os.fstat(self._file.fileno()).st_size
            self._initial_size = min(self._initial_size, self._size)
        return self._file

    @staticmethod
    def _append_atomically(file: BinaryIO, line: bytes) -> None:
        """Append all of ``line`` or nothing, because a partial line would also corrupt the next one."""
        end = os.fstat(file.fileno()).st_size
        try:
            written = file.write(line)
            if written != len(line):  # short write on a full disk
                raise OSError(f"only {written} of {len(line)} bytes could be written: is the disk full?")
        except OSError:
            with contextlib.suppress(OSError):
                file.truncate(end)
            raise

    def _downsample(self, path: Path) -> None:
        """Replace the file with a copy that keeps at most half of this run's output."""
        shorter = path.with_name(path.name + ".shorter")
        with path.open("rb") as old, shorter.open("wb") as new:
            # The file may have been truncated.
            while piece := old.read(min(self._initial_size - old.tell(), _CHUNK_BYTES)):
                new.write(piece)
            lines = old.readlines()
            while 2 * sum(map(len, lines)) > MOST_BYTES and self._halvings < 32:
                self._halvings += 1
                lines = [line for line in lines if _is_sampled(_step_of(line), self._halvings)]
            new.writelines(lines)
        self._close_file()  # Windows cannot replace an open file
        os.replace(shorter, path)

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                file.close()


def _is_sampled(step: Any, halvings: int) -> bool:
    """Return whether a step is kept after ``halvings`` rounds of downsampling. Each round keeps a subset of the last.

    Golden-ratio hashing is uniform over any stride; keeping every second step would alias with round-robin routing.
    """
    return not isinstance(step, int) or (step * 0x9E3779B9) % 2**32 < 2 ** (32 - halvings)


def _step_of(line: bytes) -> int | None:
    found = _STEP.match(line)
    return int(found[1]) if found else None
