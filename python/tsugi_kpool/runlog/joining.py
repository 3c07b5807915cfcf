"""Which run a worker joins, given its experiment, the state that it brings, and the runs at its address.

A worker that does not fit a live run is refused. Otherwise it joins, or starts a run that supersedes the newest. Workers of a
superseded run come here too, with that run's state. A run's trained weights are never deleted.

A worker with a binding experiment continues from the most trained state of that experiment, whether that is its own or a
stored run's. If a finished run has met its plan, the worker only reads the result. For other workers, history decides:

    the newest run                                 the worker
    none, or finished                              starts a new run from its state
    the same history                               joins; or starts a new run, if its state is newer
    another history without steps                  starts a new run, if it brings a trained adapter; or joins
    another history, and the worker has no steps   joins; or starts a new run, if that run is stopped and unlike its own
    another history, and both have steps           is refused; or starts a new run, if that run has no workers

A run has workers if it shows a heartbeat, which takes up to 8 s or six sync intervals to observe. A process whose
``train()`` has raised counts as a worker until it exits or calls the callback's ``abort(error)``.

If a running worker finds its address taken by an unrelated run, it saves its adapter, and the error names the folder.
"""

from collections.abc import Mapping
from typing import NamedTuple

from ..comm.errors import SyncError
from ..util.texts import other_setting
from .catalog import Catalog
from .description import difference
from .experiment import Experiment
from .ledger import UNKNOWN_RUN, Ledger, WorkerRecord
from .log import Index, RunLog, RunState, Superseded
from .objects import Closed, Head, Objects

_EARLIER_RELEASE = (
    ". An earlier release began it, which reads the same data and options differently: pass --run-format 2, or 1 if a "
    "worker's train_settings.json has no format"
)


class Conflict(SyncError):
    """A worker and the run at its address have different experiments or histories."""


class Intent(NamedTuple):
    """What a worker wants from the runs at its address."""

    experiment: Experiment | None = None
    start: Ledger | None = None  # the progress of its weights, if they come from a checkpoint
    files: Mapping[str, str] | None = None  # the texts that ``pull`` writes beside the adapter, by their file names

    @property
    def binding(self) -> Experiment | None:
        return self.experiment if self.experiment is not None and self.experiment.is_binding else None


def join(objects: Objects, description: Head, own: RunState, intent: Intent) -> RunLog:
    """Return the log of the run that this worker belongs to. Raises SyncError if it is refused."""
    description = description | {"experiment": intent.experiment, "files": intent.files}
    while True:
        try:
            index = Index.read(objects)
            newest = RunLog.open(objects, index)
            if newest is not None and intent.binding is not None:
                chosen = _choose_by_experiment(newest, description, own, intent.binding)
            else:
                chosen = newest if newest and _should_join(newest, description, own.ledger, intent) else own
        except Superseded:
            continue
        if isinstance(chosen, RunLog):
            return chosen
        if newest is not None and (run := newest.state.ledger).status != "finished":
            is_adopted = own.ledger.id == UNKNOWN_RUN and intent.binding is None
            if is_adopted or chosen.ledger.is_related(run):  # the workers of that run will follow
                origin, version = chosen.ledger, max(chosen.ledger.version, run.version + 1)
                chosen = chosen._replace(ledger=origin._replace(ancestors=(*origin.ancestors, run.id), version=version))
        if (log := RunLog.create(objects, index.latest + 1, description, chosen)) is not None:
            if newest is not None:
                _retire(newest, log)
            return log


def _mismatch(log: RunLog, description: Head, own: Experiment | None) -> str | None:
    """Say why a worker with this description and binding experiment cannot train in this run."""
    run = Experiment.stored_in(log.description, if_binding=True)
    if run is None or own is None:
        if run is not own:
            has, lacks = ("the run", "this worker") if own is None else ("this worker", "the run")
            return f"{has} has a fixed experiment, as in `tsugi-kpool train`, and {lacks} has none"
    elif setting := other_setting(run.settings, own.settings) or "other data" * (run.dataset != own.dataset):
        is_earlier = "--lora-r" in run.settings and "--goal" not in run.settings  # a run of `train`
        return f"it trains a different experiment, with {setting}" + _EARLIER_RELEASE * is_earlier
    elif own.is_shorter(run) or run.is_shorter(own):
        return f"it is planned for {run.steps:,} steps, not {own.steps:,}. Its length can change once it has stopped"
    return difference(log.description, description)


def _refusal(log: RunLog, reason: str) -> Conflict:
    return Conflict(
        f"run {log.id} at {log.objects.store} rejected this worker: {reason}. For a different experiment, add a run name "
        "to the address"
    )


def _choose_by_experiment(newest: RunLog, description: Head, own: RunState, plan: Experiment) -> RunLog | RunState:
    """Return the run to join or to take the result of, or the state from which a new run starts."""

    def is_behind(log: RunLog) -> bool:
        return plan.progress(log.state.ledger) < plan.progress(own.ledger)

    if newest.state.ledger.status != "finished":
        mismatch = _mismatch(newest, description, plan)
        if not (mismatch or plan.is_restart or is_behind(newest)):
            return newest
        if _has_workers(newest):
            if mismatch:
                raise _refusal(newest, mismatch)
            run = Experiment.stored_in(newest.description)
            if is_behind(newest) and run and run.is_restart and not own.ledger.is_related(newest.state.ledger):
                raise Conflict(
                    f"run {newest.id} at {newest.objects.store} has started this experiment again, and this worker has "
                    f"step {own.ledger.steps:,} of an earlier attempt. To join, pass --overwrite here too. To continue the "
                    "earlier attempt, add a run name to the address"
                )
            return own if is_behind(newest) else newest
    best = None if plan.is_restart else _most_trained(newest, description, own.ledger, plan)
    if best is None or is_behind(best):
        return own
    return best if best.state.ledger.status == "finished" and plan.is_met(best.state.ledger) else best.state


def _most_trained(newest: RunLog, description: Head, own: Ledger, plan: Experiment) -> RunLog | None:
    """Find the furthest run of this experiment since it was last restarted. A longer one must be the worker's own."""
    catalog, found = Catalog(newest.objects), []
    for run_id, run in reversed(catalog.experiments.items()):
        if run is not None and (other_setting(run.settings, plan.settings) or run.dataset != plan.dataset):
            continue
        ledger = newest.state.ledger if run_id == newest.id else catalog.ledger(run_id)
        if own.is_related(ledger) or (run is not None and not plan.is_shorter(run)):
            found.append((plan.progress(ledger), ledger.status == "finished", catalog.numbers[run_id]))
        if run is not None and run.is_restart:
            break
    for *_, number in sorted(found, reverse=True):
        log = newest if number == newest.number else RunLog.open(newest.objects, catalog.index, number)
        if log is not None and difference(log.description, description) is None:
            return log
    return None


def _should_join(log: RunLog, description: Head, own: Ledger, intent: Intent) -> bool:
    run = log.state.ledger
    if run.status == "finished":
        return False
    mismatch = _mismatch(log, description, None)
    is_unwanted = run.steps and not own.steps and not own.is_related(run) and _is_unwanted(log, intent)
    if (mismatch or is_unwanted or run.status == "ending") and not _has_workers(log):
        return False
    if mismatch:
        raise _refusal(log, mismatch)
    run = log.state.ledger
    if own.is_related(run) and own.id != UNKNOWN_RUN:
        return run.samples >= own.samples if own.id == run.id else run.steps >= own.steps
    if run.steps == 0:
        return own.steps == 0 and (run.is_pretrained or not own.is_pretrained)
    if own.steps == 0 or own.id == UNKNOWN_RUN:
        return run.steps >= own.steps
    if not _has_workers(log):
        return False
    raise Conflict(
        f"this worker has step {own.steps:,} of run {own.id}, but {log.objects.store} is training the unrelated run "
        f"{run.id}, now at step {run.steps:,}. Neither adapter was changed. To continue this worker's run, add another "
        "run name to the address. To join the other run, start without a checkpoint"
    )


def _is_unwanted(log: RunLog, intent: Intent) -> bool:
    """Return whether a new worker would rather start its own run than continue this one alone."""
    run, own = Experiment.stored_in(log.description), intent.experiment
    if own is not None and own.is_restart:
        return True
    if run is None or own is None or intent.start is not None or not (run.dataset and own.dataset):
        return False
    if own.dataset != run.dataset:  # workers may have datasets of their own
        return own.dataset not in log.state.ledger.samples_by_dataset
    return bool(other_setting(run.settings, own.settings))


def _has_workers(log: RunLog) -> bool:
    """Wait until one of the run's workers is heard from, or all have timed out. The hosts' clocks may differ."""
    clock, workers = log.objects.clock, log.state.ledger.present()
    started, timeout_s = clock.now(), max((w.timeout_s for w in workers.values()), default=0.0)
    if all(w.worker_index is None for w in log.state.ledger.workers.values()):  # its creator is about to join
        timeout_s = WorkerRecord().timeout_s
    if timeout_s > 30:
        log.objects.warn(f"waiting up to {timeout_s:.0f} s for a sign of the workers of run {log.id}")
    while clock.now() - started < timeout_s and log.state.ledger.status != "finished":
        if log.objects.is_closed:
            raise Closed
        log.follow(wait_s=0.25, is_enough=lambda ledger: True)
        if any(k not in workers or w.number > workers[k].number for k, w in log.state.ledger.present().items()):
            return True
    return False


def _retire(old: RunLog, new: RunLog) -> None:
    ledger, start = old.state.ledger, new.state.ledger.steps
    if ledger.steps and not (old.id in new.state.ledger.ancestors and start >= ledger.steps):
        state = "unfinished" if ledger.status == "training" else "finished"
        old.objects.warn(
            f"started the new run {new.id} at {old.objects.store}, from step {start:,}. The {state} run {old.id} (step "
            f"{ledger.steps:,}) is kept: `tsugi-kpool pull ADDRESS --run {old.id}` writes its adapter"
        )
    old.prune()
