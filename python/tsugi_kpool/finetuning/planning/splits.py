"""Tokenize the examples, hold some out, and give the result an identity that does not depend on the date."""

import dataclasses
import datetime
import functools
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import numpy as np

from ...data import Example
from ...data.rows.report import counted
from ...data.tokens.encoder import Encoder, Tokens
from ...data.tokens.store import TokenStore
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..errors import FinetuneError
from ..folder import began_at, stored_settings
from ..goal import Content
from ..scoring.score import identity_of, pairs_of
from ..tasks import defaults
from ..tasks.base import RowEncoder, Task
from .prompts import digest_of

#: More held-out rows would cost time and hardly change the loss.
MAX_HELD_OUT = 256
Encode = Callable[[str, Example], list[Tokens]]


@dataclass(frozen=True)
class Splits:
    examples: Examples
    #: The rows of ``--eval-data``.
    eval_examples: Examples | None
    content: Content
    train: TokenStore
    held_out: TokenStore
    eval_fraction: float
    #: The settings that tell these examples from others.
    identity: dict[str, Any]
    #: The number of examples that were dropped because they repeat a held-out one.
    copies: int = 0
    #: False if ``held_out`` has training rows after all, because ``--eval-data`` has no others.
    is_unseen: bool = True

    @property
    def longest(self) -> int:
        return int(max(self.train.lengths.max(), self.held_out.lengths.max(initial=0)))

    @property
    def trained_rows(self) -> list[int]:
        return np.unique(self.train.rows).tolist()

    def summary(self) -> str:
        tokens = f"{self.train.lengths.sum():,} tokens, longest {self.longest:,}"
        dropped = f", {counted(self.copies, 'duplicate')} of those dropped" if self.copies > 0 else ""
        rest = "held out" if self.is_unseen else "evaluated"
        return f"{len(self.train):,} for training ({tokens}), {len(self.held_out):,} {rest}{dropped}"


def prepare(
    config: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    task: Task,
    content: Content,
    console: Console,
) -> Splits:
    """Tokenize and split the examples. The result does not depend on the worker or the seed."""
    encoder, source = task.encoder, task.source
    if examples.format.is_identified_by_tokens:
        return _as_begun(config, examples, held_out, cast(Encoder, encoder), content, console)

    store = _tokenize(examples, encoder, encoder.encode, content, console)
    is_cut = encoder.has_cut
    if not examples.format.has_goals and _was_small_table(config, examples, store):
        content = dataclasses.replace(content, memorizing=1.0)

    fraction = config.eval_fraction
    if fraction is None:
        fraction = task.held_out_fraction(content, examples.count) or config.keep_best * defaults.HELD_OUT_FRACTION
    template = source.template if examples.texts < examples.count else ""
    identity: dict[str, object] = {
        "data": examples.digest,
        "chat template": digest_of(template),
        "--eval-fraction": fraction if held_out is None else 0,
        "--max-length": source.max_length if is_cut else "above every row",
        **task.identity(content, holds_out=bool(fraction) and held_out is None),
    }

    if held_out is not None:
        rest = _tokenize(held_out, encoder, encoder.encode, content, console)
        return _without_trained(Splits(examples, held_out, content, store, rest, fraction, identity), console)
    train, rest = store.split(fraction, MAX_HELD_OUT, _label_numbers(examples, content))
    return Splits(examples, None, content, train, rest, fraction, identity, len(store) - len(train) - len(rest))


def _was_small_table(config: FinetuneConfig, examples: Examples, store: TokenStore) -> bool:
    is_asked = "question" in (config.columns or ()) or all(name.startswith("q") for name in examples.report.layouts)
    return not examples.texts and defaults.is_small_table(examples.count, store.trained_tokens, is_asked)


def _label_numbers(examples: Examples, content: Content) -> np.ndarray | None:
    """Number the answers of which each must keep a training row."""
    if content.kind not in ("labels", "passages"):
        return None
    numbers: dict[str, int] = {}
    answers = (pairs[-1].answer if (pairs := pairs_of(example)) else "" for _, example in examples)
    return np.array([numbers.setdefault(answer, len(numbers)) for answer in answers])


def _without_trained(data: Splits, console: Console) -> Splits:
    """Leave the training rows out of ``--eval-data``. An earlier release's run keeps them, to continue its curve."""
    unseen = data.held_out.without(data.train)
    shared = len(data.held_out) - len(unseen)
    if not shared:
        return data

    problem = f"{shared:,} of the {counted(len(data.held_out), 'example')} of --eval-data are also training examples"
    if unseen and data.examples.format.has_goals:
        console.warn(f"{problem}, and are not evaluated")
        return dataclasses.replace(data, held_out=unseen)
    console.warn(f"{problem}, so its loss does not show how the model does on new rows")
    return dataclasses.replace(data, is_unseen=False)


def _tokenize(
    examples: Examples, encoder: RowEncoder, encode: Encode, content: Content, console: Console
) -> TokenStore:
    store = TokenStore()
    for row, (where, example) in enumerate(console.progress(examples, examples.count, "encoding")):
        # The tokens of a conversation may contain today's date.
        is_known_by_tokens = "text" in example or examples.format.is_identified_by_tokens
        identity = None if is_known_by_tokens else identity_of(example, content.is_closed)
        for tokens in encode(where, example):
            store.add(tokens, row, identity)
    console.warn(*encoder.report.pop_remarks())

    needed = encoder.needed_length
    if not len(store) and needed:
        raise FinetuneError(
            f"{examples.name} has nothing to train on within {encoder.max_length} tokens: raise --max-length to "
            f"{needed}, if the model's context allows it"
        )
    if not len(store):
        raise FinetuneError(f"{examples.name} has no row that the model can learn, or none with one of its labels")
    if needed > encoder.max_length:
        console.warn(f"the longest conversation needs at least --max-length {needed}")
    return store


def _as_begun(
    config: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    encoder: Encoder,
    content: Content,
    console: Console,
) -> Splits:
    """Rebuild the splits of a run of format 1. If the template prints the date, find the day on which it began."""
    fraction = defaults.HELD_OUT_FRACTION if config.eval_fraction is None else config.eval_fraction
    begun = stored_settings(config).get("data")
    is_dated = begun and "strftime_now" in str(encoder.tokenizer.chat_template)
    # The likeliest days come first. A copy of the folder has a later time, and the machine may be in another zone.
    start = began_at(Path(config.out)) if begun else datetime.datetime.now()
    earlier = range(-1, -max(3, min(300_000 // examples.count, 400)), -1)

    for offset in [0, 1, 2, *earlier] if is_dated else [0]:
        encode = functools.partial(encoder.encode_earlier, today=start + datetime.timedelta(days=offset))
        train = _tokenize(examples, encoder, encode, content, console)
        if held_out is None:
            train, rest = train.split(fraction, MAX_HELD_OUT)
        else:
            rest = _tokenize(held_out, encoder, encode, content, console)
        if train.fingerprint() == begun:
            console.say("note", "an earlier version began this run, so it keeps that version's examples and defaults")
            break
    return Splits(examples, held_out, content, train, rest, fraction, {"data": train.fingerprint()})
