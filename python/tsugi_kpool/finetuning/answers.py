"""Measure the loss on rows of data, and find the answers that greedy decoding reproduces word for word."""

import itertools
from collections.abc import Iterable
from typing import Any

import numpy as np

from ..data import Example
from ..data.layouts import trained_turns
from ..data.tokens import Encoder, Tokens
from .batches import Collator
from .generation import generate
from .score import Failure, Score, question_of, text_of


class Examiner:
    """Asks a model about rows of data. It checks all of an answer's tokens in one pass, without generating it."""

    def __init__(self, model: Any, encoder: Encoder, stop_ids: list[int], micro_batch_tokens: int | None):
        self.model, self._encoder, self._stop_ids = model, encoder, stop_ids
        self._collator = Collator(model, micro_batch_tokens or 1024)

    def score(self, rows: Iterable[tuple[str, Example]], generated: int = 0) -> Score:
        """Score the rows, and generate the whole answer for the first ``generated`` failures."""
        score, total, count, remaining = Score(), 0.0, 0, iter(rows)
        while batch := [(*row, self._encoder.encode(*row)) for row in itertools.islice(remaining, 64)]:
            if not (examples := [tokens for *_, encoded in batch for tokens in encoded]):
                continue
            loss, predictions = self._collator.predict(examples)
            total, count, predicted = total + loss, count + sum(map(len, predictions)), iter(predictions)
            for where, example, encoded in batch:
                turns = [turn for tokens in encoded for turn in _turns(tokens, next(predicted))]
                messages = example.get("messages", [])
                for index, (prompt, wanted, likeliest) in zip(trained_turns(messages), turns):
                    score.answers += 1
                    wrong = np.flatnonzero(wanted != likeliest)
                    if not len(wrong) or (wanted[wrong[0]] in self._stop_ids and likeliest[wrong[0]] in self._stop_ids):
                        continue
                    if len(score.failures) < generated:
                        answer = self.reply(prompt, len(wanted) + 16)
                    else:
                        answer = self._decode(likeliest[: wrong[0] + 1].tolist())
                    question, expected = question_of(messages, index), text_of(messages[index])
                    score.failures.append(Failure(where, question, expected, answer))
        score.loss = total / count if count else None
        return score

    def first_prompt(self, where: str, example: Example) -> tuple[str, str, np.ndarray]:
        """Return a row's first question, the expected answer and the prompt's tokens. A text is asked by its start."""
        ids, trained = self._encoder.encode(where, example)[0]
        if "text" in example:
            start, rest = np.split(ids, [min((len(ids) + 1) // 2, 32)])
            question = self._encoder.tokenizer.decode(start, skip_special_tokens=True)
            return question, self._decode(rest[:48].tolist()), start
        messages, index = example["messages"], trained_turns(example["messages"])[0]
        return question_of(messages, index), text_of(messages[index]), ids[: np.argmax(trained)]

    def reply(self, prompt: np.ndarray, most: int = 48) -> str:
        return self._decode(generate(self.model, prompt.tolist(), self._stop_ids, min(most, 96)))

    def _decode(self, ids: list[int]) -> str:
        is_complete = bool(ids) and ids[-1] in self._stop_ids
        text = self._encoder.tokenizer.decode(ids[:-1] if is_complete else ids, skip_special_tokens=True)
        return text.strip() + " ..." * (not is_complete)


def _turns(tokens: Tokens, likeliest: np.ndarray) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Return the prompt, the expected tokens and the predicted tokens of each answer in an example."""
    edges = np.flatnonzero(np.diff(tokens.trained, prepend=False, append=False)).reshape(-1, 2)
    predictions = np.split(likeliest, np.cumsum(edges[:, 1] - edges[:, 0])[:-1])
    return [(tokens.ids[:start], tokens.ids[start:end], each) for (start, end), each in zip(edges, predictions)]
