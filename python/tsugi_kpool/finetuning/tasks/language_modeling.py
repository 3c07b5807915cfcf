"""A causal language model, which writes its answers."""

from collections.abc import Iterable, Iterator, Sequence

import torch
from peft import PeftModel
from transformers import PreTrainedModel

from ...data import Report
from ...data.store import TokenStore
from ...data.tokens import Encoder
from ..config import FinetuneConfig
from ..console import Console
from ..models.batches import Collator
from ..models.model import load_base, unlearned_tokens
from ..models.source import ModelSource
from ..models.targets import add_adapter
from ..scoring.answers import Examiner
from ..scoring.score import Score
from .base import Model, Prediction, Row, Task

#: Tokens that end the documents of pretraining, and that a base model has therefore learned.
_DOCUMENT_ENDS = ("<|endoftext|>", "<|end_of_text|>", "<eos>", "</s>")


class LanguageModeling(Task):
    UNTRAINED = "untrained model"
    encoder: Encoder

    def __init__(self, source: ModelSource, report: Report, labels: Sequence[str] | None):
        self.source, self._is_training = source, labels is not None
        known = source.labels()
        # An adapter that continues on other labels keeps those that it has.
        self.labels = known if labels is None else list(dict.fromkeys([*known, *labels])) * bool(labels)
        self.encoder = Encoder(source.tokenizer, source.max_length, report, source.stops)

    def load(self, config: FinetuneConfig, device: torch.device, is_earlier: bool = False) -> PreTrainedModel:
        source = self.source
        model = load_base(source, config, device, is_earlier)
        if self._is_training:
            unlearned = self._replace_unlearned_stops(model)
        else:
            source.add_stops(source.stops)
            unlearned = unlearned_tokens(model, source.tokenizer, source.stops)  # training has avoided them
            unlearned = set() if unlearned >= set(source.stops) else unlearned

        if unlearned:
            self.encoder = Encoder(source.tokenizer, source.max_length, self.encoder.report, source.stops, unlearned)
        else:
            self._add_stops()
        return model

    def _replace_unlearned_stops(self, model: PreTrainedModel) -> set[str]:
        """If answers end in tokens that the model has never learned, return those, and add a stop token that it has."""
        source, tokenizer = self.source, self.source.tokenizer
        used = {token for ending in self.encoder.endings for token in self.encoder.added_tokens_in("".join(ending))}
        added = tokenizer.get_added_vocab()
        candidates = [token for token in (*source.stops, *_DOCUMENT_ENDS) if token in added]
        unlearned = unlearned_tokens(model, tokenizer, sorted({*used, *candidates}))
        learned = [token for token in candidates if token not in unlearned]
        if not (used & unlearned and learned):
            return set()

        source.add_stops(learned[:1])
        if tokenizer.eos_token in unlearned and "eos_token" not in str(source.template):  # else prompts would change
            tokenizer.eos_token = learned[0]
        return unlearned

    def _add_stops(self) -> None:
        self.source.add_stops(sorted({stop for _, stop in self.encoder.endings}))

    def adapt(
        self, base: PreTrainedModel, config: FinetuneConfig, train: TokenStore, console: Console, is_earlier: bool
    ) -> PeftModel:
        return add_adapter(base, config, console, is_earlier)

    def collator(self, model: Model, max_tokens: int) -> Collator:
        return Collator(model, max_tokens)

    def examiner(self, model: Model, max_tokens: int | None = None) -> Examiner:
        self._add_stops()
        return Examiner(model, self.encoder, self.source.stop_ids, max_tokens, self.labels)

    def score(self, model: Model, rows: Iterable[Row], max_tokens: int | None, generated: float = 0) -> Score:
        return self.examiner(model, max_tokens).score(rows, generated)

    def answer(self, model: Model, prompts: Sequence[Row], max_new_tokens: int) -> Iterator[tuple[int, Prediction]]:
        examiner, thinks = self.examiner(model), bool(self.source.chat_settings().get("enable_thinking"))
        tokens = {index: ids for index, row in enumerate(prompts) if (ids := examiner.prompt_of(*row, thinks))}
        indexes = list(tokens)
        for position, answer, confidence in examiner.replies(list(tokens.values()), max_new_tokens):
            yield indexes[position], Prediction(answer, confidence)

    def tokenizer_settings(self) -> dict[str, object]:
        return {"eos_token": self.source.tokenizer.eos_token}

    def files(self) -> dict[str, str]:
        self._add_stops()
        return {"generation_config.json": self.source.generation.to_json_string()}
