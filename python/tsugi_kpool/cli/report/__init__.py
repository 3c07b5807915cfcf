"""``tsugi-kpool report``: plot runs, benchmarks and simulations in one self-contained HTML file."""

import argparse
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from pathlib import Path

from ..._version import __version__
from ..common import CommandError, is_run_address
from .charts import BYTES, SECONDS, Axis, Line, Unit, figure, legend, number, plot, table, timeline, unit_of
from .runs import Benchmark, CoordinatorLog, Decision, Run, Simulation, Source, Step, history, read

MAX_ADAPTERS = 32  # in the timeline; the table lists all
MAX_LAYERS = 16  # shown without expanding the table

STEP = Axis("step")
LOSS = Axis("loss")


def main(options: argparse.Namespace) -> int:
    sources = [source for path in options.paths for source in _read(path, options.key_file)]
    if options.out.is_dir():
        raise CommandError(f"--out {options.out} is a folder; pass a file, such as {options.out / 'report.html'}")
    if options.out.exists() and any(os.path.exists(path) and options.out.samefile(path) for path in options.paths):
        raise CommandError(f"--out {options.out} would overwrite an input; pass a different file")
    options.out.parent.mkdir(parents=True, exist_ok=True)
    options.out.write_text(page(sources), encoding="utf-8")
    print(f"Written to {options.out} ({len(sources)} source{'s' if len(sources) > 1 else ''}); open it in a browser.")
    return 0


def _read(path: str, key_file: Path | None) -> Sequence[Source]:
    """Read files, or the history of the newest run at an address."""
    exists = os.path.exists(path)
    folder = Path(path if exists else path.partition("#")[0])
    is_store = any(any(folder.glob(f"{each}index/000001")) for each in ("", "runs/*/"))
    if not (is_store or (is_run_address(path) and not exists)):
        return read(Path(path))
    from ..elastic import opened

    with opened(path, key_file) as run:
        return [history(f"run {run.id}", run.history())]


def page(sources: Sequence[Source]) -> str:
    """Return the report's HTML, which has no external resources or scripts."""
    runs = [source for source in sources if isinstance(source, Run)]
    parts = [_overview(runs), *map(_run, runs)]
    parts += [_benchmark(source) for source in sources if isinstance(source, Benchmark)]
    parts += [_simulation(source) for source in sources if isinstance(source, Simulation)]
    parts += [_coordinator(source) for source in sources if isinstance(source, CoordinatorLog)]
    layout, style = (Path(__file__).with_name(name).read_text(encoding="utf-8") for name in ("page.html", "page.css"))
    title = escape(", ".join(source.name for source in sources[:4]) + (", ..." if len(sources) > 4 else ""))
    return layout.format(title=title, style=style, version=__version__, sections="".join(parts))


def _section(name: str, caption: str, *parts: str) -> str:
    return f"<section><h2>{escape(name)}</h2><p>{escape(caption)}</p>{''.join(parts)}</section>\n"


def _pair(*figures: str) -> str:
    return f'<div class="pair">{"".join(figures)}</div>'


def _curve(title: str, caption: str, lines: Sequence[Line], x: Axis, y: Axis, limit: float | None = None) -> str:
    return figure(title, caption, *plot(lines, x, y, limit))


def _lines(series: Mapping[str, Sequence[Sequence[float]]], x: int = 0, y: int = 1, scale: float = 1) -> list[Line]:
    """Return one line per series, from the columns ``x`` and ``y`` of its rows."""
    return [Line(name, [(r[x], scale * r[y]) for r in rows], key) for key, (name, rows) in enumerate(series.items())]


def _losses(title: str, caption: str, methods: Mapping[str, Sequence[tuple[float, float, float]]], y: Axis) -> str:
    """Plot each method's (seconds, bytes, loss) as loss against time and against bytes."""
    time, sent = _axes(row for rows in methods.values() for row in rows)
    left = _curve(f"{title} time", caption, _lines(methods, 0, 2), time, y)
    return _pair(left, _curve(f"{title} bytes", caption, _lines(methods, 1, 2), sent, y))


def _axes(rows: Iterable[tuple[float, ...]]) -> tuple[Axis, Axis]:
    """Return axes for the first two columns, seconds and bytes."""
    seconds, sent, *_ = map(max, zip(*rows))
    time = Axis("training time", unit_of(SECONDS, seconds), from_zero=True)
    return time, Axis("sent per rank", unit_of(BYTES, sent), from_zero=True)


def _mean(values: Sequence[float]) -> float | None:
    return sum(values) / len(values) if values else None


def _waited(step: Step) -> str:
    return f"{number(step.waited_s)} s ({step.waited_s / max(step.seconds, 1e-9):.0%})"


def _overview(runs: Sequence[Run]) -> str:
    timed = [run for run in runs if run.steps]
    if not timed:
        return ""
    time, sent = _axes((run.steps[-1].seconds, run.steps[-1].bytes) for run in timed)
    rows, losses = [], {}
    for key, run in enumerate(timed):
        last, known = run.steps[-1], [step for step in run.steps if step.loss is not None]
        some = max(1, len(known) // 20)
        ends = [_mean([step.loss or 0.0 for step in part]) for part in (known[:some], known[-some:])]
        window = _mean([decision.held for decision in run.decisions if decision.fired])
        seconds, traffic = time.show(last.seconds), sent.show(last.bytes)
        rows.append((run.name, last.step + 1, seconds, *ends, traffic, _waited(last), window))
        losses[f"{key + 1} {run.name}"] = [(step.seconds, step.bytes, step.loss or 0.0) for step in known]
    headers = ["", "steps", "time", "loss, first 5%", "loss, last 5%", "sent", "waited", "steps per FIRE"]
    caption = "Training loss on the first rank, averaged over neighboring steps."
    charts = _losses("Loss over", caption, losses, LOSS) if any(losses.values()) else ""
    return table(headers, rows) + (legend([run.name for run in timed]) if len(timed) > 1 else "") + charts


def _run(run: Run) -> str:
    known, caption = run.settings, ""
    all_learn, wire = known.get("all_learn", False), known.get("wire_dtype")
    sparse = [decision for decision in run.decisions if decision.share is not None]
    if known:
        ranks = f"{known.get('world_size')} rank{'' if known.get('world_size') == 1 else 's'}"
        some = f"{known.get('k_active')} of {known.get('n_adapters')}"
        if sparse:
            caption = f"Local SGD on {ranks}, with the variance trigger from step {sparse[0].step}"
        elif all_learn:
            caption = f"Local SGD on {ranks}, {some} fragments per sync, in {wire}"
        else:
            caption = f"{some} adapters per step on {ranks}, {known.get('aggregation_mode')}"
        if not all_learn and known.get("aggregation_mode") != "synchronous":
            caption += f", trigger {known.get('trigger')} {known.get('threshold') or 'auto'}, wire_dtype {wire}"
        caption += ". "
    parts = [_timeline(run.decisions, all_learn)] if run.decisions else []
    if sparse:
        parts = [_pair(*_held(sparse)), _layers(sparse)]
    if any(not decision.fired for decision in run.decisions):
        windows = Line("window", [(decision.step, decision.held) for decision in run.decisions if decision.fired])
        explanation, y = "Mean number of steps accumulated per FIRE.", Axis("steps per FIRE", from_zero=True)
        parts.append(_pair(_trigger(run), _curve("Windows", explanation, [windows], STEP, y)))
    parts.append(_pair(_drift(run), _ranks(run)))
    return _section(run.name, caption + " ".join(run.notes), *parts)


def _timeline(decisions: Sequence[Decision], all_learn: bool) -> str:
    by_adapter: dict[int, list[Decision]] = {}
    for decision in decisions:
        by_adapter.setdefault(decision.adapter, []).append(decision)
    rows, data = [], []
    for adapter, own in sorted(by_adapter.items()):
        windows = [decision.held for decision in own if decision.fired]
        name = f"{'fragment' if all_learn else 'adapter'} {adapter}"
        rows.append((name, [(decision.step, decision.fired) for decision in own]))
        data.append((name, len(windows), len(own) - len(windows), _mean(windows), max(windows, default=None)))
    title, headers = "HOLD and FIRE", ["", "FIRE", "HOLD", "steps per FIRE", "longest window"]
    caption = "Dark: FIRE (the adapter's gradients were synchronized and applied). Light: HOLD."
    if all_learn:
        title, caption = "Syncs", "Dark: a sync of the fragment's delta started."
        headers[1], headers[3] = "syncs", "steps per sync"
    if len(rows) > MAX_ADAPTERS:
        caption += f" Showing {MAX_ADAPTERS} of {len(rows)}; the table lists all."
    return figure(title, caption, timeline(rows[:MAX_ADAPTERS], STEP), table(headers, data))


def _trigger(run: Run) -> str:
    """Plot the trigger's inputs: per step, or per window if windows are planned."""
    if any(decision.planned for decision in run.decisions):
        ranks = run.settings.get("world_size")
        ranks = ranks if isinstance(ranks, int) and ranks > 0 else 1
        sent = [d for d in run.decisions if d.fired and d.held and d.variance is not None and d.signal is not None]
        pairs = [(d.step, (d.variance or 0.0) / (d.held * ranks), d.signal or 0.0) for d in sent]
        names = "noise: V / (m W)", "signal"
        caption = "Noise and signal of the gradients applied at each FIRE. Noisier gradients get longer windows."
    else:
        seen = [d for d in run.decisions if d.statistic is not None and d.threshold is not None]
        pairs = [(d.step, d.statistic or 0.0, d.threshold or 0.0) for d in seen]
        names = "statistic", "threshold"
        caption = "An adapter fires when the statistic is below the threshold or its buffer is full."
    lines = [Line(name, [(pair[0], pair[i + 1]) for pair in pairs], i) for i, name in enumerate(names)]
    chart, data = plot(lines, STEP, Axis("squared gradient", logarithmic=True))
    return figure("Variance against threshold", caption, legend(names) + chart, data)


def _held(syncs: Sequence[Decision]) -> tuple[str, str]:
    """Plot the buffer against the threshold, and how much of it fires."""
    names = "held drift, RMS", "threshold"
    points = [(d.step, d.statistic, d.threshold) for d in syncs if d.statistic and d.threshold]
    lines = [Line(name, [(point[0], point[i + 1]) for point in points], i) for i, name in enumerate(names)]
    chart, data = plot(lines, STEP, Axis("drift per value", from_zero=True))
    caption = "A block of 8 values fires when its mean drift exceeds the threshold, which follows the budget."
    fired = Line("fired", [(d.step, 100 * (d.share or 0.0)) for d in syncs])
    return (
        figure("Drift against threshold", caption, legend(names) + chart, data),
        _curve("FIRE", "Values sent per sync. The others HOLD.", [fired], STEP, Axis("fired, %", from_zero=True)),
    )


def _layers(syncs: Sequence[Decision]) -> str:
    samples: dict[str, list[tuple[float, ...]]] = {}
    for name, sample in (each for sync in syncs for each in sync.layers.items()):
        samples.setdefault(name, []).append(sample)
    fired = {name: _mean([sample[1] for sample in own]) or 0.0 for name, own in samples.items()}
    rows = [
        (name, samples[name][-1][0], f"{fired[name]:.1%}", _mean([sample[2] for sample in samples[name]]))
        for name in sorted(fired, key=fired.__getitem__, reverse=True)
    ]
    headers = ["", "values", "fired per sync", "held drift, RMS"]
    caption = "The layers that fire most, averaged over the sampled syncs."
    everything = table(headers, rows) if len(rows) > MAX_LAYERS else ""
    return figure("Layers", caption, table(headers, rows[:MAX_LAYERS]), everything) if rows else ""


def _drift(run: Run) -> str:
    known = [(step.step, step.drift_ms, step.bound_ms or 0.0) for step in run.steps if step.drift_ms is not None]
    if not known:
        return ""
    limit = run.settings.get("max_drift_ms")
    caption = "Largest offset at which another node reached each step (positive: later). The band is the error bound."
    near = None
    if isinstance(limit, (int, float)) and not run.settings.get("all_learn"):
        caption += f" Above {limit:g} ms adapters hold."
        near = limit if max(abs(drift) for _, drift, _ in known) > limit / 4 else None
    line = Line("drift", [(step, drift) for step, drift, _ in known], 0, [bound for *_, bound in known])
    return _curve("Drift between nodes", caption, [line], STEP, Axis("drift", Unit("ms")), near)


def _ranks(run: Run) -> str:
    if len(run.ranks) < 2 and not any(last.bytes for last in run.ranks.values()):
        return ""
    _, sent = _axes((last.seconds, last.bytes) for last in run.ranks.values())
    rows = [[f"rank {rank}", sent.show(last.bytes), _waited(last)] for rank, last in run.ranks.items()]
    headers, caption = ["", "sent", "waited"], "Bytes sent by each rank, and the time it was blocked on communication."
    if any(run.waits.values()):
        headers.append("longest for")
        for row, waits in zip(rows, run.waits.values()):
            row.append(", ".join(f"{late}: {number(seconds)} s" for late, seconds in Counter(waits).most_common(2)))
    return figure("Traffic and wait time", caption, table(headers, rows))


def _benchmark(benchmark: Benchmark) -> str:
    results = benchmark.results
    _, sent = _axes((r.seconds, r.bytes) for r in results)
    ends = {r.method: [(r.seconds, r.bytes, r.loss)] for r in results}
    caption = "Final result of each method. Lower left is better."
    charts = _losses("Loss and", caption, ends, Axis("held-out loss"))
    if any(result.curve for result in results):
        curves = {result.method: result.curve for result in results}
        charts = _losses("Loss over", "Training loss for the first seed.", curves, LOSS) + charts
    rows = []
    for key, r in enumerate(results, 1):
        idle = f"{1 - r.computed_s / r.seconds:.0%}" if r.seconds else "-"
        rows.append((f"{key} {r.method}", r.tokens_per_s, idle, sent.show(r.bytes), f"{r.fires:.0f} / {r.holds:.0f}"))
    headers = ["", "tokens/s", "time not computing", "sent per rank", "FIRE / HOLD"]
    seeds = sorted({result.seeds for result in results})
    caption = f"{len(results)} method{'s' if len(results) > 1 else ''}, {' to '.join(map(str, seeds[:: max(1, len(seeds) - 1)]))} seed{'' if seeds == [1] else 's'} each."
    return _section(benchmark.name, caption, legend([*ends]), charts, table(headers, rows))


def _simulation(simulation: Simulation) -> str:
    nodes, percent = Axis("nodes", logarithmic=True), Axis("goodput, %", from_zero=True)
    caption = "Useful throughput as a share of the ideal."
    left = _curve("Goodput", caption, _lines(simulation.methods, y=1, scale=100), nodes, percent)
    caption = "The only losses are from waiting for stragglers and the network."
    right = _curve("Goodput without failures", caption, _lines(simulation.methods, y=2, scale=100), nodes, percent)
    return _section(simulation.name, "Simulated, not measured.", legend(list(simulation.methods)), _pair(left, right))


def _coordinator(log: CoordinatorLog) -> str:
    longest = max(points[-1][0] for points in (*log.added.values(), *log.metrics.values()))
    time = Axis("time", unit_of(SECONDS, longest), from_zero=True)
    series = {"throughput": _rates(log.metrics.get("samples", ()), longest / 50), **log.metrics}
    charts = [
        _curve(title, caption, [Line(key, series.get(key, ()))], time, Axis(unit, from_zero=key != "loss"))
        for key, title, unit, caption in (
            ("loss", "Loss", "loss", "Mean training loss of the workers."),
            ("steps", "Progress", "steps", "Steps of the global adapter."),
            ("workers", "Workers", "workers", "Workers that are alive, including paused ones."),
            ("throughput", "Throughput", "samples/s", "Samples committed per second, by all workers."),
            ("staleness", "Staleness", "steps", "Mean steps of the run from a worker's step to its commit."),
        )
        if log.metrics
    ]
    total = sum(points[-1][1] for points in log.added.values()) or 1.0
    rows = [(name, f"{points[-1][1]:,.0f}", f"{points[-1][1] / total:.1%}") for name, points in log.added.items()]
    caption = "Steps that each worker contributed. Its line is flat or ends when it is offline."
    charts.append(_curve("Contribution per worker", caption, _lines(log.added), time, Axis("steps", from_zero=True)))
    pairs = [_pair(*charts[i : i + 2]) for i in range(0, len(charts), 2)]
    data = table(["", "steps", "share"], rows)
    return _section(log.name, f"{len(rows)} workers.", *pairs, legend(list(log.added)), data)


def _rates(totals: Sequence[tuple[float, float]], seconds: float) -> list[tuple[float, float]]:
    """Return the growth per second of a total, over intervals longer than ``seconds``."""
    rates, start = [], 0
    for i, (time, total) in enumerate(totals):
        if (elapsed := time - totals[start][0]) > seconds:
            rates.append((time, (total - totals[start][1]) / elapsed))
            start = i
    return rates
