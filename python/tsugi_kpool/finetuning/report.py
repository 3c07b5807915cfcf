"""Tell the user whether training worked: the held-out loss, the answers that were learned, and what to change."""

import csv
import dataclasses
import json
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ..data import DataError, Example, Report
from ..data.report import shorten
from ..data.tokens import Encoder
from . import defaults
from .answers import Examiner
from .config import FinetuneConfig
from .console import Console
from .folder import RESULTS
from .model import accelerate, load_base
from .plot import curve, plot_loss
from .result import FinetuneResult
from .score import Score, sample_rows
from .source import ModelSource, open_model
from .splits import Splits
from .trainer import AdapterTrainer

_FAILED = "failed_answers.csv"
#: The rows that are checked in data that is not a small table, and for the merged model.
_SAMPLE, _MERGED_SAMPLE = 32, 16
#: The failures of a small table whose whole answer is generated, and the share below which the user gets advice.
_GENERATED, _GOOD_SHARE = 8, 0.9
#: A rise of the loss by merging, above which the user is warned. Other kernels alone change it by less.
_MERGED_TOLERANCE = 0.02


class Reporter:
    """Asks the model about trained rows before and after training."""

    def __init__(self, config: FinetuneConfig, data: Splits, source: ModelSource, console: Console):
        self._config, self._data, self._source, self._console = config, data, source, console
        rows = np.unique(data.train.rows).tolist()
        self._rows = list(data.examples.select(set(rows) if data.is_small else sample_rows(rows, _SAMPLE)))
        self._is_sample = len(self._rows) < len(rows)
        self._encoder = data.encoder
        if data.examples.is_earlier:  # today's rule may refuse or skip some of its rows
            self._encoder = Encoder(source.tokenizer, source.max_length, Report(), source.stops)
            self._rows = [row for row in self._rows if self._can_encode(*row)]
        self._before, self._first_reply = Score(), ""

    def _can_encode(self, where: str, example: Example) -> bool:
        try:
            return bool(self._encoder.encode(where, example))
        except DataError:
            return False

    def _examiner(self, model: Any) -> Examiner:
        return Examiner(model, self._encoder, self._source.stop_ids, self._config.micro_batch_tokens)

    def measure_start(self, model: Any) -> None:
        examiner = self._examiner(model)
        self._before = examiner.score(row for row in self._rows if "messages" in row[1])
        if self._rows and self._console.is_printing:
            self._first_reply = examiner.reply(examiner.first_prompt(*self._rows[0])[2])

    def finish(self, trainer: AdapterTrainer, result: FinetuneResult) -> None:
        """Fill in ``result``, print it, and write the plot and its numbers."""
        config, say, history = self._config, self._console.say, list(trainer.state.log_history)
        numbers: dict[str, Any] = {"steps": result.steps, "tokens": trainer.progress.tokens}
        numbers["seconds"] = trainer.progress.seconds
        if self._data.held_out:
            before, after = (curve(history, "eval_loss").get(step) for step in (0, result.steps))
            if after is None or trainer.is_elastic or config.keep_best:  # the weights may have changed since
                after = trainer.mean_loss(self._data.held_out)
                history += [] if config.keep_best else [{"step": result.steps, "eval_loss": after}]
            say("held-out", f"loss {after:.3f}" if before is None else f"loss {before:.3f} before, {after:.3f} after")
        result.loss, result.held_out_loss = curve(history, "loss"), curve(history, "eval_loss")
        self._check_answers(self._examiner(trainer.model), result)
        for name in ("loss", "held_out_loss", "answers", "reproduced_before", "reproduced"):
            numbers[name] = getattr(result, name)
        (result.out / RESULTS).write_text(json.dumps(numbers) + "\n", encoding="utf-8")
        title = f"{Path(config.model).name} on {Path(self._data.examples.name).name}"
        plot_loss(history, title, result.out / "loss.png")

    def _check_answers(self, examiner: Examiner, result: FinetuneResult) -> None:
        say, is_small, file = self._console.say, self._data.is_small, result.out / _FAILED
        score = examiner.score((row for row in self._rows if "messages" in row[1]), _GENERATED * is_small)
        result.answers, result.reproduced = score.answers, score.reproduced
        result.reproduced_before = before = self._before.reproduced
        if self._rows and self._console.is_printing:
            question, expected, prompt = examiner.first_prompt(*self._rows[0])
            texts = question, expected, self._first_reply, examiner.reply(prompt)
            for label, text in zip(("prompt", "expected", "before", "after"), texts):
                say(label, shorten(text.strip(), 300))
        file.unlink(missing_ok=True)
        if rows := [*map(dataclasses.astuple, score.failures)]:
            with file.open("w", encoding="utf-8-sig", newline="") as table:  # Excel needs the byte order mark
                csv.writer(table).writerows([("row", "question", "expected", "answer"), *rows])
        if score.answers:
            counts = f"{score.reproduced} of {score.answers} {'sampled ' * self._is_sample}trained answers reproduced"
            say("answers", f"{counts} ({before} before)" + f"\nthe others are in {file}" * bool(rows))
        if is_small and score.reproduced < _GOOD_SHARE * score.answers:
            say("advice", self._advice(result))

    def _advice(self, result: FinetuneResult) -> str:
        answers: dict[str, set[str]] = {}
        for _, example in self._rows:
            *history, answer = example["messages"]
            answers.setdefault(json.dumps(history), set()).add(json.dumps(answer))
        if conflicts := sum(len(each) - 1 for each in answers.values()):
            return f"{conflicts} of the rows repeat a question with another answer, and a model can reproduce only one. Remove them"
        losses = list(result.loss.values())
        tenth = max(len(losses) // 10, 1)
        if len(losses) >= 10 and sum(losses[-tenth:]) > sum(losses[:tenth]):
            return f"the loss rose. Start again with --overwrite --learning-rate {(self._config.learning_rate or 0) / 4:.1g}"
        usual = defaults.learning_rate(self._source.width, True)
        if (self._config.learning_rate or usual) < usual / 2:
            return f"the learning rate is low for facts. Start again with --overwrite --learning-rate {usual:g}"
        return f"train longer: repeat the command with --max-steps {max(2 * result.steps, 100)}"

    def sample_loss(self, model: Any) -> float | None:
        return self._examiner(model).score(self._rows[:_MERGED_SAMPLE]).loss

    def compare_merged(self, folder: Path, device: torch.device, adapter_loss: float | None, rounding: float) -> None:
        """Print the merged model's loss. A model that was quantized for training may not fit, and is not loaded."""
        config = dataclasses.replace(self._config, model=str(folder), chat_template=None)
        line = f"{folder}\nrounding changed the adapter's update by {rounding:.0%}"
        is_quantized = config.load_in_4bit or hasattr(self._source.config, "quantization_config")
        if adapter_loss is not None and not is_quantized:
            accelerate(model := load_base(open_model(config), config, device), config)
            loss = self.sample_loss(model) or 0.0
            line = f"{folder}\nloss {loss:.3f} on trained rows, and {adapter_loss:.3f} with the adapter"
            if loss > adapter_loss + _MERGED_TOLERANCE and rounding > 0.01:  # float32 weights are not rounded
                self._console.warn(
                    f"rounding the merged weights to 16 bits raised the loss from {adapter_loss:.3f} to {loss:.3f}. To "
                    f"avoid that, run `tsugi-kpool export {config.out} {folder} --mode merged --dtype float32`"
                )
        self._console.say("merged", line)
