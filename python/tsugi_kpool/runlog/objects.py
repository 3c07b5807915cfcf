"""Encrypted objects in a store, with retries.

An object is ``MAGIC``, a format byte, a 16-byte salt, the AES-256-GCM ciphertext and its tag. Each object has its own key,
derived by HKDF-SHA256 from the run's key and the salt. Its name is authenticated too, so an object cannot be moved. The
plaintext is the length of the head (uint32, little-endian), the head as zlib-compressed JSON, and the data of the parts that
the head lists as ``[fragment, encoding, bytes, start, stop, factor]``.
"""

import json
import math
import os
import struct
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

import torch
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ..comm.errors import SyncError
from .clock import Clock
from .codec import Part
from .store import Buffer, InvalidObject, Store

MAGIC, FORMAT = b"tsugi-run", 1
MAX_HEAD_BYTES = 1 << 22
#: Shorter outages are not reported.
UNREACHABLE_S = 3.0
_RETRY_S = 0.05, 2.0  # first and longest delay
_SALT, _TAG = 16, 16
_PREFIX = len(MAGIC) + 1 + _SALT
_CHUNK = 1 << 18  # bytes that are encrypted at a time

Head = dict[str, Any]
T = TypeVar("T")


class Contents(NamedTuple):
    head: Head
    parts: Sequence[Part] = ()


class Closed(Exception):
    """Ends a background thread that was using a closed store."""


def seal(key: bytes, name: str, contents: Contents) -> Iterator[bytes]:
    """Yield an encrypted object in chunks."""
    listed = [[part.fragment, part.encoding, len(part.data), *part[3:]] for part in contents.parts]
    head = zlib.compress(json.dumps(contents.head | {"parts": listed}, separators=(",", ":")).encode())
    prefix = MAGIC + bytes([FORMAT]) + os.urandom(_SALT)
    encryptor = _cipher(key, prefix).encryptor()
    encryptor.authenticate_additional_data(prefix + name.encode())
    yield prefix + encryptor.update(struct.pack("<I", len(head)) + head)
    for part in contents.parts:
        yield from map(encryptor.update, _split(part.data.numpy().data))
    yield encryptor.finalize() + encryptor.tag


def unseal(key: bytes, name: str, data: Buffer) -> Contents:
    sealed = memoryview(data)
    prefix = bytes(sealed[:_PREFIX])
    if len(sealed) < _PREFIX + _TAG or not prefix.startswith(MAGIC):
        raise InvalidObject(f"its {len(sealed):,} bytes are not an object of tsugi-kpool")
    if (stored := prefix[len(MAGIC)]) > FORMAT:  # not damage: to skip it would drop another worker's training
        raise SyncError(f"object {name} has format {stored}, and this version reads {FORMAT}. Upgrade tsugi-kpool")
    plain = torch.empty(len(sealed) - _PREFIX, dtype=torch.uint8)
    decryptor = _cipher(key, prefix).decryptor()
    decryptor.authenticate_additional_data(prefix + name.encode())
    rest = text = plain.numpy().data
    for chunk in _split(sealed[_PREFIX:-_TAG]):
        rest = rest[decryptor.update_into(chunk, rest) :]
    try:
        decryptor.finalize_with_tag(bytes(sealed[-_TAG:]))
    except InvalidTag:
        raise InvalidObject("it is truncated or modified, or was written with a different key") from None
    start = 4 + struct.unpack_from("<I", text)[0]
    head, parts = json.loads(zlib.decompress(text[4:start])), []
    for fragment, encoding, size, *more in head.pop("parts"):
        parts.append(Part(fragment, encoding, plain[start : start + size], *more))
        start += size
    return Contents(head, parts)


def _cipher(key: bytes, prefix: bytes) -> Cipher[modes.GCM]:
    derived = HKDF(hashes.SHA256(), length=32, salt=prefix[-_SALT:], info=MAGIC).derive(key)
    return Cipher(algorithms.AES(derived), modes.GCM(bytes(12)))  # a key is used only once


def _split(data: memoryview) -> Iterator[memoryview]:
    return (data[start : start + _CHUNK] for start in range(0, len(data), _CHUNK))


def _prepare_torch_for_threads() -> None:
    """After a fork, the first new thread that uses torch rebuilds its thread pool, and two at once would fail."""
    thread = threading.Thread(target=torch.get_num_threads)
    thread.start()
    thread.join()


class Objects:
    """Reads and writes encrypted objects. Calls block through an outage until they succeed or :meth:`close` is called.

    Args:
        warn: Receives a line about each invalid object and each outage.
        retries: If False, a failed call raises SyncError at once.
    """

    def __init__(self, store: Store, key: bytes, clock: Clock, warn: Callable[[str], None], retries: bool = True):
        self.store, self.clock, self.warn = store, clock, warn
        self._key, self._retries = key, retries
        self.is_closed = False
        #: The error of the current outage, once it has lasted ``UNREACHABLE_S``.
        self.outage: str | None = None
        _prepare_torch_for_threads()

    def without_retries(self) -> "Objects":
        return Objects(self.store, self._key, self.clock, self.warn, retries=False)

    def write(self, name: str, contents: Contents, exclusive: bool = False) -> bool:
        """False means that an exclusive object exists, which may be this call's own, if a reply was lost."""
        return self.retry(lambda: self.store.put_chunks(name, seal(self._key, name, contents), exclusive))

    def read(self, name: str, max_bytes: float = math.inf, wait_s: float = 0.0) -> Contents | None:
        """Return an object whose parts have at most ``max_bytes``, or None. Raises InvalidObject with its name."""
        limit = int(min(max_bytes + MAX_HEAD_BYTES, 1 << 40))
        try:
            data = (
                self.retry(self.store.wait, name, limit, wait_s) if wait_s else self.retry(self.store.get, name, limit)
            )
            return None if data is None else unseal(self._key, name, data)
        except InvalidObject as error:
            raise InvalidObject(f"object {name} at {self.store} is invalid: {error}") from None

    def list(self, folder: str) -> list[str]:
        return self.retry(self.store.list, folder)

    def delete(self, names: Sequence[str]) -> None:
        for _ in self.map(lambda name: self.retry(self.store.delete, name), names):
            pass

    def map(self, function: Callable[[str], T], names: Sequence[str]) -> Iterator[T]:
        """Call ``function`` on as many names at a time as suits the store."""
        count = min(self.store.concurrency, len(names))
        if count <= 1:
            yield from map(function, names)
            return
        with ThreadPoolExecutor(count) as pool:
            for start in range(0, len(names), count):  # in batches, to bound the memory of the results
                yield from pool.map(function, names[start : start + count])

    def retry(self, call: Callable[..., T], *arguments: Any) -> T:
        started, delay = self.clock.now(), _RETRY_S[0]
        while not self.is_closed:
            try:
                result = call(*arguments)
            except OSError as error:
                if not self._retries:
                    raise SyncError(f"{self.store} is unavailable: {error}") from error
                if self.outage is None and not self.is_closed and self.clock.now() - started > UNREACHABLE_S:
                    self.warn(f"{self.store} is unreachable or failing ({error}); retrying")
                    self.outage = str(error)
                    self.clock.notify()
                self.clock.wait(lambda: self.is_closed, delay)
                delay = min(2 * delay, _RETRY_S[1])
            else:
                if self.outage is not None and delay > _RETRY_S[0]:
                    self.warn(f"reconnected to {self.store}")
                    self.outage = None
                return result
        raise Closed

    def close(self) -> None:
        self.is_closed = True
        self.clock.notify()
        self.store.close()
