"""The interface through which ``train``, ``evaluate`` and ``predict`` use a model."""

import abc
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol, TypeAlias

import torch
from peft import PeftModel
from transformers import PreTrainedModel

from ...data import Example, Report
from ...data.rows.formats import RunFormat
from ...data.tokens.encoder import Tokens
from ...data.tokens.store import TokenStore
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..goal import Content
from ..models.batches import Collator
from ..models.source import ModelSource
from ..scoring import unseen
from ..scoring.metrics import Kind, Metrics
from ..scoring.score import Pair, Score, sample_rows
from . import defaults

#: A row's location and its content.
Row = tuple[str, Example]
#: A model with or without an adapter.
Model: TypeAlias = PeftModel | PreTrainedModel


class Prediction(NamedTuple):
    #: A text or a label, or from an encoder also a list of labels or a number.
    answer: str | list[str] | float
    #: The probability that a label or a whole set of labels is right. Other answers have none.
    confidence: float | None = None
    #: An encoder's probability of each of its labels.
    probabilities: Sequence[float] = ()


class Calibration(NamedTuple):
    #: The mean loss on the held-out rows, before anything was fitted to them.
    loss: float
    summary: str
    #: What the tensors of the head were divided by, under their keys in a PEFT checkpoint.
    divisors: dict[str, float]


class RowEncoder(Protocol):
    report: Report
    max_length: int
    #: Whether any row was too long, and the tokens that the longest needed.
    has_cut: bool
    needed_length: int

    def encode(self, where: str, example: Example) -> list[Tokens]: ...


class Variation(Protocol):
    def examples(self, indexes: Sequence[int], step: int) -> list[Tokens]:
        """Return what a step trains on for these training examples."""


class Card(NamedTuple):
    """What the model card of an adapter needs."""

    template: Path
    pipeline_tag: str
    model_class: str


class Task(abc.ABC):
    """A kind of model: its inputs, recipe, loss, scores and card."""

    #: The name of the model before training, in tables of scores.
    UNTRAINED: str
    #: What the loss is averaged over.
    LOSS_UNIT: str
    #: The learning rate of the modules that are trained in full, relative to that of LoRA.
    head_rate = 1.0
    #: Whether the two texts of a pair stay apart.
    takes_pairs = False

    source: ModelSource
    format: RunFormat
    encoder: RowEncoder
    #: The only answers that the model may give, if there is such a list.
    labels: Sequence[str]

    @property
    def kind(self) -> Kind | None:
        """What the model's answers are, if that does not depend on the data."""
        return "labels" if self.labels else None

    def better_columns(self, examples: Examples, config: FinetuneConfig) -> dict[str, str] | None:
        """Return the ``--columns`` with which to read the data again, if this model cannot learn it as it is."""
        return None

    @abc.abstractmethod
    def prepare(self, examples: Examples, config: FinetuneConfig) -> Content:
        """Decide what to learn from these rows, and refuse what this model cannot learn."""

    def show(self, content: Content, examples: Examples, console: Console) -> None:
        """Say what the run makes of its rows."""
        console.say("goal", str(content))

    @abc.abstractmethod
    def with_defaults(self, config: FinetuneConfig, content: Content) -> FinetuneConfig:
        """Fill in the options that do not depend on the split."""

    @abc.abstractmethod
    def learning_rate(self, content: Content) -> float: ...

    @abc.abstractmethod
    def epochs(self, rows: int, steps_per_epoch: int, content: Content) -> float: ...

    def held_out_fraction(self, content: Content, rows: int) -> float:
        return defaults.held_out_fraction(content, rows)

    def identity(self, content: Content, holds_out: bool) -> dict[str, object]:
        """Return what tells this run from one of another release on the same rows."""
        # Formats from 3 on hold out other rows than earlier ones.
        return {"--run-format": min(self.format.number, 3)} if holds_out and content.is_closed else {}

    @abc.abstractmethod
    def pieces(self, example: Tokens) -> list[tuple[str, bool]]:
        """Return the text of an example in pieces, and for each whether it is trained."""

    @abc.abstractmethod
    def load(self, config: FinetuneConfig, device: torch.device) -> PreTrainedModel:
        """Load the base model. If its weights call for other tokens, replace :attr:`encoder`."""

    @abc.abstractmethod
    def adapt(self, base: PreTrainedModel, config: FinetuneConfig, train: TokenStore, console: Console) -> PeftModel:
        """Add a new adapter."""

    def check_scoring(self, model: Model) -> None:  # noqa: B027
        """Refuse a model whose scores would not be true."""

    def variation(self, train: TokenStore, seed: int) -> Variation | None:
        return None

    def calibrate(self, model: Model, held_out: TokenStore, max_tokens: int) -> Calibration | None:
        """Fit the trained model's confidence to these rows. Return None if that leaves its weights as they are."""
        return None

    def cross_fitted(self, score: Score) -> Score:
        """Return a score of the held-out rows in which no answer depends on what was fitted to its own row."""
        return score

    @abc.abstractmethod
    def collator(self, model: Model, max_tokens: int) -> Collator: ...

    @abc.abstractmethod
    def score(self, model: Model, rows: Iterable[Row], max_tokens: int | None, generated: float = 0) -> Score:
        """Compare the model's answers with those of the rows. The first ``generated`` wrong ones are complete."""

    @abc.abstractmethod
    def answer(self, model: Model, prompts: Sequence[Row], max_new_tokens: int) -> Iterator[tuple[int, Prediction]]:
        """Yield the index and the answer of each conversation, in any order. One that is too long has none."""

    @abc.abstractmethod
    def score_untrained(self, model: PeftModel, rows: Sequence[Row], max_tokens: int | None, kind: Kind) -> Score:
        """Score the model without its adapter. The score has no answers if that is not possible."""

    def spelled(self, answer: str) -> str:
        """Return a row's answer as the scores spell it."""
        return answer

    def compare(
        self,
        model: Model,
        rows: Sequence[Row],
        score: Score,
        kind: Kind,
        trained: Sequence[Pair],
        max_tokens: int | None,
        untrained_rows: int | None = None,
    ) -> dict[str, Metrics]:
        """Return the metrics of a model's ``score`` on these rows, of the untrained model, and of a baseline."""
        if not score.answers:
            return {}
        scores = {"model": unseen.metrics_of("this model", kind, score)}
        sample = [rows[index] for index in sorted(sample_rows(range(len(rows)), untrained_rows or len(rows)))]
        before = self.score_untrained(model, sample, max_tokens, kind) if isinstance(model, PeftModel) else Score()
        if before.answers:
            scores["untrained"] = unseen.metrics_of(self.UNTRAINED, kind, before)

        known = [pair._replace(answer=self.spelled(pair.answer)) for pair in trained]
        scores["baseline"] = unseen.best_baseline(kind, known, score.pairs)
        return scores | self.own_baselines(model, rows, max_tokens)

    def own_baselines(self, model: Model, rows: Sequence[Row], max_tokens: int | None) -> dict[str, Metrics]:
        """Return the metrics of baselines that only this kind of model has."""
        return {}

    @abc.abstractmethod
    def tokenizer_settings(self) -> dict[str, object]:
        """Return the attributes of the tokenizer that training has chosen."""

    def answer_settings(self) -> dict[str, object]:
        """Return what other commands need in order to read and give answers as training has."""
        return {}

    @abc.abstractmethod
    def card(self) -> Card: ...

    def files(self) -> dict[str, str]:
        """Return the names and texts of the files that inference needs, besides the labels and the chat settings."""
        return {}

    def save(self, folder: Path) -> None:  # noqa: B027
        """Write what further training of the adapter needs."""
