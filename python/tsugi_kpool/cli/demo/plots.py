"""The demo's plots."""

import argparse
from typing import TYPE_CHECKING, Any

from ..._version import __version__
from ...util.figures import styled_figure
from .attached import PoolRun
from .comparison import PEFT, TSUGI, WARMUP_STEPS, Comparison

if TYPE_CHECKING:
    from matplotlib.axes import Axes

INK, SOFT = "#22262e", "#6b7280"
TEXT_COLORS = "#0067a5", "#b84700", "#00755a", "#99366f", "#806000", "#555b63"
BACKEND_COLORS = {PEFT: "#e39b4b", TSUGI: "#1d6fa5"}


def plot_comparisons(runs: dict[str, Comparison], title: str, results: dict, options: argparse.Namespace) -> None:
    """Plot the first run's loss curves and their difference beside the step times and the memory."""
    main, steps = next(iter(runs.values())), range(1, options.steps + 1)
    with styled_figure(figsize=(13, 6.0), dpi=160, layout="constrained") as figure:
        layout = [["loss", "time", "memory"], ["gap", "time", "memory"]]
        axes = figure.subplot_mosaic(layout, width_ratios=(4, 1 + 0.75 * len(runs), 2.5), height_ratios=(3.2, 1))
        loss, gap = axes["loss"], axes["gap"]
        gap.sharex(loss)
        for (name, curve), width, size in zip(main.curves.items(), (4.5, 1.2), (11, 5.5)):  # ours is drawn on top
            color = BACKEND_COLORS[name]
            loss.plot(steps, curve.loss, color=color, lw=width, label=f"{name}, training")
            held_out = zip(*curve.held_out.items(), strict=True)
            dashed = dict(ls="--", lw=1, marker="o", ms=size, mec="white")
            loss.plot(*held_out, color=color, label=f"{name}, held-out", **dashed)
        loss.set(title="Loss on chat rows", ylabel="loss")
        loss.legend(frameon=False, ncols=2, fontsize=8.5)
        loss.tick_params(labelbottom=False)

        gaps = [max(abs(a - b), 1e-8) for a, b in zip(main.peft.loss, main.ours.loss, strict=True)]
        gap.bar(steps, gaps, width=0.75, color=BACKEND_COLORS[TSUGI], alpha=0.75)
        top = 30 * max(*gaps, main.tolerance or 0)
        gap.set(yscale="log", ylim=(top * 1e-6, top), xlabel="step", ylabel="difference")
        gap.locator_params(axis="x", integer=True)
        if main.tolerance:
            gap.axhline(main.tolerance, color=INK, lw=0.9, ls="--")
            position = dict(transform=gap.get_yaxis_transform(), ha="right", va="bottom")
            gap.text(1, main.tolerance, f"tolerance {main.tolerance:g}", fontsize=8.5, **position)

        _plot_times(axes["time"], runs)
        _plot_memory(axes["memory"], dict([*runs.items()][:2]))
        figure.suptitle(title, x=0.01, ha="left", fontsize=13, weight="bold")
        setup = f"{results['text']}, r={options.r}, {options.targets}, dropout {options.dropout:g}"
        caption = f"{setup}; tsugi-kpool {__version__}; steps interleaved\n{results['machine']}"
        figure.supxlabel(caption, x=0.01, ha="left", fontsize=8.5, color=SOFT)
        figure.savefig(options.out / "demo.png")


def _plot_times(axes: Any, runs: dict[str, Comparison]) -> None:
    top = 1.3 * max(curve.step_time for run in runs.values() for curve in run.curves.values())
    for group, run in enumerate(runs.values()):
        for x, (name, curve) in zip((group - 0.2, group + 0.2), run.curves.items(), strict=True):
            label = name if group == 0 else None
            bar = axes.bar(x, curve.step_time, 0.36, color=BACKEND_COLORS[name], alpha=0.8, label=label)
            dtype = curve.dtype.replace("bfloat", "bf").replace("float", "fp")
            axes.bar_label(bar, [f"{curve.step_time:.2f}\n{dtype}"], padding=4, fontsize=8.5)
            timed = curve.seconds[WARMUP_STEPS:] or curve.seconds
            jitter = [x + 0.2 * ((i * 0.618) % 1 - 0.5) for i in range(len(timed))]
            axes.scatter(jitter, timed, s=7, color=INK, alpha=0.35, lw=0, zorder=3)
        axes.text(group, 0.94 * top, run.speedup, ha="center", weight="bold", fontsize=13)
    axes.set(ylim=(0, top), title="Seconds per step (median)")
    axes.set_xticks(range(len(runs)), _labels(runs))
    axes.grid(axis="x", visible=False)
    axes.legend(frameon=False, ncols=2, loc="upper left", bbox_to_anchor=(0, -0.1), fontsize=9)


def _plot_memory(axes: "Axes", runs: dict[str, Comparison]) -> None:
    for group, run in enumerate(runs.values()):
        for x, (name, curve) in zip((group - 0.2, group + 0.2), run.curves.items(), strict=True):
            bar = axes.bar(x, curve.peak_mb or 0, 0.36, color=BACKEND_COLORS[name], alpha=0.8)
            axes.bar_label(bar, [f"{curve.peak_mb:,.0f}" if curve.peak_mb else "unknown"], padding=4, fontsize=8.5)
    axes.set_title("Peak MB, with the weights")
    axes.set_xticks(range(len(runs)), _labels(runs))
    axes.grid(axis="x", visible=False)


def _labels(runs: dict[str, Comparison]) -> list[str]:
    return [f"{title.replace('LoRA', 'dense')}\n{run.batch}" for title, run in runs.items()]


def plot_pool(run: PoolRun, name: str, options: argparse.Namespace) -> None:
    """Plot each step's loss above its active adapters, colored by text."""
    colors = {title: TEXT_COLORS[i % len(TEXT_COLORS)] for i, title in enumerate(run.before)}
    steps = range(1, len(run.losses) + 1)
    with styled_figure(figsize=(11.5, 6.0), dpi=160, layout="constrained") as figure:
        above, below = figure.subplots(2, 1, sharex=True, height_ratios=(1.3, 1))
        above.plot(steps, run.losses, color=SOFT, lw=1, zorder=1)
        for title, color in colors.items():
            points = [(step, loss) for step, loss, text in zip(steps, run.losses, run.plays) if text == title]
            if points:
                above.scatter(*zip(*points), color=color, s=30, label=title, zorder=2)
        above.set_ylabel("training loss")
        above.legend(frameon=False, ncols=len(colors))
        for step, active, text in zip(steps, run.active, run.plays):
            below.bar([step] * len(active), 0.86, 0.9, bottom=[i - 0.43 for i in active], color=colors[text])
        below.set(yticks=range(options.pool_adapters), ylim=(options.pool_adapters - 0.4, -0.6))
        below.set(xlabel="step", ylabel="adapter")
        below.locator_params(axis="x", integer=True)
        before, after = run.ends
        figure.suptitle(
            f"{name}: K={options.pool_active} of N={options.pool_adapters} adapters active per step, {options.routing}\n"
            f"held-out loss with all adapters active: {before:.3f} to {after:.3f}",
            x=0.01, ha="left", fontsize=13, weight="bold",
        )  # fmt: skip
        figure.savefig(options.out / "pool.png")
