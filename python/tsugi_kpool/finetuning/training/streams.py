"""Keeps a failed write to stdout or stderr from raising in the middle of a step or of a checkpoint.

A terminal or a ``tee`` may end before its signal reaches this process, so the guard does not wait for a signal. It
replaces ``write`` of the unbuffered file below each stream. That also covers the libraries that hold the stream itself,
and Python's flush at exit.
"""

import errno
import functools
import io
import os
import sys

#: The reader of a pipe, a terminal or a socket has gone. Windows reports a closed pipe as EINVAL.
_CLOSED = (errno.EPIPE, errno.EIO, errno.ECONNRESET, errno.EINVAL)


class StreamGuard:
    """In its block, output to a closed stream is discarded. Other errors, such as a full disk, are still raised."""

    def __init__(self) -> None:
        #: If set, no write fails any more, also after the block.
        self.is_stopping = False
        self._files: list[io.RawIOBase] = []

    def __enter__(self) -> None:
        self._files = _unbuffered_files()
        for file in self._files:
            vars(file)["write"] = functools.partial(self._write, file)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.is_stopping |= isinstance(error, KeyboardInterrupt)  # the signal may have gone to another rank
        if not self.is_stopping:
            for file in self._files:
                vars(file).pop("write", None)

    def _write(self, file: io.RawIOBase, data: bytes) -> int | None:
        try:
            return type(file).write(file, data)
        except OSError as error:
            if not (self.is_stopping or error.errno in _CLOSED):
                raise

        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), file.fileno())
        return len(data)


def _unbuffered_files() -> list[io.RawIOBase]:
    """Return the files below stdout and stderr. ``python -u`` has no buffer between, and a notebook has no file."""
    streams = sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__
    buffers = [getattr(stream, "buffer", None) for stream in streams]
    files = [getattr(buffer, "raw", buffer) for buffer in buffers]
    return [file for file in files if isinstance(file, io.RawIOBase)]
