"""Failure detection over a TCP connection between every pair of ranks.

The connections are idle during normal training, and a background thread monitors them. A rank that leaves sends its
reason; a killed rank is detected by its broken connections. The first failure is forwarded, so that all ranks report
the root cause. Gradient correctness does not depend on this module, and every wait has a timeout.
"""

import contextlib
import hmac
import json
import math
import os
import selectors
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import astuple, dataclass, field
from typing import Any, NamedTuple

KILLED = "was killed or crashed (connection lost)"
_MAX_MESSAGE_BYTES = 1 << 16
_EXIT_TIMEOUT_S = 1.0
#: A rank that needs longer than this to reply was not running.
_REPLY_S = 1.0

#: Collectives are numbered within their lane. All ranks start those of one lane in the same order. The background
#: lane has the syncs of overlapped local SGD, which each rank starts at a different point of its program.
FOREGROUND, BACKGROUND = 0, 1
Counts = tuple[int, ...]  # of collectives, by lane


class Position(NamedTuple):
    """The place of a collective in its lane, starting at 1."""

    number: int
    lane: int = FOREGROUND

    def is_after(self, counts: Counts) -> bool:
        return self.number > counts[self.lane]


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
    launched: Counts
    finished: Counts
    steps: int = 0  # of local SGD that it had completed, unless an error is the reason
    noticed: float = field(default_factory=time.monotonic, compare=False)


@dataclass(frozen=True)
class Closing:
    """A rank that is in ``close()``. It starts no more collectives in the foreground, but still answers syncs."""

    why: Failure
    launched: Counts
    #: The step in which it failed, if an error is the reason.
    failed_step: int | None = None
    #: Whether it has nothing to send, and so starts a sync only if another rank does.
    is_idle: bool = False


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

    launched: Counts
    doing: str


class PeerMonitor:
    """One rank's liveness connections (``sockets``, by peer) and its view of the peers. All ranks are global."""

    def __init__(self, rank: int, sockets: dict[int, socket.socket]):
        self.rank = rank
        self.departures: dict[int, Departure] = {}
        self.first: Failure | None = None  # first known failure
        self.closing: dict[int, Closing] = {}
        self.launched, self.finished = [0, 0], [0, 0]  # this rank's collectives, by lane
        self.steps = 0  # of local SGD that this rank has completed
        self.doing = ""  # description of the last collective
        self.old_error = 0  # id of the last uncaught exception before that collective started
        #: Is called in the reader thread with the sender and the values of each :meth:`send_message`.
        self.on_message: Callable[[int, list[int]], None] | None = None
        self._sockets = dict(sockets)
        self._unread = {r: b"" for r in sockets}
        self._answers: dict[int, PingReply] = {}  # replies to the last ping
        self._watchers: dict[int, Position] = {}  # rank -> the collective whose start it wants to be told of
        self._watched, self._watched_at = Position(0), 0.0  # the collective that this rank waits for
        self._joined_at: dict[int, float] = {}  # rank -> when it started that one: -inf if in time, inf if not yet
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

    @property
    def peers(self) -> set[int]:
        """The ranks to which a connection was opened."""
        return set(self._sockets)

    def send_message(self, values: list[int]) -> None:
        self._send_all({"message": values})

    def launch(self, position: Position, what: str) -> None:
        """Count a collective of this rank, and tell the ranks that wait for it."""
        with self._changed:
            self.launched[position.lane] = position.number
            self.doing = what
            waiting = [rank for rank, watched in self._watchers.items() if watched == position]
        for rank in waiting:
            self._send(rank, {"joined": position, "late": True})

    def watch(self, position: Position) -> None:
        """Ask all ranks to report when they start this collective, for :meth:`last_to_join`."""
        with self._changed:
            self._watched, self._watched_at, self._joined_at = position, time.monotonic(), {}
        self._send_all({"watch": position})

    def last_to_join(self) -> tuple[int, float] | None:
        """Return the rank that started the watched collective last and the time of that, unless all were in time."""
        with self._changed:
            now = time.monotonic()
            unanswered = now if now - self._watched_at > _REPLY_S else -math.inf
            times = {rank: self._joined_at.get(rank, unanswered) for rank in self._sockets}
        last = max(times, key=times.__getitem__, default=None)
        return None if last is None or times[last] == -math.inf else (last, min(times[last], now))

    def announce_close(self, reason: str, failed_step: int | None = None, is_idle: bool = False) -> None:
        """Announce that this rank's next collectives belong to ``close()``. See :class:`Closing`."""
        self.closing[self.rank] = Closing(Failure(self.rank, reason), tuple(self.launched), failed_step, is_idle)
        self._send_all({"closing": reason[:1000], "launched": self.launched, "step": failed_step, "idle": is_idle})

    def has_active_peers(self) -> bool:
        """Return whether another rank may still start a sync by itself."""
        own = self.launched[BACKGROUND]
        idle = {rank for rank, each in self.closing.copy().items() if each.is_idle and each.launched[BACKGROUND] == own}
        return bool(set(self._sockets) - idle - set(self.departures))

    def announce_exit(self, reason: str, orderly: bool = False, has_failed: bool = True) -> None:
        """Announce this rank's exit. Only the first call has an effect, since it carries the root cause.

        ``orderly`` means that all its collectives completed, so the exit is a failure only once a peer needs this rank.
        """
        if self._exit_announced:
            return
        self._exit_announced = True
        first = self.first
        if first is None and not orderly:
            first = Failure(self.rank, reason[:1000])
        progress = {"launched": self.launched, "finished": self.finished, "steps": 0 if has_failed else self.steps}
        self._send_all({"left": reason[:1000], **progress, "first": None if first is None else astuple(first)})

    def record_failure(self, failure: Failure) -> None:
        """Record a failure, unless an earlier one is known."""
        with self._changed:
            self.first = self.first or failure

    def close(self, reason: str, orderly: bool = False, has_failed: bool = True) -> None:
        """Announce the exit, wait briefly for acknowledgments, and stop the thread."""
        if self._ended:
            return
        try:
            self.announce_exit(reason, orderly, has_failed)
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
            except (ValueError, TypeError, LookupError, AttributeError):
                return self._on_disconnect(rank)  # malformed message
        if len(self._unread[rank]) > _MAX_MESSAGE_BYTES:
            self._on_disconnect(rank)

    def _on_disconnect(self, rank: int) -> None:
        self._selector.unregister(self._sockets[rank])
        with self._changed:
            if rank not in self.departures:
                why = Failure(rank, KILLED, silent=True)
                self.departures[rank] = Departure(why, (1 << 62, 1 << 62), (-1, -1))  # its progress is unknown
                self.first = self.first or why
            self._changed.notify_all()

    def _handle_message(self, rank: int, message: Any) -> None:
        if not isinstance(message, dict):
            raise TypeError(f"message is {message!r:.40}, expected a JSON object")
        self._handle_request(rank, message)
        with self._changed:
            if "here" in message:
                self._answers[rank] = PingReply(_pair(message["here"]), str(message["doing"]))
            if "closing" in message:
                why = Failure(rank, str(message["closing"]))
                step = None if message["step"] is None else int(message["step"])
                self.closing[rank] = Closing(why, _pair(message["launched"]), step, bool(message["idle"]))
            if "noted" in message:
                self._acked.add(rank)
            if "left" in message:
                why = Failure(rank, str(message["left"]))
                counts = _pair(message["launched"]), _pair(message["finished"])
                self.departures[rank] = Departure(why, *counts, int(message["steps"]))
                if message["first"] is not None:
                    culprit, reason, silent = message["first"]
                    self.first = self.first or Failure(int(culprit), str(reason), bool(silent))
            self._changed.notify_all()
        if "left" in message:
            self._send(rank, {"noted": None})

    def _handle_request(self, rank: int, message: dict[str, Any]) -> None:
        if "ask" in message:
            self._send(rank, {"here": self.launched, "doing": self.doing})
        if "message" in message and self.on_message is not None:
            self.on_message(rank, [int(value) for value in message["message"]])
        if "watch" in message:
            self._answer_watcher(rank, Position(*_pair(message["watch"])))
        if "joined" in message:
            self._note_join(rank, Position(*_pair(message["joined"])), message["late"])

    def _answer_watcher(self, rank: int, position: Position) -> None:
        """Reply with ``late`` False if this rank has started the collective, and with None if it has not yet."""
        with self._changed:
            self._watchers[rank] = position
            self._send(rank, {"joined": position, "late": None if position.is_after(tuple(self.launched)) else False})

    def _note_join(self, rank: int, position: Position, is_late: bool | None) -> None:
        with self._changed:
            now = time.monotonic()
            if position != self._watched:
                return
            if is_late is None:
                self._joined_at[rank] = math.inf
            elif is_late or now - self._watched_at > _REPLY_S:
                self._joined_at[rank] = now
            else:
                self._joined_at[rank] = -math.inf


def _pair(values: list[int]) -> tuple[int, int]:
    first, second = values
    return int(first), int(second)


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
