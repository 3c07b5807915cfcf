"""Chooses how the ranks of a job train, by the shortest predicted step. These functions are pure.

A *worker* is a set of ranks that all-reduce their gradients, and so take the steps of one process. Several workers
synchronize by local SGD, and ranks outside of all workers stand by.
"""

import dataclasses
import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from ....sync.division import shares_of
from .throughput import Speed, divide

Worker = tuple[int, ...]
MethodName = Literal["ddp", "local-sgd", "coordinator"]
#: The step of local SGD relative to its computation. It includes quantization, and a margin in favor of exact steps.
_LOCAL_SGD_COST = 1.1
#: Local SGD keeps its quality down to this fraction of the bytes of an all-reduce in each step.
_LEAST_TRAFFIC = 1 / 400
#: The blocking exchanges per step in which the workers of local SGD compare their speeds.
_EXCHANGES = 0.2
#: DDP is the simplest plan and follows changing speeds, so another must be faster by this factor.
_WORTH_IT = 1.03


class Link(NamedTuple):
    """The seconds of an all-reduce of the gradients: among all ranks, and among those of one host."""

    of_job: float
    of_host: float = 0.0
    #: Those of an all-reduce of one value among all ranks.
    latency: float = 0.0


@dataclass(frozen=True)
class Job:
    speeds: Sequence[Speed]
    hosts: Sequence[Worker]
    link: Link
    rows: int
    #: The workers that local SGD can use without a worse model.
    useful_workers: float = math.inf
    #: The rows of a larger batch that each of them would need.
    rows_per_worker: int = 1
    #: What the options or the checkpoint require.
    method: MethodName | None = None
    #: Whether each rank has a batch of its own, so that none can stand by.
    has_equal_shares: bool = False
    #: The standard deviation of the rows' lengths over their mean. A slow rank can still take the shortest ones.
    unevenness: float = 0.0

    @property
    def ranks(self) -> Worker:
        return tuple(range(len(self.speeds)))


class SyncPlan(NamedTuple):
    workers: Sequence[Worker]
    #: The predicted time for the rows of one step.
    seconds: float
    #: The ranks that are expected to get rows.
    busy_ranks: int
    is_ddp: bool = False
    reason: str = ""


def choose_plan(job: Job) -> SyncPlan:
    seconds, busy_ranks = _exact_step(job, job.ranks, job.rows)
    ddp = SyncPlan([job.ranks], seconds, busy_ranks, is_ddp=True)
    if job.method == "ddp" or (job.method is None and len(job.hosts) == 1):
        return ddp._replace(reason="it is required" if job.method else "they share a host")

    other = min(_other_plans(job), key=lambda plan: plan.seconds)
    best = other if job.method or _WORTH_IT * other.seconds < ddp.seconds else ddp
    alone_s = min(_exact_step(job, host, job.rows)[0] for host in job.hosts)
    times = (
        f"an all-reduce takes {1000 * job.link.of_job:,.0f} ms, and a step on the fastest host {1000 * alone_s:,.0f} ms"
    )
    return best._replace(reason=times)


def speedup(job: Job, plan: SyncPlan) -> float:
    """Return the predicted speedup over the fastest rank."""
    return min(speed.seconds(job.rows) for speed in job.speeds) / plan.seconds


def steps_per_exchange(job: Job, plan: SyncPlan, share: float) -> int:
    """Return the interval at which an exchange among all ranks takes this share of the time."""
    return max(math.ceil(job.link.latency / plan.seconds / share), 1) if len(job.hosts) > 1 else 1


def better_batch(job: Job, plan: SyncPlan) -> tuple[int, float] | None:
    """Return the smallest batch that would use idle ranks or make far better use of the others, and its speedup."""
    for factor in (2, 4, 8, 16):
        rows = factor * job.rows
        workers = max(job.useful_workers, rows // job.rows_per_worker)
        larger = dataclasses.replace(job, rows=rows, useful_workers=workers)
        other = choose_plan(larger)
        if speedup(larger, other) > speedup(job, plan) * (1.05 if other.busy_ranks > plan.busy_ranks else 1.5):
            return larger.rows, speedup(larger, other)
    return None


def _other_plans(job: Job) -> Iterator[SyncPlan]:
    each_rank = [(rank,) for rank in job.ranks]
    if job.has_equal_shares:
        slowest_s = max(speed.seconds(job.rows / len(each_rank)) for speed in job.speeds)
        yield SyncPlan(each_rank, _LOCAL_SGD_COST * slowest_s, len(each_rank))
        return
    if job.method == "coordinator":  # whose run decides which workers stand by
        yield _local_sgd(job, job.hosts)
        return

    # Local SGD within one host is never the fastest plan, but options may ask for it.
    hosts = job.hosts if len(job.hosts) > 1 else each_rank
    hosts = sorted(hosts, key=lambda host: _exact_step(job, host, job.rows)[0])
    most = int(min(len(hosts), job.useful_workers))
    for count in range(1 if len(job.hosts) > 1 else most, most + 1):
        yield _local_sgd(job, hosts[:count])
    for count in range(2, len(hosts)) if job.method is None else ():
        yield _local_sgd(job, [tuple(sorted(itertools.chain(*hosts[:count])))])


def _all_reduce_s(job: Job, ranks: Worker) -> float:
    if len(ranks) == 1:
        return 0.0
    if ranks in job.hosts:
        return job.link.of_host
    return job.link.of_job * (1 - 1 / len(ranks)) / (1 - 1 / len(job.ranks))  # the bytes of a ring


def _exact_step(job: Job, ranks: Worker, rows: int) -> tuple[float, int]:
    """Return the seconds of a step, and the number of ranks that get rows."""
    speeds = [job.speeds[rank] for rank in ranks]
    reach = min(math.sqrt(3) * job.unevenness, 1.0)  # of a uniform distribution
    sizes = [1 + reach * ((2 * row + 1) / rows - 1) for row in range(rows)]
    parts = divide(sizes, speeds)
    seconds = max(speed.seconds(sum(sizes[row] for row in part)) for speed, part in zip(speeds, parts))
    return seconds + _all_reduce_s(job, ranks), sum(map(bool, parts))


def _local_sgd(job: Job, workers: Sequence[Worker]) -> SyncPlan:
    rows = max(job.rows, len(workers))
    shares = shares_of(rows, [throughput_of(job, worker) for worker in workers])

    times, busy_ranks = zip(*(_exact_step(job, worker, share) for worker, share in zip(workers, shares)))
    seconds = max(times)
    if len(workers) > 1 or job.method == "coordinator":  # the first rank of a worker also broadcasts its weights
        seconds = max(each + _all_reduce_s(job, worker) / 2 for each, worker in zip(times, workers))
    if len(workers) > 1:
        seconds = max(_LOCAL_SGD_COST * seconds + _EXCHANGES * job.link.latency, _LEAST_TRAFFIC * job.link.of_job)
    return SyncPlan(sorted(workers), seconds * job.rows / rows, sum(busy_ranks))


def throughput_of(job: Job, worker: Worker) -> float:
    """Return the rows per second of a worker that has the whole batch."""
    return job.rows / _exact_step(job, worker, job.rows)[0]
