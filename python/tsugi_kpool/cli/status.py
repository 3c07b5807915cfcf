"""``tsugi-kpool status``: show an elastic run's workers and progress."""

import argparse
import dataclasses
import json
import textwrap
from collections.abc import Iterator

from ..runlog.summary import RunStatus
from .elastic import opened
from .report.charts import SECONDS, Axis, number, unit_of

WIDTH = 80
MAX_RUNS = 8  # in the text; --json lists all


def main(options: argparse.Namespace) -> int:
    with opened(options.address, options.key_file, options.run) as run:
        status = run.status()
    print(json.dumps(dataclasses.asdict(status)) if options.json else "\n".join(_lines(status)))
    return 0


def _duration(seconds: float) -> str:
    return Axis("", unit_of(SECONDS, seconds)).show(round(seconds))


def _short(value: float | None) -> str:
    """Format a number in at most 6 characters."""
    if value is None:
        return "-"
    for size, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if 1e12 > abs(value) >= max(size, 1e4):
            return f"{value / size:.4g}{suffix}"
    return f"{value:.4g}" if 1 <= abs(value) < 1e4 else f"{value:.3g}" if 0.1 <= abs(value) < 1 else f"{value:.2g}"


def _lines(status: RunStatus) -> Iterator[str]:
    def wrapped(line: str, indent: str = "") -> list[str]:
        return textwrap.wrap(line, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)

    state, silent_s = status.state, status.silent_s
    if silent_s >= 1:
        state += f", last commit {_duration(silent_s)} ago"
    yield from wrapped(f"Run {status.run} at {status.address}: {state}")
    total = "" if status.total_steps is None else f" of {status.total_steps:,}"
    progress = f"Version {status.version}, step {status.steps:,}{total}, {status.samples:,.0f} samples"
    speed = f", {number(status.samples_per_s)} samples/s" if status.samples_per_s else ""
    speed += f", {_duration(status.seconds_left)} left" if status.seconds_left else ""
    yield from wrapped(progress + speed + ("" if status.loss is None else f", loss {number(status.loss)}"))
    row = "{:>3} {:<15} {:<8} {:>6} {:>9} {:>7} {:>6} {:>6} {:>5} {:>6}"
    yield ""
    yield row.format("#", "worker", "state", "steps", "samples/s", "s/step", "batch", "stale", "share", "loss")
    for w in status.workers:
        name = w.name if len(w.name) <= 15 else f"{w.name[:7]}~{w.name[-7:]}"
        values = map(_short, (w.steps, w.samples_per_s, w.step_s, w.batch_size, w.staleness))
        share = "-" if w.share is None else f"{w.share:.0%}"
        yield row.format(w.index, name, w.state, *values, share, _short(w.loss))
    for w in status.workers:
        yield from wrapped(f"{w.name} was rejected: {w.reason}.") if w.reason else ()
    row = "{:<13} {:<10} {:>9}  {}"
    yield ""
    yield row.format("run", "state", "steps", "snapshots")
    for run in status.runs[: -MAX_RUNS - 1 : -1]:
        snapshots = ", ".join(map(str, run.snapshots))
        yield from wrapped(row.format(run.run, run.state, number(run.steps), snapshots), " " * 36)
    if (hidden := len(status.runs) - MAX_RUNS) > 0:
        yield f"and {hidden} earlier; --json lists all"
