"""An authenticated TCP connection to the coordinator, and the store that it serves.

Handshake: the worker sends :data:`HELLO` and a nonce; the coordinator replies with :data:`HELLO`, a nonce and its proof of
the key; the worker sends its proof. Each message then consists of two lengths, a JSON head, a binary body, and a signature of
the lengths, the head, the sender and a sequence number. Bodies are objects, which are encrypted and authenticated already.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import json
import math
import os
import secrets
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO, cast

import numpy as np

from ..comm.errors import SyncError
from .store import Buffer, InvalidObject, Store

HELLO = b"tsugi-kpool machines 2\n"
#: Timeout of a connection on which nothing moves.
SILENCE_S = 10.0
_NONCE, _PROOF, _SIGNATURE = 32, 32, 16
_LENGTHS = struct.Struct("<IQ")
_MAX_HEAD = 1 << 24


class Refused(SyncError):
    """The coordinator rejected this worker."""


class Connection:
    """One end of a connection, created by :func:`connect` or :func:`accept`.

    Args:
        key: The session key.
        names: The roles of this end and the other, so that a message cannot be reflected to its sender.
    """

    def __init__(self, sock: socket.socket, key: bytes, names: tuple[bytes, bytes]):
        self._socket, self._key, self._names = sock, key, names
        self._sent = self._received = 0  # messages
        self._unread = 0  # bytes of the last received body

    def send(self, head: dict[str, Any], body: Buffer | BinaryIO = b"") -> None:
        is_buffer = isinstance(body, (bytes, bytearray, memoryview))
        text, source = json.dumps(head).encode(), cast(Any, body)
        lengths = _LENGTHS.pack(len(text), size := len(source) if is_buffer else os.fstat(source.fileno()).st_size)
        signature = self._signature(self._names[0], self._sent, [lengths, text])
        self._sent += 1
        for data in (memoryview(lengths + text + signature), memoryview(source if is_buffer else b"")):
            while data:  # unlike with sendall, the timeout applies to each call
                data = data[self._socket.send(data) :]
        if not is_buffer and size and self._socket.sendfile(source, 0, size) != size:
            raise ConnectionError("the file was truncated while it was being sent")

    def receive(self) -> dict[str, Any]:
        """Return the next message's head. Raises OSError on a disconnect, a timeout or a bad signature."""
        lengths = _read(self._socket, _LENGTHS.size)
        head_size, self._unread = _LENGTHS.unpack(lengths)
        if head_size > _MAX_HEAD:
            raise ConnectionError(f"message head of {head_size} bytes exceeds the limit of {_MAX_HEAD}")
        text, signature = _read(self._socket, head_size), _read(self._socket, _SIGNATURE)
        if not hmac.compare_digest(signature, self._signature(self._names[1], self._received, [lengths, text])):
            raise ConnectionError("message has an invalid signature")
        self._received += 1
        return json.loads(bytes(text))

    def body(self, chunk_bytes: float = 1 << 18) -> Iterator[memoryview]:
        """Yield the body of the last received message, which must be read before the next one."""
        while self._unread:
            try:
                chunk = _read(self._socket, int(min(self._unread, chunk_bytes)))
            except OSError:
                self.close()  # the position in the stream is lost
                raise
            self._unread -= len(chunk)
            yield chunk

    def skip_body(self) -> None:
        for _ in self.body():
            pass

    def _signature(self, sender: bytes, number: int, parts: Sequence[Any]) -> bytes:
        digest = hashlib.blake2b(b"%s %d " % (sender, number), key=self._key, digest_size=_SIGNATURE)
        for part in parts:
            digest.update(part)
        return digest.digest()

    def close(self) -> None:
        """Close the socket, which wakes a thread that is receiving."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class RemoteStore(Store):
    """The folder of one run name on a coordinator. Connects on first use, and again after an error."""

    aggregates = True

    def __init__(self, host: str, port: int, key: bytes, run: str, shown: str):
        self._peer, self._run, self._shown = (host, port, key), run, shown
        self._connection: Connection | None = None
        self._lock = threading.Lock()

    def __str__(self) -> str:
        return self._shown

    def put(self, name: str, data: Buffer, exclusive: bool = False) -> bool:
        return self._call({"call": "put", "name": name, "exclusive": exclusive}, data)[0]

    def get(self, name: str, max_bytes: int) -> Buffer | None:
        return self.wait(name, max_bytes, 0.0)

    def wait(self, name: str, max_bytes: int, seconds: float) -> Buffer | None:
        exists, data = self._call({"call": "get", "name": name, "max_bytes": max_bytes, "wait_s": seconds})
        return data if exists else None

    def list(self, folder: str) -> list[str]:
        return self._call({"call": "list", "name": folder})[0]

    def delete(self, name: str) -> None:
        self._call({"call": "delete", "name": name})

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _call(self, request: dict[str, Any], body: Buffer = b"") -> tuple[Any, memoryview]:
        with self._lock:
            try:
                connection = self._connection = self._connection or connect(*self._peer, SILENCE_S)
                connection.send(request | {"run": self._run}, body)
                reply = connection.receive()
                data = next(connection.body(math.inf), memoryview(b""))
            except BaseException:
                self.close()
                raise
        if "error" in reply:
            raise {"invalid": InvalidObject, "transient": OSError}.get(reply["kind"], Refused)(reply["error"])
        return reply["result"], data


def _read(sock: socket.socket, length: int) -> memoryview:
    data = np.empty(length, np.uint8).data
    done = 0
    while done < length:
        count = sock.recv_into(data[done:])
        if not count:
            raise ConnectionError("connection closed by the peer")
        done += count
    return data


def _proof(key: bytes, who: bytes, nonces: bytes) -> bytes:
    return hashlib.blake2b(who + nonces, key=key[:64], digest_size=_PROOF).digest()


def connect(host: str, port: int, key: bytes, seconds: float) -> Connection:
    """Connect with a timeout of ``seconds``. Raises :class:`Refused` for a wrong key or version, and otherwise OSError."""
    sock = socket.create_connection((host, port), timeout=seconds)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        own = secrets.token_bytes(_NONCE)
        sock.sendall(HELLO + own)
        if bytes(_read(sock, len(HELLO))) != HELLO:
            raise Refused(
                f"the coordinator at {host}:{port} uses a different protocol: install the same version on all hosts"
            )
        nonces = own + bytes(_read(sock, _NONCE))
        if not hmac.compare_digest(_read(sock, _PROOF), _proof(key, b"coordinator", nonces)):
            raise Refused(f"the coordinator at {host}:{port} uses a different key")
        sock.sendall(_proof(key, b"worker", nonces))
        return Connection(sock, _proof(key, b"session", nonces), (b"worker", b"coordinator"))
    except BaseException:
        sock.close()
        raise


def accept(sock: socket.socket, key: bytes, seconds: float) -> Connection:
    """Run the coordinator's side of the handshake. On OSError, the caller closes the socket."""
    sock.settimeout(seconds)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if bytes(_read(sock, len(HELLO))) != HELLO:
        sock.sendall(HELLO)  # lets a client of another version report the mismatch
        raise ConnectionError("handshake failed: unsupported client protocol")
    nonces = bytes(_read(sock, _NONCE)) + (own := secrets.token_bytes(_NONCE))
    sock.sendall(HELLO + own + _proof(key, b"coordinator", nonces))
    if not hmac.compare_digest(_read(sock, _PROOF), _proof(key, b"worker", nonces)):
        raise ConnectionError("handshake failed: wrong key")
    return Connection(sock, _proof(key, b"session", nonces), (b"coordinator", b"worker"))
