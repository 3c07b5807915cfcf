"""Runs the blocks of a model that work token by token, such as MLPs and linear layers, on the packed tokens.

The code between them sees padded rows. Skipped padding repeats a token of its own row there, because zeros could turn
into NaN, which no mask removes. Only a recurrent model gets zeros for its left padding, as its convolutions expect.
"""

import functools
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx
from transformers.utils import ModelOutput

from ....ops.autograd import eager_apply
from ....util.rows import upload
from ...core.plan import original_class
from ..base.arguments import Inputs
from ..base.layout import Layout
from ..probing.copies import Path, Replacements, replacing
from .batch import on_device, unpack_router_logits

Block = Callable[..., object]
#: The fewest rows of a batch for each block. That is 2 if the block also gets one row of something else, like the
#: relative positions of DeBERTa.
Blocks = Mapping[Path, int]


def run(
    blocks: Blocks, is_recurrent: bool, backbone: nn.Module, inputs: Inputs, layout: Layout, parts: Replacements
) -> ModelOutput:
    """``parts`` are replaced for this pass, and get packed tokens."""
    tokens = _Tokens(layout, is_recurrent)

    def wrap(path: Path, block: Block) -> Block:
        return _PackedBlock(parts[path](block) if path in parts else block, path[:-1], tokens)  # type: ignore[arg-type]

    wrappers = {path: functools.partial(wrap, path) for path, least in blocks.items() if len(layout.source) >= least}
    try:
        with replacing(backbone, wrappers) as copy:
            output = original_class(backbone).forward(copy, **on_device(inputs, layout.device))
    finally:
        tokens.latest.clear()

    hidden = output.last_hidden_state
    if hidden.shape[:2] == layout.source.shape:
        is_skipped = upload(layout.source == len(layout.kept), hidden.device)
        output["last_hidden_state"] = hidden.masked_fill(is_skipped[..., None], 0)
    unpack_router_logits(output, layout)
    return output


def has_only_tokens(shape: tuple[int, ...], *arguments: object) -> bool:
    """Return whether these are activations of a batch of this shape, apart from constants."""
    tensors = [each for each in arguments if not isinstance(each, int | float | str | None)]
    fits = (type(each) is Tensor and each.shape[:-1] == shape and each.is_floating_point() for each in tensors)
    return bool(tensors) and all(fits)


class _Pair(NamedTuple):
    padded: Tensor
    packed: Tensor
    state: tuple[object, ...]


class _Tokens:
    """Converts between the two shapes.

    It remembers the latest results for the blocks of one parent. So q, k and v still share their input, and a block
    that reads another's output gets it directly.
    """

    def __init__(self, layout: Layout, is_recurrent: bool):
        self.shape = layout.source.shape
        self.latest: deque[_Pair] = deque(maxlen=3)

        count = len(layout.kept)
        fillers = layout.source.min(1, keepdims=True) % count
        source = np.where(layout.source < count, layout.source, fillers)
        is_zero = is_recurrent & ((layout.source < count).cumsum(1) == 0)
        with torch.inference_mode(False):
            self._is_zero = upload(is_zero, layout.device) if is_zero.any() else None
            self._kept, self._source = upload(layout.kept, layout.device), upload(source.ravel(), layout.device)
        # No gradient reaches skipped padding, and none may reach the fillers.
        self._inverse = None if layout.shared or layout.fillers else self._kept

    def pack(self, parent: Path, padded: object) -> object:
        if not isinstance(padded, Tensor):
            return padded

        gather = functools.partial(_gather, padded, self._kept, None, (1, len(self._kept)))
        pairs = (pair for pair in self.latest if pair.padded is padded)
        packed = next((pair.packed for pair in pairs if pair.state == _state_of(parent, padded, pair.packed)), None)
        # An inference tensor has no version that would show an edit.
        if packed is None or (packed.is_inference() and not packed.equal(gather())):
            packed = gather()

        self.latest.append(_Pair(padded, packed, _state_of(parent, padded, packed)))
        return packed

    def unpack(self, parent: Path, packed: object) -> object:
        """Other results, such as a router's scores, stay as they are. The probe shows that no layer reads them."""
        if not (isinstance(packed, Tensor) and packed.ndim > 2 and packed.shape[:2] == (1, len(self._kept))):
            return packed
        padded = _gather(packed, self._source, self._inverse, self.shape)
        if self._is_zero is not None:
            padded.masked_fill_(self._is_zero.to(padded.device).view(*self.shape, *[1] * (padded.ndim - 2)), 0)
        self.latest.append(_Pair(padded, packed, _state_of(parent, padded, packed)))
        return padded


def _state_of(parent: Path, *tensors: Tensor) -> tuple[object, ...]:
    versions = (None if each.is_inference() else (each._version, each.requires_grad) for each in tensors)
    return parent, torch.is_grad_enabled(), *versions


class _PackedBlock:
    def __init__(self, block: Block, parent: Path, tokens: _Tokens):
        self._block, self._parent, self._tokens = block, parent, tokens

    def __getattr__(self, name: str) -> object:
        return getattr(self._block, name)

    def __call__(self, *args: object, **kwargs: object) -> object:
        if not has_only_tokens(self._tokens.shape, *args, *kwargs.values()):
            return self._block(*args, **kwargs)

        pack = functools.partial(self._tokens.pack, self._parent)
        output = self._block(*map(pack, args), **{name: pack(value) for name, value in kwargs.items()})
        unpack = functools.partial(self._tokens.unpack, self._parent)
        return tuple(map(unpack, output)) if isinstance(output, tuple) else unpack(output)


class _Context(FunctionCtx):
    indexes: tuple[Tensor, Tensor | None]
    shape: torch.Size


class _Gather(torch.autograd.Function):
    """Selects tokens. It saves no tensor, so a recomputation need not find the same results in ``_Tokens.latest``."""

    @staticmethod
    def forward(ctx: _Context, x: Tensor, index: Tensor, inverse: Tensor | None, shape: tuple[int, int]) -> Tensor:
        ctx.indexes, ctx.shape = (index, inverse), x.shape
        result = x.flatten(0, 1).index_select(0, index.to(x.device))
        return torch.ops.aten._unsafe_view(result, (*shape, *x.shape[2:]))  # a model may not edit a view

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor, None, None, None]:
        (index, inverse), rows = ctx.indexes, grad.reshape(-1, *grad.shape[2:])
        if inverse is not None:
            result = rows.index_select(0, inverse.to(grad.device))
        else:
            result = rows.new_zeros(ctx.shape[:2].numel(), *ctx.shape[2:]).index_add_(0, index.to(grad.device), rows)
        return result.view(ctx.shape), None, None, None


_gather = eager_apply(_Gather)
