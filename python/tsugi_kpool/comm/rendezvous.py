"""Interruptible rendezvous with a timeout over the job's store, used before the ranks share a process group."""

import contextlib
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import astuple, dataclass
from typing import Any

from ..util import system
from .interfaces import address_towards
from .liveness import Failure, reason_of
from .waiting import WaitNotice

_PROBE_INTERVAL_S = 0.5
_LEAVE_S = 0.5  # time allowed for the final write to the store
ENDED = "was killed or crashed before calling attach"


def wait_until(
    is_done: Callable[[], bool],
    seconds: float,
    should_abort: Callable[[], bool] = lambda: False,
    notice: WaitNotice | None = None,
) -> None:
    """Poll ``is_done``, which may block briefly, until it returns True. Interruptible by Ctrl-C.

    Raises:
        TimeoutError: After ``seconds``, or as soon as ``should_abort()`` returns True.
    """
    deadline = time.monotonic() + seconds
    while not is_done():
        if should_abort():
            raise TimeoutError("aborted because it can no longer complete")
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds:g} s")
        if notice is not None:
            notice.log_if_due()


def _start_thread(function: Callable[[], Any]) -> Future:
    """Run ``function`` in a daemon thread, because Ctrl-C cannot interrupt torch's C++ waits.

    The thread is never cancelled; it runs until its own timeout.
    """
    call: Future = Future()

    def run() -> None:
        try:
            call.set_result(function())
        except BaseException as error:
            call.set_exception(error)

    threading.Thread(target=run, name="tsugi_kpool background", daemon=True).start()
    return call


def in_background(
    function: Callable[[], Any],
    seconds: float,
    should_abort: Callable[[], bool] = lambda: False,
    notice: WaitNotice | None = None,
) -> Any:
    """Run ``function`` in a thread and return its result. Raises like :func:`wait_until`."""
    call = _start_thread(function)
    wait_until(lambda: bool(wait([call], 0.02).done), seconds, should_abort, notice)
    return call.result()


@dataclass
class RendezvousError(Exception):
    """Raised if ranks are missing or the store is unresponsive. ``first`` is the first failure, if known."""

    missing: tuple[int, ...] = ()
    first: Failure | None = None
    store_is_gone: bool = False


class Rendezvous:
    """A rendezvous that all-gathers one string per rank through a store.

    Args:
        store: The job's ``torch.distributed`` store.
        prefix: Single-use key prefix, equal on all ranks.
        ranks: Global ranks of the participants; ``rank`` is this process's.
        has_ended: Best-effort check whether the process of a missing rank has exited.
        again: Allow retries under the same prefix. A rank that aborts then deletes its key instead of publishing the
            reason.
    """

    def __init__(
        self,
        store: Any,
        prefix: str,
        ranks: Sequence[int],
        rank: int,
        has_ended: Callable[[int], bool] = lambda rank: False,
        again: bool = False,
    ):
        self._store, self._prefix, self._ranks, self._rank = store, prefix, ranks, rank
        self._has_ended, self._again = has_ended, again
        self._values: dict[int, str] = {}
        self._first: Failure | None = None  # why another rank left early
        self._abort_reason: Failure | None = None  # why this rank aborted
        self._request_start = 0.0  # start time of the pending store request; 0 if there is none
        self._store_responded = False

    def hold(self, value: str, seconds: float) -> dict[int, str]:
        """Wait for all ranks and return rank -> value. Raises RendezvousError on timeout or if a rank left."""
        call = _start_thread(lambda: self._poll_store(value))
        notice = WaitNotice(self._rank, "connect", self._missing)
        try:
            with contextlib.suppress(TimeoutError):
                wait_until(lambda: bool(wait([call], 0.02).done), seconds, notice=notice)
        except BaseException as error:
            self._abort(call, Failure(self._rank, reason_of(error)))
            raise
        if len(self._values) == len(self._ranks) and self._first is None:
            return self._values
        missing = self._missing()
        is_responsive = self._store_responded and time.monotonic() - self._request_start < 1.0
        failed = call.exception() if call.done() else None
        if failed is not None or (self._request_start > 0 and not is_responsive):
            raise RendezvousError(missing, store_is_gone=True) from failed
        if self._first is None:
            self._abort(call, Failure(missing[0], f"did not call attach within {seconds:g} s", silent=True))
        raise RendezvousError(missing, self._first or self._abort_reason)

    def _missing(self) -> tuple[int, ...]:
        return tuple(r for r in self._ranks if r not in self._values)

    def _abort(self, call: Future, why: Failure) -> None:
        self._abort_reason = why
        wait([call], _LEAVE_S)

    def _poll_store(self, value: str) -> None:
        self._request_start = time.monotonic()
        with contextlib.suppress(RuntimeError, NotImplementedError, AttributeError):
            self._store = self._store.clone()  # a private connection, so that waiting does not block other users
        self._request("set", f"{self._prefix}/here/{self._rank}", value)
        pause, last_probe = 1e-3, time.monotonic()
        while len(self._values) < len(self._ranks) and self._first is None:
            if self._abort_reason is not None:
                self._leave(self._abort_reason)
                return
            for r in self._ranks:
                if r not in self._values and self._request("check", [f"{self._prefix}/here/{r}"]):
                    self._values[r] = self._request("get", f"{self._prefix}/here/{r}").decode()
                if not self._again and self._request("check", [f"{self._prefix}/left/{r}"]):
                    self._first = Failure(*json.loads(self._request("get", f"{self._prefix}/left/{r}")))
            if self._first is None and time.monotonic() - last_probe > _PROBE_INTERVAL_S:
                last_probe = time.monotonic()
                ended = [r for r in self._ranks if r not in self._values and self._has_ended(r)]
                self._first = Failure(ended[0], ENDED, silent=True) if ended else None
            time.sleep(pause)
            pause = min(2 * pause, 0.05)

    def _leave(self, why: Failure) -> None:
        if self._again:
            self._request("delete_key", f"{self._prefix}/here/{self._rank}")
        else:
            self._request("set", f"{self._prefix}/left/{self._rank}", json.dumps(astuple(why)))

    def _request(self, call: str, *arguments: Any) -> Any:
        self._request_start = time.monotonic()
        answer = getattr(self._store, call)(*arguments)
        self._request_start, self._store_responded = 0.0, True
        return answer


def restarts() -> int:
    """Return the number of times torchrun has restarted the job."""
    return int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))


def own_address(store: Any) -> str:
    """Return this host's address on GLOO_SOCKET_IFNAME (Linux only), or else on the interface that routes to the store."""
    name = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")[0]
    if name and (address := system.address_of(name)):
        return address
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    host = getattr(store, "host", None) or os.environ.get("MASTER_ADDR") or socket.gethostname()
    return address_towards(host)
