"""Tokenize examples, and mark the tokens that are trained: all assistant turns, or all of a text."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from ..texts import first_line
from .layouts import Example, Message
from .report import DataError, Report

#: The chat template for models that have none.
PLAIN_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role | capitalize }}: {{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '' }}{{ '\\n\\n' }}{% endfor %}"
    "{{ 'Assistant:' if add_generation_prompt else '' }}"
)
_PLACEHOLDER = "\ue000\ue001"  # from Unicode's private use area
_BATCH = 256


class Tokens(NamedTuple):
    ids: np.ndarray
    #: For each token, whether the loss includes its prediction.
    trained: np.ndarray


def tokenize(
    examples: Iterable[tuple[str, Example]], tokenizer: Any, max_length: int, report: Report
) -> Iterator[Tokens]:
    """Tokenize located examples. Long conversations are truncated, and long texts are split."""
    remaining, limit = iter(examples), f"--max-length {max_length}"
    while batch := list(itertools.islice(remaining, _BATCH)):
        for (where, example), (ids, trained) in zip(batch, _encode(batch, tokenizer)):
            if len(ids) > max_length:
                if "text" in example:
                    report.add("split", "text", f"longer than {limit}", where)
                elif trained[1:max_length].any():
                    report.add("truncated", "row", f"longer than {limit}", where)
                else:
                    report.add("skipped", "row", f"truncated before the answer by {limit}", where)
            # Consecutive windows share one token, because the first token of a window is not predicted.
            for start in range(0, len(ids) - 1, max_length - 1) if "text" in example else [0]:
                window = trained[start : start + max_length].copy()
                window[0] = False
                if window.any():
                    end = np.flatnonzero(window)[-1] + 1
                    yield Tokens(ids[start : start + end], window[:end])


def _encode(batch: list[tuple[str, Example]], tokenizer: Any) -> Iterator[Tokens]:
    texts, answers = [], []
    for where, example in batch:
        try:
            text, spans = (example["text"], []) if "text" in example else _render(example["messages"], tokenizer)
        except Exception as error:  # a template is a program, and can raise anything
            raise DataError(f"{where}: the model's chat template rejects this row: {first_line(error)}") from None
        texts.append(text)
        answers.append(spans)
    encoded = tokenizer(texts, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    bos = [token for token in tokenizer("a")["input_ids"][:1] if token == tokenizer.bos_token_id]
    eos = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]
    for ids, offsets, spans in zip(encoded["input_ids"], encoded["offset_mapping"], answers):
        if spans:
            ends = np.array([end for _, end in offsets])
            trained = np.any([(start < ends) & (ends <= end) for start, end in spans], axis=0)
            yield Tokens(np.array(ids[: np.flatnonzero(trained).max(initial=0) + 1], np.int32), np.asarray(trained))
        else:
            ids = bos * (ids[:1] != bos) + ids + eos * (ids[-1:] != eos)
            yield Tokens(np.array(ids, np.int32), np.ones(len(ids), bool))


def _render(messages: list[Message], tokenizer: Any) -> tuple[str, list[tuple[int, int]]]:
    """Apply the chat template. Return the text, and the span of each assistant turn with its end-of-turn token."""

    def render(part: list[Message], prompt: bool = False) -> str:
        return tokenizer.apply_chat_template(part, tokenize=False, add_generation_prompt=prompt)

    text, spans = render(messages), []
    for i, message in enumerate(messages):
        if message["role"] != "assistant":
            if message["content"].strip() not in text:
                raise ValueError(f"it leaves out or changes the {message['role']} message")
            continue
        if i > 0:
            before, through = render(messages[:i], True), text if i + 1 == len(messages) else render(messages[: i + 1])
            if text.startswith(through) and through.startswith(before):
                spans.append((len(before), len(through)))
                continue
        # Some templates render a turn differently once others follow. Locate it by replacing its content.
        replaced = render([*messages[:i], message | {"content": _PLACEHOLDER}, *messages[i + 1 :]])
        before, found, after = replaced.partition(_PLACEHOLDER)
        if not (found and text.endswith(after)):
            raise ValueError(f"message {i + 1} cannot be located in its output")
        special = "|".join(
            re.escape(token) for token in tokenizer.get_added_vocab() if token.strip() and token in after
        )
        closing = re.match(rf"\s*(?:{special})", after)
        spans.append(
            (len(os.path.commonprefix([before, text])), len(text) - len(after) + (closing.end() if closing else 0))
        )
    return text, spans
