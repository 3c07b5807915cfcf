"""Failure detection over a TCP connection between every pair of ranks.

The connections are idle during normal training, and a background thread monitors them. A rank that leaves sends its
reason; a killed rank is detected by its broken connections. The first failure is forwarded, so that all ranks report
the root cause. Gradient correctness does not depend on this module, and every wait has a timeout.
"""

import contextlib
import hmac
import json
import os
import selectors
import socket
import threading
import time
import weakref
from collections.abc import Iterator
from dataclasses import astuple, dataclass, field
from typing import Any

KILLED = "was killed or crashed (connection lost)"
_MAX_MESSAGE_BYTES = 1 << 16
_EXIT_TIMEOUT_S = 1.0


@dataclass(frozen=True)
class Failure:
    """A rank's failure. ``reason`` completes "rank N ...". ``silent`` means that the rank did not report it itself."""

    rank: int
    reason: str
    silent: bool = False

    def __str__(self) -> str:
        return f"rank {self.rank} {self.reason}"


@dataclass(frozen=True)
class Departure:
    """A rank's exit, with its counts of started and completed collectives. None after ``launched`` can complete."""

    why: Failure
    launched: int
    finished: int
    noticed: float = field(default_factory=time.monotonic, compare=False)


def reason_of(error: BaseException | None) -> str:
    """Describe why a rank exits, as a phrase that completes "rank N ..."."""
    if error is None:
        return "exited without closing its pool"
    if isinstance(error, KeyboardInterrupt):
        return "was interrupted (Ctrl-C)"
    if isinstance(error, SystemExit):
        return f"called sys.exit({'' if error.code is None else repr(error.code)[:200]})"
    return f"left: {type(error).__name__}: {error}".removesuffix(": ")[:400]


@dataclass(frozen=True)
class PingReply:
    """A reply to a ping: the number of collectives started, and a description of the last one."""

    launched: int
    doing: str


class PeerMonitor:
    """One rank's liveness connections (``sockets``, by peer) and its view of the peers. All ranks are global."""

    def __init__(self, rank: int, sockets: dict[int, socket.socket]):
        self.rank = rank
        self.departures: dict[int, Departure] = {}
        self.first: Failure | None = None  # first known failure
        self.closing: dict[int, Departure] = {}  # rank -> its progress when it began to close
        self.launched = self.finished = 0  # this rank's collectives
        self.doing = ""  # description of the last collective
        self.old_error = 0  # id of the last uncaught exception before that collective started
        self._sockets = dict(sockets)
        self._unread = {r: b"" for r in sockets}
        self._answers: dict[int, PingReply] = {}  # replies to the last ping
        self._acked: set[int] = set()  # ranks that acknowledged this rank's exit
        self._changed = threading.Condition()
        self._ended = self._exit_announced = False
        self._selector = selectors.DefaultSelector()
        self._wake, self._woken = socket.socketpair()
        self._selector.register(self._woken, selectors.EVENT_READ, None)
        for r, s in self._sockets.items():
            s.settimeout(_EXIT_TIMEOUT_S)  # for sends; reads follow the selector and do not block
            self._selector.register(s, selectors.EVENT_READ, r)
        _open_lines.add(self)
        self._thread = threading.Thread(target=self._listen, name="tsugi_kpool lines", daemon=True)
        self._thread.start()

    def ping(self, seconds: float) -> tuple[dict[int, PingReply], tuple[int, ...]]:
        """Ping all ranks. Return the replies received in time, and the ranks that neither replied nor left."""
        with self._changed:
            self._answers.clear()
        self._send_all({"ask": None})
        with self._changed:
            self._changed.wait_for(lambda: not self._unresponsive(), seconds)
            return dict(self._answers), tuple(sorted(self._unresponsive()))

    def _unresponsive(self) -> set[int]:
        return set(self._sockets) - set(self._answers) - set(self.departures)

    def announce_close(self, reason: str) -> None:
        """Announce that this rank's next collectives belong to ``close()``."""
        self.closing[self.rank] = Departure(Failure(self.rank, reason), self.launched, self.launched)
        self._send_all({"closing": reason[:1000], "launched": self.launched})

    def announce_exit(self, reason: str, orderly: bool = False) -> None:
        """Announce this rank's exit. Only the first call has an effect, since it carries the root cause.

        ``orderly`` means that all its collectives completed, so the exit is a failure only once a peer needs this rank.
        """
        if self._exit_announced:
            return
        self._exit_announced = True
        first = self.first
        if first is None and not orderly:
            first = Failure(self.rank, reason[:1000])
        progress = {"launched": self.launched, "finished": self.finished}
        self._send_all({"left": reason[:1000], **progress, "first": None if first is None else astuple(first)})

    def record_failure(self, failure: Failure) -> None:
        """Record a failure, unless an earlier one is known."""
        with self._changed:
            self.first = self.first or failure

    def close(self, reason: str, orderly: bool = False) -> None:
        """Announce the exit, wait briefly for acknowledgments, and stop the thread."""
        if self._ended:
            return
        try:
            self.announce_exit(reason, orderly)
            if threading.current_thread() is not self._thread:  # the garbage collector may run in any thread
                with self._changed:
                    self._changed.wait_for(self._all_acked, _EXIT_TIMEOUT_S)
        finally:
            self._ended = True
            with contextlib.suppress(OSError):
                self._wake.send(b"x")
            if threading.current_thread() is not self._thread:
                self._thread.join(_EXIT_TIMEOUT_S)

    def _all_acked(self) -> bool:
        return not set(self._sockets) - self._acked - set(self.departures)

    def _send_all(self, message: dict) -> None:
        for r in list(self._sockets):
            self._send(r, message)

    def _send(self, rank: int, message: dict) -> None:
        with contextlib.suppress(OSError, KeyError):  # the reader thread handles broken connections
            self._sockets[rank].sendall(json.dumps(message).encode() + b"\n")

    def _listen(self) -> None:
        try:
            while not self._ended:
                for key, _ in self._selector.select():
                    if key.data is not None:
                        self._read(key.data)
        finally:
            for s in (*self._sockets.values(), self._wake, self._woken):
                s.close()
            self._selector.close()

    def _read(self, rank: int) -> None:
        try:
            data = self._sockets[rank].recv(_MAX_MESSAGE_BYTES)
        except TimeoutError:
            return
        except OSError:
            data = b""
        if not data:
            return self._on_disconnect(rank)
        *messages, self._unread[rank] = (self._unread[rank] + data).split(b"\n")
        for message in messages:
            try:
                self._handle_message(rank, json.loads(message))
            except (ValueError, TypeError, KeyError, AttributeError):
                return self._on_disconnect(rank)  # malformed message
        if len(self._unread[rank]) > _MAX_MESSAGE_BYTES:
            self._on_disconnect(rank)

    def _on_disconnect(self, rank: int) -> None:
        self._selector.unregister(self._sockets[rank])
        with self._changed:
            if rank not in self.departures:
                why = Failure(rank, KILLED, silent=True)
                self.departures[rank] = Departure(why, launched=1 << 62, finished=-1)  # its progress is unknown
                self.first = self.first or why
            self._changed.notify_all()

    def _handle_message(self, rank: int, message: Any) -> None:
        if not isinstance(message, dict):
            raise TypeError(f"message is {message!r:.40}, expected a JSON object")
        if "ask" in message:
            self._send(rank, {"here": self.launched, "doing": self.doing})
        with self._changed:
            if "here" in message:
                self._answers[rank] = PingReply(int(message["here"]), str(message["doing"]))
            if "closing" in message:
                launched = int(message["launched"])
                self.closing[rank] = Departure(Failure(rank, str(message["closing"])), launched, launched)
            if "noted" in message:
                self._acked.add(rank)
            if "left" in message:
                why = Failure(rank, str(message["left"]))
                self.departures[rank] = Departure(why, int(message["launched"]), int(message["finished"]))
                if message["first"] is not None:
                    culprit, reason, silent = message["first"]
                    self.first = self.first or Failure(int(culprit), str(reason), bool(silent))
            self._changed.notify_all()
        if "left" in message:
            self._send(rank, {"noted": None})


_open_lines: weakref.WeakSet[PeerMonitor] = weakref.WeakSet()


def _close_in_child() -> None:
    """Close inherited sockets in a forked child; otherwise they would hide the parent's death from its peers."""
    for lines in list(_open_lines):
        lines._ended = lines._exit_announced = True
        lines._selector.close()
        for s in (*lines._sockets.values(), lines._wake, lines._woken):
            with contextlib.suppress(OSError):
                s.close()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_close_in_child)


def listen(host: str) -> socket.socket:
    """Return a listening socket on a free port of ``host``."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, 0), family=family, backlog=128)


def connect_all(
    rank: int, addresses: dict[int, tuple[str, int]], server: socket.socket, tokens: dict[int, str], seconds: float
) -> tuple[dict[int, socket.socket], tuple[int, ...]]:
    """Connect to lower ranks and accept higher ones. Return rank -> socket, and the unreachable ranks.

    Clients authenticate with the server's entry in ``tokens``, which were shared through the job's store. Both ends
    treat a connection as established once the server has acknowledged it.
    """
    found: dict[int, socket.socket] = {}
    outgoing: dict[int, socket.socket] = {}
    deadline = time.monotonic() + seconds
    try:
        for other in sorted(r for r in addresses if r < rank):
            left = max(deadline - time.monotonic(), 0.1)
            with contextlib.suppress(OSError):
                line = outgoing[other] = socket.create_connection(addresses[other], timeout=left)
                line.sendall(f"{tokens[other]} {rank}\n".encode())
        found.update(_accept_peers(server, tokens[rank], deadline, {r for r in addresses if r > rank}))
        for other, line in outgoing.items():
            # Wait longer than the server, so that it never acknowledges an abandoned connection.
            line.settimeout(max(deadline - time.monotonic(), 0.0) + _ACK_GRACE_S)
            with contextlib.suppress(OSError):
                if line.recv(1) == _ACK:
                    found[other] = line
    except BaseException:
        for line in (*found.values(), *outgoing.values()):
            line.close()
        raise
    finally:
        server.close()
    for other, line in outgoing.items():
        if other not in found:
            line.close()
    for line in found.values():
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return found, tuple(sorted(set(addresses) - {rank} - set(found)))


_ACK = b"+"
#: How much longer a client waits for the acknowledgment than the server accepts connections.
_ACK_GRACE_S = 1.0
#: Timeout per handshake, and the maximum number of pending handshakes.
_HANDSHAKE_TIMEOUT_S, _MAX_HANDSHAKES = 2.0, 256


def _accept_peers(
    server: socket.socket, token: str, deadline: float, wanted: set[int]
) -> Iterator[tuple[int, socket.socket]]:
    """Yield the ``wanted`` ranks as they connect, until the deadline. A silent client does not block the others."""
    wanted, pending = set(wanted), dict[socket.socket, float]()  # socket -> handshake deadline
    server.setblocking(False)
    try:
        while wanted and time.monotonic() < deadline:
            with contextlib.suppress(OSError):  # no more pending connections
                while True:
                    line, _ = server.accept()
                    line.setblocking(False)
                    pending[line] = time.monotonic() + _HANDSHAKE_TIMEOUT_S
            for line, until in list(pending.items()):
                handshake = _read_handshake(line)
                rank = -1 if handshake is None else _rank_of(handshake, token)
                if handshake is None and time.monotonic() < until and len(pending) <= _MAX_HANDSHAKES:
                    continue
                del pending[line]
                if rank in wanted and _send_ack(line):
                    wanted.discard(rank)
                    yield rank, line
                else:
                    line.close()
            time.sleep(0.005)
    finally:
        for line in pending:
            line.close()


def _read_handshake(line: socket.socket) -> bytes | None:
    """Read the client's handshake line, which may be malformed. Return None while it is incomplete."""
    try:
        part = line.recv(200, socket.MSG_PEEK)  # leave later messages for the reader thread
        end = part.find(b"\n") + 1
        return None if 0 < len(part) < 200 and not end else line.recv(end or len(part))
    except BlockingIOError:
        return None
    except OSError:
        return b""


def _send_ack(line: socket.socket) -> bool:
    line.settimeout(_HANDSHAKE_TIMEOUT_S)
    try:
        line.sendall(_ACK)
    except OSError:
        return False
    return True


def _rank_of(handshake: bytes, token: str) -> int:
    """Return the rank in a handshake, or -1 if the handshake or its token is invalid."""
    word, _, number = handshake.partition(b"\n")[0].partition(b" ")
    return int(number) if hmac.compare_digest(word, token.encode()) and number.isdigit() else -1
