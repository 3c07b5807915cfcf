"""``tsugi-kpool status``: show an elastic run's workers and progress."""

from __future__ import annotations

import argparse
import json
import statistics
import textwrap
from collections.abc import Iterator
from typing import Any

from ..comm.errors import SyncError
from ..runlog.ledger import HEARTBEAT_S, Ledger, WorkerRecord, mix
from ..runlog.status import metrics_of, newest_entry
from .charts import SECONDS, Axis, number, unit_of
from .elastic import StoredRuns, open_runs

WIDTH = 80
MAX_RUNS = 8  # in the text; --json lists all
#: The hosts' clocks are assumed to differ by less.
_SKEW_S = 600.0
_POLL_S = 0.25


def main(options: argparse.Namespace) -> int:
    with open_runs(options.address, options.key_file) as runs:
        status = read_status(runs, runs.find(options.run))
    print(json.dumps(status) if options.json else "\n".join(_lines(status)))
    return 0


def read_status(runs: StoredRuns, run_id: str) -> dict[str, Any]:
    ledger = runs.ledger(run_id)
    silent_s = _silence(runs, ledger)
    if not silent_s:
        ledger = runs.ledger(run_id)
    now = ledger.run_time + silent_s
    present = ledger.present(now)
    training = {
        k: w for k, w in present.items() if w.stepped_at is not None and now - w.stepped_at <= 2 * w.heartbeat_s
    }
    shares = mix(training).shares
    workers = []
    for key, w in sorted(ledger.workers.items(), key=lambda item: item[1].worker_index or 0):
        state = "training" if key in training else "idle" if key in present else "gone"
        if w.worker_index is not None:
            workers.append(_worker(w, state if w.status == "training" else w.status, shares.get(key)))
    losses = [w.loss for w in training.values() if w.loss is not None]
    state = "training" if training else "idle" if present else _final_state(ledger)
    return {
        "address": str(runs.objects.store),
        "run": run_id,
        "state": state,
        "version": ledger.version,
        "steps": ledger.steps,
        "samples": ledger.samples,
        "samples_per_s": sum(w.batch_size / w.step_s for w in training.values() if w.step_s),
        "loss": statistics.fmean(losses) if losses else metrics_of(ledger)["loss"],
        "silent_s": silent_s,
        "workers": workers,
        "runs": [_run(runs, each, ledger if each == run_id else None, state) for each in runs.numbers],
    }


def _silence(runs: StoredRuns, ledger: Ledger) -> float:
    """Return the seconds since the last commit. The hosts' clocks may differ, so watch a recent run for its next one."""
    clock, workers = runs.objects.clock, ledger.present().values()
    started, age_s = clock.now(), clock.unix_time() - ledger.unix_time
    if not workers or ledger.status == "finished" or age_s > _SKEW_S:
        return max(age_s, 1e-3)
    timeout_s = max(w.timeout_s for w in workers)
    watch_s = timeout_s - max(age_s, 0.0)
    if age_s > -HEARTBEAT_S:  # the clock is plausible, so do not wait long for slow workers
        watch_s = min(max(watch_s, 1.5 * HEARTBEAT_S), 4 * HEARTBEAT_S)
    version = newest_entry(runs.objects, ledger.id)
    while clock.now() - started <= watch_s:
        clock.wait(lambda: False, _POLL_S)
        if newest_entry(runs.objects, ledger.id) > version:
            return 0.0
    return max(age_s, 0.0) + clock.now() - started


def _final_state(ledger: Ledger) -> str:
    return "stopped" if ledger.status == "training" else "finished"


def _worker(w: WorkerRecord, state: str, share: float | None) -> dict[str, Any]:
    return {
        "index": w.worker_index,
        "name": w.name,
        "state": state,
        "reason": w.reason or None,
        "steps": w.steps,
        "samples": w.samples,
        "samples_per_s": w.batch_size / w.step_s if w.step_s and state == "training" else None,
        "step_s": w.step_s or None,
        "batch_size": w.batch_size or None,
        "staleness": w.staleness if w.steps else None,
        "share": share,
        "loss": w.loss,
    }


def _run(runs: StoredRuns, run_id: str, shown: Ledger | None, state: str) -> dict[str, Any]:
    found = {
        "run": run_id,
        "state": "unknown",
        "version": None,
        "steps": None,
        "snapshots": runs.index.snapshots[run_id],
    }
    try:
        ledger = shown or runs.ledger(run_id)
    except SyncError:
        return found
    if shown is None:
        state = "unfinished" if ledger.status == "training" else "finished"
    return found | {"state": state, "version": ledger.version, "steps": ledger.steps}


def _short(value: float | None) -> str:
    """Format a number in at most 6 characters."""
    if value is None:
        return "-"
    for size, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if 1e12 > abs(value) >= max(size, 1e4):
            return f"{value / size:.4g}{suffix}"
    return f"{value:.4g}" if 1 <= abs(value) < 1e4 else f"{value:.3g}" if 0.1 <= abs(value) < 1 else f"{value:.2g}"


def _lines(status: dict[str, Any]) -> Iterator[str]:
    def wrapped(line: str, indent: str = "") -> list[str]:
        return textwrap.wrap(line, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)

    state, silent_s = status["state"], status["silent_s"]
    if silent_s >= 1:
        state += f", last commit {Axis('', unit_of(SECONDS, silent_s)).show(round(silent_s))} ago"
    yield from wrapped(f"Run {status['run']} at {status['address']}: {state}")
    progress = f"Version {status['version']}, step {status['steps']:,}, {status['samples']:,.0f} samples"
    speed = f", {number(status['samples_per_s'])} samples/s" if status["samples_per_s"] else ""
    yield from wrapped(progress + speed + ("" if status["loss"] is None else f", loss {number(status['loss'])}"))
    row = "{:>3} {:<15} {:<8} {:>6} {:>9} {:>7} {:>6} {:>6} {:>5} {:>6}"
    yield ""
    yield row.format("#", "worker", "state", "steps", "samples/s", "s/step", "batch", "stale", "share", "loss")
    for w in status["workers"]:
        name = w["name"] if len(w["name"]) <= 15 else f"{w['name'][:7]}~{w['name'][-7:]}"
        values = (_short(w[each]) for each in ("steps", "samples_per_s", "step_s", "batch_size", "staleness"))
        share = "-" if w["share"] is None else f"{w['share']:.0%}"
        yield row.format(w["index"], name, w["state"], *values, share, _short(w["loss"]))
    for w in status["workers"]:
        yield from wrapped(f"{w['name']} was rejected: {w['reason']}.") if w["reason"] else ()
    row = "{:<13} {:<10} {:>9}  {}"
    yield ""
    yield row.format("run", "state", "steps", "snapshots")
    for run in status["runs"][: -MAX_RUNS - 1 : -1]:
        snapshots = ", ".join(map(str, run["snapshots"]))
        yield from wrapped(row.format(run["run"], run["state"], number(run["steps"]), snapshots), " " * 36)
    if (hidden := len(status["runs"]) - MAX_RUNS) > 0:
        yield f"and {hidden} earlier; --json lists all"
