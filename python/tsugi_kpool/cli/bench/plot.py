"""Plots each case's speedup over torch beside its share of the limit."""

from collections.abc import Sequence
from pathlib import Path

from ...util.figures import styled_figure
from .measure import Row
from .table import share_of_limit

_BLUE = "#1d6fa5"
_ORANGE = "#e39b4b"
_INK = "#22262e"


def plot_rows(rows: Sequence[Row], title: str, path: Path) -> None:
    timed = [(row, row.seconds) for row in rows if row.seconds]
    labels = [f"{row.operator}, {row.dtype}, {row.shape}" for row, _ in timed]
    eager = {k: min(row.eager_s.values()) / seconds for k, (row, seconds) in enumerate(timed) if row.eager_s}
    compiled = {k: row.compiled_s / seconds for k, (row, seconds) in enumerate(timed) if row.compiled_s}

    with styled_figure(figsize=(11, 1.6 + 0.2 * len(timed)), dpi=130, layout="constrained") as figure:
        speedup, limit = figure.subplots(1, 2, sharey=True, width_ratios=(3, 2))
        speedup.plot(eager.values(), eager.keys(), "o", color=_BLUE, label="eager")
        if compiled:
            speedup.plot(compiled.values(), compiled.keys(), "D", color=_ORANGE, markersize=4, label="compiled")
        speedup.axvline(1, color=_INK, linewidth=1)
        speedup.set_xscale("log", base=2)
        speedup.xaxis.set_major_formatter("{x:g}x")
        speedup.set_yticks(range(len(labels)), labels, fontsize=8)
        speedup.set(title="Speedup over the best plain torch", ylim=(len(labels), -1))

        limit.barh(range(len(timed)), [100 * share_of_limit(row) for row, _ in timed], color=_BLUE)
        limit.axvline(100, color=_INK, linewidth=1)
        limit.set(title="Share of the measured limit, in %")
        figure.legend(loc="outside lower center", ncols=2, frameon=False)
        figure.suptitle(title, fontsize=10)
        figure.savefig(path)
