"""The four storage calls that a run needs, and their implementation on a local folder."""

import contextlib
import os
import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO

from ..comm.errors import SyncError
from ..util import system

Buffer = bytes | bytearray | memoryview
#: Bytes per second that an upload's timeout allows for at first (1 Mbit/s), and after any number of timeouts (8 kbit/s).
UPLOAD_RATE, MIN_UPLOAD_RATE = 125_000, 1_000
CONDITIONAL_WRITES_FIX = (
    "Use a store that supports conditional writes (If-None-Match), or `tsugi-kpool coordinator`. Google Cloud Storage "
    "and Backblaze B2 are known to lack them"
)
_RENAME_LOCK = threading.Lock()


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
    #: Whether an upload of more than 4 KiB, whose progress may be unobservable, is running and has not yet timed out.
    is_uploading: bool = False
    #: The objects of :func:`check_conditional_writes` that may still exist.
    probes: tuple[str, ...] = ()
    _uploads = 0
    _upload_s: Mapping[int, float] = {}  # the duration of the last upload, by the bit length of its size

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

    def _count(self, size: int) -> None:
        self.transferred += size

    @contextlib.contextmanager
    def _upload(self, size: int, seconds: float) -> Iterator[float]:
        """Yield the timeout for sending ``size`` bytes unobserved: ``seconds`` times a power of 2.

        It exceeds the duration of the last upload of a similar size, so it doubles after each timeout.
        """
        last_s = self._upload_s.get(size.bit_length(), 0.0)
        needed_s = max(seconds / 2 + size / UPLOAD_RATE, min(1.5 * last_s, size / MIN_UPLOAD_RATE))
        while seconds < needed_s:
            seconds *= 2
        started, is_large = time.monotonic(), size > 4096
        self._uploads += is_large
        self.is_uploading = self._uploads > 0
        try:
            yield seconds
        finally:
            self._uploads -= is_large
            self.is_uploading = self._uploads > 0
            self._upload_s = {**self._upload_s, size.bit_length(): time.monotonic() - started}


def check_size(size: int, max_bytes: int) -> None:
    if size > max_bytes:
        raise InvalidObject(f"it has {size:,} bytes, expected at most {max_bytes:,}")


def check_conditional_writes(store: Store) -> None:
    """Raise SyncError unless ``store`` refuses to create an object twice. The log would fork without that."""
    name = f"probe/{secrets.token_hex(8)}"

    def write_again(call: Callable[[], object]) -> object:
        with contextlib.suppress(OSError):
            return call()
        store.wait(name, 16, 1.1)  # Cloudflare R2 allows one write per second to a key
        return call()

    store.probes += (name,)
    store.put(name, b"first", exclusive=True)
    try:
        was_accepted = write_again(lambda: store.put(name, b"second", exclusive=True))
        if was_accepted or store.get(name, 16) != b"first":
            raise SyncError(f"{store} ignores conditional writes, so it cannot hold a run. {CONDITIONAL_WRITES_FIX}")
    finally:
        while store.probes:
            write_again(lambda: store.delete(store.probes[0]))
            store.probes = store.probes[1:]


class FolderStore(Store):
    """Stores each object as a file, for one writing process. Exclusive writes reach the disk before they become visible."""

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
            with _RENAME_LOCK:  # a hard link would need no lock, but exFAT has none
                if exclusive and file.exists():
                    return False
                system.replace(partial, file)
        finally:
            partial.unlink(missing_ok=True)
        if exclusive:
            system.sync_folder(file.parent)
        return True

    def get(self, name: str, max_bytes: int) -> Buffer | None:
        with self.open(name, max_bytes) or contextlib.nullcontext() as stream:
            return None if stream is None else stream.read()

    def open(self, name: str, max_bytes: int) -> BinaryIO | None:
        try:
            check_size((self.path / name).stat().st_size, max_bytes)
            return system.retrying(lambda: (self.path / name).open("rb"))
        except FileNotFoundError:
            return None

    def list(self, folder: str) -> list[str]:
        try:  # on exFAT, macOS stores attributes in hidden files
            return [entry.name for entry in os.scandir(self.path / folder) if entry.is_file() and entry.name[0] != "."]
        except FileNotFoundError:
            return []

    def delete(self, name: str) -> None:
        try:
            system.retrying(lambda: (self.path / name).unlink(missing_ok=True))
        except PermissionError:
            if not system.is_open_elsewhere(self.path / name):  # a slow download must not fail another request
                raise
