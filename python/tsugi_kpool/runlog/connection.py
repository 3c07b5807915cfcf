"""An authenticated TCP connection to the coordinator, and the store that it serves.

Handshake: the worker sends :data:`HELLO` and a nonce; the coordinator replies with :data:`HELLO`, a nonce and its proof of
the key; the worker sends its proof. Each message then consists of two lengths, a JSON head, a binary body, and a signature of
the lengths, the head, the sender and a sequence number. Bodies are objects, which are encrypted and authenticated already.
"""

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
import time
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

import numpy as np

from ..comm.errors import SyncError
from .store import Buffer, InvalidObject, Store

HELLO = b"tsugi-kpool machines 2\n"
#: Timeout of a connection on which nothing moves.
SILENCE_S = 10.0
_NONCE, _PROOF, _SIGNATURE = 32, 32, 16
_LENGTHS = struct.Struct("<IQ")
_MAX_HEAD = 1 << 24
#: Socket buffers and tunnels may accept this many bytes of an upload long before the coordinator receives them.
_BUFFERED = 8_000_000


class Connection:
    """One end of a connection, which must call :meth:`greet` or :meth:`accept` first."""

    def __init__(self, sock: socket.socket):
        self.socket, self._key = sock, b""
        #: Receives the size of each read and write, except when a file is sent.
        self.on_transfer: Callable[[int], None] = lambda size: None
        self._names = b"worker", b"coordinator"  # this end and the other, so that a message cannot be reflected
        self._sent = self._received = 0  # messages
        self._unread = 0  # bytes of the last received body

    def greet(self, key: bytes, peer: str) -> None:
        """Run the worker's side of the handshake. Raises SyncError for a wrong key or version, and otherwise OSError."""
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(HELLO + (own := secrets.token_bytes(_NONCE)))
        if self._read(len(HELLO)) != HELLO:
            raise SyncError(f"{peer} uses a different protocol: install the same version on all hosts")
        nonces = own + self._read(_NONCE)
        if not hmac.compare_digest(self._read(_PROOF), _proof(key, b"coordinator", nonces)):
            raise SyncError(f"{peer} uses a different key")
        self.socket.sendall(_proof(key, b"worker", nonces))
        self._key = _proof(key, b"session", nonces)

    def accept(self, key: bytes, seconds: float) -> None:
        """Run the coordinator's side of the handshake within ``seconds`` in total, or raise OSError."""
        deadline, on_transfer = time.monotonic() + seconds, self.on_transfer
        self.on_transfer = lambda size: self.socket.settimeout(max(deadline - time.monotonic(), 1e-3))
        self.socket.settimeout(seconds)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._read(len(HELLO)) != HELLO:
            self.socket.sendall(HELLO)  # lets a client of another version report the mismatch
            raise ConnectionError("handshake failed: unsupported client protocol")
        nonces = bytes(self._read(_NONCE)) + (own := secrets.token_bytes(_NONCE))
        self.socket.sendall(HELLO + own + _proof(key, b"coordinator", nonces))
        if not hmac.compare_digest(self._read(_PROOF), _proof(key, b"worker", nonces)):
            raise ConnectionError("handshake failed: wrong key")
        self._key, self._names, self.on_transfer = _proof(key, b"session", nonces), self._names[::-1], on_transfer

    def send(self, head: dict[str, Any], body: Buffer | BinaryIO = b"") -> None:
        text = json.dumps(head).encode()
        size = len(body) if isinstance(body, Buffer) else os.fstat(body.fileno()).st_size
        signed = _LENGTHS.pack(len(text), size) + text
        signature = self._signature(self._names[0], self._sent, signed)
        self._sent += 1
        for data in (memoryview(signed + signature), memoryview(body if isinstance(body, Buffer) else b"")):
            while data:  # unlike with sendall, the timeout applies to each call
                self.on_transfer(count := self.socket.send(data))
                data = data[count:]
        if not isinstance(body, Buffer) and size and self.socket.sendfile(body, 0, size) != size:
            raise ConnectionError("the file was truncated while it was being sent")

    def receive(self) -> dict[str, Any]:
        """Return the next message's head. Raises OSError on a disconnect, a timeout or a bad signature."""
        lengths = bytes(self._read(_LENGTHS.size))
        head_size, self._unread = _LENGTHS.unpack(lengths)
        if head_size > _MAX_HEAD:
            raise ConnectionError(f"message head of {head_size} bytes exceeds the limit of {_MAX_HEAD}")
        text, signature = bytes(self._read(head_size)), self._read(_SIGNATURE)
        if not hmac.compare_digest(signature, self._signature(self._names[1], self._received, lengths + text)):
            raise ConnectionError("message has an invalid signature")
        self._received += 1
        return json.loads(text)

    def body(self, chunk_bytes: float = 1 << 18) -> Iterator[memoryview]:
        """Yield the body of the last received message, which must be read before the next one."""
        while self._unread:
            try:
                chunk = self._read(int(min(self._unread, chunk_bytes)))
            except OSError:
                self.close()  # the position in the stream is lost
                raise
            self._unread -= len(chunk)
            yield chunk

    def skip_body(self) -> None:
        for _ in self.body():
            pass

    def _read(self, length: int) -> memoryview:
        rest = data = np.empty(length, np.uint8).data
        while rest:
            if not (count := self.socket.recv_into(rest)):
                raise ConnectionError("connection closed by the peer")
            self.on_transfer(count)
            rest = rest[count:]
        return data

    def _signature(self, sender: bytes, number: int, data: bytes) -> bytes:
        return hashlib.blake2b(b"%s %d " % (sender, number) + data, key=self._key, digest_size=_SIGNATURE).digest()

    def close(self) -> None:
        """Close the socket, which wakes a thread that is receiving."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()


class RemoteStore(Store):
    """The folder of one run name on a coordinator. Connects on first use, and again after an error."""

    aggregates = True

    def __init__(self, host: str, port: int, key: bytes, run: str, shown: str):
        self._peer, self._key, self._run, self._shown = (host, port), key, run, shown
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
                if (connection := self._connection) is None:
                    connection = self._connection = Connection(socket.create_connection(self._peer, SILENCE_S))
                    connection.greet(self._key, self._shown)
                    connection.on_transfer = self._count
                with self._upload(min(len(body), _BUFFERED), SILENCE_S) as seconds:
                    connection.socket.settimeout(seconds)
                    connection.send(request | {"run": self._run}, body)
                    reply = connection.receive()
                data = next(connection.body(math.inf), memoryview(b""))
            except BaseException:
                self.close()
                raise
        if "error" in reply:
            raise {"invalid": InvalidObject, "transient": OSError}.get(reply["kind"], SyncError)(reply["error"])
        return reply["result"], data


def _proof(key: bytes, who: bytes, nonces: bytes) -> bytes:
    return hashlib.blake2b(who + nonces, key=key[:64], digest_size=_PROOF).digest()
