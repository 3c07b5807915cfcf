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

from ..replay import repeated
from .layout import Layout
from .probe import Mismatch
from .provenance import only_captures
from .rewrite import NOT_NEEDED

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


#: Returns the attribute that holds a layer's feed-forward block, or None.
FindBlock = Callable[[nn.Module], str | None]


def decline(layout: Layout, read: np.ndarray | None) -> str | None:
    """Return why all tokens are computed if the positions ``read`` [rows, length] are read, or None."""
    if read is None or read.shape != layout.source.shape:
        return NOT_NEEDED
    tokens, total = np.unique(layout.source[read]), len(layout.kept)
    return None if 0 < len(tokens) <= _MAX_SHARE * total and tokens[-1] < total else NOT_NEEDED


def select(layout: Layout, read: np.ndarray, fill: float = 0.0) -> Selection:
    return Selection(torch.from_numpy(np.unique(layout.source[read])), len(layout.kept), fill)


def verify(is_equal: bool) -> str | None:
    """The probe of packing also runs a narrowed twin. ``is_equal`` is what it has found."""
    return None if is_equal else str(Mismatch())


def has_block(find_block: FindBlock, stack: nn.Module) -> bool:
    return _locate(find_block, stack) is not None


def _locate(find_block: FindBlock, stack: nn.Module) -> tuple[str, str] | None:
    """Return the names of the list of layers, and of the last one's block. Sharded layers are left alone."""
    lists = {name: child for name, child in stack._modules.items() if type(child) is nn.ModuleList and len(child)}
    if len(lists) != 1:
        return None

    [(list_name, layers)] = lists.items()
    block_name = find_block(layers[-1]) if repeated((stack, Selection), only_captures(layers[-1])) else None
    return None if block_name is None else (list_name, block_name)


def narrowed(find_block: FindBlock, stack: M, selection: Selection | None) -> M:
    """Return a module that computes what ``stack`` does for the selected tokens. It may be ``stack`` itself."""
    if selection is None or (names := _locate(find_block, stack)) is None:
        return stack

    list_name, block_name = names
    layers = getattr(stack, list_name)
    last = _shallow_copy(layers[-1])
    vars(last)[block_name] = _on_selection(getattr(layers[-1], block_name), selection)
    copy = _shallow_copy(stack)
    copy._modules[list_name] = nn.ModuleList([*layers[:-1], last])
    return copy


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
