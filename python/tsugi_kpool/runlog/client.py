"""A worker's client, which talks to the store in a background thread so that training never blocks.

It sends one message at a time, follows the log, and publishes the newest state. On a store without an aggregator of its own,
it aggregates if it committed the last entry, or if nobody else does.
"""

import contextlib
import logging
import math
import random
import secrets
import socket
import statistics
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ..comm.errors import SyncError
from .aggregator import Aggregator
from .clock import Clock
from .codec import Part
from .experiment import Experiment
from .joining import Intent, join
from .ledger import Ledger, WorkerRecord
from .log import RunLog, RunState, Superseded
from .objects import Closed, Contents, Head, Objects
from .store import Store, check_conditional_writes

_log = logging.getLogger(__name__)
#: The shortest time without a new entry after which a message is sent again and aggregation is taken over.
PATIENCE_S = 2.0
_POLL_S = 0.005, 1.0
_MEASURABLE_S, _FAST_LINK = 0.1, 1e10  # the shortest upload that is timed, and the highest rate
#: A transfer at fewer bytes per second has stalled. Polling alone stays below this rate.
_STALLED = 2000


class View(NamedTuple):
    """What the training thread sees."""

    state: RunState
    committed: int  # the number of this worker's last message that the state contains
    epoch: int  # grows when the state does not continue the previous one, which voids the worker's unsent steps


class Client:
    """Joins the run in ``store`` with the state ``own``, and keeps following it until :meth:`close`."""

    def __init__(self, store: Store, key: bytes, description: Head, own: RunState, intent: Intent, clock: Clock):
        self.id = secrets.token_hex(6)
        #: The worker index, once it has joined.
        self.index: int | None = None
        #: The experiment that the run has stored, once this worker has joined.
        self.experiment: Experiment | None = None
        self.view = View(own, 0, 0)
        self.objects = Objects(store, key, clock, lambda line: _log.warning("%s", line))
        self._description, self._intent, self._clock = description, intent, clock
        self._offer: RunState | None = own  # a state to join with
        self._joined = 0  # the number of the message that completes joining
        self._outbox: deque[tuple[int, Contents]] = deque()
        self._number, self._lock = 0, threading.Lock()
        self._error: BaseException | None = None
        self._is_leaving = self._has_ended = False
        self._round_trips: deque[float] = deque([0.0], maxlen=5)
        #: Bytes per second, or None as long as uploads are too quick to time.
        self.link: float | None = None
        self._rates: deque[float] = deque(maxlen=5)
        #: How long the run had been idle when this worker joined, if the hosts' clocks agree. It only words a message.
        self.idle_s = 0.0
        self._latency_s = math.inf
        self._random = random.Random(self.id)
        self._aggregator: Aggregator | None = None
        clock.spawn(self.client)

    @property
    def is_unreachable(self) -> bool:
        return self.objects.outage is not None

    @property
    def has_result(self) -> bool:
        """Whether the run has met its binding experiment's plan and finished, after which messages are dropped."""
        return self.view.committed == sys.maxsize

    @property
    def round_trip_s(self) -> float:
        return statistics.median_low(self._round_trips.copy())

    def send(self, head: Head, parts: Sequence[Part] = (), epoch: int | None = None) -> int:
        """Queue a message and return its number. It is dropped if ``epoch`` has passed."""
        with self._lock:
            self._number = number = self._number + 1
            if epoch in (None, self.view.epoch) and not self.has_result:
                self._outbox.append((number, Contents(head, parts)))
        self._clock.notify()
        return number

    def poll(self, number: int = 0, seconds: float = 0.0) -> View:
        """Return the newest view, after waiting up to ``seconds`` for message ``number``, but not through an outage."""
        if seconds:
            self._wait(lambda: self.view.committed >= number or self.is_unreachable, seconds)
        if self._error is not None:
            raise self._error
        return self.view

    def rejoin(self, own: RunState) -> None:
        """Join again with the state of a checkpoint."""
        self._offer = own
        self._clock.notify()

    def wait_until_joined(self, seconds: float) -> bool:
        def has_joined() -> bool:
            return self._offer is None and self.view.committed >= self._joined

        self._wait(has_joined, seconds)
        self.poll()
        return has_joined()

    def _wait(self, is_ready: Callable[[], bool], seconds: float) -> None:
        """Wait until ``is_ready()``, an error, or until no transfer has advanced for ``seconds``."""
        store, before = self.objects.store, self.objects.store.transferred
        while not self._clock.wait(lambda: self._error or is_ready(), seconds):
            is_moving = store.is_uploading or store.transferred - before > _STALLED * max(seconds, 10)
            if self.is_unreachable or not is_moving:
                return
            before = store.transferred

    def close(self, status: str | None = None, seconds: float = 0.0) -> None:
        """Disconnect, after trying for up to ``seconds`` to commit this worker's final ``status``."""
        try:
            if status is not None and not (self._has_ended or self.has_result):
                self.send({"status": status})
                self._is_leaving = True
                self._clock.notify()
                self._clock.wait(lambda: self._has_ended or self.is_unreachable, seconds)
        finally:
            self.objects.close()
            self._clock.wait(lambda: self._has_ended, min(seconds, 1.0))

    def client(self) -> None:
        try:
            self.objects.retry(check_conditional_writes, self.objects.store)
            while not self._is_leaving or self._has_unsent_delta():
                log = self._join()
                with contextlib.suppress(Superseded):
                    self._serve(log)
                if self._intent.binding is not None and log.state.ledger.status == "finished":
                    with self._lock:
                        self.view, self._offer = View(log.state, sys.maxsize, self.view.epoch + 1), None
                    return
        except Closed:
            pass
        except BaseException as error:  # a refusal or a bug, which the training thread raises
            self._error = error
        finally:
            self._has_ended = True
            self._clock.notify()

    def _has_unsent_delta(self) -> bool:
        return any(message.parts for _, message in self._outbox.copy())

    def _join(self) -> RunLog:
        offer = self._offer
        own = offer or self.view.state
        log = join(self.objects, self._description, own, self._intent)
        run, experiment = log.state.ledger, self._intent.experiment
        self.experiment = Experiment.stored_in(log.description)
        self.idle_s = self._clock.unix_time() - run.unix_time
        experiment = experiment and experiment._replace(is_restart=False)  # it starts anew only once
        self._intent = Intent(experiment, run, files=self._intent.files)
        if self._intent.binding is not None and run.status == "finished":
            return log
        if offer is not None or not own.ledger.is_related(run):
            with self._lock:
                self._outbox.clear()
                self.view = View(log.state, self._number, self.view.epoch + 1)
        if offer is None and not (run.ancestors[-1:] == (own.ledger.id,) and run.steps == own.ledger.steps):
            self.objects.warn(
                f"run {own.ledger.id} (step {own.ledger.steps:,}) at {self.objects.store} was succeeded by run {run.id} "
                f"(step {run.steps:,}); this worker continues from that run's adapter"
            )
        self._aggregator, self._joined = None, self.send({})
        if self._offer is offer:
            self._offer = None
        self._publish(log)
        return log

    def _serve(self, log: RunLog) -> None:
        """Exchange messages until the run ends or this worker leaves it."""
        sent_at = self._clock.now()
        while self._offer is None and log.state.ledger.status != "finished":
            if self._outbox:
                sent_at = self._clock.now()
                self._deliver(log, *self._outbox[0])
            elif self._is_leaving:
                return
            elif self._clock.now() - sent_at > self._record(log.state.ledger).heartbeat_s:
                self.send({})
            elif not self._clock.wait(self._has_news, self._poll_s(log.state.ledger, 4)):
                if log.state.ledger.aggregator == self.id:
                    self._aggregate(log)
                log.follow(is_enough=lambda ledger: self._outbox)
            self._publish(log)

    def _has_news(self) -> bool:
        return bool(self._outbox) or self._offer is not None or self._is_leaving or self.objects.is_closed

    def _deliver(self, log: RunLog, number: int, message: Contents) -> None:
        """Send a message and follow the log until it is committed, or the run has finished."""
        name = f"{self.id}.{number}{'.steps' if message.head.get('steps') else ''}"
        inbox, started = f"{log.id}/inbox", self._clock.now()
        fields: Head = {"status": "training", "host": socket.gethostname(), "index": self.index}
        fields |= {"is_damaged": log.state.is_damaged, "round_trip_s": self.round_trip_s, "link": self.link}
        message = Contents(fields | message.head, message.parts)

        def is_done(ledger: Ledger) -> bool:
            return self._record(ledger).number >= number or ledger.status == "finished"

        self.objects.write(f"{inbox}/{name}", message)
        self._measure_link(sum(len(part.data) for part in message.parts), self._clock.now() - started)
        takes_over, attempts, sent_at = False, 0, self._clock.now()
        patience_s = max(PATIENCE_S, 3 * self.round_trip_s, 3 * (sent_at - started)) * self._random.uniform(1, 2)
        while not is_done(ledger := log.state.ledger):
            wait_s = max(self._poll_s(ledger, 8), min((self._clock.now() - sent_at) / 4, _POLL_S[1]))
            if self.objects.store.aggregates:
                wait_s = _POLL_S[1]  # the store replies as soon as the entry exists
            elif takes_over or ledger.aggregator == self.id or not self._has_aggregator(log):
                wait_s = min(due_s, wait_s) if (due_s := self._aggregate(log)) is not None else 0.0
            if not is_done(log.state.ledger):
                log.follow(wait_s, is_done)
            takes_over = takes_over and log.state.ledger is ledger
            if not is_done(log.state.ledger) and self._clock.now() - sent_at > patience_s * 1.5**attempts:
                log.catch_up()
                takes_over = self._clock.now() - log.updated_at > patience_s
                if not is_done(log.state.ledger) and name not in self.objects.list(inbox):
                    self.objects.write(f"{inbox}/{name}", message)
                attempts, sent_at = min(attempts + 1, 4), self._clock.now()
        if message.parts:
            self._round_trips.append(self._clock.now() - started)

    def _measure_link(self, size: int, seconds: float) -> None:
        """Update :attr:`link` from an upload. One that is too quick to time shows that the link may carry more."""
        self._latency_s = min(self._latency_s, seconds)
        if size and seconds - self._latency_s > max(_MEASURABLE_S, self._latency_s):
            self._rates.append(size / (seconds - self._latency_s))
        elif size:
            self._rates.append(math.inf if self.link is None else 1.1 * self.link)
        if len(self._rates) == self._rates.maxlen and (rate := statistics.median_high(self._rates)) < _FAST_LINK:
            self.link = rate

    def _has_aggregator(self, log: RunLog) -> bool:
        """Return False if the last aggregator was a worker that has gone, and this one is next in line."""
        ledger, present = log.state.ledger, log.state.ledger.present(log.run_time)
        if ledger.aggregator in present or (ledger.aggregator and ledger.aggregator not in ledger.workers):
            return True
        return min(present, default=self.id) != self.id

    def _aggregate(self, log: RunLog) -> float | None:
        self._aggregator = self._aggregator or Aggregator(log, self.id)
        return self._aggregator.step()

    def _poll_s(self, ledger: Ledger, per_step: int) -> float:
        fastest_s = min((w.step_s for w in ledger.active().values()), default=0.4)
        return min(max(fastest_s / per_step, _POLL_S[0]), _POLL_S[1])

    def _record(self, ledger: Ledger) -> WorkerRecord:
        return ledger.workers.get(self.id, WorkerRecord())

    def _publish(self, log: RunLog) -> None:
        record = self._record(log.state.ledger)
        if record.status == "rejected":
            raise SyncError(f"run {log.id} at {self.objects.store} rejected this worker: {record.reason}")
        self.index = self.index if record.worker_index is None else record.worker_index
        with self._lock:
            while self._outbox and self._outbox[0][0] <= record.number:
                self._outbox.popleft()
            self.view = View(log.state, max(record.number, self.view.committed), self.view.epoch)
        self._clock.notify()
