"""What ``tsugi-kpool status`` shows of a run. The fields of these classes are the keys of its JSON."""

import statistics
from dataclasses import dataclass
from typing import Any

from ..comm.errors import SyncError
from .catalog import Catalog
from .ledger import HEARTBEAT_S, Ledger, WorkerRecord, mix
from .objects import Objects
from .status import metrics_of, newest_entry

_POLL_S = 0.25


@dataclass(frozen=True)
class WorkerStatus:
    index: int | None
    name: str
    state: str  # training, standby, idle, gone, finished, failed or rejected
    reason: str | None  # of a rejection
    steps: int  # its own
    samples: float
    samples_per_s: float | None
    step_s: float | None
    batch_size: float | None
    staleness: float | None
    share: float | None  # of the current global update
    loss: float | None


@dataclass(frozen=True)
class StoredRun:
    run: str
    state: str
    version: int | None
    steps: int | None
    snapshots: list[int]


@dataclass(frozen=True)
class RunStatus:
    address: str
    run: str
    state: str  # training, idle, stopped or finished
    version: int
    steps: int
    total_steps: int | None  # if the run has a binding experiment, as do the next two
    seconds_left: float | None
    experiment: dict[str, Any] | None
    samples: float
    samples_per_s: float
    loss: float | None
    silent_s: float  # since the last commit
    workers: list[WorkerStatus]
    runs: list[StoredRun]  # all at this address, oldest first


def summarize(catalog: Catalog, run_id: str) -> RunStatus:
    silent_s = _silence(catalog.objects, ledger := catalog.ledger(run_id))
    ledger = ledger if silent_s else catalog.ledger(run_id)
    present = ledger.present(now := ledger.run_time + silent_s)
    stepped = {k: w for k, w in present.items() if w.stepped_at is not None and now - w.stepped_at <= 2 * w.heartbeat_s}
    training = {k: w for k, w in stepped.items() if not w.stands_by}
    shares, workers = mix(training).shares, []
    for key, w in sorted(ledger.workers.items(), key=lambda item: item[1].worker_index or 0):
        waiting = "standby" if w.stands_by else "idle"
        state = "training" if key in training else waiting if key in present else "gone"
        if w.worker_index is not None:
            workers.append(_worker(w, state if w.status == "training" else w.status, shares.get(key)))
    state = "training" if training else "idle" if present else "stopped" if ledger.status == "training" else "finished"
    plan = plan if (plan := catalog.experiments[run_id]) and plan.is_binding else None
    total, settings = (None, None) if plan is None else (plan.steps, dict(plan.settings))
    rate, seconds_left = sum(w.throughput for w in training.values()), None
    if plan is not None and rate:
        step_s = plan.batch_size / rate if plan.counts_rows else min(w.step_s for w in training.values() if w.step_s)
        seconds_left = max(plan.steps - ledger.steps, 0) * step_s
    losses = [w.loss for w in training.values() if w.loss is not None]
    loss = statistics.fmean(losses) if losses else metrics_of(ledger)["loss"]
    runs = [_run(catalog, each, ledger if each == run_id else None, state) for each in catalog.numbers]
    progress = ledger.version, ledger.steps, total, seconds_left, settings, ledger.samples, rate, loss
    return RunStatus(str(catalog.objects.store), run_id, state, *progress, silent_s, workers, runs)


def _silence(objects: Objects, ledger: Ledger) -> float:
    """Return the seconds since the last commit. The hosts' clocks may differ, so watch a run for its next one."""
    clock, workers = objects.clock, ledger.present().values()
    started, age_s = clock.now(), clock.unix_time() - ledger.unix_time
    if not workers or ledger.status == "finished":
        return max(age_s, 1e-3)
    watch_s = max(w.timeout_s for w in workers) - max(age_s, 0.0)
    if watch_s <= 0:  # the run seems to have stopped, which a missed heartbeat must confirm
        watch_s = 1.5 * min(w.heartbeat_s for w in workers)
    elif age_s > -HEARTBEAT_S:  # the clock is plausible, so do not wait long for slow workers
        watch_s = min(max(watch_s, 1.5 * HEARTBEAT_S), 4 * HEARTBEAT_S)
    version = newest_entry(objects, ledger.id)
    while clock.now() - started <= watch_s:
        clock.wait(lambda: False, _POLL_S)
        if newest_entry(objects, ledger.id) > version:
            return 0.0
    return max(age_s, 0.0) + clock.now() - started


def _worker(w: WorkerRecord, state: str, share: float | None) -> WorkerStatus:
    pace = (w.throughput or None) if state == "training" else None, w.step_s or None, w.batch_size or None
    staleness = w.staleness if w.steps else None
    return WorkerStatus(
        w.worker_index, w.name, state, w.reason or None, w.steps, w.samples, *pace, staleness, share, w.loss
    )


def _run(catalog: Catalog, run_id: str, shown: Ledger | None, state: str) -> StoredRun:
    try:
        ledger = shown or catalog.ledger(run_id)
    except SyncError:
        return StoredRun(run_id, "unknown", None, None, catalog.index.snapshots[run_id])
    if shown is None:
        state = "unfinished" if ledger.status == "training" else "finished"
    return StoredRun(run_id, state, ledger.version, ledger.steps, catalog.index.snapshots[run_id])
