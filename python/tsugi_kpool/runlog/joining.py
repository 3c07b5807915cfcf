"""Which run a worker joins, given the state that it brings and the newest run at its address.

    the newest run                                 the worker
    none, or finished                              starts a new run from its state
    another adapter or base model                  is refused; or starts a new run, if that run has no workers
    the same history                               joins; or starts a new run, if its state is newer
    another history without steps                  starts a new run, if it brings a trained adapter; or joins
    another history, and the worker has no steps   joins
    another history, and both have steps           is refused; or starts a new run, if that run has no workers

Workers of a superseded run come here too, with that run's state. A run's trained weights are never deleted.
"""

from __future__ import annotations

from ..comm.errors import SyncError
from .description import difference
from .ledger import UNKNOWN_RUN, Ledger
from .log import Index, RunLog, RunState, Superseded
from .objects import Closed, Head, Objects

#: A run whose last entry is older has no workers, even if the hosts' clocks differ.
_ABANDONED_S = 600.0


class Conflict(SyncError):
    """A worker and the run at its address have different histories."""


def join(objects: Objects, description: Head, own: RunState) -> RunLog:
    """Return the log of the run that this worker belongs to. Raises SyncError if it is refused."""
    while True:
        try:
            index = Index.read(objects)
            found = RunLog.open(objects, index)
            if found is not None and _should_join(found, description, own.ledger):
                return found
        except Superseded:
            continue
        origin = own
        if found is not None and found.state.ledger.status != "finished" and own.ledger.is_related(found.state.ledger):
            run = found.state.ledger  # its workers will follow
            ancestors, version = (*own.ledger.ancestors, run.id), max(own.ledger.version, run.version + 1)
            origin = own._replace(ledger=own.ledger._replace(ancestors=ancestors, version=version))
        log = RunLog.create(objects, index.latest + 1, description, origin)
        if log is not None:
            if found is not None:
                _retire(found, log)
            return log


def _should_join(log: RunLog, description: Head, own: Ledger) -> bool:
    run = log.state.ledger
    if run.status == "finished":
        return False
    mismatch = difference(log.description, description)
    if (mismatch or run.status == "ending") and not _has_workers(log):
        return False
    if mismatch:
        raise SyncError(
            f"run {run.id} at {log.objects.store} rejected this worker: {mismatch}. For a different experiment, add a "
            "run name to the address"
        )
    run = log.state.ledger
    if own.is_related(run):
        return run.samples >= own.samples if own.id == run.id else run.steps >= own.steps
    if run.steps == 0:
        return own.steps == 0 and (run.is_pretrained or not own.is_pretrained)
    if own.steps == 0 or own.id == UNKNOWN_RUN:
        return True
    if not _has_workers(log):
        return False
    raise Conflict(
        f"this worker has step {own.steps:,} of run {own.id}, but {log.objects.store} is training the unrelated run "
        f"{run.id}, now at step {run.steps:,}. Neither adapter was changed. To continue this worker's run, add another "
        "run name to the address. To join the other run, start without a checkpoint"
    )


def _has_workers(log: RunLog) -> bool:
    """Wait until one of the run's workers is heard from, or all have timed out."""
    clock, workers = log.objects.clock, log.state.ledger.present()
    started, timeout_s = clock.now(), max((w.timeout_s for w in workers.values()), default=0.0)
    if started - log.updated_at > max(_ABANDONED_S, timeout_s):
        return False
    while clock.now() - started < timeout_s and log.state.ledger.status != "finished":
        if log.objects.is_closed:
            raise Closed
        log.follow(wait_s=0.25, is_enough=lambda ledger: True)
        if any(k not in workers or w.number > workers[k].number for k, w in log.state.ledger.present().items()):
            return True
    return False


def _retire(old: RunLog, new: RunLog) -> None:
    ledger = old.state.ledger
    if ledger.status == "training" and ledger.steps:
        old.objects.warn(
            f"started run {new.id} at {old.objects.store} from this worker's adapter. The unfinished run {old.id} (step "
            f"{ledger.steps:,}) is kept: `tsugi-kpool pull ADDRESS --run {old.id}` writes its adapter"
        )
    old.prune()
