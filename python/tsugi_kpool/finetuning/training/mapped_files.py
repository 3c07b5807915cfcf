"""Ends a run whose memory-mapped weights are overwritten, while its last good step can still be saved.

``cp`` and most downloads truncate a file first, and the next read of a mapped page then kills the process with SIGBUS.
So on Linux, the run takes a lease on each file, which holds a writer back and announces it with SIGIO. A lease needs
the file's owner and a local file system. Without one, the size and the time of the file are checked around each step.
"""

import contextlib
import enum
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import psutil
from transformers import TrainerCallback

from ..models.base_weights import weights_of
from ..models.source import ModelSource
from ..open_file import FileChanged, OpenFile

try:
    from fcntl import F_GETLEASE, F_RDLCK, F_SETLEASE, F_UNLCK, fcntl

    _HAS_LEASES = True
except ImportError:
    _HAS_LEASES = False


class _Phase(enum.Enum):
    #: The passes of a step, which can be abandoned at any point.
    PASSES = enum.auto()
    #: The optimizer's step, which must be completed, and which reads no frozen weight.
    OPTIMIZER = enum.auto()
    #: Evaluating, saving or reporting. A writer waits for the next check, for up to 45 s.
    BETWEEN_STEPS = enum.auto()


class MappedFiles(TrainerCallback):
    """Watches the files of a base model that is loaded. It must be the last callback."""

    def __init__(self, source: ModelSource):
        self._files = _mapped_files(source)
        self._leased: list[OpenFile] = []
        self._phase = _Phase.BETWEEN_STEPS
        #: The file that a writer has opened.
        self._opened: Path | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator["MappedFiles"]:
        """Raise ``FileChanged`` in a step, or else at the end of the block."""
        with contextlib.ExitStack() as stack:
            if _HAS_LEASES and self._files and threading.current_thread() is threading.main_thread():
                previous = signal.signal(signal.SIGIO, self._handle)
                stack.callback(signal.signal, signal.SIGIO, previous)
                stack.callback(self._release)
                self._lease()
            yield self
            self.check()

    def check(self) -> None:
        if self._opened is not None:
            raise FileChanged(self._opened)
        for file in self._files:
            file.check()

    def end_step(self) -> None:
        """Raise nothing from the signal's handler until the next step, for example while a failed run is saved."""
        self._phase = _Phase.BETWEEN_STEPS

    def on_step_begin(self, *_: object, **__: object) -> None:
        self.check()
        self._phase = _Phase.PASSES

    def on_pre_optimizer_step(self, *_: object, **__: object) -> None:
        self._phase = _Phase.OPTIMIZER
        self.check()

    def on_step_end(self, *_: object, **__: object) -> None:
        self.end_step()
        self.check()

    def _lease(self) -> None:
        for file in self._files:
            with contextlib.suppress(OSError):
                fcntl(file.stream, F_SETLEASE, F_RDLCK)
                self._leased.append(file)

    def _release(self) -> None:
        while self._leased:
            with contextlib.suppress(OSError):  # the kernel has ended the lease
                fcntl(self._leased.pop().stream, F_SETLEASE, F_UNLCK)

    def _handle(self, *_: object) -> None:
        broken = [file.path for file in self._leased if fcntl(file.stream, F_GETLEASE) != F_RDLCK]
        if not broken:
            return

        self._opened = broken[0]
        if self._phase is _Phase.OPTIMIZER:
            self._release()
        elif self._phase is _Phase.PASSES:
            self.end_step()
            self.check()


def _mapped_files(source: ModelSource) -> list[OpenFile]:
    """Weights that were converted or moved to a GPU no longer depend on their file."""
    files = [*weights_of(source).files()]
    if not _HAS_LEASES:  # only Linux lists the mappings under paths that can be compared
        return files
    mapped = {each.path for each in psutil.Process().memory_maps()}
    return [file for file in files if os.path.realpath(file.path) in mapped]
