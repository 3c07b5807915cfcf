"""An aggregator that does not train: the coordinator's, or one beside a bucket."""

import contextlib
import traceback
from collections.abc import Callable

from ..comm.errors import SyncError
from .aggregator import Aggregator
from .clock import Clock
from .ledger import Ledger
from .log import Index, RunLog, Superseded
from .objects import Closed, Objects
from .store import Store

#: Delays between looks at an idle store, and after an error.
_IDLE_S, _ERROR_S = 1.0, 5.0


class AggregationService:
    """Aggregates the newest run in ``store``, in a background thread, until :meth:`close`.

    Args:
        announce: Receives a line when a worker joins or leaves, and about errors.
    """

    def __init__(self, store: Store, key: bytes, clock: Clock, announce: Callable[[str], None]):
        #: The newest ledger, if there is a run.
        self.ledger: Ledger | None = None
        self._objects, self._clock, self._announce = Objects(store, key, clock, announce), clock, announce
        self._finished = 0  # the number of the last run that is known to have finished
        self._is_woken = self._has_ended = False
        clock.spawn(self.aggregator)

    def wake(self) -> None:
        """Report that an object was written."""
        self._is_woken = True
        self._clock.notify()

    def close(self) -> None:
        self._objects.close()
        self._clock.wait(lambda: self._has_ended, 10.0)

    def aggregator(self) -> None:
        reported = None
        while not self._objects.is_closed:
            try:
                with contextlib.suppress(Superseded, Closed):
                    self._serve_newest()
            except Exception as error:  # workers depend on this thread, and the next run may be intact
                line = str(error) if isinstance(error, SyncError) else traceback.format_exc()
                if line != reported:
                    self._announce(reported := line)
                self._clock.wait(lambda: self._objects.is_closed, _ERROR_S)
        self._has_ended = True
        self._clock.notify()

    def _serve_newest(self) -> None:
        index = Index.read(self._objects)
        log = RunLog.open(self._objects, index) if index.latest != self._finished else None
        if log is None:
            self._finished = self._finished if index.latest == self._finished else 0
            self._sleep(_IDLE_S)
            return
        aggregator, store = Aggregator(log, "coordinator", self._announce), self._objects.store
        while (ledger := log.state.ledger).status != "finished":
            due_s = aggregator.step()
            self.ledger = log.state.ledger
            if due_s == 0:
                continue
            if due_s is None:  # a bucket has to be polled
                step_s = min((w.step_s for w in ledger.active(log.run_time).values()), default=4 * _IDLE_S)
                due_s = _IDLE_S if store.aggregates else min(max(step_s / 8, 0.005), _IDLE_S)
            self._sleep(due_s)
            if store.aggregates:
                log.check_is_latest()
            else:
                log.follow()
        self._finished = log.number

    def _sleep(self, seconds: float) -> None:
        self._clock.wait(lambda: self._is_woken or self._objects.is_closed, seconds)
        self._is_woken = False
