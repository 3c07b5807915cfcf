"""Turn the logits of a row into its set of labels, with a threshold that is fitted to held-out rows.

If every training row has a label, the likeliest label always applies. The printed score is cross-validated: each tenth
of the rows is answered with the threshold of the others. A later ``evaluate`` on the same ``--eval-data`` is not.
"""

from typing import NamedTuple

import numpy as np

#: The thresholds that are tried, as logits.
_GRID = np.linspace(-4, 2, 61)
#: The standard deviation, in logits, over which the F1 of neighboring thresholds is averaged. Few rows make it jagged.
_SMOOTHING = 0.3
_FOLDS = 10


class Decision(NamedTuple):
    #: A label applies if its probability is higher.
    threshold: float = 0.5
    #: Whether the likeliest label applies in any case, because every training row has a label.
    needs_label: bool = False

    def marks(self, logits: np.ndarray) -> np.ndarray:
        return _marks(logits, np.log(self.threshold / (1 - self.threshold)), self.needs_label)

    def fitted(self, logits: np.ndarray, wanted: np.ndarray) -> "Decision":
        """Return the threshold with the best micro F1. Among equally good ones, it is the nearest to 0.5."""
        scores = np.array([_micro_f1(_marks(logits, cut, self.needs_label), wanted) for cut in _GRID])
        weights = np.exp(-(((_GRID[:, None] - _GRID) / _SMOOTHING) ** 2) / 2)
        smooth = weights @ scores / weights.sum(1)
        best = _GRID[np.argmax(smooth - 1e-3 * np.abs(_GRID))]
        return self._replace(threshold=round(float(1 / (1 + np.exp(-best))), 3))

    def cross_fitted(self, logits: np.ndarray, wanted: np.ndarray) -> np.ndarray:
        """Return the marks of each row under a threshold that was fitted only to other rows."""
        folds, marks = np.arange(len(logits)) % _FOLDS, np.zeros(logits.shape, bool)
        for fold in np.unique(folds):
            own = folds == fold
            marks[own] = self.fitted(logits[~own], wanted[~own]).marks(logits[own])
        return marks


def _marks(logits: np.ndarray, cut: float, needs_label: bool) -> np.ndarray:
    marks = logits > cut
    if needs_label:
        marks |= np.arange(logits.shape[-1]) == logits.argmax(-1, keepdims=True)
    return marks


def _micro_f1(marks: np.ndarray, wanted: np.ndarray) -> float:
    return 2 * (marks & wanted).sum() / max(marks.sum() + wanted.sum(), 1)
