"""Read, tokenize and split the command's data, and report what was found."""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ...data import Example, Report, read_examples
from ...data.report import counted
from ..common import CommandError, colored
from .console import counting, say

if TYPE_CHECKING:
    from ...data.store import TokenStore
    from ...data.tokens import Tokens

#: More held-out examples would cost time and hardly change the loss.
MAX_HELD_OUT = 256


class Examples:
    """All examples of a source. They are read and checked once, and kept in a temporary file."""

    def __init__(self, source: str, options: argparse.Namespace, split: str | None = None):
        self.source, self.report = source, Report()
        self._file = tempfile.TemporaryFile("w+", encoding="utf-8", newline="\n")
        examples = read_examples(
            source,
            self.report,
            columns=options.columns,
            encoding=options.encoding,
            config=options.dataset_config,
            split=split or options.dataset_train_split,
            exclude=options.out,
        )
        for where, example in counting(examples, "reading"):
            self._file.write(f"{json.dumps(where)}\t{json.dumps(example, ensure_ascii=False)}\n")
        say("data", f"{source}: {self.report.summary()}", sys.stderr if options.json else None)
        self.print_remarks()

    def __iter__(self) -> Iterator[tuple[str, Example]]:
        return ((json.loads(where), json.loads(example)) for where, example in self._lines())

    def print_json(self) -> None:
        for _, example in self._lines():
            # str.splitlines also splits at these characters, which JSON leaves unescaped.
            sys.stdout.write(
                example.replace("\x85", r"\u0085").replace("\u2028", r"\u2028").replace("\u2029", r"\u2029")
            )

    def print_remarks(self) -> None:
        for remark in self.report.pop_remarks():
            say("warning", remark, sys.stderr)

    def tokenize(self, tokenizer: Any, max_length: int) -> TokenStore:
        from ...data.store import TokenStore
        from ...data.tokens import PLAIN_TEMPLATE, tokenize

        if tokenizer.chat_template is None and any("messages" in example for _, example in self):
            tokenizer.chat_template = PLAIN_TEMPLATE
            remark = 'the model has no chat template; using "User: ... Assistant: ...", which is saved with the adapter'
            say("warning", remark, sys.stderr)
        store = TokenStore(tokenize(counting(self, "tokenizing"), tokenizer, max_length, self.report))
        self.print_remarks()
        if not len(store):
            raise CommandError(f"{self.source} has nothing to train on within {max_length} tokens: raise --max-length")
        return store

    def _lines(self) -> Iterator[list[str]]:
        self._file.seek(0)
        return (line.split("\t") for line in self._file)


@dataclass(frozen=True)
class Splits:
    train: TokenStore
    held_out: TokenStore

    @property
    def longest(self) -> int:
        return int(max(self.train.lengths.max(), self.held_out.lengths.max(initial=0)))


def prepare(examples: Examples, held_out: Examples | None, tokenizer: Any, max_length: int, fraction: float) -> Splits:
    """Tokenize and split the examples. The result does not depend on the worker or the seed."""
    store = examples.tokenize(tokenizer, max_length)
    if held_out is None:
        data = Splits(*store.split(fraction, MAX_HELD_OUT))
    else:
        data = Splits(store, held_out.tokenize(tokenizer, max_length))
    tokens = f"{data.train.lengths.sum():,} tokens, longest {data.longest:,}"
    copies = len(store) - len(data.train) - len(data.held_out)
    dropped = f", {counted(copies, 'duplicate')} of those dropped" if copies > 0 else ""
    say("split", f"{len(data.train):,} for training ({tokens}), {len(data.held_out):,} held out{dropped}")
    return data


def show_example(example: Tokens, tokenizer: Any) -> None:
    text = ""
    for trained, run in itertools.groupby(zip(example.ids.tolist(), example.trained), key=lambda token: token[1]):
        part = tokenizer.decode([token for token, _ in run], clean_up_tokenization_spaces=False)
        text += colored(f"[[{part}]]", "green") if trained else part
    say("example", f"{example.trained.sum()} of {len(example.ids)} tokens are trained, marked [[like this]]:")
    print(f"\n{text}")
