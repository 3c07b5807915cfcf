"""The interface through which ``train``, ``evaluate`` and ``predict`` use a model."""

import abc
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol, TypeAlias

import torch
from peft import PeftModel
from transformers import PreTrainedModel

from ...data import Example, Report
from ...data.store import TokenStore
from ...data.tokens import Tokens
from ..config import FinetuneConfig
from ..console import Console
from ..models.batches import Collator
from ..models.source import ModelSource
from ..scoring.score import Score, sample_rows

#: The rows on which an untrained language model is scored, if its answers are generated and if they are only checked.
_GENERATED_ROWS, _CHECKED_ROWS = 64, 256
#: A row's location and its content.
Row = tuple[str, Example]
#: A model with or without an adapter.
Model: TypeAlias = PeftModel | PreTrainedModel


class Prediction(NamedTuple):
    answer: str
    #: The probability of a label among all labels. Other answers have none.
    confidence: float | None = None


class RowEncoder(Protocol):
    report: Report
    max_length: int
    #: Whether any row was too long, and the tokens that the longest needed.
    has_cut: bool
    needed_length: int

    def encode(self, where: str, example: Example) -> list[Tokens]: ...


class Task(abc.ABC):
    """A kind of model, and how rows become its inputs and answers."""

    #: The name of the model before training, in tables of scores.
    UNTRAINED: str
    #: The learning rate of the modules that are trained in full, relative to that of LoRA.
    HEAD_RATE = 1.0

    source: ModelSource
    encoder: RowEncoder
    #: The only answers that the model may give, if there is such a list.
    labels: Sequence[str]

    @abc.abstractmethod
    def load(self, config: FinetuneConfig, device: torch.device, is_earlier: bool = False) -> PreTrainedModel:
        """Load the base model. If its weights call for other tokens, replace :attr:`encoder`."""

    @abc.abstractmethod
    def adapt(
        self, base: PreTrainedModel, config: FinetuneConfig, train: TokenStore, console: Console, is_earlier: bool
    ) -> PeftModel:
        """Add a new adapter."""

    @abc.abstractmethod
    def collator(self, model: Model, max_tokens: int) -> Collator: ...

    @abc.abstractmethod
    def score(self, model: Model, rows: Iterable[Row], max_tokens: int | None, generated: float = 0) -> Score:
        """Compare the model's answers with those of the rows. The first ``generated`` wrong ones are complete."""

    @abc.abstractmethod
    def answer(self, model: Model, prompts: Sequence[Row], max_new_tokens: int) -> Iterator[tuple[int, Prediction]]:
        """Yield the index and the answer of each conversation, in any order. One that is too long has none."""

    def can_disable(self, model: Model) -> bool:
        """Return whether this model is the untrained one under ``disable_adapter``."""
        return isinstance(model, PeftModel)

    def score_untrained(self, model: Model, rows: Sequence[Row], max_tokens: int | None, generated: float) -> Score:
        """Score the model without its adapter. A language model gets a sample, because it fails on most rows."""
        count = len(rows) if self.source.is_encoder else _GENERATED_ROWS if generated else _CHECKED_ROWS
        chosen = sample_rows(range(len(rows)), count)
        with model.disable_adapter():
            return self.score(model, (rows[index] for index in sorted(chosen)), max_tokens, generated)

    @abc.abstractmethod
    def tokenizer_settings(self) -> dict[str, object]:
        """Return the attributes of the tokenizer that training has chosen."""

    def files(self) -> dict[str, str]:
        """Return the names and texts of the files that inference needs, besides the labels and the chat settings."""
        return {}

    def save(self, folder: Path) -> None:  # noqa: B027
        """Write what further training of the adapter needs."""
