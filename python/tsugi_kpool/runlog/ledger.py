"""The ledger: everything about a run except its weights. Log entries, snapshots and checkpoints contain it."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from .rows import RowSet

#: The run of a checkpoint that was saved without one, under torch.distributed or by an older release.
UNKNOWN_RUN = "unknown"
#: The shortest interval at which an idle worker reports that it is alive.
HEARTBEAT_S = 2.0


class WorkerRecord(NamedTuple):
    """One worker process. Records are stored as lists, so new fields go at the end."""

    name: str = ""  # its host name, numbered if several workers share it
    worker_index: int | None = None  # None for a worker of an earlier run
    number: int = 0  # of its last committed message
    status: str = "earlier"  # or training, finished, failed, rejected
    reason: str = ""  # of a rejection
    steps: int = 0
    samples: float = 0.0
    seen_at: float = 0.0  # run time of its last message
    stepped_at: float | None = None  # run time of its last message with new steps
    staleness: float = 0.0  # run steps between the start of its last step and the commit of its delta
    factor: float = 1.0  # the multiplier of its last delta
    scale: float = 0.0  # the largest root mean square of its deltas, per step
    # As reported by the worker:
    step_s: float = 0.0
    period_s: float = 0.0  # between its syncs
    round_trip_s: float = 0.0
    weight: float = 1.0  # of a step
    batch_size: float = 0.0  # samples per step
    loss: float | None = None
    data: str = ""  # a hash of its first batch
    is_done: bool = False  # whether it has sent its last delta
    link: float | None = None  # bytes per second, once an upload has been slow enough to tell
    sketch: Sequence[float] = ()  # of its last steps, under the variance trigger
    dataset: str = ""  # a fingerprint of its dataset, if it is known
    # As granted by the aggregator:
    lease: Sequence[Sequence[int]] = ()  # the rows of that dataset that it trains next
    stands_by: bool = False  # as reported by the worker: whether it waits because the run has enough workers

    @property
    def throughput(self) -> float:
        """Samples per second, or 0 if that is unknown."""
        return self.step_s and self.batch_size / self.step_s

    @property
    def heartbeat_s(self) -> float:
        return max(HEARTBEAT_S, 1.5 * self.period_s)

    @property
    def timeout_s(self) -> float:
        """How long it may be silent before it counts as gone."""
        return 4 * self.heartbeat_s


class Ledger(NamedTuple):
    """A run at one version."""

    id: str
    ancestors: tuple[str, ...] = ()  # the runs that this one continues
    is_pretrained: bool = False  # whether it started from a trained adapter
    version: int = 0  # of the last log entry
    token: str | None = None  # identifies that entry, and is repeated by the next one
    aggregator: str = ""  # who committed it
    unix_time: float = 0.0  # when
    run_time: float = 0.0  # seconds; independent of the hosts' clocks
    steps: int = 0  # as a binding experiment counts them, or else advancing with the fastest worker
    samples: float = 0.0  # of all workers
    samples_by_dataset: Mapping[str, float] = {}
    round: int = 0  # lets workers choose the same fragments
    #: "training"; "ending" after a worker has finished, until another one is heard from; or "finished".
    status: str = "training"
    workers: Mapping[str, WorkerRecord] = {}
    trained: Mapping[str, Sequence[Sequence[int]]] = {}  # the rows of each dataset
    #: The longest chain of optimizer steps behind the weights, by any workers. Earlier releases did not count it.
    chain: int | None = None

    @property
    def taken_steps(self) -> int:
        """The optimizer steps behind the weights. They are fewer than ``steps`` if the batch has grown."""
        return self.steps if self.chain is None else self.chain

    def to_json(self, workers: Iterable[str] | None = None) -> dict[str, Any]:
        """Return all fields, or only the given workers and the fields that can change."""
        if workers is None:
            return self._asdict()
        fixed = ("id", "ancestors", "is_pretrained")
        changing = {name: value for name, value in self._asdict().items() if name not in fixed}
        return changing | {"workers": {each: self.workers[each] for each in workers}}

    def updated(self, fields: Mapping[str, Any]) -> "Ledger":
        """Apply the result of :meth:`to_json`. Fields of later releases are ignored."""
        known = {name: value for name, value in fields.items() if name in self._fields}
        records = {each: WorkerRecord(*row[: len(WorkerRecord._fields)]) for each, row in fields["workers"].items()}
        ancestors = tuple(fields.get("ancestors", self.ancestors))
        return self._replace(**known)._replace(workers={**self.workers, **records}, ancestors=ancestors)

    @staticmethod
    def from_json(fields: Mapping[str, Any]) -> "Ledger":
        return Ledger(fields["id"]).updated(fields)

    def is_related(self, other: "Ledger") -> bool:
        """Return whether both are the same run, or one continues the other."""
        return self.id in (other.id, *other.ancestors) or other.id in self.ancestors

    def samples_of(self, dataset: str) -> float:
        """Return the samples without those of workers that are known to have another dataset."""
        return self.samples - sum(n for name, n in self.samples_by_dataset.items() if dataset not in ("", name))

    def trained_rows(self, dataset: str) -> RowSet:
        """Return the trained rows of a dataset. Earlier releases stored only their number."""
        return RowSet(self.trained.get(dataset, [(0, round(self.samples_of(dataset)))]))

    def leased_rows(self, dataset: str, besides: str) -> RowSet:
        """Return the rows that the live workers other than ``besides`` train next."""
        others = (w for k, w in self.present().items() if k != besides and w.dataset == dataset and not w.stands_by)
        return RowSet(rows for w in others for rows in w.lease)

    def present(self, run_time: float | None = None) -> dict[str, WorkerRecord]:
        """Return the workers that are alive, including paused ones."""
        now = self.run_time if run_time is None else run_time
        return {k: w for k, w in self.workers.items() if w.status == "training" and now - w.seen_at <= w.timeout_s}

    def active(self, run_time: float | None = None) -> dict[str, WorkerRecord]:
        """Return the workers that are taking steps."""
        now = self.run_time if run_time is None else run_time
        return {
            k: w
            for k, w in self.workers.items()
            if w.status == "training" and not w.stands_by
            if w.stepped_at is not None and now - w.stepped_at <= 3 * w.period_s
        }


class Mix(NamedTuple):
    """How the deltas of some workers are combined."""

    factors: dict[str, float]  # the multiplier of each worker's deltas
    shares: dict[str, float]  # its fraction of the global update
    noise: float  # the fraction of one worker's noise in the global update, per step of the fastest worker


def mix(workers: Mapping[str, WorkerRecord]) -> Mix:
    """Weight deltas so that the global adapter advances by one averaged step per step of the fastest worker.

    The delta of a worker that is n times slower is n steps stale, and counts 1 / sqrt(n) as much.
    """
    fastest = min((w.step_s for w in workers.values() if w.step_s > 0), default=1.0)
    rates = {k: fastest / w.step_s if w.step_s > 0 else 1.0 for k, w in workers.items()}
    weights = {k: w.weight * math.sqrt(rates[k]) for k, w in workers.items()}
    total = sum(weights[k] * rates[k] for k in workers)
    factors = {k: min(weights[k] / total, 1.0) for k in workers}
    shares = {k: weights[k] * rates[k] / total for k in workers}
    return Mix(factors, shares, sum(factors[k] * shares[k] for k in workers))
