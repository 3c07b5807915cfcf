"""Chat rows of uneven length, in which the user quotes a passage of a text and the assistant continues it."""

import math
import random
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from ...backend.rewrites.base.callers import IGNORED
from ..workload import Data
from .passes import Batch

#: The text before the question, and that before the answer. A base model has no chat template.
_MARKUP = ("System: You are a helpful assistant. Continue the user's text.\n\nUser: ", "\n\nAssistant: ")
_HELD_OUT_ROWS = 4
#: The shortest and the longest message, as shares of ``--length``.
_SHORTEST, _LONGEST = 1 / 16, 3 / 8


class ChatRows:
    """Has the text, the split and the seed of ``windows``. Only the answers are trained."""

    def __init__(self, windows: Data, encode: Callable[[str], list[int]]):
        self._windows = windows
        self._markup = [windows.training.new_tensor(encode(text)) for text in _MARKUP]
        self._held_out = self._batch(windows.held_out_text, _HELD_OUT_ROWS, random.Random(windows.seed))

    def __str__(self) -> str:
        return f"{self._windows.batch} rows"

    def describe(self, steps: int) -> str:
        lengths = torch.stack([batch["attention_mask"].sum(1) for batch in self.batches(steps)])
        padding = 1 - lengths.sum() / (lengths.amax(1).sum() * self._windows.batch)
        return (
            f"{self} of {lengths.min()} to {lengths.max()} tokens per step, with {padding:.0%} padding "
            f"and a common prefix of {len(self._markup[0])} tokens"
        )

    def batches(self, steps: int) -> Iterator[Batch]:
        """Yield the same batches on every call."""
        draw = random.Random(self._windows.seed)
        for _ in range(steps):
            yield self._batch(self._windows.training, self._windows.batch, draw)

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        return model.eval()(**self._held_out).loss.item()

    def _batch(self, text: Tensor, rows: int, draw: random.Random) -> Batch:
        ids, labels = map(list, zip(*(self._row(text, draw) for _ in range(rows))))
        return {
            "input_ids": pad_sequence(ids, batch_first=True),
            "attention_mask": pad_sequence([torch.ones_like(row) for row in ids], batch_first=True),
            "labels": pad_sequence(labels, batch_first=True, padding_value=IGNORED),
        }

    def _row(self, text: Tensor, draw: random.Random) -> tuple[Tensor, Tensor]:
        """Return its tokens and its labels. Short messages are more frequent than long ones."""
        shares = (_SHORTEST * (_LONGEST / _SHORTEST) ** draw.random() for _ in range(2))
        lengths = [math.ceil(share * self._windows.length) for share in shares]
        start = draw.randint(0, len(text) - sum(lengths))
        question, answer = text[start : start + sum(lengths)].split(lengths)

        prompt = torch.cat([self._markup[0], question, self._markup[1]])
        return torch.cat([prompt, answer]), torch.cat([torch.full_like(prompt, IGNORED), answer])
