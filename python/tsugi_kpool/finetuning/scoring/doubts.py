"""Warn where a score on unseen rows looks better than the model is."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence

from ...data.rows.report import counted, shorten
from .metrics import Kind, measure
from .score import Pair, Score

#: Texts are near copies from this cosine of their sets of words on, and are mentioned from this share of the rows on.
_NEAR, _MANY = 0.9, 0.1
_MIN_ROWS = 5


def about(score: Score, kind: Kind, trained: Sequence[Pair]) -> Iterator[str]:
    if kind not in ("labels", "label sets", "numbers") or not score.answers:
        return

    copies = _near_copies(trained, score.pairs)
    if copies >= max(_MANY * score.answers, _MIN_ROWS):
        yield (
            f"{copies:,} of the {score.answers:,} scored rows are near copies of training rows, so new kinds of text "
            "will score lower. Remove such copies, or pass --eval-data with rows from another source"
        )

    labels = measure("", kind, [pair.answer for pair in score.pairs], score.given).labels
    missed = Counter({label: own.rows for label, own in labels.items() if own.precision is None})
    common = Counter(pair.answer for pair in trained)
    # A few rows of a rare label can all be missed by chance, unless the model has only one answer.
    is_constant = len(set(score.given)) == 1 and len(common) > 1
    if missed and (is_constant or max(missed.values()) >= _MIN_ROWS):
        label, rows = missed.most_common(1)[0]
        others = f", nor {counted(len(missed) - 1, 'other label')}" * (len(missed) > 1)
        yield f"the model never answers {shorten(repr(label))}, which {rows:,} of the scored rows have{others}"


def _near_copies(trained: Sequence[Pair], asked: Sequence[Pair]) -> int:
    """Count the asked texts that a trained one equals except for numbers, punctuation and a word in ten."""
    from sklearn.feature_extraction.text import HashingVectorizer
    from sklearn.metrics import pairwise_distances_argmin_min

    if not trained:
        return 0
    vectorizer = HashingVectorizer(analyzer=_words, binary=True, alternate_sign=False)
    known, new = (vectorizer.transform([pair.prompt for pair in pairs]) for pairs in (trained, asked))
    _, distances = pairwise_distances_argmin_min(new, known, metric="cosine")
    return int((distances <= 1 - _NEAR).sum())


def _words(text: str) -> list[str]:
    """Each character of a script without spaces counts as a word."""
    return re.findall(r"[\u3040-\u9fff]|[^\W\d_\u3040-\u9fff]+", text.casefold())
