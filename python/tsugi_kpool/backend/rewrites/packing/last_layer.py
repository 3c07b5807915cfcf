"""Skips the last layer's feed-forward block for those tokens of a packed batch that no label or pooler reads.

Earlier layers need every token, because later attention reads it.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from ...core.refusal import Refusal
from ..base.layout import Layout
from ..base.rewrite import NOT_NEEDED
from ..probing.copies import Path, Replacements

#: The share of the tokens up to which skipping the others pays for gathering them.
_MAX_SHARE = 0.9


@dataclass(frozen=True)
class Selection:
    """The packed tokens that are read, out of ``total``. The block returns ``fill`` for the others.

    A probe fills with NaN, which shows in every output that depends on a skipped token.
    """

    tokens: Tensor
    total: int
    fill: float = 0.0


def decline(layout: Layout, read: np.ndarray) -> Refusal | None:
    """Return why all tokens are computed if the positions ``read`` [rows, length] are read, or None."""
    if read.shape != layout.source.shape:
        return NOT_NEEDED
    tokens, total = np.unique(layout.source[read]), len(layout.kept)
    return None if 0 < len(tokens) <= _MAX_SHARE * total and tokens[-1] < total else NOT_NEEDED


def skipped(layout: Layout, read: np.ndarray) -> np.ndarray:
    """Return the positions [rows, length] that have no right output. A common prefix has one if any row reads it."""
    return ~np.isin(layout.source, layout.source[read])


def narrowing(block: Path, layout: Layout, read: np.ndarray, fill: float = 0.0) -> Replacements:
    selection = Selection(torch.from_numpy(np.unique(layout.source[read])), len(layout.kept), fill)
    return {block: lambda original: _on_selection(original, selection)}


def _on_selection(block: Callable[[Tensor], Tensor], selection: Selection) -> Callable[[Tensor], Tensor]:
    def forward(x: Tensor) -> Tensor:
        if x.shape[:-1] != (1, selection.total):  # such as a slice under chunk_size_feed_forward
            return block(x)

        output = block(x.index_select(1, selection.tokens))
        filled = output.new_full((1, selection.total, output.shape[2]), selection.fill)
        return filled.index_copy(1, selection.tokens, output)

    return forward
