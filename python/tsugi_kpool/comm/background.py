"""Collectives that each rank starts when it is ready, and that complete while it trains."""

import contextlib
import threading
import time
from collections.abc import Sequence
from typing import Protocol

from .errors import SyncError
from .liveness import BACKGROUND, Position
from .ranks import Collective, Ranks, wait_briefly

#: How long a closing rank that has nothing to send waits to learn whether the others train on.
_IDLE_S = 30.0
#: The scheduling of threads alone can delay a transfer by this much, in which a tiny model would take many steps.
_SHORTEST_S = 0.01
_POLL_S, _PING_S = 0.02, 1.0


class Phased(Protocol):
    """A payload that has been sent. It may need a second collective when its first has completed."""

    exchanges: list[Collective]

    def start_second_phase(self, to: Ranks) -> None: ...


class HostRanks(Ranks):
    """Ranks whose data group uses Gloo and host memory on every device.

    NCCL could deadlock if the ranks start their collectives at different points among those of the program, and its
    kernel would occupy the GPU for as long as another rank is late.
    """

    _is_on_host = True


class BackgroundRanks(HostRanks):
    """Ranks whose data group has an order of its own, independent of the control group and of the program."""

    _data_lane = BACKGROUND

    def transfer(self, payloads: Sequence[Phased]) -> "Transfer":
        return Transfer(self, payloads)

    def is_lost(self, exchange: Collective) -> bool:
        """Return whether it is known that a collective will not complete."""
        try:
            return self.broken is not None or self._blocking_failure(exchange.position) is not None
        except RuntimeError:  # another thread has closed the groups
            return True

    def check_failed_before(self, step: int) -> None:
        """Raise SyncError if a rank is closing because of an error in an earlier step."""
        lines = self._open_lines
        for closing in lines.closing.copy().values():
            if closing.failed_step is not None and closing.failed_step < step:
                lines.record_failure(closing.why)
                with self._guarded(f"begin step {step}", Position(0)):
                    raise RuntimeError("not started because another rank has failed")

    def count_steps(self, steps: int) -> None:
        """Note the steps that this rank has completed, for :meth:`ended_after` on the others."""
        self._open_lines.steps = steps

    @property
    def has_departures(self) -> bool:
        return self._lines is not None and bool(self._lines.departures)

    def ended_after(self, step: int) -> list[int]:
        """Return the ranks that have left, if all of them had completed ``step`` and had no error."""
        departures = self._open_lines.departures.copy()
        return sorted(departures) if all(each.steps > step for each in departures.values()) else []

    def others_train_on(self) -> bool:
        """Return whether another rank starts a further sync. This rank must have announced that it is idle."""
        lines = self._open_lines
        following = Position(lines.launched[BACKGROUND] + 1, BACKGROUND)
        deadline = time.monotonic() + min(_IDLE_S, self._timeout_s)
        while lines.has_active_peers() and time.monotonic() < deadline:
            time.sleep(_POLL_S)
            answers, _ = lines.ping(_PING_S)
            if any(not following.is_after(answer.launched) for answer in answers.values()):
                return True
        return False


class Transfer:
    """The collectives of one sync. After :meth:`follow`, they complete even if this rank's training stalls."""

    def __init__(self, ranks: BackgroundRanks, payloads: Sequence[Phased]):
        self._ranks = ranks
        self._payloads = payloads
        self._began = time.perf_counter()
        self._launching = threading.Lock()
        self._thread: threading.Thread | None = None
        self._error: SyncError | None = None
        #: The time from this rank's start to the end, once it has ended. It includes the wait for late ranks.
        self.seconds: float | None = None

    def follow(self) -> None:
        """Start a thread that launches the second phase, and times the transfer."""
        # Python would kill a daemon thread inside of torch's wait, which aborts the process.
        self._thread = threading.Thread(target=self._follow, name="tsugi_kpool transfer", daemon=False)
        self._thread.start()

    def has_ended(self) -> bool:
        """Return whether :meth:`wait` would return or raise at once. A transfer that has just begun gets a moment."""
        if self._thread is None:
            return True
        self._thread.join(max(self._began + _SHORTEST_S - time.perf_counter(), 0.0))
        return not self._thread.is_alive()

    def late_ranks(self) -> list[int]:
        return self._ranks.late_ranks(self._payloads[0].exchanges[0].position)

    def wait(self, overdue_s: float = 0.0) -> None:
        """Block until all collectives have completed. See :meth:`Ranks.wait` for the argument and the errors."""
        for payload in self._payloads:
            self._ranks.wait(payload.exchanges[0], overdue_s)
        self._start_second_phases()
        for payload in self._payloads:
            self._ranks.wait(payload.exchanges[-1], overdue_s)

        self._stop_clock()
        if self._thread is not None:
            self._thread.join()

    def _follow(self) -> None:
        with contextlib.suppress(Exception):  # wait() meets the same error, and raises it in the training thread
            if self._completes(0):
                self._start_second_phases()
                if self._completes(-1):
                    self._stop_clock()

    def _completes(self, phase: int) -> bool:
        for exchange in [payload.exchanges[phase] for payload in self._payloads]:
            while not exchange.is_completed:
                if self._ranks.is_lost(exchange) or not threading.main_thread().is_alive():
                    return False
                wait_briefly(exchange)
            exchange.work.wait()
        return True

    def _start_second_phases(self) -> None:
        """Launch them in order and only once, whichever thread comes first."""
        with self._launching:
            if self._error is not None:
                raise self._error
            try:
                for payload in self._payloads:
                    payload.start_second_phase(self._ranks)
            except SyncError as error:
                self._error = error
                raise

    def _stop_clock(self) -> None:
        if self.seconds is None:
            self.seconds = time.perf_counter() - self._began
