"""Which workers of an elastic run stand by, if it cannot use all. Each worker decides for itself, from the ledger.

Every change of workers costs some loss, because a new one starts without the optimizer's state. So a worker that trains
gives way only to a much faster one.
"""

import math
from collections.abc import Sequence

from ...runlog.ledger import WorkerRecord

#: The steps after which the throughput of a worker that trains is known.
_MEASURED_STEPS = 3
#: A worker that stands by replaces one that it exceeds by this factor in throughput.
_FASTER = 2


def precedence(throughput: float, index: int) -> tuple[float, int]:
    """Sort the workers that should train before those that should stand by. Similar throughputs count as equal."""
    return -round(math.log2(throughput)) if throughput else math.inf, index


def is_surplus(own: WorkerRecord, peers: Sequence[WorkerRecord], run_time: float, useful: float) -> bool:
    """Return whether ``useful`` of the living ``peers`` should train instead of this worker."""
    index = own.worker_index or 0
    training = [peer for peer in peers if _is_training(peer, run_time)]
    measured = [peer for peer in training if peer.steps >= _MEASURED_STEPS]

    def is_ahead(peer: WorkerRecord) -> bool:
        return precedence(peer.throughput, peer.worker_index or 0) < precedence(own.throughput, index)

    if own.stands_by:
        slow = sum(_FASTER * peer.throughput < own.throughput for peer in measured)
        waiting = sum(is_ahead(peer) for peer in peers if peer.stands_by)
        return len(training) - slow + waiting >= useful
    if not own.step_s:  # it has just joined
        return sum(bool(peer.step_s) or (peer.worker_index or 0) < index for peer in training) >= useful
    return own.steps >= _MEASURED_STEPS and sum(map(is_ahead, measured)) >= useful


def _is_training(worker: WorkerRecord, run_time: float) -> bool:
    """A worker that is about to take its first step counts, and one that has paused does not."""
    is_recent = worker.stepped_at is None or run_time - worker.stepped_at <= worker.timeout_s
    return is_recent and not (worker.stands_by or worker.is_done)
