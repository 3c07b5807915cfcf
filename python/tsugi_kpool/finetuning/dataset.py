"""Read and check all examples once, and keep them in a temporary file."""

import array
import hashlib
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TextIO

from ..data import Example, Report
from ..data.examples import Source, examples_of, name_of
from ..data.files.sources import Sources
from ..data.questions import with_questions
from ..data.rows.columns import Columns
from ..data.rows.formats import FORMATS
from ..data.rows.layouts import PAIR, texts_of, unmarked
from ..data.rows.report import counted
from ..data.rows.targets.answers import TargetColumn
from ..data.rows.targets.column import Target, TargetKind
from ..data.rows.trained import Trained, TrainedColumns
from ..data.tokens.earlier import to_earlier_example
from ..util.spool import temporary_file
from .config import RUN_FORMAT, FinetuneConfig
from .console import Console

_MAX_COUNTED = 100
_TEXTS = ("text", "question", "text_pair", "context")


class Examples:
    """The rows of a source, as the release read them that wrote folders of the format ``config.run_format``.

    With ``trained``, they are read as that model's own rows were. ``column`` reads the answers for an encoder.
    """

    def __init__(
        self,
        source: Source,
        split: str,
        config: FinetuneConfig,
        console: Console,
        trained: Trained | None = None,
        column: TargetColumn | None = None,
    ):
        self.name, self.report = name_of(source), Report()
        self.format = trained.run_format if trained else FORMATS[config.run_format or RUN_FORMAT]
        self._file, self._offsets = temporary_file(self), array.array("q", [0])
        self.count, self.texts, digest, systems = 0, 0, hashlib.blake2b(digest_size=8), Counter[str]()
        toolsets = Counter[str]()
        chosen = config.columns or {}
        column = TargetColumn(like=trained.target) if trained and trained.target else column
        if trained:
            columns: Columns = TrainedColumns(Columns, chosen, trained)
        else:
            columns = Columns(chosen, self.format, for_encoder=column is not None)
        sources = Sources(
            columns, self.report, config.encoding, split, config.goal == "answer", config.keep_personal_data
        )
        convert = to_earlier_example if self.format.is_identified_by_tokens else None
        examples = examples_of(source, sources, config.dataset_config, Path(config.out), convert, config.assistant)
        if config.goal == "answer":
            examples = with_questions(examples, self.report)
        examples = console.progress(examples, 0, "reading")
        for where, example in column.read(examples, self.name, self.report) if column else examples:
            line = json.dumps(unmarked(example), ensure_ascii=False)
            header = json.dumps([where, example.get(PAIR)])
            self._offsets.append(self._offsets[-1] + self._file.write(f"{header}\t{line}".encode()))
            digest.update(line.encode())
            self.count, self.texts = self.count + 1, self.texts + ("text" in example)
            first = example.get("messages", [{}])[0]
            if first.get("role") == "system":
                _count(systems, first["content"])
            if "tools" in example:
                _count(toolsets, json.dumps(example["tools"]))
        #: A hash of the content, which depends neither on the file's format nor on the model.
        self.digest = digest.hexdigest()
        #: Those of a resumed run whose rows these replace; see ``planning/earlier_rows.py``.
        self.earlier_settings: dict[str, object] = {}
        #: The system prompt and the tools of most conversations, if they have any.
        self.system = _of_most(systems, self.count - self.texts)
        self.tools = json.loads(_of_most(toolsets, self.count - self.texts) or "null")
        #: How an encoder's answers were read, and another kind that they may be.
        self.target: Target | None = column.target if column else None
        self.other_kind: TargetKind | None = column.other if column else None
        console.say("data", f"{self.name}: {self.report.summary()}")
        console.warn(*self.report.pop_remarks())
        if self.report.has_labels and self.texts:
            console.warn(
                f"{counted(self.texts, 'row')} without the label column count as plain text. Label or remove them"
            )

    def __iter__(self) -> Iterator[tuple[str, Example]]:
        return self.select(range(self.count))

    def select(self, rows: Iterable[int]) -> Iterator[tuple[str, Example]]:
        """Yield the location and the content of the rows with these numbers, in their order in the data."""
        return map(self.row, sorted(rows))

    def row(self, number: int) -> tuple[str, Example]:
        (where, pair), example = map(json.loads, self._line(number))
        return where, example | ({PAIR: pair} if pair else {})

    @property
    def layouts(self) -> list[dict[str, str]]:
        return [*map(dict, self.report.choices)]

    def table_columns(self) -> dict[str, str] | None:
        """Return the columns with which :meth:`write_table` loses nothing, if there are any."""
        columns = max(self.layouts, key=len)
        is_one_table = all(layout.items() <= columns.items() for layout in self.layouts)
        has_only_texts = columns.keys() <= {*_TEXTS, "answer", "label"} and len({*columns.values()}) == len(columns)
        are_exchanges = all(_is_one_exchange(example) for _, example in self)
        return columns if is_one_table and has_only_texts and are_exchanges else None

    def write_table(self, file: TextIO, columns: Mapping[str, str]) -> None:
        """Write JSON Lines with these columns. Unlike a conversation, a row keeps the texts of a pair apart."""
        inputs = [columns[field] for field in _TEXTS if field in columns]
        for _, example in self:
            question, answer = (message["content"] for message in example["messages"])
            row = dict(zip(inputs, [*texts_of(question, example), ""]))
            print(json.dumps(row | {columns.get("label") or columns["answer"]: answer}), file=file)

    def exchanges(self) -> Iterator[tuple[str, str]]:
        """Yield the rows that are one question and its answer."""
        for _, example in self:
            if _is_one_exchange(example):
                question, answer = example["messages"]
                yield question["content"], answer["content"]

    def write_json_lines(self, file: TextIO) -> None:
        for _, line in map(self._line, range(self.count)):
            # str.splitlines also splits at these characters, which JSON leaves unescaped.
            file.write(line.replace("\x85", r"\u0085").replace("\u2028", r"\u2028").replace("\u2029", r"\u2029") + "\n")

    def _line(self, number: int) -> list[str]:
        self._file.seek(self._offsets[number])
        return self._file.read(self._offsets[number + 1] - self._offsets[number]).decode().split("\t")


def _is_one_exchange(example: Example) -> bool:
    return [*map(len, example.get("messages", ()))] == [2, 2] and "tools" not in example


def _count(counts: Counter[str], text: str) -> None:
    if text in counts or len(counts) < _MAX_COUNTED:
        counts[text] += 1


def _of_most(counts: Counter[str], total: int) -> str | None:
    return next((text for text, count in counts.most_common(1) if 2 * count > total), None)
