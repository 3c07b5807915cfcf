"""Divides the rows of an elastic run. The aggregator leases them to the workers, and the ledger lists the trained ones.

A worker never waits for a lease. If it has none, it takes free rows, and at the end the last rows of the other workers. So
a row may be trained twice, but none is left out.
"""

import math
import statistics
from collections.abc import Callable

from ...comm.errors import SyncError
from ...runlog.experiment import Experiment
from ...runlog.ledger import WorkerRecord
from ...runlog.objects import Head
from ...runlog.rows import ENDLESS, RowSet
from ..batch_sizer import BatchSizer, Pace
from ..division import Division
from .standby import is_surplus
from .worker import CoordinatorSync

#: A lease lasts for this many steps, besides those that pass until it is renewed.
_LEASED_STEPS = 4
#: The link should carry the whole adapter within this many steps. Beyond that, the replicas drift apart too far.
_SWEEP_STEPS = 32


class LeaseDivision(Division[CoordinatorSync]):
    """The rows of this worker.

    Args:
        batch_size: This worker's largest batch.
        sizing: ``"global"`` divides the batch of ``plan`` by throughput, ``"balanced"`` makes all steps take as long as the
            fastest worker's, and ``"fixed"`` keeps ``batch_size``.
        trained: The rows that a checkpoint has trained.
    """

    def __init__(
        self, engine: CoordinatorSync, plan: Experiment, batches: int, batch_size: int, sizing: str, trained: RowSet
    ):
        super().__init__(engine, plan, batches)
        self._sizer, self._sizing, self._carry = BatchSizer(batch_size, batches), sizing, 0.5
        engine.divides_batch = sizing == "global"
        self._own, self._epoch = trained, engine.view_epoch  # trained rows that the ledger may lack
        self._last_step, self._steps = (0, 0.0), 0  # its samples and tokens
        self._chain = 0  # the steps behind this worker's weights, some of which the ledger may lack
        self._may_stand_by = True
        engine.notices.told |= {"data", "slow"} if sizing == "global" else {"data"}  # the user cannot change these
        engine.dataset, engine.report = plan.dataset, self._report
        self._request = engine.client.send({"dataset": plan.dataset} | engine.report())
        view = engine.client.poll(self._request, 10.0)
        if view.committed >= self._request and not engine.client.has_result and not view.state.ledger.trained:
            raise SyncError(f"an older version aggregates run {engine.ledger.id}. Upgrade all its processes")

    @property
    def trained(self) -> RowSet:
        return self.engine.ledger.trained_rows(self.plan.dataset) | self._unreported()

    @property
    def taken_steps(self) -> int:
        """The longest chain of optimizer steps behind the weights, by any workers."""
        self._follow_run()
        return max(self._chain, self.engine.ledger.taken_steps)

    def _report(self) -> Head:
        return {"rows": self._unreported(), "wants": self._wanted(), "chain": self._chain}

    def _unreported(self) -> RowSet:
        self._follow_run()
        self._own -= RowSet(self.engine.ledger.trained.get(self.plan.dataset, ()))
        return self._own

    def _follow_run(self) -> None:
        """Forget this worker's progress if the weights were replaced by those of another run."""
        if self._epoch != self.engine.view_epoch:
            self._own, self._chain, self._epoch = RowSet(), 0, self.engine.view_epoch

    @property
    def peers(self) -> list[WorkerRecord]:
        """The other workers that train on these rows, or start together with this one. In an outage, there are none."""
        ledger, client = self.engine.ledger, self.engine.client
        present = ledger.present().items() if self._steps < _LEASED_STEPS else ()
        starting = {k: w for k, w in present if not (w.steps or w.stands_by)}
        others = (w for k, w in (starting | ledger.active()).items() if k != client.id and not client.is_unreachable)
        return [w for w in others if w.dataset == self.plan.dataset or not w.steps]

    @property
    def is_slow(self) -> bool:
        """Whether another worker has more than twice the throughput."""
        return 0 < 2 * self._throughput < max((w.throughput for w in self.peers), default=0.0)

    @property
    def _throughput(self) -> float:
        return self.engine.activity.step_s and self.engine.activity.batch_size / self.engine.activity.step_s

    @property
    def size(self) -> int:
        return int(self._share() + self._carry)

    def _share(self) -> float:
        """Return the rows of this worker's batches, as a mean."""
        if self._sizing != "global":
            return self._sizer.size
        if self.stands_by:
            return 0.0
        rates = [self._throughput, *(w.throughput for w in self.peers)]
        planned: float = self.plan.batch_size
        if len(rates) > 1:  # their batches continue into the next epoch, whereas one worker ends it with a short one
            planned = self.plan.rows / self.plan.epoch_steps
        usual = statistics.fmean([rate for rate in rates if rate] or [1.0])  # for those that are not yet known
        share = planned * (rates[0] or usual) / sum(rate or usual for rate in rates)
        smallest = max(self.growth.least_share, self._throughput * self.engine.sweep_s / _SWEEP_STEPS)
        return max(max(share, min(smallest, share * self.growth.limit, planned)) / self._batches, 1.0)

    def review_standby(self, flush: Callable[[], object], time_rows: Callable[[int], float]) -> None:
        """Stand by if enough other workers train, and return to training if too few do. Call it between steps.

        Args:
            time_rows: Returns the seconds that a step on this many rows would take, without taking it.
        """
        engine, useful = self.engine, self.growth.useful_workers
        view = engine.client.view
        own = view.state.ledger.workers.get(engine.client.id, WorkerRecord())
        if self.stands_by and view.committed >= self._request and not own.stands_by:
            self._may_stand_by = False  # an earlier release aggregates, so the others would count on this worker

        own = own._replace(stands_by=self.stands_by)
        stands_by = self._may_stand_by and not engine.client.is_unreachable
        stands_by = stands_by and is_surplus(own, engine.peers, engine.ledger.run_time, useful)
        if stands_by == self.stands_by:
            return

        self.stands_by = stands_by
        self._request = engine.client.send({"stands_by": stands_by})
        if stands_by and not own.step_s:
            rows = math.ceil(self.plan.batch_size / useful)
            self._request = engine.client.send({"batch_size": rows, "step_s": time_rows(rows)})
        flush()  # which sends this worker's steps, or takes those that it has missed

    def stand_by_always(self) -> None:
        """Take no rows, because this process computes a part of another worker's. Call it before the first step."""
        self.stands_by = True
        self._request = self.engine.client.send({"stands_by": True})

    def begin_step(self) -> None:
        activity, peers, client = self.engine.activity, self.peers, self.engine.client
        self._chain = self.taken_steps
        if self.stands_by:
            return
        if self._sizing == "balanced":
            paces = (Pace(w.batch_size, w.step_s) for k, w in self.engine.ledger.active().items() if k != client.id)
            self._sizer.update(Pace(self._last_step[0], activity.last_step_s), paces)
        elif self._sizing == "global":
            if self._steps > 1:  # the first step includes one-time costs
                self.growth.time(*self._last_step, activity.last_step_s)
            if self.growth.needs_probes and 1.5 * self._share() * self._batches <= self.plan.batch_size:
                self.growth.start_probes()
            shortest_s = min([activity.step_s, *(w.step_s for w in peers if w.step_s)])
            self.growth.follow(shortest_s * (self._throughput + sum(w.throughput for w in peers)))
        is_running_out = (self._lease() - self.trained).size < _LEASED_STEPS * self._batches * self.size
        if is_running_out and client.view.committed >= self._request:  # deltas are too rare to renew it
            self._request = client.send({"dataset": self.plan.dataset, "wants": self._own.size + self._wanted()})

    def _add(self, rows: RowSet, samples: int, tokens: float) -> None:
        self._own, self._last_step = self._unreported() | rows, (samples, tokens)
        self._steps += bool(samples)
        self._chain += bool(samples)

    def _lease(self) -> RowSet:
        return RowSet(self.engine.ledger.workers.get(self.engine.client.id, WorkerRecord()).lease)

    def _leased_to_others(self) -> RowSet:
        client = self.engine.client
        return RowSet() if client.is_unreachable else self.engine.ledger.leased_rows(self.plan.dataset, client.id)

    def _wanted(self) -> int:
        steps = _LEASED_STEPS + 2 + 3 * self.engine.client.round_trip_s / (self.engine.activity.step_s or math.inf)
        return math.ceil(self._share() * (steps * self._batches + len(self._loaded)))

    def draw(self, end: int) -> list[int]:
        if self.stands_by:
            self._loaded.append((RowSet(), 0))
            return []
        share, peers, left = self._share(), self.peers, self._left(end) or self._left(ENDLESS)
        share = min(share * self.growth.probe(1 / self._batches), self._sizer.max_size)
        size, self._carry = int(share + self._carry), (share + self._carry) % 1
        free = left - self._leased_to_others()
        rank = sum((w.worker_index or 0) < self.engine.worker_index for w in peers)
        rows = (free & self._lease()).first(size) if peers else free and self._within_epoch(free).first(size)
        if peers:  # which may have run out too, so each looks further ahead
            rows |= ((free - rows).skip(rank * self._wanted()) or free - rows).first(size - rows.size)
        rows = rows or left.skip(max(left.size - size * (rank + 1), 0)).first(size)
        self._loaded.append((rows, rows.size))
        return rows.positions()

    def has_rows(self, end: int) -> bool:
        return bool(left := self._left(end)) and self._wait_s(left) is None

    def wait_for_others(self, end: int, flush: Callable[[], object]) -> None:
        """If the other workers are about to train the last rows before ``end``, send everything and wait for them."""
        left = RowSet.below(end) - self.trained
        if left and not self.stands_by and (seconds := self._wait_s(left)) is not None:
            flush()
            self.engine.clock.wait(lambda: not left - self.engine.ledger.trained_rows(self.plan.dataset), seconds)

    def _wait_s(self, left: RowSet) -> float | None:
        """Return how long to wait for the others to train these rows, or None if this worker should help."""
        own_s, longest_s = self.engine.activity.step_s, 0.0
        for w in self.peers:
            rows = left & RowSet(w.lease)
            # What is known of a worker is up to a step old.
            if w.step_s and (seconds := math.ceil(rows.size / w.batch_size - 0.25) * w.step_s) <= 3 * own_s:
                left, longest_s = left - rows, max(longest_s, seconds + own_s + 3 * w.round_trip_s)
        return None if left else longest_s
