"""Find out by probing what a tokenizer's chat template can express, and extend it where the data needs more.

An extension is Jinja code that runs before the template and rewrites its messages. It is saved with the tokenizer, so
inference gets the same prompts as training. Conversations that do not need an extension are rendered as before.
"""

import functools
import itertools
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..rows.layouts import Example
from ..rows.messages import Message

#: The chat template for models that have none.
PLAIN_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role | capitalize }}: {{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '' }}{{ '\\n\\n' }}{% endfor %}"
    "{{ 'Assistant:' if add_generation_prompt else '' }}"
)
#: The variables with which templates turn reasoning on and off.
THINKING = {"enable_thinking": True, "thinking": True}
NO_THINKING = dict.fromkeys(THINKING, False)

#: The files in extensions/, in the order in which they run, with what the user is told.
_EXTENSIONS = {
    "calls_as_text": "has no tool calls, so they are written as <tool_call> and <tool_response> text",
    "tools_in_system": "does not list tools, so they are added to the system prompt",
    "system_in_user": "has no system role, so the system prompt starts the first user turn",
    "text_as_parts": "takes only lists of content parts, so strings are wrapped in one",
}

# Probes use words that survive escaping, trimming and JSON.
_SYSTEM, _USER, _ANSWER = ({"role": role, "content": f"zq0{role}0qz"} for role in ("system", "user", "assistant"))
_CALL = {"type": "function", "function": {"name": "zq0called0qz", "arguments": {"key": "zq0argument0qz"}}}
_RESULT = {"role": "tool", "content": "zq0result0qz"}
_TOOL_USE: list[Any] = [_USER, _ANSWER | {"content": "", "tool_calls": [_CALL]}, _RESULT]
_SCHEMA = {"type": "object", "properties": {"key": {"type": "string", "description": "A key."}}, "required": ["key"]}
_TOOLS = [{"type": "function", "function": {"name": "zq0listed0qz", "description": "A tool.", "parameters": _SCHEMA}}]


def extended(template: str | dict[str, str], extensions: list[str]) -> str | dict[str, str]:
    """Put these files of extensions/ before a template, or before each of several named ones."""
    files = (Path(__file__).parent / "extensions" / f"{name}.jinja" for name in extensions)
    prefix = "".join(file.read_text(encoding="utf-8") for file in files)
    if isinstance(template, dict):
        return {name: prefix + text for name, text in template.items()}
    return prefix + template


class ChatTemplate:
    """Renders conversations with a tokenizer's template, which it extends in place. ``warn`` is told of each change."""

    def __init__(self, tokenizer: Any, warn: Callable[[str], None]):
        self._tokenizer, self._warn = tokenizer, warn
        if tokenizer.chat_template is None:
            tokenizer.chat_template = PLAIN_TEMPLATE
            warn('the model has no chat template; using "User: ... Assistant: ...", which is saved with the adapter')
        self._source, self._checked, self._added = tokenizer.chat_template, set[str](), set[str]()
        #: Whether the template needs arguments as a JSON string, and ids of 9 characters.
        self._dialect: tuple[bool, ...] = (False, False)
        self._extend_unless("text_as_parts", lambda: _USER["content"] in self._probe([_USER], True))

    def render(self, messages: list[Message], tools: Any = None, prompt: bool = False, **variables: Any) -> str:
        return self._tokenizer.apply_chat_template(
            self._spell(messages), tools=tools, tokenize=False, add_generation_prompt=prompt, **variables
        )

    @property
    def source(self) -> str:
        return self._tokenizer.get_chat_template()

    def prepare_for(self, example: Example) -> None:
        """Add the extensions that this conversation needs."""
        messages = example["messages"]
        if "tools" in example or messages[0]["role"] == "system":
            self._extend_unless("system_in_user", lambda: _SYSTEM["content"] in self._probe([_SYSTEM, _USER], True))
        if "tools" in example:
            self._extend_unless("tools_in_system", lambda: self.lists_tools)
        if any("tool_calls" in message or message["role"] == "tool" for message in messages):
            self._extend_unless("calls_as_text", self._find_dialect)

    @functools.cached_property
    def reasoning_key(self) -> str | None:
        """The key of a message from which the template takes reasoning, if there is one."""
        for key in ("reasoning_content", "thinking", "reasoning"):
            if "zq0thought0qz" in self._probe([_USER, _ANSWER | {key: "zq0thought0qz"}], **THINKING):
                return key
        return None

    @property
    def lists_tools(self) -> bool:
        return "zq0listed0qz" in self._probe([_USER], True, _TOOLS)

    @functools.cached_property
    def thinks_by_default(self) -> bool:
        return self._probe([_USER], True) == self._probe([_USER], True, **THINKING)

    @functools.cached_property
    def closing(self) -> str:
        """What the template writes after the last answer, such as ``<|im_end|>``."""
        return self.without_next_turn(self._probe([_USER, _ANSWER]).partition(_ANSWER["content"])[2])

    def without_next_turn(self, text: str) -> str:
        """Remove trailing whitespace, and the generation prompt that some templates write although it is not asked for."""
        return text.removesuffix(self._forced_prompt).rstrip()

    @functools.cached_property
    def _forced_prompt(self) -> str:
        after_user = self._probe([_USER], True).partition(_USER["content"])[2]
        if not self._probe([_USER, _ANSWER]).endswith(after_user):
            return ""
        return re.sub(r"^\s*(<[^<>]+>|\[[^\[\]]+\])", "", after_user)

    def before_reply(self, after_call: bool) -> str:
        """Return what precedes the user's reply to an answer, or a tool's reply to a call."""
        if after_call:
            return self._probe(_TOOL_USE, True, _TOOLS).partition("zq0argument0qz")[2].partition("zq0result0qz")[0]
        text = self._probe([_USER, _ANSWER, _USER], True)
        return text.partition(_ANSWER["content"])[2].partition(_USER["content"])[0]

    def _probe(self, messages: list[Message], prompt: bool = False, tools: Any = None, **variables: Any) -> str:
        try:
            return self.render(messages, tools, prompt, **variables)
        except Exception:  # a template is a program, and can raise anything
            return ""

    def _extend_unless(self, extension: str, works: Callable[[], bool]) -> None:
        if extension in self._checked:
            return
        self._checked.add(extension)
        if works():
            return
        self._set(self._added | {extension})
        if works():
            self._warn(f"the model's chat template {_EXTENSIONS[extension]}. The saved tokenizer does the same")
        else:  # the rows that need it are refused with the template's own error
            self._set(self._added - {extension})

    def _set(self, extensions: set[str]) -> None:
        self._added, source = extensions, self._source
        self._tokenizer.chat_template = extended(source, [name for name in _EXTENSIONS if name in extensions])

    def _find_dialect(self) -> bool:
        for self._dialect in itertools.product((False, True), repeat=2):  # noqa: B020
            text = self._probe(_TOOL_USE, True, _TOOLS)
            if all(word in text for word in ("zq0called0qz", "zq0argument0qz", "zq0result0qz")):
                return True
        self._dialect = (False, False)
        return False

    def _spell(self, messages: list[Message]) -> list[Message]:
        """Return the messages with the keys and types that this template expects."""
        as_string, short_ids = self._dialect
        spelled, pending, count = [], list[tuple[str | None, str, str]](), 0
        for original in messages:
            message = {key: value for key, value in original.items() if key != "train"}
            if "reasoning_content" in message and "zq0thought0qz" not in message["reasoning_content"]:
                message[self.reasoning_key or "reasoning_content"] = message.pop("reasoning_content")
            if "tool_calls" in message:
                message["tool_calls"], pending = [dict(call) for call in message["tool_calls"]], []
                for call in message["tool_calls"]:
                    function, given, count = call["function"], call.get("id"), count + 1
                    if as_string:
                        arguments = json.dumps(function["arguments"], ensure_ascii=False)
                        call["function"] = function | {"arguments": arguments}
                    if short_ids:
                        call["id"] = given if given and re.fullmatch("[a-zA-Z0-9]{9}", given) else f"call{count:05}"
                        pending.append((given, call["id"], function["name"]))
            elif message["role"] == "tool" and pending:
                index = next((i for i, call in enumerate(pending) if call[0] == message.get("tool_call_id")), 0)
                _, message["tool_call_id"], message["name"] = pending.pop(index)
            spelled.append(message)
        return spelled
