"""A weight file that stays readable after it is renamed, replaced or deleted, and that notices a change in place."""

import os
import weakref
from pathlib import Path

import numpy as np

from .errors import FinetuneError


class FileChanged(FinetuneError):
    """A file of the base model was written to while it was in use."""

    def __init__(self, path: Path):
        super().__init__(
            f"the base model's file {path} was overwritten while it was in use. Restore it, or pass --base with a copy "
            "of the model as it was"
        )


class OpenFile:
    def __init__(self, path: Path):
        self.path = path
        self.stream = path.open("rb", buffering=0)
        self.close = weakref.finalize(self, self.stream.close)
        self._opened_as = self._state()
        self.size = self._opened_as[0]

    def _state(self) -> tuple[int, int]:
        status = os.fstat(self.stream.fileno())
        return status.st_size, status.st_mtime_ns

    def check(self) -> None:
        """Raise ``FileChanged`` if the file was written to since it was opened."""
        if self._state() != self._opened_as:
            raise FileChanged(self.path)

    def read(self, offset: int, count: int) -> np.ndarray:
        self.stream.seek(offset)
        data = np.fromfile(self.stream, np.uint8, count)
        self.check()
        return data
