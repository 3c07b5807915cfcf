"""Draws README's chart from the results of ``python -m benches families``. ``tools.tables`` calls it."""

import io
from collections.abc import Mapping, Sequence

import matplotlib
from matplotlib.axes import Axes

from tsugi_kpool.util.figures import styled_figure

_PEFT, _OURS = "#e5e7eb", "#1d6fa5"
#: Text stays text, and the same results give the same file.
_SVG = {"svg.fonttype": "none", "svg.hashsalt": "tsugi-kpool"}


def chart(families: Mapping[str, Mapping[str, float]]) -> str:
    """Return an SVG image of each family's time and memory, as shares of those of PEFT."""
    times = [result["baseline"] / result["tuned"] for result in families.values()]
    peaks = [result["peak_mb"] / result["baseline_peak_mb"] for result in families.values()]

    image = io.StringIO()
    with matplotlib.rc_context(_SVG), styled_figure(figsize=(9, 4.4), layout="constrained") as figure:
        left, right = figure.subplots(1, 2, sharey=True)
        _draw_shares(left, "Time of a training step", [*families], times)
        _draw_shares(right, "Peak memory", [*families], peaks)
        figure.legend(*left.get_legend_handles_labels(), loc="outside lower center", ncols=2, frameon=False)
        figure.savefig(image, format="svg", metadata={"Date": None, "Creator": None})
    return image.getvalue()


def _draw_shares(axes: Axes, title: str, names: Sequence[str], shares: Sequence[float]) -> None:
    axes.barh(names, 1, color=_PEFT, label="the better of eager and compiled PEFT (100%)")
    bars = axes.barh(names, shares, color=_OURS, label="with tsugi-kpool (less is better)")
    axes.bar_label(bars, [f"{share:.0%}" for share in shares], padding=-28, color="white", fontsize=9)

    axes.set_title(title, weight="bold")
    axes.set(xticks=[], ylim=(len(names) - 0.4, -0.6))
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    axes.grid(False)
