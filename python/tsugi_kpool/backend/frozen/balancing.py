"""Tells the frozen layers of a forward pass in int8 their column scales, and which of their rows are first tokens.

The first token of a sequence is an attention sink: a few of its activations are huge, and every later token reads it.
So its rows are multiplied without int8. ``rewrites/int8_forward.py`` finds the scales, and begins such a pass.
"""

import contextlib
import threading
from collections.abc import Container, Hashable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from ...ops.int8 import Balanced, Passes
from ...util.rows import upload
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
    #: On a GPU, the layers that may use int8 at all. The choice for their backward pass is already made.
    gpu_layers: Container[nn.Module] = ()
    #: Equal for passes in which the fields above are equal.
    key: Hashable = None
    #: By the number of rows of a layer's input, which may have the padded batch, the packed one, or a part of that.
    first_tokens: dict[int, Tensor] = field(default_factory=dict)
    _uploaded: dict[Hashable, Tensor | None] = field(default_factory=dict)

    def on_row(self, tokens: int, first_tokens: Tensor) -> "BalancedPass":
        """Return this pass for a CUDA graph, whose first tokens are known only to the device."""
        return replace(self, first_tokens={tokens: first_tokens}, _uploaded={})

    def expect(self, is_first: np.ndarray) -> None:
        """Describe one way in which layers get the tokens of the batch. Two ways may have equally many rows."""
        known = self.first_tokens.get(is_first.size, ())
        rows = np.union1d(np.flatnonzero(is_first), known).astype(np.int64)
        self.first_tokens[is_first.size] = torch.from_numpy(rows)

    def first_tokens_of(self, x: Tensor, part: Slice | None) -> Tensor | None:
        """Return the rows of a layer's input that are first tokens, or None if those are not known."""
        if part is None:
            return self.first_tokens.get(x.shape[:-1].numel())
        if (of_batch := self.first_tokens.get(part.batch.numel())) is None or not of_batch.is_cpu:
            return None

        is_first = np.zeros(part.batch, bool)
        is_first.flat[of_batch.numpy()] = True
        return torch.from_numpy(np.flatnonzero(is_first[:, part.columns]))

    def first_tokens_on_gpu(self, x: Tensor, part: Slice | None) -> Tensor | None:
        key = x.device, x.shape[:-1], part and (part.batch, part.columns.start)
        if key not in self._uploaded:
            rows = self.first_tokens_of(x, part)
            self._uploaded[key] = None if rows is None else upload(rows, x.device)
        return self._uploaded[key]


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


def current() -> BalancedPass | None:
    """Return the pass that a layer is called in, also during its recomputation."""
    # Another library's checkpointing runs without gradients, and its recomputation would not know of this pass.
    is_repeatable = torch.is_grad_enabled() or is_recording()
    return repeated(BalancedPass, running.balanced if is_repeatable else None)


def passes_of(layer: nn.Module, x: Tensor, setting: str) -> Passes:
    """Return how this call of a layer on the CPU uses int8."""
    if (balanced := current()) is None:
        return setting
    if setting == "auto" and layer in balanced.sensitive_in_backward:
        setting = "off"

    scales = balanced.column_scales.get(layer)
    first_tokens = balanced.first_tokens_of(x, running.part)
    return setting if scales is None or first_tokens is None else Balanced(scales, first_tokens, setting)
