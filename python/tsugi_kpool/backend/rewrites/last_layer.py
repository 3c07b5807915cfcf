"""Skips the last layer's feed-forward block for those tokens of a packed batch that no label or pooler reads.

Earlier layers need every token, because later attention reads it. The changed layer belongs to a shallow copy of the
model, which gradient checkpointing keeps for its second pass, and which no other thread sees.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor, nn

from . import mlp
from .layout import Layout
from .provenance import hooks_of

M = TypeVar("M", bound=nn.Module)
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


def select(layout: Layout, read: np.ndarray, fill: float = 0.0) -> Selection | None:
    """Select the tokens at the positions ``read`` [rows, length], or return None if skipping would not pay."""
    if read.shape != layout.source.shape:
        return None
    tokens, total = np.unique(layout.source[read]), len(layout.kept)
    is_usable = 0 < len(tokens) <= _MAX_SHARE * total and tokens[-1] < total
    return Selection(torch.from_numpy(tokens), total, fill) if is_usable else None


def narrowed(stack: M, selection: Selection | None) -> M:
    """Return a module that computes what ``stack`` does for the selected tokens. It may be ``stack`` itself."""
    if selection is None:
        return stack

    lists = {name: child for name, child in stack._modules.items() if type(child) is nn.ModuleList and len(child)}
    if len(lists) != 1:
        return stack

    [(list_name, layers)] = lists.items()
    block_name = _block_of(layers[-1])
    if block_name is None:
        return stack

    last = _shallow_copy(layers[-1])
    vars(last)[block_name] = _on_selection(getattr(layers[-1], block_name), selection)
    copy = _shallow_copy(stack)
    copy._modules[list_name] = nn.ModuleList([*layers[:-1], last])
    return copy


def _block_of(layer: nn.Module) -> str | None:
    """Return the attribute that holds a layer's feed-forward block. Experts are left alone, like sharded layers."""
    if hooks_of(layer) or "forward" in vars(layer):
        return None
    if mlp.is_mlp(type(layer._modules.get("mlp"))):
        return "mlp"
    return next((name for name in ("feed_forward_chunk", "ffn") if hasattr(layer, name)), None)


def _shallow_copy(module: M) -> M:
    copy = object.__new__(type(module))
    vars(copy).update(vars(module), _modules=dict(module._modules))
    return copy


def _on_selection(block: Callable[[Tensor], Tensor], selection: Selection) -> Callable[[Tensor], Tensor]:
    def forward(x: Tensor) -> Tensor:
        if x.shape[:-1] != (1, selection.total):  # such as a slice under chunk_size_feed_forward
            return block(x)

        output = block(x.index_select(1, selection.tokens))
        filled = output.new_full((1, selection.total, output.shape[2]), selection.fill)
        return filled.index_copy(1, selection.tokens, output)

    return forward
