"""transformers' three values of ``problem_type``: the targets, the loss and the answer of each."""

import abc
import itertools
import json
import warnings

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from ...data.rows.targets.column import PROBLEM_TYPES
from ..goal import Content
from ..scoring.metrics import Kind, whole_number
from ..scoring.score import Score
from ..scoring.thresholds import Decision
from .answer_kinds import labels_in, number_in
from .base import Prediction

#: The logit of a label that no row has.
_NEVER = -10.0


class Problem(abc.ABC):
    NAME: str

    def __init__(self, content: Content):
        self.content, self.labels = content, content.labels
        self.indexes = {label: index for index, label in enumerate(self.labels)}

    @abc.abstractmethod
    def spelled(self, answer: str) -> str:
        """Return the one spelling of a row's answer, which the other methods take."""

    def unknown(self, answer: str) -> list[str]:
        """Return the labels of an answer that the model does not have."""
        return []

    @abc.abstractmethod
    def targets(self, answers: list[str]) -> Tensor: ...

    @abc.abstractmethod
    def losses(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Return the loss of each row."""

    @abc.abstractmethod
    def prediction(self, logits: Tensor) -> Prediction: ...

    @abc.abstractmethod
    def fit(self, features: np.ndarray, targets: np.ndarray, inverse_penalty: float) -> tuple[np.ndarray, np.ndarray]:
        """Return the weight and the bias of a linear model."""


class OneLabel(Problem):
    NAME = PROBLEM_TYPES["labels"]

    def __init__(self, content: Content):
        super().__init__(content)
        self._by_number = {whole_number(label): label for label in self.labels}

    def spelled(self, answer: str) -> str:
        return answer if answer in self.indexes else self._by_number.get(whole_number(answer), answer)

    def unknown(self, answer: str) -> list[str]:
        return [] if answer in self.indexes else [answer]

    def targets(self, answers: list[str]) -> Tensor:
        return torch.tensor([self.indexes[answer] for answer in answers])

    def losses(self, logits: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(logits, targets, reduction="none")

    def prediction(self, logits: Tensor) -> Prediction:
        probabilities = logits.softmax(0).tolist()
        return Prediction(self.labels[int(logits.argmax())], max(probabilities), probabilities)

    def fit(self, features: np.ndarray, targets: np.ndarray, inverse_penalty: float) -> tuple[np.ndarray, np.ndarray]:
        return _logistic(features, targets, len(self.labels), inverse_penalty)


class LabelSets(Problem):
    NAME = PROBLEM_TYPES["label sets"]
    decision = Decision()

    def spelled(self, answer: str) -> str:
        return spelling_of(labels_in(answer, self.content))

    def unknown(self, answer: str) -> list[str]:
        return [label for label in json.loads(answer) if label not in self.indexes]

    def targets(self, answers: list[str]) -> Tensor:
        marks = torch.zeros(len(answers), len(self.labels))
        for row, answer in zip(marks, answers):
            row[[self.indexes[label] for label in json.loads(answer)]] = 1
        return marks

    def losses(self, logits: Tensor, targets: Tensor) -> Tensor:
        return F.binary_cross_entropy_with_logits(logits, targets, reduction="none").sum(1)

    def prediction(self, logits: Tensor) -> Prediction:
        marks = self.decision.marks(logits.numpy())
        confidence = torch.where(torch.from_numpy(marks), logits, -logits).sigmoid().prod()
        return Prediction(self.marked(marks), float(confidence), logits.sigmoid().tolist())

    def marked(self, marks: np.ndarray) -> list[str]:
        return [*itertools.compress(self.labels, marks)]

    def cross_fitted(self, score: Score) -> Score:
        """Answer each row again, with a threshold that was fitted to the other rows."""
        wanted = np.array(
            [[label in own for label in self.labels] for own in (json.loads(p.answer) for p in score.pairs)]
        )
        marks = self.decision.cross_fitted(np.array([logits for _, logits in score.logits]), wanted)

        again = Score(score.total_loss, score.tokens)
        for (where, _), pair, own in zip(score.logits, score.pairs, marks):
            again.add_answer(where, pair, spelling_of(self.marked(own)))
        return again

    def fit(self, features: np.ndarray, targets: np.ndarray, inverse_penalty: float) -> tuple[np.ndarray, np.ndarray]:
        fitted = (_logistic(features, marks, 2, inverse_penalty) for marks in targets.T.astype(int))
        weights, biases = map(np.stack, zip(*fitted))
        return weights[:, 1] - weights[:, 0], biases[:, 1] - biases[:, 0]


class Numbers(Problem):
    NAME = PROBLEM_TYPES["numbers"]

    def spelled(self, answer: str) -> str:
        return spelling_of(number_in(answer))

    def targets(self, answers: list[str]) -> Tensor:
        return torch.tensor([[float(answer)] for answer in answers])

    def losses(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Always answering the mean gives a loss of 1."""
        return ((logits - targets) / self.content.spread).square().sum(1)

    def prediction(self, logits: Tensor) -> Prediction:
        return Prediction(float(f"{logits.item():.7g}"))

    def fit(self, features: np.ndarray, targets: np.ndarray, inverse_penalty: float) -> tuple[np.ndarray, np.ndarray]:
        from sklearn.linear_model import Ridge

        fitted = Ridge(2 / inverse_penalty).fit(features, targets[:, 0])
        return fitted.coef_[None], np.array([fitted.intercept_])


PROBLEMS: dict[Kind, type[Problem]] = {"labels": OneLabel, "label sets": LabelSets, "numbers": Numbers}


def spelling_of(answer: str | list[str] | float) -> str:
    return json.dumps(sorted(answer), ensure_ascii=False) if isinstance(answer, list) else str(answer)


def _logistic(
    features: np.ndarray, labels: np.ndarray, count: int, inverse_penalty: float
) -> tuple[np.ndarray, np.ndarray]:
    from sklearn.linear_model import LogisticRegression

    weight, bias = np.zeros((count, features.shape[1])), np.full(count, _NEVER)
    present = np.unique(labels)
    bias[present] = 0.0
    if len(present) > 1:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about convergence, and about labels with one row
            fitted = LogisticRegression(C=inverse_penalty, max_iter=300).fit(features, labels)
        signs = np.array([-0.5, 0.5] if len(present) == 2 else [1.0])  # two labels get one set of weights
        weight[present] = signs[:, None] * fitted.coef_
        bias[present] = signs * fitted.intercept_
    return weight, bias
