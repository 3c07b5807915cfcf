"""Turn rows into the inputs of an encoder.

An example has the tokens of its texts, and then the number of its answer as the one trained token.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor, nn
from transformers import PreTrainedTokenizerBase

from ...data import DataError, Example, Report
from ...data.rows.layouts import texts_of
from ...data.rows.report import shorten
from ...data.tokens.encoder import Tokens
from ...data.tokens.store import TokenStore
from ..models.source import ModelSource
from ..scoring.score import Pair, pairs_of
from . import defaults
from .problems import Problem

#: A stored token is its id plus this multiple of its token type.
_TYPE = 2**24
#: The number of an example that has no answer.
_NO_ANSWER = 0
#: A tokenizer cannot read a text if this share of the tokens is unknown, or if it spells a script that is not Latin
#: with this many tokens per byte. Tokenizers that know a script need at most 1/3.
_UNKNOWN_SHARE, _TOKENS_PER_BYTE = 0.05, 0.42


class LabelEncoder:
    def __init__(self, source: ModelSource, report: Report, problem: Problem, takes_pairs: bool):
        self.tokenizer, self.max_length, self.report = source.tokenizer, source.max_length, report
        self.has_cut, self.needed_length = False, 0
        self.problem, self._takes_pairs = problem, takes_pairs
        self._answers: list[str] = [""]
        self._numbers: dict[str, int] = {}

    def encode(self, where: str, example: Example) -> list[Tokens]:
        pair = self.pair_of(where, example)
        tokens = self.tokens(where, pair.prompt, example, pair.answer)
        return [tokens] if self.answer_of(tokens) else []

    def pair_of(self, where: str, example: Example) -> Pair:
        if len(pairs := pairs_of(example)) != 1:
            raise DataError(
                f"{where}: an encoder needs one label for each row, but this row has {len(pairs)}. Name the columns "
                "with --columns text=NAME,label=NAME, or choose a causal language model"
            )
        try:
            return pairs[0]._replace(answer=self.problem.spelled(pairs[0].answer))
        except DataError as error:
            raise DataError(f"{where}: {error}") from None

    def tokens(self, where: str, prompt: str, example: Example, answer: str = "") -> Tokens:
        """Tokenize a prompt as transformers' pipeline does."""
        texts = texts_of(prompt, example) if self._takes_pairs else [prompt]
        texts = [text[: 100 * self.max_length] for text in texts]  # tokenizers need over 100 bytes for each character
        encoded = self.tokenizer(*texts, verbose=False)
        if len(encoded["input_ids"]) > self.max_length:
            self.has_cut = True
            self.report.add("truncated", "row", f"longer than {self.max_length} tokens", where)
            encoded = self.tokenizer(*texts, truncation=True, max_length=self.max_length)

        types = encoded.get("token_type_ids", 0) if self._takes_pairs else 0
        ids = np.array(encoded["input_ids"]) + _TYPE * np.array(types)
        return Tokens(np.append(ids, self._number_of(where, answer)), np.arange(len(ids) + 1) == len(ids))

    def _number_of(self, where: str, answer: str) -> int:
        if not answer:
            return _NO_ANSWER
        if unknown := self.problem.unknown(answer):
            cause = "the model does not have this label, so it counts as wrong"
            self.report.add("kept", "row", cause, f"{where}: {shorten(unknown[0])}")
            return _NO_ANSWER
        if answer not in self._numbers:
            self._numbers[answer] = len(self._answers)
            self._answers.append(answer)
        return self._numbers[answer]

    def answer_of(self, example: Tokens) -> str:
        return self._answers[example.ids[-1]]

    def text_of(self, example: Tokens) -> str:
        return self.tokenizer.decode((example.ids[:-1] % _TYPE).tolist())

    def targets(self, examples: Sequence[Tokens]) -> tuple[Tensor, Tensor]:
        """Return the indexes of the examples that have an answer, and their targets."""
        answers = {index: answer for index, answer in enumerate(map(self.answer_of, examples)) if answer}
        return torch.tensor([*answers], dtype=torch.long), self.problem.targets([*answers.values()])


def padded(examples: Sequence[Tokens], pad_token_id: int) -> dict[str, Tensor]:
    rows = [torch.from_numpy(example.ids[:-1]).long() for example in examples]
    stored = nn.utils.rnn.pad_sequence(rows, True, pad_token_id)
    mask = nn.utils.rnn.pad_sequence([*map(torch.ones_like, rows)], True)
    types = {"token_type_ids": stored // _TYPE} if stored.max() >= _TYPE else {}
    return {"input_ids": stored % _TYPE, "attention_mask": mask, **types}


def unreadable(source: ModelSource, texts: Sequence[str]) -> str | None:
    """Return a warning if the model's tokenizer is not made for the language of these texts."""
    text = " ".join(each[:1000] for each in texts)
    ids, size = source.tokenizer.encode(text, add_special_tokens=False, verbose=False), len(text.encode())
    unknown = ids.count(source.tokenizer.unk_token_id) / max(len(ids), 1)

    if unknown > _UNKNOWN_SHARE:
        problem = f"does not know {unknown:.0%} of the tokens in these texts"
    elif size > 1.5 * len(text) and len(ids) > _TOKENS_PER_BYTE * size:
        problem = "splits these texts into single letters or bytes"
    else:
        return None
    return f"{source.base} {problem}. Choose a model for their language, such as {defaults.MULTILINGUAL_ENCODER}"


class Scrambled:
    """Adds a copy of each row that has no answer, and in which up to 80% of the tokens are replaced.

    A few rows cannot teach the head to agree with the regression on other words than their own (see ``head.py``).
    """

    def __init__(self, train: TokenStore, tokenizer: PreTrainedTokenizerBase, seed: int):
        self._train, self._seed = train, seed
        self._special = np.array([*tokenizer.all_special_ids, *tokenizer.encode("")])
        self._vocabulary = np.setdiff1d(np.arange(tokenizer.vocab_size), self._special)

    def examples(self, indexes: Sequence[int], step: int) -> list[Tokens]:
        return [self._train[index] for index in indexes] + self.copies(indexes, step)

    def copies(self, indexes: Sequence[int], step: int) -> list[Tokens]:
        """They depend only on the seed, the step and the rows, so a resumed run gets the same ones."""
        draw = np.random.default_rng([self._seed, step, *indexes])
        rows = [self._train[index] for index in indexes]
        seen = np.concatenate([row.ids[:-1] for row in rows]) % _TYPE
        return [self._copy(row, seen, draw) for row in rows]

    def _copy(self, row: Tokens, seen: np.ndarray, draw: np.random.Generator) -> Tokens:
        types, old = np.divmod(row.ids[:-1], _TYPE)
        new = draw.choice(seen, len(old))
        is_foreign = (draw.random(len(old)) < 0.7) | np.isin(new, self._special)
        new[is_foreign] = draw.choice(self._vocabulary, is_foreign.sum())

        is_replaced = (draw.random(len(old)) < draw.uniform(0, 0.8)) & ~np.isin(old, self._special)
        return Tokens(np.append(np.where(is_replaced, new, old) + _TYPE * types, _NO_ANSWER), row.trained)
