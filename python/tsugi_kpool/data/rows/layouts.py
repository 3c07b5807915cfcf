"""Convert a row of any layout to an example: ``{"messages": [...]}``, perhaps with ``"tools"``, or ``{"text": ...}``."""

from collections.abc import Mapping
from typing import Any

from .columns import normalize
from .messages import Message, as_answer, read_messages, read_tools
from .report import DataError, SkipRow, shorten
from .values import as_list, as_text, parsed

Example = dict[str, Any]
#: The key of an example whose last question joins two texts. Its value is the length of the second.
PAIR = "pair"
#: The key under which an encoder's example has the number behind a workbook's answer, or "" for an empty answer.
STORED = "stored"


def to_example(fields: Mapping[str, Any], unknown_keys: set[str]) -> Example:
    """Build the example from the values of the fields in ``columns.NAMES``. Collect unknown keys of messages.

    Raises:
        SkipRow: There is nothing to learn from the row.
        DataError: A value has the wrong structure.
    """
    if "text" in fields:
        if not (text := as_text(fields["text"], "the text")):
            raise SkipRow("empty text")
        return {"text": text}
    if isinstance(text := parsed(fields.get("messages")), str) and text.strip():
        raise DataError(
            f"the conversation is {shorten(repr(text))}, expected a list. If it is a text, pass --columns text=NAME or "
            "--columns question=NAME,answer=NAME"
        )
    messages = read_messages(fields["messages"], unknown_keys) if "messages" in fields else _pair(fields, unknown_keys)
    if system := as_text(fields.get("system"), "the system prompt"):
        if not messages or messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": system})
        elif messages[0]["content"].strip() != system.strip():
            raise DataError("the system column differs from the system message; remove one")
    _check_turns(messages)
    tools = read_tools(fields.get("tools"))
    return {"messages": messages, "tools": tools} if tools else {"messages": messages}


def to_prompt(fields: Mapping[str, Any]) -> Example:
    """Build a conversation that ends before an answer. A last answer that the row has is left out."""
    answer = {"role": "assistant", "content": "?"}
    if "messages" in fields:
        messages = read_messages(fields["messages"], set())
        while messages and messages[-1]["role"] == "assistant":
            messages.pop()
        fields = {**fields, "messages": [*messages, answer]}

    example = to_example({**fields, "answer": [answer]}, set())
    return example | {"messages": example["messages"][:-1]}


def marking_pair(example: Example, fields: Mapping[str, Any]) -> Example:
    has_two = "context" in fields and not isinstance(fields["question"], list)
    second = as_text(fields["context"], "the input") if has_two else ""
    return example | {PAIR: len(second)} if second else example


def unmarked(example: Example) -> Example:
    """Return an example as it is hashed and written."""
    return {key: value for key, value in example.items() if key != PAIR}


def texts_of(prompt: str, example: Example) -> list[str]:
    """Split an example's prompt into the texts that it was joined from."""
    length = example.get(PAIR)
    return [prompt[:-length].removesuffix("\n\n"), prompt[-length:]] if length else [prompt]


def trained_turns(messages: list[Message]) -> list[int]:
    """Return the indexes of the answers to learn. A greeting before the first question is never generated."""
    first = next((i for i, message in enumerate(messages) if message["role"] == "user"), len(messages))
    return [i for i, m in enumerate(messages) if i > first and m["role"] == "assistant" and m.get("train", True)]


def _pair(fields: Mapping[str, Any], unknown_keys: set[str]) -> list[Message]:
    question, answer = fields["question"], fields["answer"]
    if isinstance(question, list) and question and isinstance(question[0], dict):  # TRL trains only the completion
        prompt = read_messages(question, unknown_keys)
        prompt = [m | {"train": False} if m["role"] == "assistant" else m for m in prompt]
    else:
        text, context = as_text(question, "the question"), as_text(fields.get("context"), "the input")
        prompt = [{"role": "user", "content": f"{text}\n\n{context}" if text and context else text}]
    if _is_conversation(answer):
        completion = read_messages(answer, unknown_keys)
        prompt = [] if completion[: len(prompt)] == prompt else prompt  # preference data repeats its prompt
    elif isinstance(answer, list) and answer and not any(isinstance(item, dict) for item in answer):
        raise DataError(
            f"the answer is {shorten(repr(answer))}, expected text. To train the list as JSON, put its column in "
            "braces: --columns 'answer={NAME}'"
        )
    else:
        completion = [{"role": "assistant", "content": as_answer(answer, "the answer")}]
        if reasoning := as_text(fields.get("reasoning"), "the reasoning"):
            completion[0]["reasoning_content"] = reasoning
    return _history(fields.get("history")) + prompt + completion


def _is_conversation(value: Any) -> bool:
    is_objects = isinstance(value, list) and value and isinstance(value[0], dict)
    keys = {normalize(str(key)) for key in value[0]} if is_objects else set()
    return bool(keys & {"role", "from"} and keys & {"content", "value", "text", "tool_calls", "function_call"})


def _history(value: Any) -> list[Message]:
    """Convert Alpaca's earlier turns, which are [question, answer] pairs."""
    messages = []
    for pair in as_list(value, "the history"):
        if not isinstance(pair, (list, tuple)) or len(pair) != 2:
            raise DataError(f"the history contains {shorten(repr(pair))}, expected [question, answer]")
        messages += [{"role": r, "content": as_text(v, "the history")} for r, v in zip(("user", "assistant"), pair)]
    return messages


def _check_turns(messages: list[Message]) -> None:
    answers = [message for message in messages if message["role"] == "assistant"]
    if not answers:
        raise SkipRow("no assistant turn")
    for message in messages:
        if not (message["content"] or "tool_calls" in message or message["role"] == "tool"):
            raise SkipRow("empty answer" if message["role"] == "assistant" else "empty question")
    if not trained_turns(messages):
        is_flagged = any("train" in answer for answer in answers)
        raise SkipRow("no answer is marked for training" if is_flagged else "no user turn before the answer")
