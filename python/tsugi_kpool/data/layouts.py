"""Convert a row of any layout to an example: ``{"messages": [...]}`` or ``{"text": ...}``."""

from __future__ import annotations

import ast
import datetime
import decimal
import json
import re
import unicodedata
from collections.abc import Mapping
from typing import Any

from .columns import normalize
from .json_files import DECODER
from .report import DataError, SkipRow, shorten

Example = dict[str, Any]
Message = dict[str, str]

_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai"), "assistant"),
}
_TOOL_ROLES = ("tool", "function", "function_call", "function_response", "observation", "ipython")
#: Ignoring these keys of a message would change what is learned.
_UNSUPPORTED_KEYS = ("tool_calls", "function_call", "reasoning_content", "thinking")
_SPREADSHEET_ERRORS = ("#NAME?", "#REF!", "#VALUE!", "#DIV/0!", "#N/A", "#ERROR!")
_INVALID = re.compile("[\0\ud800-\udfff]")


def to_example(fields: Mapping[str, Any]) -> Example:
    """Build the example from the values of the fields in ``columns.NAMES``.

    Raises:
        SkipRow: There is nothing to learn from the row.
        DataError: A value has the wrong structure.
    """
    if "text" in fields:
        if not (text := clean(fields["text"], "the text")):
            raise SkipRow("empty text")
        return {"text": text}
    if "messages" in fields:
        messages = _messages(fields["messages"])
    else:
        messages = _history(fields.get("history")) + _turns(fields, "question") + _turns(fields, "answer")
    if system := clean(fields.get("system"), "the system prompt"):
        first = {"role": "system", "content": system}
        if not messages or messages[0]["role"] != "system":
            messages.insert(0, first)
        elif messages[0] != first:
            raise DataError("the system column differs from the system message; remove one")
    _check_turns(messages)
    return {"messages": messages}


def clean(value: Any, what: str) -> str:
    """Return a value as text in NFC, with ordinary spaces and line ends, and without surrounding whitespace."""
    if not isinstance(value, str):
        value = _as_text(value, what)
    text = value.rstrip("\0").replace("\r\n", "\n").replace("\r", "\n")
    if _INVALID.search(text):  # NUL at the end is the padding of fixed-width exports
        raise SkipRow("NUL or invalid Unicode character")
    if text in _SPREADSHEET_ERRORS:
        raise SkipRow("a spreadsheet's error value")
    if not text.isascii():
        text = unicodedata.normalize("NFC", text).replace("\xa0", " ").replace("\ufeff", "")
        text = text if text.replace("\u200b", "").strip() else ""
    is_indented_block = text.startswith(("  ", "\t")) and re.search(r"\n[ \t]+\S", text)  # such as code
    return text.rstrip() if is_indented_block else text.strip()


def _as_text(value: Any, what: str) -> str:
    if value is None or value != value:  # pandas writes NaN for a missing value
        return ""
    if isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, (int, float, decimal.Decimal, datetime.date, datetime.time)):
        return str(value)
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    raise DataError(f"{what} is {shorten(repr(value))}, expected text")


def _as_list(value: Any, what: str) -> list[Any]:
    """Return a list, which a table's cell holds in JSON or Python syntax."""
    if isinstance(value, str) and value.strip():
        for parse in (DECODER.decode, ast.literal_eval):
            try:
                value = parse(value.strip())
                break
            except (ValueError, SyntaxError, TypeError, RecursionError):
                continue
    if isinstance(value, list):
        return value
    if value is None or value != value or (isinstance(value, str) and not value.strip()):
        return []
    raise DataError(f"{what} is {shorten(repr(value))}, expected a list")


def _turns(fields: Mapping[str, Any], field: str) -> list[Message]:
    value = fields[field]
    if isinstance(value, list) and value and isinstance(value[0], dict):  # TRL's conversational prompt/completion
        return _messages(value)
    if field == "answer":
        return [{"role": "assistant", "content": clean(value, "the answer")}]
    question, context = clean(value, "the question"), clean(fields.get("context"), "the input")
    return [{"role": "user", "content": f"{question}\n\n{context}" if question and context else question}]


def _history(value: Any) -> list[Message]:
    """Convert Alpaca's earlier turns, which are [question, answer] pairs."""
    messages = []
    for pair in _as_list(value, "the history"):
        if not isinstance(pair, (list, tuple)) or len(pair) != 2:
            raise DataError(f"the history contains {shorten(repr(pair))}, expected [question, answer]")
        messages += [{"role": r, "content": clean(text, "the history")} for r, text in zip(("user", "assistant"), pair)]
    return messages


def _messages(value: Any) -> list[Message]:
    messages = [_message(item, f"message {i}") for i, item in enumerate(_as_list(value, "the conversation"), 1)]
    return [message for message in messages if message["content"] or message["role"] != "system"]


def _message(item: Any, what: str) -> Message:
    if not isinstance(item, dict):
        raise DataError(f"{what} is {shorten(repr(item))}, expected an object with a role and content")
    pairs = [(normalize(str(key)), value) for key, value in getattr(item, "pairs", item.items()) if value is not None]

    def find(*keys: str) -> Any:
        values = [value for key, value in pairs if key in keys]
        if any(value != values[0] for value in values[1:]):
            raise DataError(f"{what} has more than one {keys[0]}")
        return values[0] if values else None

    if (name := find("role", "from")) is None:
        raise DataError(f"{what} has no role: its keys are {shorten(', '.join(map(repr, item)))}")
    role = normalize(str(name))
    if role in _TOOL_ROLES or any(value for key, value in pairs if key in _UNSUPPORTED_KEYS):
        raise SkipRow("tool calls and reasoning fields are not supported")
    if role not in _ROLES:
        raise DataError(f"{what} has the role {name!r}, expected system, user or assistant")
    if _ROLES[role] == "assistant" and find("weight") not in (None, 1, "1", "1.0"):
        raise SkipRow("message weights are not supported")
    content = find("content", "value", "text")
    if isinstance(content, list) and all(isinstance(part, dict) for part in content):
        if not all(isinstance(part.get("text"), str) for part in content):
            raise SkipRow("content other than text is not supported")
        content = "\n".join(part["text"] for part in content)
    return {"role": _ROLES[role], "content": clean(content, f"the content of {what}")}


def _check_turns(messages: list[Message]) -> None:
    roles = [message["role"] for message in messages]
    if "assistant" not in roles:
        raise SkipRow("no assistant turn")
    for message in messages:
        if not message["content"]:
            raise SkipRow("empty answer" if message["role"] == "assistant" else "empty question")
    if "user" not in roles[: len(roles) - roles[::-1].index("assistant")]:
        raise SkipRow("no user turn before the answer")
