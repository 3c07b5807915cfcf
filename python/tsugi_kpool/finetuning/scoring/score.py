"""How many answers of some rows a model reproduces, and which it does not. Does not import torch."""

import json
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import NamedTuple

from ...data.rows.layouts import Example, trained_turns, unmarked
from ...data.rows.messages import Message


class Pair(NamedTuple):
    """An answer of a conversation, with all text before it except the system prompt, and with the last message."""

    prompt: str
    question: str
    answer: str


@dataclass
class Failure:
    where: str
    question: str
    expected: str
    #: What the model says instead. If it is not generated, it ends after the first wrong token.
    answer: str


@dataclass
class Score:
    total_loss: float = 0.0
    tokens: int = 0
    failures: list[Failure] = field(default_factory=list)
    #: What was asked, and what the model has answered to each.
    pairs: list[Pair] = field(default_factory=list)
    given: list[str] = field(default_factory=list)
    #: For sets of labels, the location and the logits of each row.
    logits: list[tuple[str, list[float]]] = field(default_factory=list)

    def add_answer(self, where: str, pair: Pair, answer: str) -> None:
        self.add(pair, None if answer == pair.answer else Failure(where, pair.question, pair.answer, answer))

    def add(self, pair: Pair, failure: Failure | None) -> None:
        self.pairs.append(pair)
        self.given.append(pair.answer if failure is None else failure.answer)
        self.failures += [] if failure is None else [failure]

    def __add__(self, other: "Score") -> "Score":
        return Score(*(getattr(self, each.name) + getattr(other, each.name) for each in fields(self)))

    @property
    def loss(self) -> float | None:
        """The loss per trained token, which a server does not reveal."""
        return self.total_loss / self.tokens if self.tokens else None

    @property
    def answers(self) -> int:
        return len(self.pairs)

    @property
    def reproduced(self) -> int:
        return self.answers - len(self.failures)


def sample_rows(rows: Sequence[int], count: int) -> set[int]:
    """Return the same ``count`` row numbers every time."""
    return {rows[i] for i in random.Random(0).sample(range(len(rows)), min(count, len(rows)))}


def pairs_of(example: Example) -> list[Pair]:
    messages = example.get("messages", [])
    return [
        Pair(prompt_of(messages[:index]), question_of(messages, index), text_of(messages[index]))
        for index in trained_turns(messages)
    ]


def prompt_of(history: list[Message]) -> str:
    return "\n\n".join(message["content"] for message in history if message["role"] != "system")


def identity_of(example: Example, is_closed: bool) -> bytes:
    """Return what makes two rows the same. If there is one right answer, that is the prompt in any letter case."""
    if not (is_closed and "messages" in example):
        return json.dumps(unmarked(example)).encode()
    history = example["messages"][: trained_turns(example["messages"])[-1]]
    return " ".join(word for message in history for word in message["content"].casefold().split()).encode()


def question_of(messages: list[Message], index: int) -> str:
    return next(m["content"] for m in reversed(messages[:index]) if m["role"] in ("user", "tool"))


def text_of(answer: Message) -> str:
    """Return an answer's content, followed by its tool calls in JSON."""
    functions = [call["function"] for call in answer.get("tool_calls") or ()]
    calls = [json.dumps(function, ensure_ascii=False, sort_keys=True) for function in functions]
    return "\n".join(filter(None, [answer.get("content"), *calls]))
