"""Read the inputs of ``report``: run diagnostics, coordinator logs, and benchmark and simulation results.

The files may be truncated, corrupt or unrelated. Corrupt lines are skipped and counted; a file with no usable data is an error.
"""

import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ...util.texts import encoding_of
from ..common import CommandError, without_key

_FILE = re.compile(r"(decisions|steps)-rank(\d+)\.jsonl")


@dataclass(frozen=True)
class Step:
    step: int
    seconds: float  # training time so far, excluding the gaps before resumes
    loss: float | None
    bytes: float
    waited_s: float
    drift_ms: float | None
    bound_ms: float | None
    waited_for: Mapping[str, float] | None = None  # cumulative seconds, if they have changed


@dataclass(frozen=True)
class Decision:
    step: int
    adapter: int
    fired: bool
    held: int
    planned: bool
    bytes: float
    variance: float | None
    signal: float | None
    statistic: float | None
    threshold: float | None
    share: float | None = None  # of the values that fired, under local SGD's variance trigger
    layers: Mapping[str, tuple[float, ...]] = field(default_factory=dict)  # values, share fired, RMS held


@dataclass
class Run:
    """A diagnostics folder, with the steps and decisions of its lowest rank."""

    name: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    steps: list[Step] = field(default_factory=list)
    decisions: list[Decision] = field(default_factory=list)
    ranks: dict[int, Step] = field(default_factory=dict)  # the last step of each rank
    waits: dict[int, dict[str, float]] = field(default_factory=dict)  # each rank's seconds, by the rank that was late
    notes: list[str] = field(default_factory=list)
    corrupt: int = 0  # lines that were skipped


@dataclass(frozen=True)
class Result:
    """One method of a benchmark, averaged over seeds."""

    method: str
    seeds: int
    seconds: float
    computed_s: float
    loss: float
    bytes: float
    tokens_per_s: float
    fires: float
    holds: float
    curve: Sequence[tuple[float, float, float]] = ()  # (seconds, bytes, training loss) of the first seed


@dataclass(frozen=True)
class Benchmark:
    name: str
    results: Sequence[Result]


@dataclass(frozen=True)
class Simulation:
    """Rows of ``simulate --json``, by method: (nodes, goodput, pace, availability, bytes per step)."""

    name: str
    methods: Mapping[str, Sequence[tuple[float, ...]]]


@dataclass(frozen=True)
class CoordinatorLog:
    """The history of an elastic run, as (seconds, value)."""

    name: str
    added: Mapping[str, Sequence[tuple[float, float]]]  # each worker's steps so far
    metrics: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)  # none in older logs


Source = Run | Benchmark | Simulation | CoordinatorLog


def read(path: Path) -> Sequence[Source]:
    """Read all sources in a file or a folder, recursively.

    Raises:
        CommandError: the path does not exist, or contains no usable data.
    """
    if not path.exists():
        raise CommandError(f"{without_key(str(path))} does not exist")
    if path.is_file() and not _FILE.fullmatch(path.name):
        return _results(path)
    below = [path] if path.is_file() else sorted(path.rglob("*.json*"))
    found: list[Source] = []
    for folder in dict.fromkeys(file.parent for file in below if _FILE.fullmatch(file.name)):
        is_below = path in folder.parents
        if run := _run(folder, str(folder.relative_to(path)) if is_below else folder.resolve().name):
            found.append(run)
    for file in below:
        if file.parent == path and not _FILE.fullmatch(file.name):
            with contextlib.suppress(CommandError):  # a folder may contain unrelated files
                found += _results(file)
    if not found:
        raise CommandError(
            f"{path} has nothing to plot: expected a diagnostics_dir (with "
            "steps-rank0.jsonl and decisions-rank0.jsonl), or results of `benches link`, `benches ablation` or `simulate --json`"
        )
    return found


def _number(value: Any) -> float | None:
    """Return the value as a float, or None unless it is a number small enough to sum and square."""
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not abs(value) < 1e100:
        return None
    return float(value)


def _numbers(row: Mapping[str, Any], *names: str) -> list[Any]:
    return [_number(row.get(name)) for name in names]


def _count(value: Any) -> int | None:
    return value if isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 2**53 else None


def _parse(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None


def _run(folder: Path, name: str) -> Run | None:
    files: dict[str, dict[int, Path]] = {"steps": {}, "decisions": {}}
    for path in folder.iterdir():
        if match := _FILE.fullmatch(path.name):
            files[match[1]][int(match[2])] = path
    run = Run(name)
    for rank, path in sorted(files["steps"].items()):
        settings, steps = _steps(_rows(path, run), run.notes if not run.steps else [])
        if steps:
            run.ranks[rank] = steps[-1]
            run.waits[rank] = next((dict(step.waited_for) for step in reversed(steps) if step.waited_for), {})
            if not run.steps:
                run.settings, run.steps = settings, steps
    for _, path in sorted(files["decisions"].items()):
        run.decisions = _decisions(_rows(path, run), run.steps[-1].step if run.steps else None)
        if run.decisions:
            break
    if run.corrupt:
        run.notes.append(f"{run.corrupt} corrupt line{'s were' if run.corrupt > 1 else ' was'} skipped.")
    if run.steps and not any(step.loss is not None for step in run.steps):
        run.notes.append("No loss was recorded: call pool.record_loss(loss) inside `with pool.step():`.")
    return run if run.steps or run.decisions else None


def _rows(path: Path, run: Run) -> Iterator[dict[str, Any]]:
    """Yield the file's JSON lines. Count corrupt lines, except an unfinished last one."""
    with path.open(encoding=encoding_of(path), errors="replace") as file:
        for line in file:
            if isinstance(row := _parse(line), dict):
                yield row
            elif line.endswith("\n") and line.strip():
                run.corrupt += 1


def _steps(rows: Iterator[dict[str, Any]], notes: list[str]) -> tuple[Mapping[str, Any], list[Step]]:
    """Return the settings and steps. Steps repeated after a resume or restart replace the earlier ones."""
    settings: Mapping[str, Any] = {}
    steps: list[Step] = []
    began, before, last = None, 0.0, 0.0  # start of this segment; training time before it; training time so far
    for row in rows:
        step, at = _count(row.get("step")), _number(row.get("time"))
        if isinstance(row.get("run"), dict):
            settings, began, before = row["run"], at, last
            continue
        if step is None or at is None:
            continue
        if steps and step <= steps[-1].step:
            while steps and steps[-1].step >= step:
                steps.pop()
            if not steps:
                before = 0.0
                notes[:] = ["An earlier run in the same folder is not shown."]
        began = at if began is None else began
        last = max(before + at - began, steps[-1].seconds if steps else 0.0)
        loss, sent, waited, *drift = _numbers(row, "loss", "bytes", "waited_ms", "drift_ms", "bound_ms")
        drift_ms, bound_ms = drift
        waits = _waits(row.get("waited_for"))
        steps.append(Step(step, last, loss, sent or 0.0, (waited or 0.0) / 1e3, drift_ms, bound_ms, waits))
    return settings, steps


def _waits(waits: Any) -> dict[str, float]:
    entries = waits.items() if isinstance(waits, dict) else ()
    return {rank: seconds for rank, value in entries if (seconds := _number(value)) is not None}


def _decisions(rows: Iterator[dict[str, Any]], last: int | None) -> list[Decision]:
    found: dict[tuple[int, int, bool], Decision] = {}  # later lines replace earlier ones, as in _steps
    for row in rows:
        step, adapter = _count(row.get("step")), _count(row.get("adapter"))
        if step is None or adapter is None or (last is not None and step > last):
            continue
        reason, held, sent = row.get("reason"), _count(row.get("m")) or 0, _number(row.get("bytes")) or 0.0
        variance, signal, statistic, threshold, share = _numbers(row, "V", "signal", "statistic", "threshold", "fired")
        compared = variance, signal, statistic, threshold, share, _layers(row.get("layers"))
        fired, planned = row.get("decision") == "FIRE", bool(row.get("planned"))
        found[step, adapter, reason == "fire_flush"] = Decision(step, adapter, fired, held, planned, sent, *compared)
    return sorted(found.values(), key=lambda decision: decision.step)


def _layers(layers: Any) -> dict[str, tuple[float, ...]]:
    rows = layers.items() if isinstance(layers, dict) else ()
    numbers = {name: [_number(value) for value in row] for name, row in rows if isinstance(row, list)}
    return {name: tuple(n or 0.0 for n in row) for name, row in numbers.items() if len(row) == 3 and None not in row}


def _results(path: Path) -> Sequence[Source]:
    text = path.read_text(encoding=encoding_of(path), errors="replace")
    if not text.strip():
        raise CommandError(f"{path} is empty")
    document = _parse(text)
    lines = [] if document is not None else [row for line in text.splitlines() if (row := _parse(line)) is not None]
    if document is None and not lines:
        raise CommandError(f"{path} is not JSON")
    if isinstance(document, dict) and (simulated := _simulated(document.get("simulated"))):
        return [Simulation(path.stem, simulated)]
    if logs := _coordinator_logs(path.stem, lines or [document]):
        return logs
    if isinstance(document, dict) and isinstance(document.get("rows"), list):  # the first format of `benches link`
        lines = document["rows"]
    if not (results := _methods(lines or [document])):
        raise CommandError(
            f"{path} has nothing to plot: expected a coordinator log, or results of `benches link`, `benches ablation` or `simulate --json`"
        )
    return [Benchmark(path.stem, results)]


def _simulated(rows: Any) -> dict[str, list[tuple[float, ...]]]:
    found: dict[str, list[tuple[float, ...]]] = {}
    for row in rows if isinstance(rows, list) else ():
        if isinstance(row, dict):
            values = _numbers(row, "nodes", "goodput", "pace", "availability", "bytes")
            if None not in values:
                found.setdefault(str(row.get("method")), []).append(tuple(values))
    return found


def _coordinator_logs(name: str, rows: Sequence[Any]) -> list[CoordinatorLog]:
    """Return one history per run. Rows of older releases name no run."""
    by_run: dict[str, list[dict[str, Any]]] = {}
    for row in rows:
        if isinstance(row, dict) and isinstance(row.get("added"), dict) and _number(row.get("time")):
            by_run.setdefault(f"{name}, run {row['run']}" if "run" in row else name, []).append(row)
    return [log for title, own in by_run.items() if (log := history(title, own)).added]


def history(name: str, rows: Sequence[Mapping[str, Any]]) -> CoordinatorLog:
    """Collect rows of ``runlog.status.metrics_of``."""
    added: dict[str, list[tuple[float, float]]] = {}
    metrics: dict[str, list[tuple[float, float]]] = {}
    for row in rows:
        known = {each: row.get(each) for each in ("workers", "steps", "samples", "loss", "staleness")}
        for series, values in ((added, row["added"]), (metrics, known)):
            for key, value in values.items():
                if (number := _number(value)) is not None:
                    series.setdefault(str(key), []).append((row["time"] - rows[0]["time"], number))
    return CoordinatorLog(name, added, metrics)


def _methods(rows: Sequence[Any]) -> list[Result]:
    """Parse rows of `benches link`, [method, seed, [result per rank]], or `benches ablation`, [method, lr, seed, result].

    With several learning rates, each method is shown at its best one.
    """
    found: dict[str, dict[float, list[dict[str, Any]]]] = {}
    for row in rows:
        if not (isinstance(row, list) and len(row) in (3, 4) and isinstance(row[0], str)):
            continue
        result = row[-1][0] if isinstance(row[-1], list) and row[-1] else row[-1]
        lr = _number(row[1]) if len(row) == 4 else 0.0
        if lr is not None and isinstance(result, dict) and _number(result.get("loss")) is not None:
            found.setdefault(row[0], {}).setdefault(lr, []).append(result)
    return [_result(method, min(by_lr.values(), key=lambda r: _mean(r, "loss"))) for method, by_lr in found.items()]


def _mean(results: Sequence[Mapping[str, Any]], name: str) -> float:
    return sum(_number(result.get(name)) or 0.0 for result in results) / len(results)


def _result(method: str, seeds: Sequence[Mapping[str, Any]]) -> Result:
    curve = [
        (point[0], point[1] * 1e6, point[2])
        for point in seeds[0].get("curve") or ()
        if isinstance(point, list) and len(point) == 3 and None not in map(_number, point)
    ]
    names = ("seconds", "compute_seconds", "loss", "megabytes", "tokens_per_second", "fires", "holds")
    seconds, computed, loss, megabytes, tokens, fires, holds = (_mean(seeds, name) for name in names)
    return Result(method, len(seeds), seconds, computed, loss, megabytes * 1e6, tokens, fires, holds, curve)
