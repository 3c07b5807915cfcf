"""What a user gets from the training rows without a language model."""

import warnings
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from .score import Pair

if TYPE_CHECKING:
    from sklearn.feature_extraction.text import TfidfVectorizer

#: The most weights of the logistic regression. L-BFGS keeps about 25 copies of them.
_MAX_WEIGHTS = 3_000_000


def baseline_answers(trained: Sequence[Pair], prompts: Sequence[str], has_labels: bool) -> dict[str, list[str]]:
    """Return the answers of each baseline, by its name."""
    found = most_frequent(trained, len(prompts))
    distinct = len({pair.answer for pair in trained})
    if has_labels and distinct > 1:
        found["TF-IDF"] = _classified(trained, prompts, _MAX_WEIGHTS // distinct)
    elif distinct > 1:
        found["nearest trained row"] = nearest_answers(trained, prompts)
    return found


def most_frequent(known: Sequence[Pair], count: int) -> dict[str, list[str]]:
    return {"most frequent answer": [Counter(pair.answer for pair in known).most_common(1)[0][0]] * count}


def nearest_answers(trained: Sequence[Pair], prompts: Sequence[str]) -> list[str]:
    """Return the answer of the most similar trained prompt."""
    from sklearn.metrics import pairwise_distances_argmin

    vectorizer = _vectorizer(None)
    known = vectorizer.fit_transform([pair.prompt for pair in trained])
    nearest = pairwise_distances_argmin(vectorizer.transform(prompts), known, metric="cosine")
    return [trained[index].answer for index in nearest]


def _classified(trained: Sequence[Pair], prompts: Sequence[str], max_features: int) -> list[str]:
    from sklearn.linear_model import LogisticRegression

    vectorizer = _vectorizer(max_features)
    features = vectorizer.fit_transform([pair.prompt for pair in trained])
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about convergence, and about labels with one row
        classifier = LogisticRegression(C=100).fit(features, [pair.answer for pair in trained])
    return classifier.predict(vectorizer.transform(prompts)).tolist()


def _vectorizer(max_features: int | None) -> "TfidfVectorizer":
    """Character n-grams need no word boundaries, and forgive typos."""
    import numpy as np
    from sklearn.feature_extraction.text import TfidfVectorizer

    return TfidfVectorizer(
        analyzer="char_wb", ngram_range=(2, 5), sublinear_tf=True, max_features=max_features, dtype=np.float32
    )
