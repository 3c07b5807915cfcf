"""The encodings of one fragment's values in a stored object."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from ... import ops
from ...ops.messages import message_bytes

#: From the least to the most precise.
ENCODINGS = ("int4", "int8", "float32")
_BITS = {"int4": 4, "int8": 8}


class Part(NamedTuple):
    """Encoded values of one fragment."""

    fragment: int
    encoding: str
    data: Tensor  # uint8 on the CPU


def encode(fragment: int, values: Tensor, encoding: str) -> tuple[Part, Tensor]:
    """Return the encoded ``values`` and the residual. A float32 part may share memory with ``values``."""
    if encoding == "float32":
        return Part(fragment, encoding, values.cpu().contiguous().view(torch.uint8)), torch.zeros_like(values)
    codes, residual = ops.wire_pack(values, torch.zeros_like(values), _BITS[encoding])
    return Part(fragment, encoding, codes.cpu()), residual


def decode(part: Part, numel: int) -> Tensor:
    """Return new float32 [numel], bitwise equal on every CPU. Raises ValueError for a malformed part."""
    if part.encoding not in ENCODINGS or len(part.data) != encoded_bytes(numel, part.encoding):
        raise ValueError(f"fragment {part.fragment} of {numel} values has {len(part.data)} bytes of {part.encoding}")
    if part.encoding == "float32":
        return part.data.clone().view(torch.float32)
    return ops.wire_unpack(part.data.unsqueeze(0), numel, _BITS[part.encoding])


def encoded_bytes(numel: int, encoding: str) -> int:
    return 4 * numel if encoding == "float32" else message_bytes(numel, _BITS[encoding])


def max_encoded_bytes(sizes: Iterable[int]) -> int:
    """Return the largest size of these fragments together, in any encoding."""
    return sum(max(encoded_bytes(numel, encoding) for encoding in ("int8", "float32")) for numel in sizes)
