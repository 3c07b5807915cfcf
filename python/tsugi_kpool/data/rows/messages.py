"""Convert messages and tools from OpenAI's, ShareGPT's and other spellings to those of transformers.

A message has a ``role`` and a ``content``. An assistant's may add ``reasoning_content``, ``tool_calls`` and
``"train": False``, and a tool's result may add ``name`` and ``tool_call_id``.
"""

import json
import re
from typing import Any

from .columns import normalize
from .report import DataError, SkipRow, Unrecognized, shorten
from .values import as_flag, as_json, as_list, as_text, is_blank, parsed

Message = dict[str, Any]

_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai"), "assistant"),
    **dict.fromkeys(("function_call", "tool_call"), "call"),
    **dict.fromkeys(("tool", "function", "function_response", "tool_response", "observation", "ipython"), "tool"),
}
MEDIA = "images, audio and video are not supported"
#: The name of a column, a key or a part of a message that holds them.
MEDIA_NAME = re.compile(r"(input_)?(image|img|audio|video)s?(_(url|path|file)s?)?")
#: The flags of OpenAI, axolotl, ms-swift and torchtune, each with the value that makes a turn mere context.
_FLAGS = {"weight": False, "train": False, "training": False, "loss": False, "masked": True}


class UnknownRole(Unrecognized):
    """A message is not one of a user, an assistant, a tool or the system."""


class _Keys:
    """The values of a message by normalized key. What was never taken remains in ``values``."""

    def __init__(self, item: Any, what: str):
        if not isinstance(item, dict):
            raise DataError(f"{what} is {shorten(repr(item))}, expected an object with a role and content")
        self.what, self.values = what, dict[str, list[Any]]()
        for key, value in getattr(item, "pairs", item.items()):
            if not is_blank(value):
                self.values.setdefault(normalize(str(key)), []).append(value)

    def take(self, *keys: str) -> Any:
        if self.values.keys().isdisjoint(keys):
            return None
        first, *others = [value for key in keys for value in self.values.pop(key, ())]
        if any(value != first for value in others):
            raise DataError(f"{self.what} has more than one {keys[0]}")
        return first


def is_media(name: str, value: object) -> bool:
    """Return whether a column or a key with this normalized name holds pictures, audio or video."""
    return bool(MEDIA_NAME.fullmatch(name)) and not (is_blank(value) or (isinstance(value, str) and value == "[]"))


def read_messages(value: Any, unknown_keys: set[str]) -> list[Message]:
    """Return a conversation's messages, and add the keys that were not understood to ``unknown_keys``."""
    messages: list[Message] = []
    for number, item in enumerate(as_list(value, "the conversation"), 1):
        keys = _Keys(item, f"message {number}")
        if (name := keys.take("role", "from")) is None:
            raise UnknownRole(f"{keys.what} has no role: its keys are {shorten(', '.join(map(repr, item)))}")
        if (role := _ROLES.get(normalize(str(name)))) is None:
            raise UnknownRole(f"{keys.what} has the role {name!r}, expected system, user, assistant or tool")
        message, last = _message(role, keys), messages[-1] if messages else {}
        unknown_keys.update(keys.values)
        if role == "call" and last.get("role") == "assistant" and last.get("train") == message.get("train"):
            calls = last.get("tool_calls", []) + message["tool_calls"]  # ShareGPT gives each call its own turn
            messages[-1] = message | last | {"tool_calls": calls}
        elif message["content"] or role != "system":
            messages.append(message)
    return messages


def _message(role: str, keys: _Keys) -> Message:
    if any(is_media(key, values[0]) for key, values in keys.values.items()):
        raise SkipRow(MEDIA)
    content, what = keys.take("content", "value", "text"), f"the content of {keys.what}"
    if role == "tool":
        names = {key: as_text(keys.take(key), f"the {key} of {keys.what}") for key in ("name", "tool_call_id")}
        is_parts = isinstance(content, list) and all(isinstance(part, dict) and "type" in part for part in content)
        text = _parts(content)[0] if is_parts else as_answer(content, what, lists=True)
        return {"role": role, "content": text} | {key: value for key, value in names.items() if value}
    calls, reasoning = [], ""
    if role == "call":
        if isinstance(content, str) and (match := re.match(r"\s*<think>(.*?)</think>", content, re.DOTALL)):
            reasoning, content = match[1].strip(), content[match.end() :]
        calls, content = _calls(content, keys.what), None
    if isinstance(content, list) and all(isinstance(part, dict) for part in content):
        content, reasoning = _parts(content)
    flags = {key: keys.take(key) for key in _FLAGS if key in keys.values}
    if role in ("system", "user"):
        return {"role": role, "content": as_text(content, what)}
    message: Message = {"role": "assistant", "content": as_answer(content, what)}
    if reasoning := as_text(keys.take("reasoning_content", "reasoning", "thinking") or reasoning, "the reasoning"):
        message["reasoning_content"] = reasoning
    if calls := calls or _calls(keys.take("tool_calls", "function_call"), keys.what):
        message["tool_calls"] = calls
    for key, value in flags.items():
        if as_flag(value) is None:
            if key == "weight":
                raise SkipRow("message weights other than 0 and 1 are not supported")
            raise DataError(f"{keys.what} has {key} {shorten(repr(value))}, expected true or false")
        if as_flag(value) is _FLAGS[key]:
            message["train"] = False
    return message


def as_answer(value: Any, what: str, lists: bool = False) -> str:
    """Return a value as text, and an object as JSON. A list of strings may be alternatives, so it needs ``lists``."""
    if isinstance(value, dict) and "answer_start" in value and isinstance(value.get("text"), list):  # SQuAD
        value = next(iter(value["text"]), None)
    if isinstance(value, dict) or (isinstance(value, list) and (lists or any(isinstance(v, dict) for v in value))):
        value = json.dumps(as_json(value), ensure_ascii=False)
    return as_text(value, what)


def _parts(parts: list[dict[str, Any]]) -> tuple[str, str]:
    """Return the text and the reasoning of a content that is a list."""
    texts: dict[bool, list[str]] = {False: [], True: []}
    for part in parts:
        is_reasoning = part.get("type") in ("thinking", "reasoning")
        text = part.get(part["type"], part.get("text")) if is_reasoning else part.get("text")
        if MEDIA_NAME.fullmatch(str(part.get("type"))):
            raise SkipRow(MEDIA)
        if not isinstance(text, str):
            raise SkipRow("content other than text is not supported")
        texts[is_reasoning].append(text)
    return "\n".join(texts[False]), "\n".join(texts[True])


def _calls(value: Any, what: str) -> list[dict[str, Any]]:
    value, calls = parsed(value), []
    for call in [value] if isinstance(value, dict) else as_list(value, f"the tool call of {what}"):
        function = call.get("function") or call if isinstance(call, dict) else None
        if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
            raise DataError(f"{what} has the tool call {shorten(repr(call))}, expected a name and arguments")
        arguments = parsed(function.get("arguments", function.get("parameters"))) or {}
        if not isinstance(arguments, dict):
            raise DataError(f"{what} has the tool arguments {shorten(repr(arguments))}, expected a JSON object")
        identity = {"id": str(call["id"])} if call.get("id") else {}
        function = as_json({"name": function["name"], "arguments": arguments})
        calls.append(identity | {"type": "function", "function": function})
    return calls


def read_tools(value: Any) -> list[dict[str, Any]]:
    """Return the JSON schemas of the tools, each in OpenAI's envelope."""
    tools, value = [], parsed(value)
    for tool in map(parsed, [value] if isinstance(value, dict) else as_list(value, "the tools column")):
        function = tool.get("function") or tool if isinstance(tool, dict) else None
        if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
            raise DataError(f"the tools contain {shorten(repr(tool))}, expected a JSON schema with a name")
        schema = {key: item for key, item in function.items() if key != "type"}
        tools.append({"type": "function", "function": as_json(schema)})
    return tools
