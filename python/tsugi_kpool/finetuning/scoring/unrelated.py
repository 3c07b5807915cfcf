"""The base model's own replies to questions that have nothing to do with the data. A language model wrote those."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import numpy as np

from ...data import DataError
from ...data.tokens.encoder import Tokens
from .answers import Examiner

T = TypeVar("T")

_QUESTIONS = (Path(__file__).parents[2] / "data" / "unrelated.txt").read_text(encoding="utf-8").splitlines()
#: Questions for training, and others for measuring.
REPLAYED, MEASURED = _QUESTIONS[:48], _QUESTIONS[48:]
_REPLY_TOKENS = 20
#: About the tokens of a question and its reply in a chat template.
ROW_TOKENS = 60
#: A pretrained model's loss on the questions is far below this share of the loss of a uniform guess.
_UNTRAINED_LOSS = 0.8


def spread(questions: Sequence[T], count: int) -> list[T]:
    """Return this many of the questions, from all parts of their list."""
    return [questions[index * len(questions) // count] for index in range(count)]


def is_pretrained(examiner: Examiner) -> bool:
    """Return whether the base model predicts ordinary text, which one with random weights does not."""
    tokenizer = examiner.tokenizer
    ids = np.array(tokenizer.encode(" ".join(MEASURED), add_special_tokens=False)[: min(examiner.max_length, 64)])
    if len(ids) < 2:
        return False

    with examiner.model.disable_adapter():
        total, _ = examiner.collator.predict([Tokens(ids, np.arange(len(ids)) > 0)])
    return total / (len(ids) - 1) < _UNTRAINED_LOSS * math.log(len(tokenizer))


def base_replies(examiner: Examiner, questions: Sequence[str], system: str | None) -> dict[str, Tokens]:
    """Return each question that fits, with the start of the reply that the model gives without its adapter."""
    start = [{"role": "system", "content": system}] if system else []
    try:
        prompts = [examiner.prompt_of("", {"messages": [*start, {"role": "user", "content": q}]}) for q in questions]
    except DataError:  # a template for one kind of conversation
        return {}
    longest = examiner.max_length - _REPLY_TOKENS
    asked = {question: prompt for question, prompt in zip(questions, prompts) if 0 < len(prompt) <= longest}

    return dict(zip(asked, continued(examiner, [*asked.values()], _REPLY_TOKENS)))


def continued(examiner: Examiner, prompts: Sequence[list[int]], most: int) -> list[Tokens]:
    """Return each prompt with up to ``most`` tokens that the model adds to it without its adapter."""
    with examiner.model.disable_adapter():
        replies = dict(examiner.continuations(prompts, most))
    return [_joined(prompt, replies[index]) for index, prompt in enumerate(prompts)]


def _joined(prompt: list[int], reply: list[int]) -> Tokens:
    ids = np.array(prompt + reply)
    return Tokens(ids, np.arange(len(ids)) >= len(prompt))


def drift(examiner: Examiner, replies: Sequence[Tokens]) -> float:
    """Return the share of the tokens of the base model's replies at which the trained model prefers another."""
    likeliest = np.concatenate(examiner.collator.predict(replies)[1])
    return float(np.mean(likeliest != np.concatenate([ids[trained] for ids, trained in replies])))
