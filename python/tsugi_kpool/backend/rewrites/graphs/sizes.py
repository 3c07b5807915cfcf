"""Fills a packed row up to one of a few sizes, and describes it by tensors whose shapes depend only on that size.

The fillers are copies of the row's first token, in sequences of their own. So no real token attends to them, and they
are finite whenever the row is. Their outputs are not read, and get a zero gradient. A large batch of equal rows needs
no fillers if it already has one of those sizes, as 4 rows of 2,048 tokens do.
"""

import copy
from typing import NamedTuple, NoReturn

import numpy as np
import torch
from torch import Tensor

from ....ops.varlen import Offsets, Segments, key_paths
from ....util.rows import upload
from ..base.arguments import Inputs
from ..base.layout import Layout
from ..base.lengths import MIN_STEP, round_up
from ..packing import row
from ..probing.probe import Mismatch

#: With this many sizes per doubling, the fillers are about 5% of the tokens.
_SIZES_PER_DOUBLING = 8
#: A smaller batch of equal rows is filled too, because rows of changing lengths would often have such a size by chance.
_FEWEST_UNFILLED = 2048


class Size(NamedTuple):
    tokens: int
    segments: int
    #: The keys of all segments, including those of common prefixes. It is 0 if each segment has only its own.
    keys: int
    #: Whether the segments are rows of one length, without fillers.
    is_rectangular: bool = False

    @classmethod
    def of(cls, layout: Layout) -> "Size":
        """With common prefixes, n sequences have at most 2n - 1 segments. One more is for the fillers."""
        sequences, count = len(layout.sequences), len(layout.kept)
        if layout.is_rectangular and _FEWEST_UNFILLED <= count == round_up(count, _SIZES_PER_DOUBLING, MIN_STEP):
            return cls(count, sequences, 0, is_rectangular=True)

        segments = round_up(2 * sequences if layout.shared else sequences + 1, 4)
        tokens = round_up(_least_tokens(layout, segments), _SIZES_PER_DOUBLING, MIN_STEP)
        if not layout.shared:
            return cls(tokens, segments, 0)

        keys = 2 * tokens
        while keys < tokens + _inherited_keys(layout):
            keys *= 2
        return cls(tokens, segments, keys)

    def holds(self, layout: Layout) -> bool:
        if self.is_rectangular:
            return self == Size.of(layout)
        if self.segments <= len(layout.ends) or self.tokens < _least_tokens(layout, self.segments):
            return False
        return not layout.shared or self.keys >= self.tokens + _inherited_keys(layout)


def _least_tokens(layout: Layout, segments: int) -> int:
    """Each added segment gets a token, because the self-test of attention has no empty sequence."""
    return len(layout.kept) + segments - len(layout.ends)


def _inherited_keys(layout: Layout) -> int:
    return sum(map(len, key_paths(layout.ends, layout.parents))) - len(layout.kept)


def _filled_forest(layout: Layout, size: Size) -> tuple[list[int], list[int]]:
    """Return the ends and the parents of the segments. The last has all fillers that the others do not need."""
    if size.is_rectangular:
        return layout.ends, layout.parents

    added, count = size.segments - len(layout.ends), len(layout.kept)
    ends = [*layout.ends, *range(count + 1, count + added), size.tokens]
    return ends, layout.parents + [-1] * added


class Row(NamedTuple):
    """All that a graph reads of a batch."""

    input_ids: Tensor
    position_ids: Tensor
    #: int32 [2, segments + 1], the offsets of each segment's queries and of its keys.
    starts: Tensor
    #: The token of each key, or nothing if the size has no keys.
    keys: Tensor

    @classmethod
    def of(cls, inputs: Inputs, layout: Layout, size: Size) -> "Row":
        filled = copy.copy(layout)
        filled.kept = np.concatenate([layout.kept, layout.kept[:1].repeat(size.tokens - len(layout.kept))])
        packed = row.packed_inputs(inputs, filled)

        ends, parents = _filled_forest(layout, size)
        paths = key_paths(ends, parents)
        starts = np.array([[0, *ends], np.cumsum([0, *map(len, paths)])], np.int32)

        # The last segment takes the keys that are left, because attention writes no gradient for a key outside of all.
        keys = np.full(size.keys, size.tokens - 1, np.int64)
        if size.keys:
            keys[: starts[1, -1]] = np.concatenate(paths)
            starts[1, -1] = size.keys
        return cls(
            packed["input_ids"], packed["position_ids"], *(upload(each, layout.device) for each in (starts, keys))
        )

    def copy_(self, other: "Row") -> None:
        for own, given in zip(self, other):
            own.copy_(given)


class FilledLayout(Layout):
    """What the layers know of a filled row. It serves only torch's variable-length attention."""

    is_causal = True
    is_rounded = False
    is_rectangular = False

    def __init__(self, tokens: int, segments: Segments):
        self.kept = np.arange(tokens)
        self.attended = self.longest = tokens
        self.device = segments.offsets.query_starts.device
        self._given = segments

    def segments(self, device: torch.device) -> Segments:
        return self._given

    def to_rows(self, tokens: Tensor) -> NoReturn:
        raise Mismatch("the model's attention needs padded rows")


def layout_of_batch(layout: Layout, size: Size) -> Layout:
    """Describe one batch of this size, as an eager pass would."""
    if size.is_rectangular:
        return layout
    return FilledLayout(size.tokens, Segments.of(*_filled_forest(layout, size), layout.device))


def layout_of_buffers(buffers: Row, layout: Layout, size: Size) -> Layout:
    """Describe any such batch that is copied into these tensors. No value of one batch is passed to a kernel."""
    if size.is_rectangular:  # all such batches have the same segments
        return layout

    keys = size.keys or size.tokens
    offsets = Offsets(buffers.starts[0], buffers.starts[1], size.tokens, keys)
    segments = Segments(offsets, buffers.keys if size.keys else None, [offsets], [size.tokens], [keys])
    return FilledLayout(size.tokens, segments)
