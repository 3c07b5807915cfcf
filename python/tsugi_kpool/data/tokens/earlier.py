"""Read and tokenize data as earlier builds of 0.2 did, so that their runs resume with the examples they began with.

Those builds identified a run by its tokens. This code must therefore not be corrected. No new run uses it, but
programs that call ``tokens.tokenize`` do.
"""

from __future__ import annotations

import datetime
import os
import re
from typing import TYPE_CHECKING, Any

from ..rows.columns import normalize
from ..rows.layouts import Example, to_example
from ..rows.messages import Message
from ..rows.report import SkipRow
from ..rows.values import Cell, is_blank, parsed
from .templates import ChatTemplate

if TYPE_CHECKING:
    import numpy as np

_SKIPPED = "tool calls, reasoning fields and message weights were not supported when this run began"
_PROMPTING = ("system", "developer", "user", "human", "prompter")
_PLACEHOLDER = "\ue000\ue001"


def to_earlier_example(fields: dict[str, Any]) -> Example:
    """Clean every string like a table cell, and ignore the keys of messages that were unknown."""
    fields = {
        name: parsed(v) if name in ("messages", "history") else v for name, v in fields.items() if name != "tools"
    }
    example = to_example({name: _cleaned(value) for name, value in fields.items()}, set())
    for message in example.get("messages", ()):
        if message["role"] == "tool" or "tool_calls" in message:
            raise SkipRow(_SKIPPED)
        message.pop("train", None)
    return example


def _cleaned(value: Any) -> Any:
    if isinstance(value, str):
        return Cell(value.lstrip() if value.startswith(("\r", "\n")) else value)
    if isinstance(value, (list, tuple)):
        if value and all(isinstance(part, dict) and "role" not in part and "type" in part for part in value):
            texts = [part.get("text") for part in value]
            return _cleaned("\n".join(texts)) if all(isinstance(text, str) for text in texts) else [{}]
        return [_cleaned(item) for item in value]
    if not isinstance(value, dict):
        return value
    keys = {normalize(str(key)): item for key, item in value.items() if not is_blank(item)}
    is_weighted = keys.get("weight", 1) not in (1, "1", "1.0") and keys.get("role", keys.get("from")) not in _PROMPTING
    if is_weighted or keys.keys() & {"tool_calls", "function_call", "reasoning_content", "thinking"}:
        raise SkipRow(_SKIPPED)
    return {key: _cleaned(item) for key, item in keys.items() if key in ("role", "from", "content", "value", "text")}


def earlier_tokens(
    tokenizer: Any, template: ChatTemplate, messages: list[Message], today: datetime.datetime
) -> tuple[np.ndarray, np.ndarray]:
    """Render a conversation once, on the day ``today``, and train each assistant turn with all markup after it.

    Returns:
        The token ids, and for each whether it is trained.
    """
    import numpy as np

    source = template.source
    dated = re.sub(r"strftime_now\(\s*['\"](.*?)['\"]\s*\)", lambda call: repr(today.strftime(call[1])), source)

    def render(part: list[dict[str, Any]], prompt: bool = False) -> str:
        return template.render(part, None, prompt, chat_template=dated)

    text, spans = render(messages), []
    for message in messages:
        if message["role"] != "assistant" and message["content"].strip() not in text:
            raise ValueError(f"it leaves out or changes the {message['role']} message")
    for i in (i for i, message in enumerate(messages) if message["role"] == "assistant"):
        before, through = (render(messages[:i], True), render(messages[: i + 1])) if i else ("", "")
        if i and text.startswith(through) and through.startswith(before):
            spans.append((len(before), len(through)))
            continue
        replaced = render([*messages[:i], messages[i] | {"content": _PLACEHOLDER}, *messages[i + 1 :]])
        before, _, after = replaced.partition(_PLACEHOLDER)
        special = "|".join(
            re.escape(token) for token in tokenizer.get_added_vocab() if token.strip() and token in after
        )
        closing = re.match(rf"\s*(?:{special})", after)
        spans.append(
            (len(os.path.commonprefix([before, text])), len(text) - len(after) + (closing.end() if closing else 0))
        )
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    ends = np.array([end for _, end in encoded["offset_mapping"]])
    trained = np.any([(start < ends) & (ends <= end) for start, end in spans], axis=0)
    return np.array(encoded["input_ids"], np.int32), np.asarray(trained)
