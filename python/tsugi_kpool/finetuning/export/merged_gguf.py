"""Merge an adapter into a base model in GGUF, and check that the written weights keep what it has learned."""

import contextlib
import dataclasses
import gc
from collections.abc import Sequence
from pathlib import Path

from ...data import Report
from ...data.rows.formats import CURRENT
from ...data.rows.report import counted, shorten
from ...data.tokens.encoder import any_of
from ..config import FinetuneConfig
from ..console import Console
from ..disk import format_size, require_space
from ..errors import FinetuneError
from ..gguf.read.location import GGUF_FILE
from ..gguf.read.manifest import TRAINED_TEMPLATE
from ..gguf.read.values import FLOATS
from ..gguf.write.adapter import read_factors
from ..gguf.write.requantized import Requantized
from ..models.model import fast_matmuls, find_device, load_for_inference
from ..models.source import ModelSource, open_gguf
from ..scoring.answers import without_reasoning
from ..scoring.score import Score, sample_rows
from ..scoring.unseen import TrainedRows
from ..tasks.base import Row
from ..tasks.language_modeling import LanguageModeling
from .gguf_adapter import converting
from .inheritance import Inheritance
from .modelfile import projector_files

#: The most rows that are checked.
_ROWS = 32
#: The merged weights may lose this share of the reproduced answers, and of the fall in loss.
_LOST_ANSWERS, _LOST_FALL = 1 / 30, 0.05
#: A rise of the loss that other kernels alone can cause.
_NOISE = 0.02


class GgufMerge:
    """Creating it makes every check that needs no weights. ``source`` has the adapter, on a base in GGUF."""

    def __init__(self, options: FinetuneConfig, source: ModelSource, folder: Path, console: Console):
        if options.gguf == "none":
            raise FinetuneError(f"--gguf none: {source.base} is a GGUF file, so its merged model is one too")
        assert source.gguf is not None
        self._source, self._base = source, source.gguf
        self._options, self._folder, self._console = options, folder, console
        self._inheritance = Inheritance(source, self._base, source.chat_settings().get("system"))
        with converting(source):
            self._factors = read_factors(str(source.adapter), self._base.decoder)
        self._merged = self._plan({"q8_0": "Q8_0", "16bit": "F16"}.get(options.gguf or ""))

    def write(self, staging: Path, rows: Sequence[Row]) -> float:
        """Write the file, check it on these trained rows or on recorded ones, and return its rounding error."""
        path, rows = staging / GGUF_FILE, _sample(rows or self._recorded_rows())
        self._warn_of_other_formats()
        if not rows and self._is_coarse:
            self._use_8_bits(f"{self._source.adapter} has no trained rows on which to check the merged weights")
        self._write(path)
        if rows:
            self._check(path, rows)
        self._base.file.check()
        if template := self._inheritance.trained_template:
            (staging / TRAINED_TEMPLATE).write_text(template, encoding="utf-8", newline="")
        return self._merged.rounding

    def _check(self, path: Path, rows: list[Row]) -> None:
        expected, found = self._score(self._source, rows), self._score_file(path, rows)
        has_lost = self._has_lost(found, expected, rows)
        if has_lost and self._is_coarse:
            path.unlink()
            self._use_8_bits(f"in {self._base.format}, the merged weights have {_compared(found, expected)}")
            self._write(path)
            found = self._score_file(path, rows)
            has_lost = self._has_lost(found, expected, rows)

        if has_lost:
            self._console.warn(
                "the merged weights lose a part of the training. Serve the adapter with llama-server --lora"
            )
        sizes = f"{format_size(path.stat().st_size)} (base: {format_size(self._base.file.size)})"
        self._console.say("checked", f"{sizes}; on {counted(len(rows), 'trained row')}, {_compared(found, expected)}")

    @property
    def _is_coarse(self) -> bool:
        return not self._merged.formats <= {"Q8_0", *FLOATS}

    def _plan(self, format: str | None) -> Requantized:
        merged = Requantized(self._base.file, self._factors, format)
        projectors = sum(file.stat().st_size for file in projector_files(self._base.manifest).values())
        require_space(self._folder, merged.nbytes + projectors, "Free some space")
        return merged

    def _use_8_bits(self, cause: str) -> None:
        self._merged = self._plan("Q8_0")
        self._console.warn(f"{cause}, so the adapted layers get Q8_0 ({format_size(self._merged.nbytes)})")

    def _warn_of_other_formats(self) -> None:
        replaced = self._merged.base_formats - self._merged.formats
        if replaced and not self._options.gguf:
            self._console.warn(
                f"an update cannot be merged into {' or '.join(sorted(replaced))}, so those layers get Q8_0"
            )

    def _write(self, path: Path) -> None:
        source = self._source
        changes: dict[str, object] = {"general.sampling.temp": 0.0}
        if template := self._inheritance.embedded_template():
            changes["tokenizer.chat_template"] = template
        for token in source.stop_ids:
            if token not in self._base.stop_ids:  # training has added it
                changes["tokenizer.ggml.eot_token_id"] = token

        with self._console.phase("merging", "tensors", len(self._base.file.tensors)):
            self._merged.write(path, changes)

    def _recorded_rows(self) -> list[Row]:
        trained, system = TrainedRows.beside(str(self._source.adapter)), self._source.chat_settings().get("system")
        rows: list[Row] = []
        for pair in trained.pairs if trained else ():
            texts = {"system": system, "user": pair.prompt, "assistant": pair.answer}
            if pair.prompt and pair.answer:
                rows.append(
                    ("", {"messages": [{"role": role, "content": text} for role, text in texts.items() if text]})
                )
        return rows

    def _score_file(self, path: Path, rows: list[Row]) -> Score:
        stored = open_gguf(str(path))
        with contextlib.closing(stored.file.opened):  # Windows cannot move an open file
            return self._score(dataclasses.replace(self._source, adapter=None, gguf=stored), rows)

    def _score(self, source: ModelSource, rows: list[Row]) -> Score:
        # A model without the adapter lacks the settings of its training.
        source.thinking = self._source.thinking
        source.avoids_double_space = self._source.avoids_double_space

        options, task = self._options, LanguageModeling(source, Report(), CURRENT)
        task.labels = []  # an engine may give any answer
        with self._console.phase("checking", "rows", len(rows)), fast_matmuls():
            model, _ = load_for_inference(task.load(options, find_device(options)), source, options)
            examiner = task.examiner(model, options.micro_batch_tokens)
            examiner.as_returned = self._as_returned
            score = examiner.score(rows)

        for failure in examiner.altered[:1]:
            expected, reply = shorten(failure.expected, 80), shorten(failure.answer, 80)
            self._console.warn(
                f"Ollama will return the trained answer {expected!r} as {reply!r}, because of the template's text "
                "around it or a stop string in the Modelfile"
            )
        del model, examiner
        gc.collect()  # which unmaps its file
        return score

    def _as_returned(self, ids: list[int]) -> str:
        """An engine prints special tokens, ends a reply at any stop string, and returns the reasoning apart."""
        text = self._source.tokenizer.decode(ids, clean_up_tokenization_spaces=False)
        return without_reasoning(any_of(self._base.manifest.stops).split(text)[0])

    def _has_lost(self, found: Score, expected: Score, rows: list[Row]) -> bool:
        if expected.reproduced - found.reproduced > _LOST_ANSWERS * expected.answers:
            return True
        rise = _loss(found) - _loss(expected)
        if rise <= _NOISE:
            return False
        untrained = self._score(dataclasses.replace(self._source, adapter=None), rows)
        return not rise <= _LOST_FALL * (_loss(untrained) - _loss(expected))


def _sample(rows: Sequence[Row]) -> list[Row]:
    return [rows[index] for index in sorted(sample_rows(range(len(rows)), _ROWS))]


def _loss(score: Score) -> float:
    return score.loss or 0.0


def _compared(found: Score, expected: Score) -> str:
    answers = f" and {found.reproduced} of {counted(found.answers, 'answer')} (adapter: {expected.reproduced})"
    return f"a loss of {_loss(found):.3f} (adapter: {_loss(expected):.3f}){answers if found.answers else ''}"
