"""Measure the loss on rows of data, and find the answers that greedy decoding reproduces word for word."""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from ...data import Example
from ...data.rows.layouts import trained_turns
from ...data.tokens.encoder import Encoder, Tokens
from ..models import passes
from ..models.batches import Collator
from ..models.generation import OnlyLabels, batches_of, generate, generate_batch
from ..progress import advance
from .score import Failure, Pair, Score, pairs_of, question_of, text_of

#: The most tokens of a wrong answer that are generated beyond the length of the expected one.
_SPARE_TOKENS = 16
#: An answer that is scored in parts gets at least this many, because a short one may be part of a sentence.
_SENTENCE_TOKENS = 64
_FINAL_CHANNEL = "<|channel|>final<|message|>"


class _Check(NamedTuple):
    where: str
    pair: Pair
    prompt: np.ndarray
    length: int
    #: The model's answer through its first wrong token, or None if it is right.
    mistake: str | None


class Examiner:
    """Asks a model about rows of data. It checks all of an answer's tokens in one pass, and generates only wrong ones.

    With ``labels``, the model can give no other answer.
    """

    def __init__(
        self,
        model: Any,
        encoder: Encoder,
        stop_ids: list[int],
        micro_batch_tokens: int | None,
        labels: Sequence[str] = (),
    ):
        self.model, self._encoder, self._stop_ids, self._labels = model, encoder, stop_ids, labels
        self.collator, self.max_length = Collator(model, micro_batch_tokens or 1024), encoder.max_length
        if not micro_batch_tokens:
            self.collator.max_tokens = max(self.collator.max_tokens, passes.least_tokens(self.collator.sparsity))
        self.tokenizer = encoder.tokenizer
        #: Returns an engine's reply for generated tokens. With it, an answer is right only if that reply is the answer.
        self.as_returned: Callable[[list[int]], str] | None = None
        #: The answers whose trained tokens are generated, but that the engine returns otherwise.
        self.altered: list[Failure] = []

    def score(self, rows: Iterable[tuple[str, Example]], generated: float = 0) -> Score:
        """Score the rows, and generate the whole answer for the first ``generated`` failures."""
        score, remaining = Score(), iter(rows)
        while batch := [(*row, self._encoder.encode(*row)) for row in itertools.islice(remaining, 256)]:
            if not (examples := [tokens for *_, encoded in batch for tokens in encoded]):
                continue
            loss, predictions = self.collator.predict(examples)
            score.total_loss += loss
            score.tokens += sum(map(len, predictions))

            predicted = iter(predictions)
            checks = [check for row in batch for check in self._check(*row, predicted)]
            self._add(score, checks, generated - len(score.failures))
        return score

    def _check(
        self, where: str, example: Example, encoded: list[Tokens], predicted: Iterator[np.ndarray]
    ) -> Iterator[_Check]:
        turns = [turn for tokens in encoded for turn in _turns(tokens, next(predicted))]
        messages = example.get("messages", [])
        for index, pair, (prompt, wanted, likeliest) in zip(trained_turns(messages), pairs_of(example), turns):
            wrong = np.flatnonzero(wanted != likeliest)
            last = wrong[0] if len(wrong) else len(wanted) - 1  # a truncated answer has no stop token, and fails
            is_right = wanted[last] in self._stop_ids and likeliest[last] in self._stop_ids
            mistake = None if is_right else self._decode(likeliest[: last + 1].tolist())
            if is_right and self.as_returned and "tool_calls" not in messages[index]:
                reply = self.as_returned(wanted[:last].tolist())
                if reply != without_reasoning(pair.answer):
                    mistake = reply
                    self.altered.append(Failure(where, pair.question, pair.answer, reply))
            yield _Check(where, pair, prompt, len(wanted), mistake)

    def _add(self, score: Score, checks: list[_Check], generated: float) -> None:
        wrong = [index for index, check in enumerate(checks) if check.mistake is not None]
        wrong = [index for rank, index in enumerate(wrong) if rank < generated or self._labels]
        most = max((checks[index].length for index in wrong), default=0) + _SPARE_TOKENS
        prompts = [checks[index].prompt.tolist() for index in wrong]
        replies = self.replies(prompts, max(most, _SENTENCE_TOKENS) if generated == np.inf else min(most, 96))
        answers = {wrong[position]: answer for position, answer, _ in replies}

        for index, (where, pair, _, _, mistake) in enumerate(checks):
            answer = answers.get(index, mistake)
            if answer is None or answer == pair.answer.strip():
                score.add(pair, None)
            else:
                score.add(pair, Failure(where, pair.question, pair.answer, answer))

    def replies(self, prompts: Sequence[Sequence[int]], most: int) -> Iterator[tuple[int, str, float | None]]:
        """Yield the index of each prompt, its reply, and the confidence if that is a label."""
        if not self._labels:
            yield from ((index, self._decode(reply), None) for index, reply in self.continuations(prompts, most))
            return

        for indexes in batches_of(prompts, 0):
            choice, most = OnlyLabels(self._label_tokens, len(indexes)), max(map(len, self._label_tokens))
            generate_batch(self.model, [prompts[i] for i in indexes], self._stop_ids, most, logits_processor=[choice])
            yield from zip(indexes, choice.chosen, choice.confidences)

    def continuations(self, prompts: Sequence[Sequence[int]], most: int) -> Iterator[tuple[int, list[int]]]:
        for indexes in batches_of(prompts, most):
            yield from zip(indexes, generate_batch(self.model, [prompts[i] for i in indexes], self._stop_ids, most))
            advance(len(indexes), "replies")

    @functools.cached_property
    def _label_tokens(self) -> dict[tuple[int, ...], str]:
        question = {"role": "user", "content": "?"}
        found = {}
        for label in self._labels:
            example = {"messages": [question, {"role": "assistant", "content": label}]}
            for ids, trained in self._encoder.encode(f"the label {label!r}", example):
                found[tuple(ids[trained].tolist())] = label
        return found

    def prompt_of(self, where: str, example: Example, thinks: bool = False) -> list[int]:
        """Return the tokens after which training would have the next answer, or none if they are too many."""
        history = [
            message | {"train": False} if message["role"] == "assistant" else message for message in example["messages"]
        ]
        answer = {"role": "assistant", "content": "?"} | ({"reasoning_content": "?"} if thinks else {})
        encoded = self._encoder.encode(where, example | {"messages": [*history, answer]})
        return [token for ids, trained in encoded for token in ids[: np.argmax(trained)].tolist()]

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
        answer = self._in_final_channel(ids[:-1] if is_complete else ids)
        text = self._encoder.tokenizer.decode(answer, skip_special_tokens=True)
        return text.strip() + " ..." * (not is_complete)

    def _in_final_channel(self, ids: list[int]) -> list[int]:
        """Without its special tokens, gpt-oss's answer would begin with its reasoning and the names of its channels."""
        header = self._final_header
        starts = (start for start in range(len(ids)) if header and ids[start : start + len(header)] == header)
        return next((ids[start + len(header) :] for start in starts), ids)

    @functools.cached_property
    def _final_header(self) -> list[int]:
        has_channels = "<|channel|>" in self.tokenizer.get_added_vocab()
        return self.tokenizer.encode(_FINAL_CHANNEL, add_special_tokens=False) if has_channels else []


def without_reasoning(text: str) -> str:
    """Return what follows the reasoning, which Gemma 4 and gpt-oss end with their own tokens."""
    for end in ("</think>", "<channel|>", _FINAL_CHANNEL):
        text = text.rpartition(end)[2]
    return text.strip()


def _turns(tokens: Tokens, likeliest: np.ndarray) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Return the prompt, the expected tokens and the predicted tokens of each answer in an example."""
    edges = np.flatnonzero(np.diff(tokens.trained, prepend=False, append=False)).reshape(-1, 2)
    predictions = np.split(likeliest, np.cumsum(edges[:, 1] - edges[:, 0])[:-1])
    return [(tokens.ids[:start], tokens.ids[start:end], each) for (start, end), each in zip(edges, predictions)]
