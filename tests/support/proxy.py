"""A TCP proxy on loopback that emulates a slow or faulty link."""

from __future__ import annotations

import contextlib
import math
import queue
import random
import socket
import threading
import time

_FULL = b"HTTP/1.1 507 Insufficient Storage\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class Link:
    """Forwards connections from :attr:`port` to ``to`` until :meth:`close`.

    Args:
        mbit_s, latency_s: Per connection and direction.

    Attributes:
        loss: The probability that a request or a reply is dropped, together with its connection.
        swallows: The number of upcoming replies that are dropped while their connections stay open.
        full_until: Until this monotonic time, HTTP uploads are answered as by a store without space.
    """

    def __init__(self, to: int, mbit_s: float = math.inf, latency_s: float = 0.0, seed: int = 0):
        self.loss, self.swallows, self.full_until = 0.0, 0, 0.0
        self._to, self._byte_s, self._latency_s, self._random = to, 8e-6 / mbit_s, latency_s, random.Random(seed)
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._server.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        _cut(self._server)
        self._server.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=self._server.accept()[:1], daemon=True).start()

    def _serve(self, near: socket.socket) -> None:
        with contextlib.suppress(OSError), near, socket.create_connection(("127.0.0.1", self._to)) as far:
            replies = threading.Thread(target=self._forward, args=(far, near, True), daemon=True)
            replies.start()
            self._forward(near, far, False)
            replies.join()

    def _forward(self, source: socket.socket, target: socket.socket, is_reply: bool) -> None:
        in_flight: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
        delivery = threading.Thread(target=_deliver, args=(in_flight, target), daemon=True)
        delivery.start()
        idle_at, is_silent = 0.0, False
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := source.recv(1 << 16)) and self._random.random() >= self.loss:
                if is_reply and self.swallows > 0 and not is_silent:
                    self.swallows, is_silent = self.swallows - 1, True
                if data.startswith(b"PUT ") and time.monotonic() < self.full_until:
                    source.sendall(_FULL)
                    break
                idle_at = max(idle_at, time.monotonic()) + len(data) * self._byte_s
                if not is_silent:
                    in_flight.put((idle_at + self._latency_s, data))
                _sleep_until(idle_at - 0.05)  # backpressure: queue at most 50 ms
        in_flight.put((0.0, b""))
        delivery.join()
        _cut(target)


def _deliver(in_flight: queue.SimpleQueue[tuple[float, bytes]], target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        for due, data in iter(in_flight.get, (0.0, b"")):
            _sleep_until(due)
            target.sendall(data)


def _sleep_until(due: float) -> None:
    if (seconds := due - time.monotonic()) > 0:
        time.sleep(seconds)


def _cut(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)  # wakes a thread that is reading
