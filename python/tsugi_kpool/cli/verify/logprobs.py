"""Match the log-probabilities that a server returns with the local model's tokens."""

import functools
import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..client import TopLogprobs

#: Allowed error in any direction, relative to the adapter's effect.
TOLERANCE = 0.25
#: Allowed error along the adapter's effect, where a wrong scaling shows.
SCALING_TOLERANCE = 0.1
#: A token may be in a server's top list if its local log-probability is at most this far below the list's last entry.
MARGIN = 1.0


def rms(values: Tensor) -> float:
    return values.square().mean().sqrt().item()


@dataclass(frozen=True)
class Observed:
    """A server's log-probabilities, as sparse entries of a [prompts, vocabulary] table."""

    prompt: Tensor
    token: Tensor
    value: Tensor

    def gather(self, table: Tensor) -> Tensor:
        return table[self.prompt, self.token]

    def distance(self, table: Tensor) -> float:
        return rms(self.value - self.gather(table))

    def matches(self, table: Tensor, effect: Tensor, noise: float) -> bool:
        """Return whether the values equal ``table`` up to rounding, with no residual along ``effect``."""
        residual, effect = self.value - self.gather(table), self.gather(effect)
        size = rms(effect)
        if size == 0:
            return False
        along = (residual @ effect / (effect @ effect)).abs().item()
        along_noise = 2 * noise / size / math.sqrt(len(residual))
        return rms(residual) < max(TOLERANCE * size, 2 * noise) and along < SCALING_TOLERANCE + along_noise


class TokenMatcher:
    """Maps the tokens that a server returns as text to IDs.

    Servers decode a token either alone (SGLang) or in context (vLLM). With SentencePiece the two differ: decoded alone,
    " the" loses its space and collides with "the".
    """

    def __init__(self, tokenizer: Any, vocabulary: int):
        self.tokenizer, self.vocabulary = tokenizer, vocabulary

    @functools.cached_property
    def _lookups(self) -> list[dict[str, list[int]]]:
        """Token IDs by text, decoded alone and in context."""
        decode = functools.partial(self.tokenizer.batch_decode, clean_up_tokenization_spaces=False)
        lookups = []
        contexts: list[list[int]] = [[], self.tokenizer("a", add_special_tokens=False).input_ids]
        for context in contexts:
            prefix = decode([context])[0] if context else ""
            texts = decode([[*context, i] for i in range(min(len(self.tokenizer), self.vocabulary))])
            lookup: dict[str, list[int]] = {}
            for i, text in enumerate(text.removeprefix(prefix) for text in texts):
                if text and "\ufffd" not in text:  # many tokens decode to nothing, or to part of a character
                    lookup.setdefault(text, []).append(i)
            lookups.append(lookup)
        return lookups

    def match(self, top: TopLogprobs, expected: Tensor) -> Observed | None:
        """Identify the tokens in ``top``, or return None if none is known.

        A text shared by several tokens stands for the likeliest one under ``expected``, and is dropped if a second one is
        likely too.
        """
        texts = [token for row in top for token in row if isinstance(token, str)]
        lookup = max(self._lookups, key=lambda each: sum(text in each for text in texts)) if texts else {}
        entries = []
        for prompt, row in enumerate(top):
            row = {token: value for token, value in row.items() if value > -100}  # servers write -9999 for -inf
            for token, value in row.items():
                ids = lookup.get(token, []) if isinstance(token, str) else [token] * (0 <= token < self.vocabulary)
                ids = sorted(ids, key=lambda i: -expected[prompt, i].item())
                if len(ids) == 1 or (ids and expected[prompt, ids[1]] < min(row.values()) - MARGIN):
                    entries.append((prompt, ids[0], value))
        return Observed(*map(torch.tensor, zip(*entries))) if entries else None
