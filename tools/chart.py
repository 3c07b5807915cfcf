"""Draws README's chart from the results of ``python -m benches families``. ``tools.tables`` calls it."""

import io
import re
from collections.abc import Mapping

import matplotlib
from matplotlib.axes import Axes

from tsugi_kpool.util.figures import styled_figure

#: The results of each family, by the name of the published model.
Families = Mapping[str, Mapping[str, float]]
_BAR, _LINE = "#7fb5d9", "#1f2937"
#: Text stays text, and the same results give the same file.
_SVG = {"svg.fonttype": "none", "svg.hashsalt": "tsugi-kpool"}


def without_size(name: str) -> str:
    """The measured model has only some layers of the published one."""
    return re.sub(r"-E?[\d.]+[MB]$", "", name)


def chart(families: Families, machine: str) -> str:
    """Return an SVG image of each family's gain in speed and in memory. Both panels have one scale."""
    image = io.StringIO()
    with matplotlib.rc_context(_SVG), styled_figure(figsize=(9, 5.2), layout="constrained") as figure:
        left, right = figure.subplots(1, 2, sharex=True, sharey=True)
        _draw_speed(left, families)
        _draw_memory(right, families)

        conditions = (
            "use_backend(model) under its trainer, against the better of eager and compiled PEFT in float32 (dashed).\n"
            f"Cut-down models with random weights, on {machine}. Lines span the rounds."
        )
        figure.supxlabel(conditions, fontsize=9)
        figure.savefig(image, format="svg", metadata={"Date": None, "Creator": None})
    return image.getvalue()


def _draw_speed(axes: Axes, families: Families) -> None:
    _draw_ratios(axes, "Speedup of a training step", {name: each["speedup"] for name, each in families.items()})
    for row, result in enumerate(families.values()):
        axes.plot([result["lowest"], result["highest"]], [row, row], color=_LINE, linewidth=1, marker="|", markersize=5)


def _draw_memory(axes: Axes, families: Families) -> None:
    ratios = {name: each["peer_peak_mb"] / each["peak_mb"] for name, each in families.items()}
    _draw_ratios(axes, "Reduction of peak memory", ratios)


def _draw_ratios(axes: Axes, title: str, ratios: Mapping[str, float]) -> None:
    axes.barh([*map(without_size, ratios)], [*ratios.values()], color=_BAR)
    axes.axvline(1, color=_LINE, linewidth=0.8, linestyle="--")
    for row, ratio in enumerate(ratios.values()):
        axes.text(0.05, row, f"{ratio:.1f}×", color=_LINE, fontsize=9, verticalalignment="center_baseline")

    axes.set_title(title, weight="bold")
    axes.set_ylim(len(ratios) - 0.4, -0.6)
    axes.locator_params("x", integer=True)
    axes.xaxis.set_major_formatter("{x:g}×")
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    axes.grid(False)
