"""The four storage calls that a run needs, and their implementation on a local folder."""

from __future__ import annotations

import contextlib
import os
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from ..comm.errors import SyncError

Buffer = bytes | bytearray | memoryview


class InvalidObject(ValueError):
    """A stored object is truncated, oversized, or was not written under this name with this key."""


class Store(ABC):
    """Named objects with strongly consistent reads and listings. Names have the form ``folder/name``.

    All methods are thread-safe. They raise OSError if a retry may succeed, in which case a write may still have taken effect,
    and SyncError otherwise.
    """

    #: Whether the store runs its own aggregator, which is then the only writer of the log.
    aggregates = False
    #: How many calls should be made at a time, to hide latency.
    concurrency = 1
    #: Bytes moved so far in either direction. The count grows during a transfer whose progress can be observed.
    transferred: int = 0
    #: Whether an upload whose progress cannot be observed is running and has not yet timed out.
    is_uploading: bool = False

    @abstractmethod
    def put(self, name: str, data: Buffer, exclusive: bool = False) -> bool:
        """Write an object atomically. With ``exclusive``, write nothing and return False if it exists."""

    @abstractmethod
    def get(self, name: str, max_bytes: int) -> Buffer | None:
        """Return an object, or None if it does not exist. Raises :class:`InvalidObject` if it exceeds ``max_bytes``."""

    @abstractmethod
    def list(self, folder: str) -> list[str]:
        """Return the names directly in ``folder``, without that prefix, in any order."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Delete an object if it exists."""

    def put_chunks(self, name: str, chunks: Iterable[Buffer], exclusive: bool) -> bool:
        """Like :meth:`put`. A store that can stream them never holds the whole object in memory."""
        data = bytearray()
        for chunk in chunks:
            data += chunk
        return self.put(name, data, exclusive)

    def wait(self, name: str, max_bytes: int, seconds: float) -> Buffer | None:
        """Like :meth:`get`, for an object that is expected within ``seconds``."""
        time.sleep(seconds)
        return self.get(name, max_bytes)

    def close(self) -> None:  # noqa: B027
        """Release the store's connections."""


def check_size(size: int, max_bytes: int) -> None:
    if size > max_bytes:
        raise InvalidObject(f"it has {size:,} bytes, expected at most {max_bytes:,}")


def check_conditional_writes(store: Store) -> None:
    """Raise SyncError unless ``store`` refuses to create an object twice. The log would fork without that."""
    name = f"probe/{secrets.token_hex(8)}"
    store.put(name, b"first", exclusive=True)
    was_accepted = store.put(name, b"second", exclusive=True)
    kept = store.get(name, 16)
    store.delete(name)
    if was_accepted or kept is None or bytes(kept) != b"first":
        raise SyncError(
            f"the store at {store} ignores conditional writes (If-None-Match), so it cannot hold a run. Use a store that "
            "supports them, or `tsugi-kpool coordinator`"
        )


class FolderStore(Store):
    """Stores each object as a file. Exclusive writes reach the disk before they become visible."""

    def __init__(self, path: str | os.PathLike):
        self.path = Path(path)

    def __str__(self) -> str:
        return str(self.path)

    def put(self, name: str, data: Buffer, exclusive: bool = False) -> bool:
        return self.put_chunks(name, [data], exclusive)

    def put_chunks(self, name: str, chunks: Iterable[Buffer], exclusive: bool) -> bool:
        file, partial = self.path / name, self.path / "partial" / secrets.token_hex(8)
        for folder in (file.parent, partial.parent):
            folder.mkdir(parents=True, exist_ok=True)
        try:
            with partial.open("wb") as stream:
                stream.writelines(chunks)
                if exclusive:
                    stream.flush()
                    os.fsync(stream.fileno())
            if not exclusive:
                partial.replace(file)
                return True
            os.link(partial, file)  # unlike a rename, this fails if the file exists
        except FileExistsError:
            return False
        finally:
            partial.unlink(missing_ok=True)
        with contextlib.suppress(PermissionError):  # Windows cannot open a folder
            descriptor = os.open(file.parent, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        return True

    def get(self, name: str, max_bytes: int) -> Buffer | None:
        if (stream := self.open(name, max_bytes)) is None:
            return None
        with stream:
            return stream.read()

    def open(self, name: str, max_bytes: int) -> BinaryIO | None:
        try:
            check_size((self.path / name).stat().st_size, max_bytes)
            return (self.path / name).open("rb")
        except FileNotFoundError:
            return None

    def list(self, folder: str) -> list[str]:
        try:
            return [entry.name for entry in os.scandir(self.path / folder) if entry.is_file()]
        except FileNotFoundError:
            return []

    def delete(self, name: str) -> None:
        (self.path / name).unlink(missing_ok=True)
