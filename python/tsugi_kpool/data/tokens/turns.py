"""Split one answer of a conversation into the prompt that inference gives the model, and the text to learn after it.

The prompt is the template's generation prompt for the history. The template then renders a placeholder in place of the
answer, which shows the markup around it. So the answer itself is never trimmed, escaped or dropped.

Qwen3.5's prompt for thinking opens the reasoning itself, and a server would return an answer that does not close it as
an empty reply. With such a template and mostly answers without reasoning, half of a step's rows are therefore trained
with thinking on and an empty reasoning.
"""

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from ..rows.messages import Message
from .templates import NO_THINKING, THINKING, ChatTemplate

_CONTENT, _REASONING = "zq0content0qz", "zq0reasoning0qz"
_MARK = re.compile(r"zq0mark\d+qz")
_INLINE = re.compile(r"\s*<think>(.*?)</think>(.*)", re.DOTALL)
_EMPTY_REASONING = re.compile(r"\s*(<think>)?\s*</think>\s*")
_PIECES = re.compile(r"<[^<>]*>|\[[^\[\]]*\]|\w+|.", re.DOTALL)


class Turn(NamedTuple):
    prompt: str
    #: The answer with the markup before and within it.
    body: str
    #: What the template writes after the answer, which should contain a stop token.
    tail: str
    #: Whether the prompt is that of ``enable_thinking=True``, because the default prompt rules out reasoning.
    needs_thinking: bool


def has_reasoning(message: Message) -> bool:
    inline = _INLINE.fullmatch(message["content"])
    return bool(message.get("reasoning_content") or (inline and inline[1].strip()))


def split_turn(
    template: ChatTemplate, history: list[Message], answer: Message, tools: Any, thinking: str | None = None
) -> Turn:
    """Return the prompt for ``history``, and ``answer`` as the model should write it.

    Args:
        thinking: "on" or "off" for an answer without reasoning. With None, every answer first tries the default mode.

    Raises:
        ValueError: The template leaves out a part of the conversation. It may also raise errors of its own.
    """
    content, reasoning = answer["content"], answer.get("reasoning_content", "")
    inline = _INLINE.fullmatch(content)
    if inline and template.reasoning_key:
        reasoning, content = "\n".join(filter(None, [reasoning, inline[1].strip()])), inline[2].lstrip("\n")
    elif reasoning and not template.reasoning_key:
        reasoning, content = "", f"<think>\n{reasoning}\n</think>\n\n{content}"
    is_inline = _INLINE.fullmatch(content) is not None
    shape = answer | {"content": _CONTENT if content or "tool_calls" not in answer else ""}
    shape.pop("reasoning_content", None)
    shape |= {"reasoning_content": _REASONING} if reasoning else {}
    marked = [m if m["role"] == "assistant" else _marked(m, i) for i, m in enumerate(history)]

    def attempt(variables: dict[str, Any]) -> tuple[str, str, str, bool]:
        prompt = template.render(marked, tools, True, **variables)
        _check_history(prompt, history, tools)
        extra, rest = _diverge(prompt, template.render([*marked, shape], tools, **variables))
        if reasoning:
            return prompt, extra, rest, _REASONING in rest and not extra.strip()
        return prompt, extra, rest, not (is_inline and prompt.rstrip().endswith("</think>"))

    variables: dict[str, Any] = {}
    if thinking:
        variables = THINKING if thinking == "on" or reasoning or is_inline else NO_THINKING
    prompt, extra, rest, fits = attempt(variables)
    if not fits and (other := attempt(THINKING))[3]:
        (prompt, extra, rest, fits), variables = other, THINKING
    if reasoning and not fits:
        raise ValueError("it leaves out the reasoning")
    if not reasoning:
        is_open = prompt.rstrip().endswith("<think>")
        if extra.strip() and rest.count(_CONTENT) and "tool_calls" not in answer:
            rest = rest[rest.index(_CONTENT) :]
        elif (extra.strip() or is_inline) and (empty := _EMPTY_REASONING.match(rest)):
            rest = rest[empty.end() :]
        if is_open and is_inline:
            content = content.lstrip().removeprefix("<think>").removeprefix("\n" * prompt.endswith("\n"))
        elif is_open and "</think>" not in rest and "</think>" not in content:
            rest = ("\n</think>\n\n" if prompt.endswith("\n") else "</think>") + rest
    body, tail = _cut(rest, shape)
    body = re.sub(f"{_CONTENT}|{_REASONING}", lambda match: content if match[0] == _CONTENT else reasoning, body)
    needs_thinking = variables is THINKING and not (thinking == "on" or (thinking and template.thinks_by_default))
    return Turn(template.render(history, tools, True, **variables), body, tail, needs_thinking)


def _marked(message: Message, index: int) -> Message:
    return message | {"content": f"{message['content']}zq0mark{index}qz"}


def _check_history(prompt: str, history: list[Message], tools: Any) -> None:
    found = set(_MARK.findall(prompt))
    # Ollama's templates for Llama and Mistral put the tools or the system prompt only beside a question at the end.
    is_after_call = bool(history) and history[-1]["role"] == "tool"
    optional = ("assistant", "system") if is_after_call else ("assistant",)
    for index, message in enumerate(history):
        if message["role"] not in optional and f"zq0mark{index}qz" not in found:
            raise ValueError(f"it leaves out the {message['role']} message")
    for tool in () if is_after_call else tools or ():
        if tool["function"]["name"].isascii() and tool["function"]["name"] not in prompt:
            raise ValueError(f"it leaves out the tool {tool['function']['name']!r}")


def _diverge(prompt: str, whole: str) -> tuple[str, str]:
    """Return what remains of both texts after their common part. Earlier turns may be rendered differently in each."""
    if whole.startswith(prompt):
        return "", whole[len(prompt) :]
    mark = _MARK.findall(prompt)[-1]
    if mark not in whole:
        raise ValueError("it leaves out the message before the answer")
    ours, theirs = (_PIECES.findall(text.rpartition(mark)[2]) for text in (prompt, whole))
    common = next((i for i, (a, b) in enumerate(zip(ours, theirs)) if a != b), min(len(ours), len(theirs)))
    return "".join(ours[common:]), "".join(theirs[common:])


def _cut(text: str, shape: Message) -> tuple[str, str]:
    """Check that all parts of the answer are in ``text``, and cut it after the last."""
    words = {word: "the answer" for word in (_CONTENT, _REASONING) if word in shape.values()}
    if "tool_calls" in shape:
        words = dict.fromkeys(words, "the text beside a tool call")
        words |= dict.fromkeys(_words([call["function"] for call in shape["tool_calls"]], False), "a tool call")
    for word, what in words.items():
        if word not in text:
            raise ValueError(f"it leaves out or changes {what}")
    end = max((text.index(word) + len(word) for word in words), default=0)
    if "tool_calls" in shape:  # a stop token between two calls must not end the answer
        position = 0
        for call in shape["tool_calls"]:
            if (position := text.find(name := call["function"]["name"], position)) < 0:
                raise ValueError("it leaves out a tool call")
            position += len(name)
        end = max(end, position)
    return text[:end], text[end:]


def _words(value: Any, with_keys: bool) -> Iterator[str]:
    """Yield the ASCII words of a call's name and arguments, which every way of quoting them preserves."""
    if isinstance(value, dict):
        yield from _words([*value] * with_keys, True)
        yield from _words([*value.values()], True)
    elif isinstance(value, list):
        for item in value:
            yield from _words(item, with_keys)
    elif value is not None and not isinstance(value, bool):
        yield from re.findall("[A-Za-z0-9]+", str(value))
