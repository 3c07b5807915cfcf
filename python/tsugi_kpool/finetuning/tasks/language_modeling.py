"""A causal language model, which writes its answers."""

import dataclasses
import functools
import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

import torch
from peft import PeftModel
from transformers import PreTrainedModel

from ...data import Report
from ...data.rows.formats import RunFormat
from ...data.tokens.encoder import Encoder, Tokens
from ...data.tokens.store import TokenStore
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..errors import FinetuneError
from ..goal import Content, read_content
from ..models.batches import Collator
from ..models.files import find_file
from ..models.model import load_base, model_class, unlearned_tokens
from ..models.source import SINGLE_SPACE, ModelSource
from ..models.targets import add_adapter
from ..scoring import unseen
from ..scoring.answers import Examiner
from ..scoring.causality import sees_later_tokens
from ..scoring.metrics import Kind
from ..scoring.score import Score, sample_rows
from . import defaults
from .base import Card, Model, Prediction, Row, Task

#: Tokens that end the documents of pretraining, and that a base model has therefore learned.
_DOCUMENT_ENDS = ("<|endoftext|>", "<|end_of_text|>", "<eos>", "</s>")
#: The rows on which an untrained language model is scored, if its answers are generated and if they are only checked.
_GENERATED_ROWS, _CHECKED_ROWS = 64, 256
_ORDINARY_TEXT = "The quick brown fox jumps over a lazy dog, and then it runs home."
_OTHER_MODELS = (
    f"For labels, choose an encoder such as {defaults.ENCODER}. To tune embeddings, use sentence-transformers with "
    "tsugi_kpool.use_backend(model)"
)


class LanguageModeling(Task):
    UNTRAINED = "untrained model"
    LOSS_UNIT = "trained token"
    encoder: Encoder

    def __init__(self, source: ModelSource, report: Report, run_format: RunFormat):
        self.source, self.format, self._is_training = source, run_format, False
        self.labels = source.labels()
        self.encoder = self._new_encoder(report)

    def _new_encoder(self, report: Report, unlearned: Collection[str] = ()) -> Encoder:
        source = self.source
        style = source.thinking, source.avoids_double_space, self.format.splits_conversations
        return Encoder(source.tokenizer, source.max_length, report, source.stops, unlearned, *style)

    def prepare(self, examples: Examples, config: FinetuneConfig) -> Content:
        source = self.source
        if config.problem_type:
            raise FinetuneError(f"--problem-type {config.problem_type} is for encoders, but {source.base} is not one")
        is_bidirectional = getattr(source.config, "use_bidirectional_attention", None) is True
        if is_bidirectional or (self.format.has_problem_types and find_file(source.base, "1_Pooling/config.json")):
            raise FinetuneError(f"{source.base} is an embedding model, which cannot write answers. {_OTHER_MODELS}")

        if self.format.has_goals:
            content = read_content(examples, config.goal)
        else:
            content = Content("text", 0.0, "an earlier release planned this run", is_guess=False)
        # An adapter that continues on other labels keeps those that it has.
        self.labels = list(dict.fromkeys([*self.labels, *content.labels])) if content.labels else []
        self._is_training = True
        return content

    def with_defaults(self, config: FinetuneConfig, content: Content) -> FinetuneConfig:
        replay = defaults.REPLAY if content.memorizes else 0.0
        return dataclasses.replace(config, replay=replay) if config.replay is None else config

    def learning_rate(self, content: Content) -> float:
        return defaults.learning_rate(self.source.width, content)

    def epochs(self, rows: int, steps_per_epoch: int, content: Content) -> float:
        return defaults.epochs(rows, steps_per_epoch, content)

    def identity(self, content: Content, holds_out: bool) -> dict[str, object]:
        """A run for which these choices make no difference has the settings of earlier releases."""
        identity = super().identity(content, holds_out)
        if self.source.thinking:
            identity["--thinking"] = self.source.thinking
        if self.encoder.has_avoided_space:
            identity[SINGLE_SPACE] = True
        if self.source.gguf and self.source.gguf.implied_pre_tokenizer:
            identity["pre-tokenizer"] = self.source.gguf.implied_pre_tokenizer
        return identity

    def pieces(self, example: Tokens) -> list[tuple[str, bool]]:
        runs = itertools.groupby(zip(example.ids.tolist(), example.trained.tolist()), key=lambda token: token[1])
        decode = functools.partial(self.source.tokenizer.decode, clean_up_tokenization_spaces=False)
        return [(decode([token for token, _ in run]), is_trained) for is_trained, run in runs]

    def check_scoring(self, model: Model) -> None:
        if sees_later_tokens(model, self.source.tokenizer.encode(_ORDINARY_TEXT, add_special_tokens=False)):
            raise FinetuneError(
                f"{self.source.base} is not causal: it sees later tokens, so it would read each answer instead of "
                f"learning it. {_OTHER_MODELS}"
            )

    def load(self, config: FinetuneConfig, device: torch.device) -> PreTrainedModel:
        source = self.source
        model = load_base(source, config, device, self.format.adapts_text_class)
        if self._is_training:
            unlearned = self._replace_unlearned_stops(model)
        else:
            source.add_stops(source.stops)
            unlearned = unlearned_tokens(model, source.tokenizer, source.stops)  # training has avoided them
            unlearned = set() if unlearned >= set(source.stops) else unlearned

        if unlearned:
            self.encoder = self._new_encoder(self.encoder.report, unlearned)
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

    def adapt(self, base: PreTrainedModel, config: FinetuneConfig, train: TokenStore, console: Console) -> PeftModel:
        decoder = self.source.gguf.decoder if self.source.gguf else None
        excluded = (*decoder.without_adapter, *decoder.frozen_by_default) if decoder else ()
        return add_adapter(base, config, console, self.format.adapts_text_class, excluded)

    def collator(self, model: Model, max_tokens: int) -> Collator:
        return Collator(model, max_tokens)

    def examiner(self, model: Model, max_tokens: int | None = None) -> Examiner:
        self._add_stops()
        return Examiner(model, self.encoder, self.source.stop_ids, max_tokens, self.labels)

    def score(self, model: Model, rows: Iterable[Row], max_tokens: int | None, generated: float = 0) -> Score:
        return self.examiner(model, max_tokens).score(rows, generated)

    def score_untrained(self, model: PeftModel, rows: Sequence[Row], max_tokens: int | None, kind: Kind) -> Score:
        """It gets a sample, because it fails on most rows."""
        generated = unseen.generated_for(kind, 0)
        chosen = sample_rows(range(len(rows)), _GENERATED_ROWS if generated else _CHECKED_ROWS)
        with model.disable_adapter():
            return self.score(model, (rows[index] for index in sorted(chosen)), max_tokens, generated)

    def answer(self, model: Model, prompts: Sequence[Row], max_new_tokens: int) -> Iterator[tuple[int, Prediction]]:
        examiner, thinks = self.examiner(model), self.source.reasons
        tokens = {index: ids for index, row in enumerate(prompts) if (ids := examiner.prompt_of(*row, thinks))}
        indexes = list(tokens)
        for position, answer, confidence in examiner.replies(list(tokens.values()), max_new_tokens):
            yield indexes[position], Prediction(answer, confidence)

    def tokenizer_settings(self) -> dict[str, object]:
        return {"eos_token": self.source.tokenizer.eos_token}

    def answer_settings(self) -> dict[str, object]:
        source = self.source
        reasons = source.reasons if source.thinking else self.encoder.has_thought
        settings: dict[str, object] = {"enable_thinking": reasons, "thinking": source.thinking}
        return settings | ({SINGLE_SPACE: True} if self.encoder.has_avoided_space else {})

    def card(self) -> Card:
        name = model_class(self.source, self.format.adapts_text_class).__name__
        return Card(
            Path(__file__).with_name("card_gguf.md" if self.source.gguf else "card.md"), "text-generation", name
        )

    def files(self) -> dict[str, str]:
        self._add_stops()
        return {"generation_config.json": self.source.generation.to_json_string()}
