"""What a user gets from the training rows without a language model."""

import itertools
import json
import statistics
import warnings
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from .metrics import Kind
from .score import Pair

if TYPE_CHECKING:
    from sklearn.feature_extraction.text import TfidfVectorizer

#: The most weights of the logistic regression. L-BFGS keeps about 25 copies of them.
_MAX_WEIGHTS = 3_000_000


def baseline_answers(trained: Sequence[Pair], prompts: Sequence[str], kind: Kind) -> dict[str, list[str]]:
    """Return the answers of each baseline, by its name."""
    found = constant_answer(trained, len(prompts), kind)
    distinct = len({pair.answer for pair in trained})
    if kind == "numbers":
        found["TF-IDF"] = _regressed(trained, prompts)
    elif kind == "label sets":
        found["TF-IDF"] = _tagged(trained, prompts)
    elif kind == "labels" and distinct > 1:
        found["TF-IDF"] = _classified(trained, prompts, _MAX_WEIGHTS // distinct)
    elif distinct > 1:
        found["nearest trained row"] = nearest_answers(trained, prompts)
    return found


def constant_answer(known: Sequence[Pair], count: int, kind: Kind) -> dict[str, list[str]]:
    if kind == "numbers":
        return {"mean": [str(statistics.fmean(float(pair.answer) for pair in known))] * count}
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


def _tagged(trained: Sequence[Pair], prompts: Sequence[str]) -> list[str]:
    from sklearn.linear_model import LogisticRegression

    vectorizer = _vectorizer(None)
    known, asked = vectorizer.fit_transform([pair.prompt for pair in trained]), vectorizer.transform(prompts)
    sets = [set(json.loads(pair.answer)) for pair in trained]
    answers: list[list[str]] = [[] for _ in prompts]
    for label in sorted(set().union(*sets)):
        marks = [label in each for each in sets]
        classifier = LogisticRegression(C=10, class_weight="balanced", solver="liblinear", random_state=0)
        found = [True] * len(prompts) if all(marks) else classifier.fit(known, marks).predict(asked)
        for answer in itertools.compress(answers, found):
            answer.append(label)
    return [json.dumps(answer, ensure_ascii=False) for answer in answers]


def _regressed(trained: Sequence[Pair], prompts: Sequence[str]) -> list[str]:
    from sklearn.linear_model import Ridge

    vectorizer = _vectorizer(None)
    features = vectorizer.fit_transform([pair.prompt for pair in trained])
    ridge = Ridge().fit(features, [float(pair.answer) for pair in trained])
    return [*map(str, ridge.predict(vectorizer.transform(prompts)).tolist())]


def _vectorizer(max_features: int | None) -> "TfidfVectorizer":
    """Character n-grams need no word boundaries, and forgive typos."""
    import numpy as np
    from sklearn.feature_extraction.text import TfidfVectorizer

    return TfidfVectorizer(
        analyzer="char_wb", ngram_range=(2, 5), sublinear_tf=True, max_features=max_features, dtype=np.float32
    )
