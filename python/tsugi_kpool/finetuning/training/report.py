"""Tell the user whether training worked: on the trained rows, on unseen rows, and on unrelated questions."""

import dataclasses
import functools
import json
import math
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from ...data import DataError, Example, Report
from ...data.files.spreadsheets import write_csv
from ...data.rows.fields import FAILURE_COLUMNS
from ...data.rows.report import counted, shorten
from ...data.tokens.encoder import Tokens
from ...util import shell
from ..console import Console
from ..folder import RESULTS
from ..models.model import accelerate
from ..models.source import open_model
from ..planning import budget
from ..planning.plan import Plan
from ..result import FinetuneResult
from ..scoring import doubts, unrelated, unseen
from ..scoring.score import Score, sample_rows
from ..tasks import task_for
from ..tasks.base import Model, Row
from ..tasks.language_modeling import LanguageModeling
from . import advice
from .nonfinite import nonfinite_steps_of
from .parallel.data_parallel import map_parts
from .plot import curve, plot_loss
from .replies import FOR_DRIFT, base_replies
from .trainer import AdapterTrainer

_FAILED, _ERRORS = "failed_answers.csv", "held_out_errors.csv"
#: The trained rows that are checked unless the goal is to memorize them, and those for the merged model.
_SAMPLE, _MERGED_SAMPLE = 32, 16
_MAX_UNSEEN = 5000
#: The most tokens of the printed reply. Each takes as long as this many tokens of a batch.
_REPLY_TOKENS, _TOKEN_COST = 48, 20
#: The failures whose whole answer is generated, and the share of facts below which the user gets advice.
_GENERATED, _GOOD_SHARE = 8, 0.9
#: A rise of the loss by merging, above which the user is warned. Other kernels alone change it by less.
_MERGED_TOLERANCE = 0.02
_OWN_QUESTIONS = "on the questions of --eval-data. A reply counts if it contains all words of the expected answer"
_DERIVED_QUESTIONS = (
    "this counts the recall of trained passages from held-out derived questions, which are easier than a person's. To "
    "measure those, pass a table of questions and short answers as --eval-data"
)


class _Start(NamedTuple):
    """What the untrained model has answered, and the number of examples in its held-out loss."""

    answers: int = 0
    reproduced: int = 0
    #: A run that began without printing has none.
    first_reply: str | None = None
    held_out: int = 0


class Reporter:
    """Asks the model about rows before and after training."""

    def __init__(self, plan: Plan, allowance: budget.Budget, console: Console):
        self._plan, self._console, self._task, data = plan, console, plan.task, plan.data
        self._max_tokens, self._memorizes = plan.config.micro_batch_tokens, data.content.memorizes
        rows = data.trained_rows
        self._budget = allowance
        self._is_private = any(each.report.is_private for each in (data.examples, data.eval_examples) if each)
        count = self._budget.rows(budget.AFTER, len(rows) if self._memorizes else _SAMPLE)
        self._rows = list(data.examples.select(sample_rows(rows, count)))
        self._is_sample = len(self._rows) < len(rows)
        if data.examples.format.is_identified_by_tokens:  # today's rule may refuse or skip some of its rows
            self._task = LanguageModeling(plan.source, Report(), data.examples.format)
            self._rows = [row for row in self._rows if self._can_encode(*row)]
        self._before, self._base_replies = _Start(), list[Tokens]()
        self._after, self._unseen, self._held_out_loss = Score(), Score(), math.nan

    def _can_encode(self, where: str, example: Example) -> bool:
        try:
            return bool(self._task.encoder.encode(where, example))
        except DataError:
            return False

    def _conversations(self) -> list[Row]:
        """Return the trained rows whose answers the model could reproduce."""
        return [row for row in self._rows if "messages" in row[1] and self._task.kind != "numbers"]

    def _score(self, trainer: AdapterTrainer, rows: list[Row], generated: float = 0) -> Score:
        def score(part: range) -> Score:
            with self._console.phase("scoring", "rows", len(part)):
                return self._task.score(trainer.model, rows[part.start : part.stop], self._max_tokens, generated)

        return sum(map_parts(score, len(rows), trainer.throughput), Score())

    def measure_start(self, trainer: AdapterTrainer) -> None:
        """All ranks must call it, because they divide the rows."""

        def measure() -> _Start:
            score = self._score(trainer, self._affordable(self._conversations(), budget.BEFORE))
            exchange = self._first_exchange(trainer.model)
            reply = exchange[2] if exchange and not self._is_private else None  # it is stored, and may quote the row
            # An earlier release has stored nothing, and has used all examples.
            held_out = self._plan.data.held_out if trainer.state.global_step else trainer.eval_dataset
            return _Start(score.answers, score.reproduced, reply, len(held_out or ()))

        self._before = _Start(*trainer.measured.get("start", measure))

    def _affordable(self, rows: list[Row], use: budget.Use) -> list[Row]:
        chosen = sample_rows(range(len(rows)), self._budget.rows(use, len(rows)))
        return [rows[index] for index in sorted(chosen)]

    def measure_end(self, trainer: AdapterTrainer) -> None:
        """All ranks must call it, with the same weights."""
        data = self._plan.data
        if trainer.calibration and self._task.format.fits_decisions:
            self._held_out_loss = trainer.calibration.loss
        elif data.held_out:
            logged = curve(trainer.state.log_history, "eval_loss").get(trainer.run_step())
            # The weights may have changed since.
            is_stale = trainer.is_elastic or trainer.calibration or self._plan.config.keep_best
            self._held_out_loss = trainer.mean_loss(trainer.eval_dataset) if logged is None or is_stale else logged
        generated = self._budget.rows(budget.GENERATED, _GENERATED) if self._memorizes else 0
        self._after = self._score(trainer, self._conversations(), generated)
        self._unseen = self._score(trainer, self._unseen_rows, unseen.generated_for(data.content.kind, 0))
        if trainer.calibration and trainer.args.should_save:
            self._unseen = self._task.cross_fitted(self._unseen)

        # A model for labels or JSON is meant to answer nothing else.
        if isinstance(self._task, LanguageModeling) and not data.content.is_closed and self._conversations():
            examiner, system = self._task.examiner(trainer.model, self._max_tokens), data.examples.system
            self._base_replies = base_replies(trainer, examiner, system, FOR_DRIFT)

    def _first_exchange(self, model: Model) -> tuple[str, ...]:
        """Return the first row's question, its answer and the model's reply, if they are to be printed."""
        if not (self._rows and self._console.is_printing and isinstance(self._task, LanguageModeling)):
            return ()
        examiner = self._task.examiner(model, self._max_tokens)
        question, expected, prompt = examiner.first_prompt(*self._rows[0])
        if (question, expected) in zip((pair.question for pair in self._after.pairs[:1]), self._after.given):
            return question, expected, expected  # the score has shown that

        most = max(self._budget.rows(budget.DRIFT, _REPLY_TOKENS, _TOKEN_COST), _REPLY_TOKENS // 3)
        with self._console.phase("replying", "to the first row"):
            return question, expected, examiner.reply(prompt, most)

    def finish(self, trainer: AdapterTrainer, result: FinetuneResult) -> None:
        """Fill in ``result``, print it, and write the plot and its numbers."""
        result.nonfinite_steps = nonfinite_steps_of(trainer.state)
        if result.nonfinite_steps:
            self._console.say("skipped", f"{counted(result.nonfinite_steps, 'step')} whose gradient was not finite")

        history = self._losses(trainer, result)
        if trainer.calibration:
            self._console.say("adjusted", f"the model is calibrated {trainer.calibration.summary}")
        suggestion = self._check_answers(trainer.model, result)
        self._measure_drift(trainer.model, result)
        suggestion = self._score_unseen(trainer.model, result) or suggestion
        if suggestion:
            self._console.say("advice", suggestion, wrap="\n" not in suggestion)

        numbers: dict[str, Any] = {"tokens": trainer.progress.tokens, "seconds": trainer.progress.seconds}
        numbers["goal"] = result.config.goal
        counts = "steps", "planned_steps", "nonfinite_steps", "answers", "reproduced_before", "reproduced"
        for name in (*counts, "answers_before", "loss", "held_out_loss", "drift"):
            numbers[name] = getattr(result, name)
        numbers["scores"] = {name: dataclasses.asdict(metrics) for name, metrics in result.scores.items()}
        (result.out / RESULTS).write_text(json.dumps(numbers) + "\n", encoding="utf-8")

        title = f"{Path(result.config.model).name} on {Path(self._plan.data.examples.name).name}"
        plot_loss(history, title, result.out / "loss.png")

    def _losses(self, trainer: AdapterTrainer, result: FinetuneResult) -> list[dict[str, Any]]:
        """Complete the curves, and return the log that has them."""
        data, keeps_best, history = self._plan.data, result.config.keep_best, list(trainer.state.log_history)
        if data.held_out:
            before, after = curve(history, "eval_loss").get(0), self._held_out_loss
            history += [] if keeps_best else [{"step": result.planned_steps, "eval_loss": after}]
            count = len(trainer.eval_dataset)
            if count != self._before.held_out:  # the run has been extended, and its first loss is that of other rows
                before = None
                history = [entry for entry in history if entry.get("step") or "eval_loss" not in entry]
            change = f"loss {after:.3f}" if before is None else f"loss {before:.3f} before, {after:.3f} after"
            self._console.say(
                "held-out" if data.is_unseen else "eval-data", f"{change}, on {counted(count, 'example')}"
            )
        result.loss, result.held_out_loss = curve(history, "loss"), curve(history, "eval_loss")
        return history

    def _check_answers(self, model: Model, result: FinetuneResult) -> str | None:
        say, rows, score = self._console.say, self._conversations(), self._after
        result.answers, result.reproduced = score.answers, score.reproduced
        result.answers_before, result.reproduced_before = self._before.answers, self._before.reproduced

        if not (self._memorizes or isinstance(self._task, LanguageModeling)):  # only unseen rows say much about it
            (result.out / _FAILED).unlink(missing_ok=True)
            return None

        if exchange := self._first_exchange(model):
            texts = *exchange[:2], self._before.first_reply, exchange[2]
            for label, text in zip(("prompt", "expected", "before", "after"), texts):
                if text is not None:
                    say(label, shorten(text.strip(), 300))
        where = self._write_failures(score, result.out / _FAILED)
        if score.answers:
            counts = f"{score.reproduced} of {score.answers} {'sampled ' * self._is_sample}trained answers reproduced"
            sample = "" if self._before.answers == score.answers else f" of {self._before.answers}"
            say("answers", f"{counts} ({self._before.reproduced}{sample} before){where}")

        content = self._plan.data.content
        may_be_facts = content.is_guess and not self._memorizes and (content.memorizing or content.labels)
        if may_be_facts and 2 * score.reproduced < score.answers and isinstance(self._task, LanguageModeling):
            say("", "if these rows are facts to learn, start again with --goal memorize --overwrite")
        is_short = self._memorizes and score.reproduced < _GOOD_SHARE * score.answers
        return advice.for_facts(self._plan, result, [example for _, example in rows]) if is_short else None

    def _measure_drift(self, model: Model, result: FinetuneResult) -> None:
        replies = self._base_replies
        if not (replies and isinstance(self._task, LanguageModeling)):
            return

        with self._console.phase("drift", "rows", len(replies)):
            result.drift = unrelated.drift(self._task.examiner(model, self._max_tokens), replies)
        questions = counted(len(replies), "unrelated question")
        self._console.say("drift", f"on {questions}, {result.drift:.0%} of the next tokens have changed")

    @functools.cached_property
    def _trained(self) -> unseen.TrainedRows:
        data = self._plan.data
        examples = (example for _, example in data.examples.select(data.trained_rows))
        return unseen.TrainedRows.of(data.content.kind, examples, len(data.trained_rows))

    @functools.cached_property
    def _unseen_rows(self) -> list[Row]:
        data = self._plan.data
        if (given := data.eval_examples) is None:
            rows = data.examples.select(np.unique(data.held_out.rows).tolist())
        else:
            rows = given.select(sample_rows(range(given.count), _MAX_UNSEEN))
        new = (row for row in rows if "messages" in row[1] and row[1] not in self._trained)
        return self._affordable([row for row in new if self._can_encode_unseen(*row)], budget.HELD_OUT)

    def _score_unseen(self, model: Model, result: FinetuneResult) -> str | None:
        data, task, kind = self._plan.data, self._task, self._plan.data.content.kind
        trained, rows, score = self._trained, self._unseen_rows, self._unseen
        trained.save(result.out, with_pairs=not self._is_private)
        where = self._write_failures(score, result.out / _ERRORS)

        if score.answers:
            untrained = self._budget.rows(budget.UNTRAINED, len(rows))
            with self._console.phase("scoring", "the untrained model and the baselines"):
                result.scores = task.compare(model, rows, score, kind, trained.pairs, self._max_tokens, untrained)
            if kind == "passages":
                unseen.show(result.scores, kind, self._console, "scores" if data.eval_examples else "recall")
                self._console.say("", _OWN_QUESTIONS if data.eval_examples else _DERIVED_QUESTIONS)
            else:
                unseen.show(result.scores, kind, self._console, "unseen")
            self._console.warn(*doubts.about(score, kind, trained.pairs))
            if where and data.content.is_closed:
                self._console.say("errors", str(result.out / _ERRORS))
        if self._memorizes or not data.is_unseen:
            return None
        return advice.for_unseen(self._plan, result, unseen.winner(result.scores, kind))

    def _can_encode_unseen(self, where: str, example: Example) -> bool:
        return not self._plan.data.examples.format.is_identified_by_tokens or self._can_encode(where, example)

    @property
    def trained_rows(self) -> list[Row]:
        """The sample that was scored after training."""
        return self._rows

    @property
    def _merged_rows(self) -> list[Row]:
        return self._rows[: self._budget.rows(budget.MERGED, _MERGED_SAMPLE)]

    def sample_loss(self, model: Model) -> float | None:
        """A model that was quantized for training gets none, because its merged model may not fit in memory."""
        if self._plan.config.load_in_4bit or self._plan.source.quantization or self._plan.source.gguf:
            return None
        with self._console.phase("scoring", "rows", len(self._merged_rows)):
            return self._task.score(model, self._merged_rows, self._max_tokens).loss

    def compare_merged(self, folder: Path, device: torch.device, adapter_loss: float | None, rounding: float) -> None:
        """Print the merged model's loss beside the adapter's, if there is one."""
        config = dataclasses.replace(self._plan.config, model=str(folder), base=None, chat_template=None, thinking=None)
        line = str(folder)
        if not self._plan.source.gguf:  # whose merge has made its own check
            line += f"\nrounding changed the adapter's update by {rounding:.0%}"
        if adapter_loss is not None:
            with self._console.phase("loading", str(folder)):
                model = task_for(open_model(config), self._plan.data.examples.report).load(config, device)
                accelerate(model, config)
            loss = self.sample_loss(model) or 0.0
            rows = counted(len(self._merged_rows), "trained row")
            line = f"{folder}\nloss {loss:.3f} on {rows}, and {adapter_loss:.3f} with the adapter"
            self._warn_of_rise(folder, adapter_loss, loss, rounding)
        self._console.say("merged", line)

    def _warn_of_rise(self, folder: Path, adapter_loss: float, loss: float, rounding: float) -> None:
        out, rise = self._plan.config.out, f"raised the loss from {adapter_loss:.3f} to {loss:.3f}"
        if loss > adapter_loss + _MERGED_TOLERANCE and rounding > 0.01:  # float32 weights are not rounded
            export = shell.join(["tsugi-kpool", "export", out, folder, "--mode", "merged"])
            self._console.warn(
                f"rounding the merged weights to 16 bits {rise}. To avoid that, run `{export} --dtype float32`"
            )
        elif not loss <= adapter_loss * (1 + _MERGED_TOLERANCE) + _MERGED_TOLERANCE:
            self._console.warn(f"merging {rise}, which rounding does not explain. Use the adapter in {out} instead")

    def _write_failures(self, score: Score, file: Path) -> str:
        """Write the wrong answers, and return a line that says where they are."""
        file.unlink(missing_ok=True)
        if self._is_private or not score.failures:
            return ""
        write_csv(file, [FAILURE_COLUMNS, *map(dataclasses.astuple, score.failures)])
        return f"\nthe others are in {file}"
