"""Tells the frozen layers of a forward pass in int8 their column scales, and which of their rows are first tokens.

The first token of a sequence is an attention sink: a few of its activations are huge, and every later token reads it.
So its rows are multiplied in float32. ``rewrites/int8_forward.py`` finds the scales, and begins such a pass.
"""

import contextlib
import threading
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from ...ops.int8 import Balanced, Passes
from ..core.replay import is_recording, repeated


class Slice(NamedTuple):
    """Some columns of a batch of [rows, length] tokens."""

    batch: torch.Size
    columns: slice


@dataclass(eq=False)
class BalancedPass:
    #: The layers that multiply in int8.
    column_scales: Mapping[nn.Module, Tensor]
    #: The layers whose input gradients would be inaccurate in int8.
    sensitive_in_backward: Container[nn.Module]
    #: By the number of rows of a layer's input, which may have the padded batch, the packed one, or a part of that.
    first_tokens: dict[int, Tensor] = field(default_factory=dict)

    def expect(self, is_first: np.ndarray) -> None:
        """Describe one way in which layers get the tokens of the batch. Two ways may have equally many rows."""
        known = self.first_tokens.get(is_first.size, ())
        rows = np.union1d(np.flatnonzero(is_first), known).astype(np.int64)
        self.first_tokens[is_first.size] = torch.from_numpy(rows)

    def first_tokens_of(self, x: Tensor, part: Slice | None) -> Tensor | None:
        """Return the rows of a layer's input that are first tokens, or None if those are not known."""
        if part is None:
            return self.first_tokens.get(x.shape[:-1].numel())
        if (of_batch := self.first_tokens.get(part.batch.numel())) is None:
            return None

        is_first = np.zeros(part.batch, bool)
        is_first.flat[of_batch.numpy()] = True
        return torch.from_numpy(np.flatnonzero(is_first[:, part.columns]))


class _Running(threading.local):
    balanced: BalancedPass | None = None
    #: It is not a part of ``balanced``, because a recomputation repeats only what is constant in a checkpointed layer.
    part: Slice | None = None


running = _Running()


@contextlib.contextmanager
def inside(balanced: BalancedPass | None) -> Iterator[None]:
    before, running.balanced = running.balanced, balanced
    try:
        yield
    finally:
        running.balanced = before


@contextlib.contextmanager
def in_slice(part: Slice) -> Iterator[None]:
    before, running.part = running.part, part
    try:
        yield
    finally:
        running.part = before


def passes_of(layer: nn.Module, x: Tensor, setting: str) -> Passes:
    """Return how this call of a layer uses int8."""
    # Another library's checkpointing runs without gradients, and its recomputation would not know of this pass.
    is_repeatable = torch.is_grad_enabled() or is_recording()
    balanced = repeated(BalancedPass, running.balanced if is_repeatable else None)
    if balanced is None:
        return setting
    if setting == "auto" and layer in balanced.sensitive_in_backward:
        setting = "off"

    scales = balanced.column_scales.get(layer)
    first_tokens = balanced.first_tokens_of(x, running.part)
    return setting if scales is None or first_tokens is None else Balanced(scales, first_tokens, setting)
