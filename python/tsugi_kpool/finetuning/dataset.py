"""Read and check all examples once, and keep them in a temporary file."""

import hashlib
import json
import tempfile
from collections import Counter
from collections.abc import Container, Iterator
from pathlib import Path
from typing import TextIO

from ..data import Example, Report, read_examples
from ..data.earlier import to_earlier_example
from ..data.examples import Source, name_of
from .config import FinetuneConfig
from .console import Console

_MAX_SYSTEM_PROMPTS = 100


class Examples:
    """The rows of a source. With ``is_earlier``, they are read as the version that began the run read them."""

    def __init__(self, source: Source, split: str, config: FinetuneConfig, console: Console, is_earlier: bool = False):
        self.name, self.report, self.is_earlier = name_of(source), Report(), is_earlier
        self._file = tempfile.TemporaryFile("w+", encoding="utf-8", newline="\n")
        self.count, self.texts, digest, systems = 0, 0, hashlib.blake2b(digest_size=8), Counter[str]()
        examples = read_examples(
            source,
            self.report,
            columns=config.columns,
            encoding=config.encoding,
            config=config.dataset_config,
            split=split,
            exclude=Path(config.out),
            convert=to_earlier_example if is_earlier else None,
        )
        for where, example in console.counting(examples, "reading"):
            line = json.dumps(example, ensure_ascii=False)
            self._file.write(f"{json.dumps(where)}\t{line}\n")
            digest.update(line.encode())
            self.count, self.texts = self.count + 1, self.texts + ("text" in example)
            first = example.get("messages", [{}])[0]
            if first.get("role") == "system" and (first["content"] in systems or len(systems) < _MAX_SYSTEM_PROMPTS):
                systems[first["content"]] += 1
        #: A hash of the content, which depends neither on the file's format nor on the model.
        self.digest = digest.hexdigest()
        #: The system prompt of most conversations, if they have one.
        self.system = next((text for text, n in systems.most_common(1) if 2 * n > self.count - self.texts), None)
        console.say("data", f"{self.name}: {self.report.summary()}")
        console.warn(*self.report.pop_remarks())

    def __iter__(self) -> Iterator[tuple[str, Example]]:
        return self.select(range(self.count))

    def select(self, rows: Container[int]) -> Iterator[tuple[str, Example]]:
        """Yield the location and the content of the rows with these numbers."""
        return ((json.loads(where), json.loads(line)) for row, (where, line) in enumerate(self._lines()) if row in rows)

    def write_json_lines(self, file: TextIO) -> None:
        for _, line in self._lines():
            # str.splitlines also splits at these characters, which JSON leaves unescaped.
            file.write(line.replace("\x85", r"\u0085").replace("\u2028", r"\u2028").replace("\u2029", r"\u2029"))

    def _lines(self) -> Iterator[list[str]]:
        self._file.seek(0)
        return (line.split("\t") for line in self._file)


def read_data(config: FinetuneConfig, console: Console, is_earlier: bool = False) -> tuple[Examples, Examples | None]:
    """Return the examples of ``data`` and of ``eval_data``."""
    examples = Examples(config.data, config.dataset_train_split, config, console, is_earlier)
    if config.eval_data is None or (isinstance(config.eval_data, str) and not config.eval_data):
        return examples, None
    return examples, Examples(config.eval_data, config.dataset_test_split, config, console, is_earlier)
