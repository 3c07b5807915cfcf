"""Sizes in the formats of ``wire_pack`` and ``sparse_pack``, which src/ops/sync/ specifies."""

import math

BLOCK = 64  # elements that share a scale
GROUP = 512  # elements whose scales are stored together
SPARSE_BLOCK = 8  # elements that fire together
SPARSE_HEADER = 16  # bytes
_WHOLE_BITS = 12  # per block, if all fire


def message_bytes(numel: int, bits: int) -> int:
    return (numel + GROUP - 1) // GROUP * (2 * (GROUP // BLOCK) + GROUP * bits // 8)


def sparse_bytes(numel: int) -> int:
    """Return a length at which a sparse message has room for all blocks."""
    return SPARSE_HEADER + math.ceil(math.ceil(numel / SPARSE_BLOCK) * _WHOLE_BITS / 32) * 4


def sparse_numel(nbytes: int) -> int:
    """Return how many elements can all fire in a sparse message: the inverse of :func:`sparse_bytes`."""
    return (nbytes - SPARSE_HEADER) // 4 * 32 // _WHOLE_BITS * SPARSE_BLOCK
