"""Read and check all examples once, and keep them in a temporary file."""

import array
import hashlib
import json
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TextIO

from ..data import Example, Report, read_examples
from ..data.earlier import to_earlier_example
from ..data.examples import Source, name_of
from ..data.report import counted
from .config import FinetuneConfig
from .console import Console

_MAX_COUNTED = 100


class Examples:
    """The rows of a source, as the release read them that wrote folders of the format ``config.run_format``."""

    def __init__(self, source: Source, split: str, config: FinetuneConfig, console: Console):
        self.name, self.report = name_of(source), Report()
        self.is_earlier, self.is_legacy = config.run_format == 1, config.run_format in (1, 2)
        self._file, self._offsets = tempfile.TemporaryFile(), array.array("q", [0])
        self.count, self.texts, digest, systems = 0, 0, hashlib.blake2b(digest_size=8), Counter[str]()
        toolsets = Counter[str]()
        examples = read_examples(
            source,
            self.report,
            columns=config.columns,
            encoding=config.encoding,
            config=config.dataset_config,
            split=split,
            exclude=Path(config.out),
            convert=to_earlier_example if self.is_earlier else None,
            is_legacy=self.is_legacy,
        )
        for where, example in console.counting(examples, "reading"):
            line = json.dumps(example, ensure_ascii=False)
            self._offsets.append(self._offsets[-1] + self._file.write(f"{json.dumps(where)}\t{line}".encode()))
            digest.update(line.encode())
            self.count, self.texts = self.count + 1, self.texts + ("text" in example)
            first = example.get("messages", [{}])[0]
            if first.get("role") == "system":
                _count(systems, first["content"])
            if "tools" in example:
                _count(toolsets, json.dumps(example["tools"]))
        #: A hash of the content, which depends neither on the file's format nor on the model.
        self.digest = digest.hexdigest()
        #: The system prompt and the tools of most conversations, if they have any.
        self.system = _of_most(systems, self.count - self.texts)
        self.tools = json.loads(_of_most(toolsets, self.count - self.texts) or "null")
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
        where, line = self._line(number)
        return json.loads(where), json.loads(line)

    def write_json_lines(self, file: TextIO) -> None:
        for _, line in map(self._line, range(self.count)):
            # str.splitlines also splits at these characters, which JSON leaves unescaped.
            file.write(line.replace("\x85", r"\u0085").replace("\u2028", r"\u2028").replace("\u2029", r"\u2029") + "\n")

    def _line(self, number: int) -> list[str]:
        self._file.seek(self._offsets[number])
        return self._file.read(self._offsets[number + 1] - self._offsets[number]).decode().split("\t")


def _count(counts: Counter[str], text: str) -> None:
    if text in counts or len(counts) < _MAX_COUNTED:
        counts[text] += 1


def _of_most(counts: Counter[str], total: int) -> str | None:
    return next((text for text, count in counts.most_common(1) if 2 * count > total), None)


def read_data(config: FinetuneConfig, console: Console) -> tuple[Examples, Examples | None]:
    """Return the examples of ``data`` and of ``eval_data``."""
    examples = Examples(config.data, config.dataset_train_split, config, console)
    if config.eval_data is None or (isinstance(config.eval_data, str) and not config.eval_data):
        return examples, None
    return examples, Examples(config.eval_data, config.dataset_test_split, config, console)
