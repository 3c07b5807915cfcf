"""An encoder with transformers' own classification head, which gives labels or a number for each row."""

import copy
import dataclasses
import functools
import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load, save_file
from torch import Tensor, nn
from transformers import AutoModelForSequenceClassification, PreTrainedModel

from ...data import Report
from ...data.rows.formats import RunFormat
from ...data.rows.report import counted
from ...data.rows.suggestions import suggesting
from ...data.rows.targets.column import KINDS, Target
from ...data.tokens.encoder import Tokens
from ...data.tokens.store import TokenStore
from ...util.texts import first_line
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..errors import FinetuneError, loading
from ..folder import LABELS
from ..goal import Content, answers_of, as_labels
from ..models.base_weights import check_weights
from ..models.fastest_rank import on_fastest_rank
from ..models.files import find_file
from ..models.model import load_finite
from ..models.source import ModelSource
from ..models.targets import encoder_targets
from ..scoring.metrics import Kind, Metrics
from ..scoring.score import Score, pairs_of, prompt_of, sample_rows
from ..scoring.thresholds import Decision
from . import defaults, head
from .answer_kinds import are_free_text, read_answers, refusal_of_free_text
from .base import Calibration, Card, Model, Prediction, Row, Task
from .cosine import cosine_baseline
from .encoder_batches import LabelCollator
from .encoder_inputs import LabelEncoder, Scrambled, unreadable
from .problems import PROBLEMS, LabelSets, spelling_of
from .target_summary import content_of, show_target

#: The head and the regression that fit the frozen encoder, to score that encoder and to continue training.
_START = "train_start.safetensors"
_REGRESSION = ("regression.weight", "regression.bias")
_MAX_LABELS = 2000
#: Rows are cheap, so smaller steps would mostly be overhead.
_BATCH_SIZE = 32
_MIN_STEPS = 80
_FEW_ROWS_PER_LABEL = 50
#: Few rows get scrambled copies, but from this number on they have enough words of their own.
_MAX_SCRAMBLED_ROWS = 400
#: The scrambled copies to which the head is fitted.
_FITTED_COPIES = 512
#: Runs of format 4 fit their temperature to at most this many rows. Later ones report the loss of all.
_EARLIER_CALIBRATION_ROWS = 1000
#: The rows on which the ranks compare their speeds before one of them fits the head.
_TIMED_ROWS = 8


class Classification(Task):
    """This recipe was chosen on the first six data sets of ``python -m benches classifiers``."""

    UNTRAINED = "frozen encoder"
    LOSS_UNIT = "row"
    COLLATOR = LabelCollator
    MAX_EPOCHS = 40
    takes_pairs = True
    encoder: LabelEncoder

    def __init__(self, source: ModelSource, report: Report, run_format: RunFormat, keeps_head: bool):
        self.source, self.format, self._keeps_head = source, run_format, keeps_head
        self._start: dict[str, Tensor] = {}
        self._head: tuple[str, ...] = ()
        self._learn(_stored_content(source) if keeps_head else as_labels(()), report)

        trained = source.trained() if keeps_head else None
        self._target: Target | None = trained.target if trained else None
        if isinstance(self._problem, LabelSets):
            self._problem.decision = Decision(**source.chat_settings().get("decision", {}))

    def _learn(self, content: Content, report: Report) -> None:
        self.labels, self._problem = content.labels, PROBLEMS[content.kind](content)
        self.encoder = LabelEncoder(self.source, report, self._problem, self.takes_pairs)
        self.head_rate = 0.01 * min(content.spread, 1.0)  # the head starts at its optimum, and its features are small

    @property
    def kind(self) -> Kind:
        return self._problem.content.kind

    def better_columns(self, examples: Examples, config: FinetuneConfig) -> dict[str, str] | None:
        """A label column wins over free text."""
        chosen, label = dict(config.columns or {}), examples.report.unused_label
        if not label or "answer" in chosen or any("messages" in layout for layout in examples.layouts):
            return None
        answers = answers_of(examples)
        return chosen | {"label": label} if 2 * len(answers) >= answers.total() else None

    def prepare(self, examples: Examples, config: FinetuneConfig) -> Content:
        if config.replay:
            raise FinetuneError(f"--replay is for causal language models, but {self.source.base} is an encoder")
        answers = answers_of(examples)
        if self._keeps_head:
            self._check_known(answers, config)
        else:
            self._target = examples.target
            self._learn(self._read(answers, examples.report, config) if answers else as_labels(()), examples.report)
            _check_count(len(self.labels), examples.report, least=2 if self.kind == "labels" else 1)
        if isinstance(self._problem, LabelSets) and examples.target:
            self._problem.decision = self._problem.decision._replace(needs_label="[]" not in answers)

        rows = examples.select(sample_rows(range(examples.count), 200))
        if warning := unreadable(self.source, [pair.prompt for _, example in rows for pair in pairs_of(example)]):
            examples.report.warn(warning)
        return self._problem.content.with_goal(config.goal)

    def _read(self, answers: Counter[str], report: Report, config: FinetuneConfig) -> Content:
        kind = KINDS.get(config.problem_type or "")
        content = content_of(answers, self._target) if self._target else read_answers(answers, kind)
        is_meant = report.has_labels or config.problem_type or config.goal == "memorize"
        if content.kind == "labels" and not is_meant and are_free_text(answers):
            raise FinetuneError(suggesting(refusal_of_free_text(answers), report.label_option))
        return content

    def _check_known(self, answers: Iterable[str], config: FinetuneConfig) -> None:
        source, problem = self.source, self._problem
        if config.problem_type not in (None, problem.NAME):
            raise FinetuneError(f"--problem-type is {config.problem_type}, but {source.adapter} is for {problem.NAME}")
        if new := [label for answer in answers for label in problem.unknown(problem.spelled(answer))]:
            raise FinetuneError(
                f"the adapter {source.adapter} has no label {new[0]!r}. To add labels, train {source.base} anew"
            )

    def show(self, content: Content, examples: Examples, console: Console) -> None:
        console.say("target", self._problem.content.reason)
        if examples.target:
            show_target(examples, console)

    def with_defaults(self, config: FinetuneConfig, content: Content) -> FinetuneConfig:
        """The dtype is the one in which transformers loads the result, also on a GPU."""
        size = None if config.per_device_train_batch_size else config.global_batch_size or _BATCH_SIZE
        return dataclasses.replace(config, global_batch_size=size, dtype=config.dtype or "float32", replay=0.0)

    def learning_rate(self, content: Content) -> float:
        return float(f"{1e-3 * (384 / max(self.source.width, 384)) ** 0.781:.2g}")

    def epochs(self, rows: int, steps_per_epoch: int, content: Content) -> float:
        enough = min(_MIN_STEPS / steps_per_epoch, self.MAX_EPOCHS)
        to_generalize = max(defaults.clamp(240 / math.sqrt(rows), 1, 4), enough)
        return defaults.epochs_for_goal(to_generalize, steps_per_epoch, content)

    def held_out_fraction(self, content: Content, rows: int) -> float:
        """Calibration needs about 100 rows, but a label with few rows cannot spare many."""
        usual = defaults.held_out_fraction(content, rows)
        return min(usual, 0.1) if self._are_few(rows) or not usual else 0.1

    def _are_few(self, rows: int) -> bool:
        return rows < _FEW_ROWS_PER_LABEL * max(len(self.labels), 2)

    def _inverse_penalty(self, rows: int) -> float:
        """Many rows of few labels get small weights, so that LoRA learns new features and does not fit noise."""
        return defaults.clamp(max(80 / rows, 1 / 3) * len(self.labels), 1, 24)

    def identity(self, content: Content, holds_out: bool) -> dict[str, object]:
        # Later formats train a classifier as format 5 does.
        return {"--run-format": min(self.format.number, 5), "--problem-type": self._problem.NAME}

    def pieces(self, example: Tokens) -> list[tuple[str, bool]]:
        return [(f"{self.encoder.text_of(example)} ", False), (self.encoder.answer_of(example), True)]

    def load(self, config: FinetuneConfig, device: torch.device) -> PreTrainedModel:
        """Encoders are small, so they stay in float32, in which transformers loads the result."""
        source = self.source
        if config.load_in_4bit:
            raise FinetuneError(f"--load-in-4bit is for causal language models, but {source.base} is an encoder")
        return load_finite(functools.partial(self._load, device), getattr(torch, config.dtype or "float32"), source)

    def _load(self, device: torch.device, dtype: torch.dtype) -> PreTrainedModel:
        source = self.source
        settings = copy.deepcopy(source.config)
        settings.id2label, settings.label2id = dict(enumerate(self.labels)), dict(self._problem.indexes)
        settings.problem_type = self._problem.NAME

        with loading(source.base):
            model, found = AutoModelForSequenceClassification.from_pretrained(
                source.base,
                config=settings,
                dtype=dtype,
                device_map={"": device},
                trust_remote_code=source.trust_remote_code,
                output_loading_info=True,
                ignore_mismatched_sizes=True,
            )
        self._head = tuple(head.find_layers(model)) if source.adapter or not self._keeps_head else ()
        check_weights(source.base, type(model).__name__, _without_head(found, model, self._head))

        # Dropout would drown the small features of the head.
        for module in model.modules():
            if isinstance(module, nn.Dropout):
                module.p = 0.0
        if source.adapter and (file := find_file(source.adapter, _START)):
            self._start = load(Path(file).read_bytes())  # Windows could not replace a mapped file
            model.load_state_dict(self._start, strict=False)
        return model

    def adapt(self, base: PreTrainedModel, config: FinetuneConfig, train: TokenStore, console: Console) -> PeftModel:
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

        collator = self.collator(base, config.micro_batch_tokens or 1024)
        fit = functools.partial(self._fit_head, collator, layers, train, config.seed, console)
        sample = functools.partial(collator.logits, head.sample_of(train, _TIMED_ROWS))
        self._start = on_fastest_rank("fit the head", fit, sample, key=(self.labels, self.source.width))
        base.load_state_dict(self._start, strict=False)

        try:
            return get_peft_model(base, lora)
        except ValueError as error:
            names = " ".join(config.lora_target_modules)
            raise FinetuneError(f"--lora-target-modules {names}: {first_line(error)}") from error

    def _fit_head(
        self, collator: LabelCollator, layers: dict[str, nn.Linear], train: TokenStore, seed: int, console: Console
    ) -> dict[str, Tensor]:
        """Return the weights of the head and of the regression."""
        examples = head.sample_of(train)
        if scrambled := self._scrambled(train, seed):
            examples += scrambled.copies([index % len(train) for index in range(_FITTED_COPIES)], 0)

        passes = console.progress(collator.passes(examples), len(examples), "fitting", lambda each: len(each[0]))
        regression = head.fit(list(layers.values()), passes, self.encoder, self._inverse_penalty(len(train)))
        weights = {
            f"{name}.{key}": value.to("cpu", copy=True)
            for name, layer in layers.items()
            for key, value in layer.state_dict().items()
        }
        return weights | dict(zip(_REGRESSION, regression))

    @property
    def _regression(self) -> head.Regression | None:
        return head.Regression(*(self._start[name] for name in _REGRESSION)) if self._start else None

    def _scrambled(self, train: TokenStore, seed: int) -> Scrambled | None:
        lacks_words = self._are_few(len(train)) and len(train) < _MAX_SCRAMBLED_ROWS
        return Scrambled(train, self.source.tokenizer, seed) if lacks_words else None

    def variation(self, train: TokenStore, seed: int) -> Scrambled | None:
        return self._scrambled(train, seed) if self._regression else None

    def collator(self, model: Model, max_tokens: int) -> LabelCollator:
        return self.COLLATOR(model, max_tokens, self.encoder, self._regression)

    @torch.no_grad()
    def calibrate(self, model: Model, held_out: TokenStore, max_tokens: int) -> Calibration | None:
        """Divide the last layer by a temperature, which changes no label. Sets of labels also get their threshold."""
        if self.kind == "numbers" or not self._start:
            return None
        count = len(held_out) if self.format.fits_decisions else _EARLIER_CALIBRATION_ROWS
        problem, examples = self._problem, head.sample_of(held_out, count)
        logits, targets = self.collator(model, max_tokens).logits(examples).double(), self.encoder.targets(examples)[1]
        temperature = head.best_temperature(lambda value: problem.losses(logits / value, targets).sum().item())

        for name, parameter in model.get_base_model().named_parameters():
            if name.replace(".modules_to_save.default", "").rpartition(".")[0] == self._head[-1]:
                parameter /= temperature

        fitted = f"a temperature of {temperature:.3g}"
        if isinstance(problem, LabelSets) and self.format.fits_decisions:
            problem.decision = problem.decision.fitted((logits / temperature).numpy(), targets.bool().numpy())
            fitted += f" and a threshold of {problem.decision.threshold:g}"
        summary = f"with {fitted}, from the {counted(len(examples), 'held-out row')}"
        divisors = {f"base_model.model.{self._head[-1]}.{name}": temperature for name in ("weight", "bias")}
        return Calibration(problem.losses(logits, targets).mean().item(), summary, divisors)

    def cross_fitted(self, score: Score) -> Score:
        if isinstance(self._problem, LabelSets) and self.format.fits_decisions and score.answers:
            return self._problem.cross_fitted(score)
        return score

    def spelled(self, answer: str) -> str:
        return self._problem.spelled(answer)

    def score(self, model: Model, rows: Iterable[Row], max_tokens: int | None, generated: float = 0) -> Score:
        return self._score(self.collator(model, max_tokens or 1024), rows, None)

    def score_untrained(self, model: PeftModel, rows: Sequence[Row], max_tokens: int | None, kind: Kind) -> Score:
        if self._regression is None:
            return Score()
        with model.disable_adapter():
            return self.cross_fitted(self._score(self.collator(model, max_tokens or 1024), rows, self._regression))

    def own_baselines(self, model: Model, rows: Sequence[Row], max_tokens: int | None) -> dict[str, Metrics]:
        if not (isinstance(model, PeftModel) and self.takes_pairs):
            return {}
        with model.disable_adapter():
            cosine = cosine_baseline(self.collator(model, max_tokens or 1024), self.encoder, rows)
        return {"cosine": cosine} if cosine else {}

    def _score(self, collator: LabelCollator, rows: Iterable[Row], regression: head.Regression | None) -> Score:
        score, encoder, remaining = Score(), self.encoder, iter(rows)
        while batch := [(*row, encoder.pair_of(*row)) for row in itertools.islice(remaining, 256)]:
            examples = [encoder.tokens(where, pair.prompt, example, pair.answer) for where, example, pair in batch]
            found = collator.logits(examples, regression)
            score.total_loss += collator.summed_loss(found, examples).item()
            score.tokens += sum(bool(encoder.answer_of(example)) for example in examples)

            for (where, _, pair), logits in zip(batch, found):
                score.add_answer(where, pair, spelling_of(self._problem.prediction(logits).answer))
                score.logits += [(where, logits.tolist())] if self.kind == "label sets" else []
        return score

    def answer(self, model: Model, prompts: Sequence[Row], max_new_tokens: int) -> Iterator[tuple[int, Prediction]]:
        collator = self.collator(model, 1024)
        for start in range(0, len(prompts), 256):
            batch = prompts[start : start + 256]
            examples = [self.encoder.tokens(where, prompt_of(example["messages"]), example) for where, example in batch]
            yield from enumerate(map(self._problem.prediction, collator.logits(examples)), start)

    def answer_settings(self) -> dict[str, object]:
        form = {name: getattr(self._problem.content, name) for name in ("separator", "is_multi_hot", "spread")}
        settings: dict[str, object] = {"problem_type": self._problem.NAME, "answers": form}
        if self._target:
            settings["target"] = dataclasses.asdict(self._target)
        if isinstance(self._problem, LabelSets):
            settings["decision"] = self._problem.decision._asdict()
        return settings

    def card(self) -> Card:
        template, name = Path(__file__).with_name("card_encoder.md"), "AutoModelForSequenceClassification"
        return Card(template, "text-classification", name)

    def tokenizer_settings(self) -> dict[str, object]:
        return {"model_max_length": self.source.max_length}  # to which a pipeline truncates

    def save(self, folder: Path) -> None:
        if self._start:
            save_file(self._start, folder / _START)


def _stored_content(source: ModelSource) -> Content:
    labels, config, settings = source.labels(), source.config, source.chat_settings()
    if not labels and source.adapter:
        raise FinetuneError(f"the adapter {source.adapter} has no {LABELS}. Copy it from the folder of `train`")
    if not labels and not any("SequenceClassification" in name for name in config.architectures or ()):
        raise FinetuneError(f"{source.base} is an encoder without labels. Train it first with `tsugi-kpool train`")

    name = settings.get("problem_type", None if source.adapter else config.problem_type)
    labels = labels or [config.id2label[index] for index in range(config.num_labels)]
    kind = KINDS.get(name or "", "labels" if len(labels) > 1 else "numbers")
    if kind == "numbers" and len(labels) > 1:
        raise FinetuneError(f"{source.base} predicts {len(labels)} numbers for each row, but only one is supported")
    reason = f"the answers are {'numbers' if kind == 'numbers' else counted(len(labels), 'label')}"
    return Content(kind, 0.0, reason, tuple(labels), **settings.get("answers", {"separator": ","}))


def _check_count(labels: int, report: Report, least: int) -> None:
    if not least <= labels <= _MAX_LABELS:
        message = (
            f"the data has {counted(labels, 'distinct answer')}, but an encoder needs from 2 to {_MAX_LABELS:,} "
            "labels. Name the columns with --columns text=NAME,label=NAME, or choose a causal language model"
        )
        raise FinetuneError(suggesting(message, report.label_option))


def _without_head(found: dict[str, list], model: PreTrainedModel, layers: tuple[str, ...]) -> dict[str, list]:
    """Leave out the weights of a head that is replaced, and those of other heads, which every encoder's file has."""

    def is_kept(key: str) -> bool:
        return not layers or (key.startswith(f"{model.base_model_prefix}.") and not key.startswith(layers))

    return {
        "missing_keys": [key for key in found["missing_keys"] if is_kept(key)],
        "mismatched_keys": [entry for entry in found["mismatched_keys"] if is_kept(entry[0])],
        "unexpected_keys": [],
    }
