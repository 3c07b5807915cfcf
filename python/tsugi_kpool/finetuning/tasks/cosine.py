"""The baseline for pairs of texts: how similar the untrained encoder finds them, each on its own."""

from collections.abc import Sequence

import numpy as np
import torch

from ...data.rows.layouts import texts_of
from ..scoring.metrics import Metrics, measure
from .base import Row
from .encoder_batches import LabelCollator
from .encoder_inputs import LabelEncoder

NAME = "untrained cosine"


def cosine_baseline(collator: LabelCollator, encoder: LabelEncoder, rows: Sequence[Row]) -> Metrics | None:
    """Return None unless the rows are pairs. A line that is fitted to their own answers turns cosines into answers."""
    from sklearn.linear_model import LinearRegression, LogisticRegression

    kind = encoder.problem.content.kind
    pairs = [encoder.pair_of(*row) for row in rows]
    texts = [texts_of(pair.prompt, example) for pair, (_, example) in zip(pairs, rows)]
    answers = [pair.answer for pair in pairs]
    # With many labels, that fit could learn the rows.
    is_scale = kind == "numbers" or (kind == "labels" and 1 < len(set(answers)) <= min(len(rows) / 10, 6))
    if not is_scale or 10 * sum(len(each) == 2 for each in texts) < 9 * len(texts):
        return None

    first, second = (_embeddings(collator, encoder, [each[side] for each in texts]) for side in (0, -1))
    cosines = (first * second).sum(1, keepdims=True)
    if kind == "numbers":
        fitted = LinearRegression().fit(cosines, [*map(float, answers)])
    else:
        fitted = LogisticRegression(C=100).fit(cosines, answers)
    return measure(NAME, kind, answers, [*map(str, fitted.predict(cosines).tolist())])


@torch.no_grad()
def _embeddings(collator: LabelCollator, encoder: LabelEncoder, texts: Sequence[str]) -> np.ndarray:
    examples = [encoder.tokens("", text, {}) for text in texts]
    means = {id(example): mean for group, _, own in collator.passes(examples) for example, mean in zip(group, own)}
    return torch.stack([means[id(example)] for example in examples]).cpu().double().numpy()
