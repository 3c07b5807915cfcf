"""Collectives on private process groups, with timeouts and errors that name the failed rank."""

import collections
import ctypes
import functools
import json
import math
import os
import pickle
import secrets
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing import util
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from ..util.warn import warn_user
from .errors import SyncError
from .interfaces import is_loopback, reachable_from, reachable_gloo
from .liveness import FOREGROUND, Failure, PeerMonitor, Position, connect_all, listen, reason_of
from .rendezvous import ENDED, Rendezvous, RendezvousError, in_background, own_address, restarts, wait_until
from .waiting import WaitNotice

_PING_TIMEOUT_S = 2.0
_CONNECT_TIMEOUT_S = 30.0
# Largest timeout that torch and threading accept.
_MAX_TIMEOUT_S = 1e8
# A collective may still complete after a participant exits, because its last bytes are in transit.
_GRACE_S = 1.0
# Waits return to Python at this interval to handle Ctrl-C and departed ranks.
_WAIT_INTERVAL = timedelta(milliseconds=20)
_GRADIENT = "reduce a gradient"
# Size of the label that identifies each control message.
LABEL_BYTES = 48


@dataclass
class Collective:
    """An asynchronous collective. ``number`` is this rank's sequence number in the lane, starting at 1."""

    number: int
    what: str
    work: Any  # None with a single rank
    polled: bool = False  # the backend has no timed wait
    labels: Tensor | None = None  # each rank's label for a control message, int64 [ranks, 6]
    bytes: int = 0  # sent by this rank
    lane: int = FOREGROUND

    @property
    def position(self) -> Position:
        return Position(self.number, self.lane)

    @property
    def is_completed(self) -> bool:
        return self.work is None or self.work.is_completed()


class Ranks:
    """A data group, a control group and a liveness connection to every other rank.

    After a failed collective, ``broken`` holds the error and no further collective is possible.

    Args:
        members: The global ranks that take part, if not all of ``group`` do.
    """

    #: The lane of the data group's collectives.
    _data_lane = FOREGROUND
    #: Whether the data group uses Gloo and host memory on every device; see :class:`.background.HostRanks`.
    _is_on_host = False

    def __init__(self, group: Any, timeout_s: float, device: torch.device | None = None, members: Sequence[int] = ()):
        self.size, self.rank, self.names, self._timeout_s = 1, 0, [0], min(timeout_s, _MAX_TIMEOUT_S)
        #: Maximum record length in elements. All ranks must change it at the same collective, after comparing settings.
        self.longest_record = 1
        self.broken: SyncError | None = None
        self.control_bytes = self.payload_bytes = 0  # sent by this rank
        self.waited_s = 0.0
        #: The seconds that this rank has waited for each other one, by its :meth:`label`. Short waits are not included.
        self.waited_for: dict[str, float] = {}
        self._hosts: dict[int, str] = {}
        self._lines: PeerMonitor | None = None
        self._last_wait_s: dict[str, float] = {}  # by the description of a collective
        if len(members) == 1 or not (dist.is_available() and dist.is_initialized()):
            return
        group = process_group(group)
        self.size, self.rank = dist.get_world_size(group), dist.get_rank(group)
        if self.rank < 0:
            raise ValueError(f"group is {group}, which does not contain this process")
        self.names = dist.get_process_group_ranks(group)
        if members:
            self.size, self.rank, self.names = len(members), members.index(self.me), list(members)
        if self.size == 1:
            return
        self._process = os.getpid()
        self._sent: list[Any] = []  # pending sends to ranks that have not joined yet
        self._in_flight: dict[Position, Collective] = {}  # not yet waited for
        deadline = time.monotonic() + self._timeout_s
        name = f"{_rendezvous_prefix(self.names)}/{self._token()}"
        self._address = own_address(dist.distributed_c10d._get_default_store())
        self._lines = self._rendezvous(name, max(deadline - time.monotonic(), 1.0))
        # Without close(), notify peers at process exit or garbage collection. Does not run in forked children.
        self._finalizer = util.Finalize(self, _notify_exit, (self._lines,), exitpriority=100)
        try:
            with reachable_gloo(self._address):
                self._make_groups(group, name, device or torch.device("cpu"))
        except BaseException as error:
            self.leave(error)
            raise

    @property
    def me(self) -> int:
        """This process's global rank, as used in error messages."""
        return self.names[self.rank]

    def label(self, rank: int) -> str:
        """Return a global rank with the name of its host."""
        return f"rank {rank} on {self._hosts[rank]}" if rank in self._hosts else f"rank {rank}"

    def staged(self, tensor: Tensor) -> Tensor:
        """Return ``tensor`` on a device that the data group can send from."""
        return tensor.cpu() if self._is_on_host else tensor

    def _token(self) -> int:
        """Return a random token from the lowest rank, to keep store keys unique when torchrun restarts the job.

        The token is sent over the default group, which also detects immediately if the lowest rank has exited.
        """
        if not _has_gloo():
            return restarts()
        # Ranks may have been in different numbers of other groups.
        lowest, tag = self.names[0], _TAG + _rendezvous_counts[tuple(self.names)]
        token = torch.tensor([secrets.randbits(48)])
        if self.me == lowest:
            for other in self.names[1:]:
                with suppress(RuntimeError):  # the rank has exited; the rendezvous reports it
                    self._sent.append(dist.isend(token, other, tag=tag))
            return int(token)
        try:
            notice = WaitNotice(self.me, "connect", lambda: [lowest])
            in_background(lambda: dist.recv(token, lowest, tag=tag), self._timeout_s, notice=notice)
        except TimeoutError:
            late = Failure(lowest, f"did not call attach within {self._timeout_s:g} s", silent=True)
            raise self._rendezvous_error(RendezvousError((lowest,), late)) from None
        except RuntimeError:
            raise self._rendezvous_error(RendezvousError((lowest,), Failure(lowest, ENDED, silent=True))) from None
        return int(token)

    def _rendezvous(self, name: str, seconds: float, may_repeat: bool = True) -> PeerMonitor:
        """Wait for all ranks and open a liveness connection to each."""
        store = dist.distributed_c10d._get_default_store()
        token = secrets.token_hex(16)
        me = self.me
        with listen(self._address) as server:
            value = json.dumps([*server.getsockname()[:2], token, socket.gethostname()])
            try:
                came = Rendezvous(store, name, self.names, me, _has_exited).hold(value, seconds)
            except RendezvousError as absence:
                raise self._rendezvous_error(absence) from None
            others = {r: json.loads(v) for r, v in came.items()}
            addresses = {r: (host, port) for r, (host, port, _, _) in others.items()}
            self._hosts = {r: hostname for r, (_, _, _, hostname) in others.items()}

            remote = [host for host, _ in addresses.values() if not is_loopback(host)]
            if may_repeat and 0 < len(remote) < self.size:
                self._address = reachable_from(remote, self._address)
                return self._rendezvous(f"{name}/again", seconds, may_repeat=False)

            tokens = {r: t for r, (_, _, t, _) in others.items()}
            sockets, without = connect_all(me, addresses, server, tokens, min(_CONNECT_TIMEOUT_S, self._timeout_s))
        if without:
            warn_user(
                f"rank {me} could not open a liveness connection to rank {', '.join(map(str, without))} (from "
                f"{addresses[me][0]} to {', '.join(addresses[r][0] for r in without)}). Training continues, but "
                "failures are detected late and may not name the rank. Set GLOO_SOCKET_IFNAME to a reachable interface"
            )
        return PeerMonitor(me, sockets)

    def _rendezvous_error(self, absence: RendezvousError) -> SyncError:
        who = f"rank {self.me} could not rendezvous in attach (timeout {self._timeout_s:g} s): "
        if absence.store_is_gone:
            if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
                return SyncError(who + "the launcher's store is not responding", absence.missing)
            port = os.environ.get("MASTER_PORT", "MASTER_PORT")
            return SyncError(
                f"{who}rank 0, which hosts the store, is not responding (check that no other job uses port {port})",
                (0,),
                first=0,
            )
        first = absence.first or Failure(absence.missing[0], "did not join", silent=True)
        if first.silent:
            return SyncError(f"{who}{first}; every rank must call attach", absence.missing, first=first.rank)
        return SyncError(f"{who}{first}", absence.missing, {first.rank: first.reason}, first.rank)

    def _make_groups(self, group: Any, name: str, on: torch.device) -> None:
        part = self.size < dist.get_world_size()  # only the members create a subgroup
        backend = _backend_of(group, on) or ("gloo" if on.type == "cpu" else dist.get_backend(group))
        if self._is_on_host:
            backend = "gloo"
        device = torch.cuda.current_device() if torch.cuda.is_initialized() else None

        def new_group(backend: str, use: str) -> Any:
            if device is not None:  # the current device is thread-local
                torch.cuda.set_device(device)
            options: dict[str, Any] = dict(use_local_synchronization=part, group_desc=f"tsugi_kpool_{use}")
            # torch's timeout is a backstop: ours expires first and names the missing rank. NCCL aborts the process on
            # timeout, which must not happen while the script is still saving. If ranks start a collective at different
            # steps, it stays pending for as long as one does something else, such as an evaluation.
            limit = timedelta(seconds=self._timeout_s + _PING_TIMEOUT_S)
            if backend != "gloo":
                limit = timedelta(days=1)
            elif use == "data" and self._is_on_host:
                limit += timedelta(days=1)
            _named.name = f"{name}/{use}"  # this thread ends after the call
            created = dist.new_group(self.names, limit, backend, **options)
            _keep_alive(created)
            return created

        _patch_group_naming()
        create_data = functools.partial(new_group, backend, "data")
        self._data = self._background("create the data group", lambda: self._data_group(create_data))
        self._control = self._background("create the control group", lambda: new_group("gloo", "control"))
        # Only gloo has a timed wait. Other backends just order a stream, so poll them for completion.
        self._polled = backend != "gloo"

    def _data_group(self, create: Callable[[], "dist.ProcessGroup"]) -> "dist.ProcessGroup | None":
        return create()

    def _background(self, what: str, function: Callable[[], Any]) -> Any:
        """Run a blocking torch call in a thread, counting it as a collective."""
        position = self._next_position(what)
        notice = self._notice(what, position)
        with self._guarded(what, position):
            result = in_background(function, self._timeout_s, lambda: bool(self._blocking_failure(position)), notice)
        self._open_lines.finished[FOREGROUND] = position.number
        return result

    @property
    def _open_lines(self) -> PeerMonitor:
        if self._lines is None:
            raise RuntimeError("the pool is closed")
        return self._lines

    @property
    def progress(self) -> tuple[int, float]:
        """Sequence numbers of the last started collective and the last completed one (started by all ranks)."""
        return (0, math.inf) if self._lines is None else (sum(self._lines.launched), sum(self._lines.finished))

    def gather_objects(self, what: str, value: Any) -> list[Any]:
        """All-gather a picklable ``value`` of any size, in rank order. Raises like :meth:`wait`."""
        if self.size == 1:
            return [value]
        data = torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)
        lengths, exchange = self.gather(torch.tensor([data.numel()], dtype=torch.float64), what)
        self.wait(exchange)
        sizes = [int(n) for n in lengths.flatten().tolist()]
        rows = data.new_empty(self.size * max(sizes))
        padded = torch.nn.functional.pad(data, (0, max(sizes) - data.numel()))
        self.wait(self._launch(what, dist.all_gather_into_tensor, rows, padded, group=self._control))
        return [pickle.loads(row[:n].numpy().tobytes()) for row, n in zip(rows.view(self.size, -1), sizes)]

    def broadcast(self, what: str, tensors: Sequence[Tensor], source: int = 0) -> None:
        """Broadcast ``tensors`` in place from the rank of that index. Shapes and dtypes must match on all ranks."""
        if self.size == 1:
            return
        for tensor in tensors:
            whole = self.staged(tensor.detach().contiguous())
            self.wait(self._launch(what, dist.broadcast, whole, src=self.names[source], group=self._data))
            if whole.data_ptr() != tensor.data_ptr():
                with torch.no_grad():
                    tensor.copy_(whole)

    def gather(self, record: Tensor, what: str = "exchange the records of a step") -> tuple[Tensor, Collective]:
        """Start an all-gather of ``record``, float64 [n], into [size, n], with n <= :attr:`longest_record`.

        Messages are labeled and padded to a fixed length, so that mismatched calls raise an error naming the rank
        instead of corrupting data or aborting the process.
        """
        if self.size == 1:
            return record.unsqueeze(0), Collective(0, what, None)
        label = _label(what)
        sent = record.new_zeros(len(label) + self.longest_record)
        sent[: len(label)] = label
        sent[len(label) : len(label) + record.numel()] = record
        out = sent.new_empty(self.size * sent.numel())
        exchange = self._launch(what, dist.all_gather_into_tensor, out, sent, group=self._control)
        exchange.bytes = (LABEL_BYTES + record.nbytes) * (self.size - 1)
        rows = out.view(self.size, -1)
        exchange.labels = rows[:, : len(label)].view(torch.int64)
        return rows[:, len(label) : len(label) + record.numel()], exchange

    def all_reduce(self, payload: Tensor) -> Collective:
        """Start an in-place all-reduce (sum) of ``payload``, which must be :meth:`staged`."""
        if self.size == 1:
            return Collective(0, _GRADIENT, None)
        return self._send(ring_bytes(payload.nbytes, self.size), dist.all_reduce, payload)

    def all_gather(self, row: Tensor) -> tuple[Tensor, Collective]:
        """Start an all-gather of ``row`` [n]. The [size, n] output is valid after :meth:`wait`."""
        row = self.staged(row)
        rows = row.new_empty(self.size * row.numel())
        exchange = self._send(row.nbytes * (self.size - 1), dist.all_gather_into_tensor, rows, row)
        return rows.view(self.size, -1), exchange

    def all_to_all(self, parts: Tensor) -> tuple[Tensor, Collective]:
        """Start an all-to-all of ``parts`` [size * n]. The [size, n] output is valid after :meth:`wait`."""
        parts = self.staged(parts)
        rows = torch.empty_like(parts)
        exchange = self._send(parts.nbytes // self.size * (self.size - 1), dist.all_to_all_single, rows, parts)
        return rows.view(self.size, -1), exchange

    def _send(self, sent: int, collective: Callable, *tensors: Tensor) -> Collective:
        """Start a collective on the data group, in which this rank sends ``sent`` bytes."""
        exchange = self._launch(_GRADIENT, collective, *tensors, group=self._data)
        exchange.bytes = sent
        self.payload_bytes += sent
        return exchange

    def barrier(self, what: str) -> None:
        """Run a barrier labeled ``what``. Raises SyncError naming the ranks that are in a different call."""
        _, exchange = self.gather(torch.zeros(1, dtype=torch.float64), what)
        self.control_bytes += exchange.bytes
        self.wait(exchange)

    @property
    def reaches_all(self) -> bool:
        """Whether :meth:`send_message` reaches every other rank."""
        return len(self._open_lines.peers) == self.size - 1

    def send_message(self, values: list[int]) -> None:
        """Send some numbers to the other ranks without a collective, and without waiting. Any thread may call it."""
        if (lines := self._lines) is not None:
            lines.send_message(values)

    def on_message(self, receive: Callable[[int, list[int]], None]) -> None:
        """Call the method ``receive`` in a background thread with the sender and the values of each message."""
        method = weakref.WeakMethod(receive)  # the thread must not keep a handle alive that was never closed

        def deliver(rank: int, values: list[int]) -> None:
            if (alive := method()) is not None:
                alive(rank, values)

        self._open_lines.on_message = deliver

    def wait_for_messages(self, what: str, have_arrived: Callable[[], bool]) -> None:
        """Poll ``have_arrived``, which may block briefly. Raises like :meth:`wait`."""
        lines, position = self._open_lines, Position(0)
        with self._guarded(what, position):
            wait_until(have_arrived, self._timeout_s, lambda: bool(lines.departures), self._notice(what, position))

    def wait(self, exchange: Collective, overdue_s: float = 0.0) -> None:
        """Wait for a collective to complete.

        Args:
            overdue_s: How long this rank has trained without it. That counts toward the timeout, up to half of it.

        Raises:
            SyncError: If it times out, a rank has left, or the ranks called different collectives.
        """
        if exchange.work is None:
            return
        with self._guarded(exchange.what, exchange.position):
            if not exchange.is_completed:
                self._wait(exchange, max(self._timeout_s - overdue_s, self._timeout_s / 2))
            exchange.work.wait()
        self._in_flight.pop(exchange.position, None)
        finished = self._open_lines.finished
        finished[exchange.lane] = max(finished[exchange.lane], exchange.number)
        if exchange.labels is not None and bool((exchange.labels != exchange.labels[0]).any()):
            said = [row.numpy().tobytes().rstrip(b"\0").decode(errors="replace") for row in exchange.labels]
            each = ", ".join(f"rank {name} tried to {what}" for name, what in zip(self.names, said))
            message = (
                f"mismatched collectives: {each}. Steps, flush, load, state_dict(all_ranks=True) and close must be "
                "called on all ranks in the same order; accumulated gradients are kept"
            )
            self.leave(SyncError(message))
            self.refuse(message)

    def _launch(self, what: str, collective: Callable, *arguments: Any, **keywords: Any) -> Collective:
        is_data = keywords["group"] is self._data
        position = self._next_position(what, self._data_lane if is_data else FOREGROUND)
        with self._guarded(what, position):
            work = collective(*arguments, async_op=True, **keywords)
        exchange = Collective(position.number, what, work, self._polled and is_data, lane=position.lane)
        self._in_flight[position] = exchange
        return exchange

    def _next_position(self, what: str, lane: int = FOREGROUND) -> Position:
        """Count a new collective, or raise if it cannot complete."""
        if self._lines is None:
            raise RuntimeError(f"could not {what}: this pool is closed")
        if os.getpid() != self._process:
            raise RuntimeError(
                f"this pool was created in process {self._process} and cannot be used in the forked process "
                f"{os.getpid()}: forked children, such as DataLoader workers, must not train"
            )
        position = Position(self._lines.launched[lane] + 1, lane)
        if lane == FOREGROUND and self._blocking_failure(position) is not None:  # otherwise, its wait decides
            with self._guarded(what, position):
                raise TimeoutError("not started because it cannot complete")
        self._lines.launch(position, what)
        self._lines.old_error = _last_error_id()
        return position

    def _wait(self, exchange: Collective, timeout_s: float) -> None:
        """Block until the collective has ended, and count the time."""
        lines, position = self._open_lines, exchange.position
        started, pause, is_watched = time.monotonic(), 2e-5, False

        def is_done() -> bool:
            nonlocal pause, is_watched
            if not is_watched and time.monotonic() - started >= _WAIT_INTERVAL.total_seconds():
                is_watched = True
                lines.watch(position)
            if exchange.polled:
                time.sleep(pause)
                pause = min(pause * 1.5, 1e-3)
            else:
                wait_briefly(exchange)
            return exchange.is_completed

        notice = self._notice(exchange.what, position)
        wait_until(is_done, timeout_s, lambda: self._blocking_failure(position) is not None, notice)
        self._last_wait_s[exchange.what] = notice.seconds
        self.waited_s += time.monotonic() - started

        if is_watched and (last := lines.last_to_join()) is not None:
            label = self.label(last[0])
            self.waited_for[label] = self.waited_for.get(label, 0.0) + last[1] - started

    def _notice(self, what: str, position: Position) -> WaitNotice:
        return WaitNotice(self.me, what, lambda: self.late_ranks(position), self._last_wait_s.get(what, 0.0))

    def late_ranks(self, position: Position) -> list[int]:
        """Return the ranks that do not respond, or else those that have not started this collective."""
        answers, silent = self._open_lines.ping(_PING_TIMEOUT_S)
        return list(silent) or sorted(rank for rank, answer in answers.items() if position.is_after(answer.launched))

    def check_usable(self) -> None:
        if (error := self.broken) is not None:
            message = f"cannot communicate after an earlier failure: {error}"
            raise SyncError(message, error.missing, error.left, error.first)

    def refuse(self, message: str) -> NoReturn:
        """Mark the group as broken and raise. All ranks received the same data, so all raise the same error."""
        self.broken = SyncError(message)
        raise self.broken

    @contextmanager
    def _guarded(self, what: str, position: Position) -> Iterator[None]:
        """Convert errors in the block to a SyncError that names the failed rank, and notify the other ranks."""
        try:
            try:
                yield
            except (RuntimeError, TimeoutError) as error:
                self.broken = self._failure(what, position, error)
                raise self.broken from error
        except SyncError:
            raise
        except BaseException as error:  # Ctrl-C or another signal handler; the collective is lost
            self.broken = SyncError(f"rank {self.me} {reason_of(error)} during a collective", first=self.me)
            self.leave(error)
            raise

    def _blocking_failure(self, position: Position) -> Failure | None:
        """Return the failure that prevents a collective from completing, if any."""
        lines = self._open_lines
        if not (lines.departures or lines.closing):  # fast path
            return None
        now = time.monotonic()
        for departed in lines.departures.copy().values():
            is_overdue = position.is_after(departed.finished) and now - departed.noticed > _GRACE_S
            if position.is_after(departed.launched) or is_overdue:
                return departed.why
        if self.me not in lines.closing and position.lane == FOREGROUND:
            for closing in lines.closing.copy().values():
                if position.is_after(closing.launched):
                    return closing.why
        return None

    def _failure(self, what: str, position: Position, error: BaseException) -> SyncError:
        """Build the error for a collective and notify the other ranks."""
        lines = self._open_lines
        missing, elsewhere = self._find_first(position)
        first, departed = lines.first, lines.departures.copy().values()
        missing |= {departure.why.rank for departure in departed if departure.why.silent}
        left = {departure.why.rank: departure.why.reason for departure in departed if not departure.why.silent}
        if first is not None and first.silent and first.rank not in left:
            missing.add(first.rank)
        lines.announce_exit(f"aborted after failing to {what}")
        reported = (str(error).strip() or type(error).__name__).splitlines()[0]
        failure = SyncError(
            f"rank {self.me} could not {what} (timeout {self._timeout_s:g} s): {self._describe_failure(first, missing, elsewhere)}; "
            f"accumulated gradients are kept. Original error: {reported}",
            sorted(missing - {self.me}),
            left,
            None if first is None else first.rank,
        )
        failure._cause = None if first is None else str(first)
        return failure

    def _find_first(self, position: Position) -> tuple[set[int], dict[int, str]]:
        """Set ``lines.first`` to the first failure, pinging the other ranks if it is unknown.

        Returns:
            The unresponsive ranks, and rank -> operation for ranks in a different collective. Empty without a ping.
        """
        lines = self._open_lines
        if lines.first is None and (culprit := self._blocking_failure(position)) is not None:
            lines.record_failure(culprit)
        if lines.first is not None:
            return set(), {}
        answers, silent = lines.ping(_PING_TIMEOUT_S)
        late = sorted(r for r, answer in answers.items() if position.is_after(answer.launched))
        if silent:
            lines.record_failure(Failure(silent[0], f"did not respond for {_PING_TIMEOUT_S:g} s", silent=True))
        elif late:
            reason = f"is alive but did not join a collective within {self._timeout_s:g} s"
            lines.record_failure(Failure(late[0], reason))
        return set(silent), {r: each.doing for r, each in answers.items() if each.doing != lines.doing}

    def _describe_failure(self, first: Failure | None, missing: set[int], elsewhere: dict[int, str]) -> str:
        if first is None:
            if not elsewhere:
                return "all ranks are alive"
            each = ", ".join(f"rank {r} is waiting to {what}" for r, what in sorted(elsewhere.items()))
            return f"all ranks are alive but in different collectives: {each}"
        who = f"{first}" if first.rank != self.me else f"the other ranks stopped waiting because {first}"
        others = ", ".join(map(str, sorted(missing - {first.rank, self.me})))
        return f"{who}; rank {others} is also unresponsive" if others else who

    def closing(self, step: int = 0, is_idle: bool = False) -> None:
        """Announce that the next collectives belong to ``close()``, so that peers do not match them with a step.

        Args:
            step: The first step that this rank has not completed.
            is_idle: Whether it has nothing to send.
        """
        if self._lines is not None:
            error = sys.exc_info()[1]  # set if close() runs in a finally clause
            why = "" if error is None else f" (it {reason_of(error)})"
            reason = f"closed its pool while other ranks are still training{why}"
            self._lines.announce_close(reason, None if error is None else step, is_idle)

    def leave(self, error: BaseException | None) -> None:
        """Notify the other ranks that this rank is leaving, and why. Does not block."""
        if self._lines is not None:
            self._lines.announce_exit(reason_of(error))

    def close(self, error: BaseException | None = None) -> None:
        """Notify the other ranks and destroy the groups. ``error`` is the cause of an unclean shutdown."""
        if self._lines is None or os.getpid() != self._process:
            return
        lines, self._lines = self._lines, None
        error = error or self.broken
        self._in_flight = {at: each for at, each in self._in_flight.copy().items() if not each.is_completed}
        orderly = error is None and not self._in_flight
        try:
            lines.close("closed its pool" if error is None else reason_of(error), orderly, has_failed=error is not None)
        finally:
            self._finalizer.cancel()
            # A group's destructor waits for pending collectives, which may never complete.
            if self.broken is None and not self._in_flight:
                for group in (self._data, self._control):
                    if group is not dist.group.WORLD:
                        dist.destroy_process_group(group)
                        _keep_alive(group, False)
            elif self._data is dist.group.WORLD:
                _keep_alive(self._data)


#: Tag for messages on the default group; high enough to avoid the application's tags.
_TAG = 0x54_53_00_00


def wait_briefly(exchange: Collective) -> None:
    """Wait for a collective of Gloo for up to 20 ms. Its errors are left to :meth:`Ranks.wait`."""
    with suppress(RuntimeError):
        exchange.work.wait(_WAIT_INTERVAL)


def process_group(group: Any) -> Any:
    """Return the process group that ``group`` stands for. It may be a 1-D DeviceMesh, or None for the world."""
    if hasattr(group, "get_group"):
        return group.get_group()
    return dist.group.WORLD if group is None else group


def _has_gloo() -> bool:
    return _backend_of(dist.group.WORLD, torch.device("cpu")) == "gloo"


def _backend_of(group: Any, device: torch.device) -> str | None:
    """Return the name of the group's backend for ``device``, if any; a group may have one per device type."""
    return group._get_backend(device).name() if any(each.type == device.type for each in group._device_types) else None


def _has_exited(rank: int) -> bool:
    """Return whether a rank's process has exited, in which case a send fails. Live ranks never receive the probe."""
    if not _has_gloo():
        return False
    try:
        dist.isend(torch.zeros(1), rank, tag=_TAG - 1)
    except RuntimeError:
        return True
    return False


@functools.lru_cache(maxsize=32)
def _label(what: str) -> Tensor:
    """Encode the start of ``what`` as float64 [6], which all_gather preserves bitwise."""
    text = what.encode()[:LABEL_BYTES].ljust(LABEL_BYTES, b"\0")
    return torch.frombuffer(bytearray(text), dtype=torch.float64)


def _notify_exit(lines: PeerMonitor) -> None:
    """Notify peers when a pool is finalized without ``close()``."""
    # In a notebook, sys.last_value may be stale: ignore it if a collective has started since.
    error = getattr(sys, "last_value", None) if _last_error_id() != lines.old_error else None
    error = error or sys.exc_info()[1]
    lines.close(reason_of(error), has_failed=error is not None)


def _last_error_id() -> int:
    """Return the id of the last uncaught exception. A reference would keep its traceback frames alive."""
    return id(getattr(sys, "last_value", None))


_rendezvous_counts: collections.Counter[tuple[int, ...]] = collections.Counter()


def _rendezvous_prefix(names: Sequence[int]) -> str:
    """Return a unique store prefix. It matches across ranks because they create pools in the same order."""
    _rendezvous_counts[tuple(names)] += 1
    return f"tsugi_kpool/meeting/{'-'.join(map(str, names))}/{_rendezvous_counts[tuple(names)]}"


_named = threading.local()


@functools.cache
def _patch_group_naming() -> None:
    """Patch torch's group naming to prefer the thread-local ``_named.name``.

    torch derives names from the process's group count, which can differ between the members of a subgroup. After a
    restart, the store may also hold stale addresses under such a name.
    """
    c10d = dist.distributed_c10d
    plain = c10d._process_group_name

    def name(*args: Any, **kwargs: Any) -> Any:
        return getattr(_named, "name", None) or plain(*args, **kwargs)

    c10d._process_group_name = name


def _keep_alive(group: Any, keep: bool = True) -> None:
    """Leak a reference to ``group`` (or release it) so that it is not destroyed at interpreter exit.

    gloo's destructor waits for pending collectives and cannot abort them (torch 2.11), so after Ctrl-C the process
    would hang for as long as a peer is stopped.
    """
    (ctypes.pythonapi.Py_IncRef if keep else ctypes.pythonapi.Py_DecRef)(ctypes.py_object(group))


def ring_bytes(payload: int, ranks: int) -> int:
    """Return the bytes that each rank sends in a ring all-reduce of ``payload`` bytes."""
    return 2 * (ranks - 1) * payload // ranks


class CollectiveEngine:
    """Base class for engines that synchronize adapters across ranks: traffic counters and shutdown."""

    _ranks: Ranks
    _diagnostics: Any

    @property
    def ranks(self) -> Ranks:
        """For collectives on the control group, which all ranks must start at the same step."""
        return self._ranks

    @property
    def progress(self) -> tuple[int, float]:
        """See :attr:`Ranks.progress`."""
        return self._ranks.progress

    @property
    def control_bytes(self) -> int:
        """Total bytes of control messages sent by this rank."""
        return self._ranks.control_bytes

    @property
    def payload_bytes(self) -> int:
        """Total bytes of FIRE payloads sent by this rank."""
        return self._ranks.payload_bytes

    @property
    def waited_for(self) -> dict[str, float]:
        """See :attr:`Ranks.waited_for`."""
        return self._ranks.waited_for

    def gather_objects(self, what: str, value: Any) -> list[Any]:
        """All-gather ``value`` in rank order. Call on all ranks; raises SyncError if one does not respond."""
        self._ranks.check_usable()
        return self._ranks.gather_objects(what, value)

    def flush(self) -> Any:
        """Synchronize all pending updates. Call on all ranks after the same step."""
        raise NotImplementedError

    def close(self, error: BaseException | None = None) -> None:
        """Release the process groups and close the diagnostics. Pending updates are not sent: :meth:`flush` first.

        ``error`` is the cause of an unclean shutdown, and is reported to the other ranks.
        """
        try:
            self._ranks.close(error)
        finally:
            if self._diagnostics is not None:
                self._diagnostics.close()

    def flush_and_close(self) -> None:
        """Flush and close. Call on all ranks after the same step; a rank that is still training raises SyncError."""
        try:
            self._ranks.closing()
            self.flush()
        except BaseException as error:
            self.close(error)
            raise
        self.close()
