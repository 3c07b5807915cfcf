"""The loss plot."""

from pathlib import Path
from typing import Any

import numpy as np

from ...util.figures import styled_figure

_TRAINING, _HELD_OUT = "#1d6fa5", "#b84700"


def curve(history: list[dict[str, Any]], key: str) -> dict[int, float]:
    return {entry.get("run_step", entry["step"]): entry[key] for entry in history if key in entry}


def plot_loss(history: list[dict[str, Any]], title: str, path: Path) -> None:
    training, held_out = curve(history, "loss"), curve(history, "eval_loss")
    steps, losses = np.array(list(training)), np.array(list(training.values()))
    window = max(len(losses) // 15, 1)
    with styled_figure(figsize=(8, 4.5), dpi=150, layout="constrained") as figure:
        axes = figure.subplots()
        axes.plot(steps, losses, color=_TRAINING, lw=0.8, alpha=0.25)
        if len(losses):
            means = (np.convolve(values, np.ones(window) / window, "valid") for values in (steps, losses))
            axes.plot(*means, color=_TRAINING, lw=2, label="training" + f" (mean of {window})" * (window > 1))
        if held_out:
            axes.plot(list(held_out), list(held_out.values()), "o--", color=_HELD_OUT, lw=1.2, label="held-out")
            style = {"xytext": (0, 8), "textcoords": "offset points", "ha": "center", "weight": "bold"}
            for step in {min(held_out), max(held_out)}:
                axes.annotate(f"{held_out[step]:.3f}", (step, held_out[step]), color=_HELD_OUT, **style)
        axes.set(xlabel="step", ylabel="loss per trained token")
        axes.set_title(title, parse_math=False)
        axes.margins(0.05, 0.1)
        axes.locator_params(axis="x", integer=True)
        axes.legend(frameon=False)
        figure.savefig(path)
