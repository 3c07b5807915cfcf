"""An encoder with transformers' own classification head, which gives one label for each row."""

import copy
import itertools
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load, save_file
from torch import Tensor, nn
from transformers import AutoModelForSequenceClassification, PreTrainedModel, PreTrainedTokenizerBase

from ...backend.rewrites.layout import upload
from ...data import DataError, Example, Report
from ...data.report import counted, shorten
from ...data.store import TokenStore
from ...data.tokens import Tokens
from ...util.texts import first_line
from ..config import FinetuneConfig
from ..console import Console
from ..errors import FinetuneError, loading
from ..models.batches import Collator
from ..models.model import check_weights
from ..models.source import LABELS, ModelSource, find_file
from ..models.targets import encoder_targets
from ..scoring.score import Failure, Pair, Score, pairs_of, prompt_of
from . import head
from .base import Model, Prediction, Row, Task

#: The head and the regression that fit the frozen encoder, to score that encoder and to continue training.
_START = "train_start.safetensors"
_REGRESSION = ("regression.weight", "regression.bias")
_MAX_LABELS = 2000
_UNKNOWN_LABEL = "the model does not have this label, so it counts as wrong"


class LabelEncoder:
    """Turns a row into the tokens of its text, followed by the index of its label as the one trained token."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, max_length: int, report: Report, labels: Sequence[str]):
        self.tokenizer, self.max_length, self.report = tokenizer, max_length, report
        self.has_cut, self.needed_length = False, 0
        self.indexes = {label: index for index, label in enumerate(labels)}

    def encode(self, where: str, example: Example) -> list[Tokens]:
        pair = self.pair_of(where, example)
        if pair.answer not in self.indexes:
            self.report.add("kept", "row", _UNKNOWN_LABEL, f"{where}: {shorten(pair.answer)}")
            return []
        return [self.tokens(where, pair.prompt, self.indexes[pair.answer])]

    def pair_of(self, where: str, example: Example) -> Pair:
        if len(pairs := pairs_of(example)) != 1:
            raise DataError(
                f"{where}: an encoder needs one label for each row, but this row has {len(pairs)}. Name the columns "
                "with --columns question=NAME,answer=NAME, or choose a causal language model"
            )
        return pairs[0]

    def tokens(self, where: str, text: str, label: int = 0) -> Tokens:
        # Tokenizers need over 100 bytes for each character.
        ids = self.tokenizer.encode(text[: 100 * self.max_length], verbose=False)
        if len(ids) > self.max_length:
            self.has_cut = True
            self.report.add("truncated", "row", f"longer than {self.max_length} tokens", where)
            ids = self.tokenizer.encode(text[: 100 * self.max_length], truncation=True, max_length=self.max_length)
        return Tokens(np.array([*ids, label], np.int32), np.arange(len(ids) + 1) == len(ids))


class LabelCollator(Collator):
    """Without a ``regression``, as for an adapter from elsewhere, the loss is the cross entropy of the model's head."""

    def __init__(self, model: Model, max_tokens: int, regression: head.Regression | None):
        super().__init__(model, max_tokens)
        self._regression = regression

    def losses(self, examples: Sequence[Tokens]) -> Iterator[Tensor]:
        if self._regression is None:
            yield from super().losses(examples)
            return
        for inputs in self.passes(examples):
            logits, means = head.logits_and_means(self.model, self._base.base_model, inputs)
            yield self._regression.loss(logits, means, inputs["labels"]) * (len(logits) / len(examples))

    def _pad(self, examples: Sequence[Tokens]) -> dict[str, Tensor]:
        rows = [torch.from_numpy(example.ids[:-1]).long() for example in examples]
        inputs = {
            "input_ids": nn.utils.rnn.pad_sequence(rows, True, self.model.config.pad_token_id or 0),
            "attention_mask": nn.utils.rnn.pad_sequence([*map(torch.ones_like, rows)], True),
            "labels": torch.tensor([int(example.ids[-1]) for example in examples]),
        }
        return {name: upload(value, self.model.device) for name, value in inputs.items()}

    def passes(self, examples: Sequence[Tokens]) -> Iterator[dict[str, Tensor]]:
        return map(self._pad, self._groups(examples))

    @torch.no_grad()
    def log_probabilities(self, examples: Sequence[Tokens]) -> Tensor:
        self.model.eval()
        found: dict[int, Tensor] = {}
        for group in self._groups(examples):
            found |= zip(map(id, group), self.model(**self._pad(group)).logits.float().log_softmax(-1).cpu())
        return torch.stack([found[id(example)] for example in examples])

    def predict(self, examples: Sequence[Tokens]) -> tuple[float, list[np.ndarray]]:
        scores = self.log_probabilities(examples)
        labels = torch.tensor([int(example.ids[-1]) for example in examples])
        return nn.functional.nll_loss(scores, labels, reduction="sum").item(), [*scores.argmax(-1, True).numpy()]


class Classification(Task):
    UNTRAINED = "frozen encoder"
    #: The head starts at its optimum, and its features are small.
    HEAD_RATE = 0.01
    encoder: LabelEncoder

    def __init__(self, source: ModelSource, report: Report, labels: Sequence[str] | None):
        self.source = source
        self._has_new_head = labels is not None and source.adapter is None
        self.labels = _checked(labels or ()) if self._has_new_head else self._stored_labels(labels or ())
        self.encoder = LabelEncoder(source.tokenizer, source.max_length, report, self.labels)
        self._start: dict[str, Tensor] = {}

    def _stored_labels(self, needed: Sequence[str]) -> list[str]:
        source = self.source
        labels = source.labels()
        if not labels and source.adapter:
            raise FinetuneError(f"the adapter {source.adapter} has no {LABELS}. Copy it from the folder of `train`")
        if not labels and not any("SequenceClassification" in name for name in source.config.architectures or ()):
            raise FinetuneError(f"{source.base} is an encoder without labels. Train it first with `tsugi-kpool train`")

        labels = labels or [source.config.id2label[index] for index in range(source.config.num_labels)]
        if new := [label for label in needed if label not in labels]:
            raise FinetuneError(
                f"the adapter {source.adapter} has no label {new[0]!r}. To add labels, train {source.base} anew"
            )
        return labels

    def load(self, config: FinetuneConfig, device: torch.device, is_earlier: bool = False) -> PreTrainedModel:
        """Encoders are small, so they stay in float32, in which transformers loads the result."""
        source = self.source
        if config.load_in_4bit:
            raise FinetuneError(f"--load-in-4bit is for causal language models, but {source.base} is an encoder")
        settings = copy.deepcopy(source.config)
        settings.id2label, settings.label2id = dict(enumerate(self.labels)), dict(self.encoder.indexes)
        settings.problem_type = "single_label_classification"

        with loading(source.base):
            model, found = AutoModelForSequenceClassification.from_pretrained(
                source.base,
                config=settings,
                dtype=getattr(torch, config.dtype or "float32"),
                device_map={"": device},
                trust_remote_code=source.trust_remote_code,
                output_loading_info=True,
                ignore_mismatched_sizes=True,
            )
        replaced = tuple(head.find_layers(model)) if self._has_new_head or source.adapter else ()
        check_weights(source.base, type(model).__name__, _without_head(found, model, replaced))

        # Dropout would drown the small features of the head.
        for module in model.modules():
            if isinstance(module, nn.Dropout):
                module.p = 0.0
        if source.adapter and (file := find_file(source.adapter, _START)):
            self._start = load(Path(file).read_bytes())  # Windows could not replace a mapped file
            model.load_state_dict(self._start, strict=False)
        return model

    def can_disable(self, model: Model) -> bool:
        return super().can_disable(model) and bool(self._start)

    def adapt(
        self, base: PreTrainedModel, config: FinetuneConfig, train: TokenStore, console: Console, is_earlier: bool
    ) -> PeftModel:
        layers = head.find_layers(base)
        lora = LoraConfig(
            r=config.lora_r,
            lora_alpha=config.lora_alpha,
            lora_dropout=config.lora_dropout,
            target_modules=encoder_targets(base, layers, config),
            use_dora=config.use_dora,
            # PEFT adds the modules whose names end in "classifier".
            modules_to_save=[name for name in layers if "classifier" not in name] or None,
            task_type="SEQ_CLS",
        )

        examples = head.sample_of(train)
        passes = self.collator(base, config.micro_batch_tokens or 1024).passes(examples)
        regression = head.fit(base, list(layers.values()), console.progress(passes, len(examples), "fitting", _rows_in))
        self._start = {
            f"{name}.{key}": value.to("cpu", copy=True)
            for name, layer in layers.items()
            for key, value in layer.state_dict().items()
        }
        self._start |= dict(zip(_REGRESSION, regression))
        try:
            return get_peft_model(base, lora)
        except ValueError as error:
            names = " ".join(config.lora_target_modules)
            raise FinetuneError(f"--lora-target-modules {names}: {first_line(error)}") from error

    def collator(self, model: Model, max_tokens: int) -> LabelCollator:
        regression = head.Regression(*(self._start[name] for name in _REGRESSION)) if self._start else None
        return LabelCollator(model, max_tokens, regression)

    def score(self, model: Model, rows: Iterable[Row], max_tokens: int | None, generated: float = 0) -> Score:
        score, losses, remaining = Score(), [], iter(rows)
        collator, indexes = self.collator(model, max_tokens or 1024), self.encoder.indexes
        while batch := [(row[0], self.encoder.pair_of(*row)) for row in itertools.islice(remaining, 256)]:
            found = collator.log_probabilities([self.encoder.tokens(where, pair.prompt) for where, pair in batch])
            for (where, pair), scores in zip(batch, found):
                label = self.labels[int(scores.argmax())]
                score.add(pair, None if label == pair.answer else Failure(where, pair.question, pair.answer, label))
                if pair.answer in indexes:
                    losses.append(-float(scores[indexes[pair.answer]]))
                else:
                    self.encoder.report.add("kept", "row", _UNKNOWN_LABEL, f"{where}: {shorten(pair.answer)}")
        score.total_loss, score.tokens = sum(losses), len(losses)
        return score

    def answer(self, model: Model, prompts: Sequence[Row], max_new_tokens: int) -> Iterator[tuple[int, Prediction]]:
        collator = self.collator(model, 1024)
        for start in range(0, len(prompts), 256):
            batch = prompts[start : start + 256]
            examples = [self.encoder.tokens(where, prompt_of(example["messages"])) for where, example in batch]
            for index, scores in enumerate(collator.log_probabilities(examples), start):
                yield index, Prediction(self.labels[int(scores.argmax())], float(scores.max().exp()))

    def tokenizer_settings(self) -> dict[str, object]:
        return {"model_max_length": self.source.max_length}  # to which a pipeline truncates

    def save(self, folder: Path) -> None:
        if self._start:
            save_file(self._start, folder / _START)


def _rows_in(inputs: dict[str, Tensor]) -> int:
    return len(inputs["labels"])


def _checked(labels: Sequence[str]) -> Sequence[str]:
    if not 2 <= len(labels) <= _MAX_LABELS:
        raise FinetuneError(
            f"the data has {counted(len(labels), 'distinct answer')}, but an encoder needs from 2 to {_MAX_LABELS:,} "
            "labels. Name the columns with --columns question=NAME,answer=NAME, or choose a causal language model"
        )
    return labels


def _without_head(found: dict[str, list], model: PreTrainedModel, layers: tuple[str, ...]) -> dict[str, list]:
    """Leave out the weights of a head that is replaced, and those of other heads, which every encoder's file has."""

    def is_kept(key: str) -> bool:
        return not layers or (key.startswith(f"{model.base_model_prefix}.") and not key.startswith(layers))

    return {
        "missing_keys": [key for key in found["missing_keys"] if is_kept(key)],
        "mismatched_keys": [entry for entry in found["mismatched_keys"] if is_kept(entry[0])],
        "unexpected_keys": [],
    }
