"""Tokenize the examples, hold some out, and give the result an identity that does not depend on the date."""

import datetime
import functools
import hashlib
import json
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..data import Example
from ..data.report import counted
from ..data.store import TokenStore
from ..data.tokens import Encoder, Tokens
from . import defaults
from .config import FinetuneConfig
from .console import Console
from .dataset import Examples
from .errors import FinetuneError
from .folder import began_at, stored_settings
from .source import ModelSource

#: More held-out rows would cost time and hardly change the loss.
MAX_HELD_OUT = 256
Encode = Callable[[str, Example], list[Tokens]]


@dataclass(frozen=True)
class Splits:
    examples: Examples
    encoder: Encoder
    train: TokenStore
    held_out: TokenStore
    is_small: bool
    eval_fraction: float
    #: The settings that tell these examples from others.
    identity: dict[str, Any]
    #: The number of examples that were dropped because they repeat a held-out one.
    copies: int = 0

    @property
    def longest(self) -> int:
        return int(max(self.train.lengths.max(), self.held_out.lengths.max(initial=0)))

    def summary(self) -> str:
        tokens = f"{self.train.lengths.sum():,} tokens, longest {self.longest:,}"
        dropped = f", {counted(self.copies, 'duplicate')} of those dropped" if self.copies > 0 else ""
        return f"{len(self.train):,} for training ({tokens}), {len(self.held_out):,} held out{dropped}"


def prepare(
    config: FinetuneConfig,
    examples: Examples,
    held_out: Examples | None,
    source: ModelSource,
    console: Console,
    unlearned: Collection[str] = (),
) -> Splits:
    """Tokenize and split the examples. The result does not depend on the worker or the seed."""
    encoder = Encoder(source.tokenizer, source.max_length, examples.report, source.stops, unlearned)
    if examples.is_earlier:
        return _as_begun(config, examples, held_out, encoder, console)
    store = _tokenize(examples, encoder, encoder.encode, console)
    is_cut = encoder.has_cut
    is_asked = "question" in (config.columns or ()) or all(name.startswith("q") for name in examples.report.layouts)
    is_small = not examples.texts and defaults.is_small_table(examples.count, store.trained_tokens, is_asked)
    fraction = config.eval_fraction
    if fraction is None:
        fraction = 0.0 if is_small and not config.keep_best else defaults.HELD_OUT_FRACTION
    train, rest = _split(store, held_out, fraction, encoder, encoder.encode, console)
    template = json.dumps(source.template) if examples.texts < examples.count else ""
    identity = {
        "data": examples.digest,
        "chat template": hashlib.blake2b(template.encode(), digest_size=8).hexdigest(),
        "--eval-fraction": fraction if held_out is None else 0,
        "--max-length": source.max_length if is_cut else "above every row",
    }
    copies = len(store) - len(train) - len(rest)
    return Splits(examples, encoder, train, rest, is_small, fraction, identity, copies)


def _split(
    store: TokenStore, held_out: Examples | None, fraction: float, encoder: Encoder, encode: Encode, console: Console
) -> tuple[TokenStore, TokenStore]:
    if held_out is None:
        return store.split(fraction, MAX_HELD_OUT)
    return store, _tokenize(held_out, encoder, encode, console)


def _tokenize(examples: Examples, encoder: Encoder, encode: Encode, console: Console) -> TokenStore:
    store = TokenStore()
    for row, (where, example) in enumerate(console.counting(examples, "tokenizing")):
        # The tokens of a conversation may contain today's date.
        identity = None if "text" in example or examples.is_earlier else json.dumps(example).encode()
        for tokens in encode(where, example):
            store.add(tokens, row, identity)
    console.warn(*encoder.report.pop_remarks())
    if not len(store):
        raise FinetuneError(
            f"{examples.name} has nothing to train on within {encoder.max_length} tokens: raise --max-length"
        )
    return store


def _as_begun(
    config: FinetuneConfig, examples: Examples, held_out: Examples | None, encoder: Encoder, console: Console
) -> Splits:
    """Rebuild the splits of a run that an earlier version began. If the template prints the date, find that day."""
    fraction = defaults.HELD_OUT_FRACTION if config.eval_fraction is None else config.eval_fraction
    is_dated = "strftime_now" in str(encoder.tokenizer.chat_template)
    # The likeliest days come first. A copy of the folder has a later time, and the machine may be in another zone.
    start, earlier = began_at(Path(config.out)), range(-1, -max(3, min(300_000 // examples.count, 400)), -1)
    for offset in [0, 1, 2, *earlier] if is_dated else [0]:
        encode = functools.partial(encoder.encode_earlier, today=start + datetime.timedelta(days=offset))
        store = _tokenize(examples, encoder, encode, console)
        train, rest = _split(store, held_out, fraction, encoder, encode, console)
        if train.fingerprint() == stored_settings(config).get("data"):
            console.say("note", "an earlier version began this run, so it keeps that version's examples and defaults")
            break
    return Splits(examples, encoder, train, rest, False, fraction, {"data": train.fingerprint()})
