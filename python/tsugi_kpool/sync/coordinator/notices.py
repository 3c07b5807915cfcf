"""What a worker tells its user about the run."""

import logging
from collections.abc import Sequence

from ...runlog.ledger import Ledger, WorkerRecord
from ...util.warn import warn_user

_log = logging.getLogger(__name__)
#: A worker is slow if its steps take this many times as long as the fastest one's.
SLOW = 1.75
#: It is told so after this many consecutive syncs.
_SLOW_SYNCS = 16


class Notices:
    """Says each thing once. ``address`` must print without its key."""

    def __init__(self, address: object):
        self._address, self._slow_syncs = address, 0
        #: The topics that are not mentioned any more.
        self.told: set[str] = set()

    def _is_new(self, topic: str) -> bool:
        is_new = topic not in self.told
        self.told.add(topic)
        return is_new

    def joined(self, run: Ledger, own: Ledger, others: int) -> None:
        """Report that the worker continues from other weights than ``own``'s, if it does."""
        where = f"run {run.id} at {self._address}"
        if run.steps > own.steps and run.status != "finished" and self._is_new(run.id):
            action = f"joined {others} other worker{'s' * (others > 1)} in" if others else "continuing the unfinished"
            remedy = "" if others or own.steps else ". For a separate experiment, add a run name to the address"
            _log.warning("%s", f"{action} {where}, from its adapter of step {run.steps:,}{remedy}")
        elif not (own.steps or run.steps or own.is_related(run)) and self._is_new(run.id):
            _log.warning("joined %s, from its initial adapter", where)

    def replaced(self, what: str, run: Ledger) -> None:
        warn_user(
            f"{what} was replaced by that of run {run.id} at {self._address} (step {run.steps:,}). To train it separately, "
            "add a run name to the address"
        )

    def synced(self, record: WorkerRecord, peers: Sequence[WorkerRecord], slowdown: float) -> None:
        """Advise on the worker's data order and batch size."""
        twin = next((peer for peer in peers if peer.data and peer.data == record.data), None)
        if twin is not None and self._is_new("data"):
            warn_user(
                f"this worker began with the same batch as {twin.name}, and training on the same data gains nothing. Add "
                "sync.worker_index to the seed of the data order"
            )
        self._slow_syncs = self._slow_syncs + 1 if slowdown > SLOW else 0
        if self._slow_syncs == _SLOW_SYNCS and self._is_new("slow"):
            better, now = record.batch_size / slowdown, record.batch_size
            size = f"{better:.0f} instead of {now:.0f}" if better >= 1 else f"1/{slowdown:.0f} of the current one"
            _log.warning(
                f"this worker's steps take {slowdown:.1f} times as long as the fastest worker's, so its deltas are stale "
                f"and count less. It would help more with a batch size of {size}"
            )

    def stalled(self, seconds: float) -> None:
        if self._is_new("stalled"):
            _log.warning("%s has not committed a delta in %g s; check its log", self._address, seconds)

    def finished_early(self, run: Ledger, others: int) -> None:
        _log.warning(
            f"this worker has finished, but {others} more may still train, so its adapter is not final. `tsugi-kpool pull "
            f"ADDRESS --into DIR` writes the result of run {run.id}"
        )
