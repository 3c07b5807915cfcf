"""How many answers of some rows a model reproduces, and which it does not. Does not import torch."""

import json
import random
from collections.abc import Sequence
from dataclasses import dataclass, field

from ..data.messages import Message


@dataclass
class Failure:
    where: str
    question: str
    expected: str
    #: What the model says instead. If it is not generated, it ends after the first wrong token.
    answer: str


@dataclass
class Score:
    #: The loss per trained token, which a server does not reveal.
    loss: float | None = None
    answers: int = 0
    failures: list[Failure] = field(default_factory=list)

    @property
    def reproduced(self) -> int:
        return self.answers - len(self.failures)


def sample_rows(rows: Sequence[int], count: int) -> set[int]:
    """Return the same ``count`` row numbers every time."""
    return {rows[i] for i in random.Random(0).sample(range(len(rows)), min(count, len(rows)))}


def question_of(messages: list[Message], index: int) -> str:
    return next(m["content"] for m in reversed(messages[:index]) if m["role"] in ("user", "tool"))


def text_of(answer: Message) -> str:
    """Return an answer's content, followed by its tool calls in JSON."""
    functions = [call["function"] for call in answer.get("tool_calls") or ()]
    calls = [json.dumps(function, ensure_ascii=False, sort_keys=True) for function in functions]
    return "\n".join(filter(None, [answer.get("content"), *calls]))
