"""The encodings of weights and deltas in a stored object."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .. import ops
from ..ops.messages import BLOCK, GROUP, SPARSE_BLOCK, message_bytes

#: From the least to the most precise.
ENCODINGS = ("int4", "int8", "float32")
SPARSE = "sparse"
_BITS = {"int4": 4, "int8": 8}
#: Values that the aggregator processes at a time. Its temporaries then stay in the cache and cause no page faults.
_CHUNK = 1024 * GROUP


class Part(NamedTuple):
    """Encoded values of one fragment, or a ``sparse_pack`` message about a span of all fragments, concatenated."""

    fragment: int  # -1 if sparse
    encoding: str
    data: Tensor  # uint8 on the CPU
    start: int = 0  # of a sparse part's span, which is padded to whole blocks
    stop: int = 0
    factor: float = 1.0  # multiplies a sparse part


def encode(fragment: int, values: Tensor, encoding: str) -> tuple[Part, Tensor]:
    """Return the encoded ``values`` and the residual. A float32 part may share memory with ``values``."""
    if encoding == "float32":
        return Part(fragment, encoding, values.cpu().contiguous().view(torch.uint8)), torch.zeros_like(values)
    codes, residual = ops.wire_pack(values, torch.zeros_like(values), _BITS[encoding])
    return Part(fragment, encoding, codes.cpu()), residual


def encode_(fragment: int, values: Tensor, encoding: str) -> Part:
    """Like :func:`encode` on the CPU, but leave the residual in ``values``."""
    data = torch.empty(encoded_bytes(len(values), encoding), dtype=torch.uint8, device="cpu")
    for chunk, codes in zip(values.split(_CHUNK), data.split(encoded_bytes(_CHUNK, encoding))):
        part, residual = encode(fragment, chunk, encoding)
        codes.copy_(part.data)
        chunk.copy_(residual)
    return Part(fragment, encoding, data)


def decode(part: Part, numel: int) -> Tensor:
    """Return new float32 [numel], bitwise equal on every CPU. Raises ValueError for a malformed part."""
    _check(part, numel)
    if part.encoding == "float32":
        return part.data.clone().view(torch.float32)
    return ops.wire_unpack(part.data.unsqueeze(0), numel, _BITS[part.encoding])


def add_(total: Tensor, part: Part, factor: float) -> None:
    """Add ``factor`` times the decoded values to ``total``."""
    for chunk, values in zip(total.split(_CHUNK), _decode_chunks(part, len(total))):
        chunk.add_(values, alpha=factor)


def square_sum(part: Part, numel: int) -> float:
    """Estimate the sum of the squares of the values; not finite if one is not. Raises ValueError for a malformed part."""
    if part.encoding not in _BITS:
        return sum(float(values.dot(values)) for values in _decode_chunks(part, numel))
    _check(part, numel)
    # The scales suffice, which saves decoding twice: the largest of 64 normal values is about 2.6 standard deviations.
    bits = _BITS[part.encoding]
    groups = part.data.view(-1, message_bytes(GROUP, bits))
    scales = groups[:, : 2 * GROUP // BLOCK].flatten().clone().view(torch.bfloat16)
    return BLOCK * (float(scales.double().norm()) * 2 ** (bits - 1) / 2.6) ** 2


def _decode_chunks(part: Part, numel: int) -> Iterator[Tensor]:
    _check(part, numel)
    for start, data in zip(range(0, numel, _CHUNK), part.data.split(encoded_bytes(_CHUNK, part.encoding))):
        yield decode(part._replace(data=data), min(_CHUNK, numel - start))


def _check(part: Part, numel: int) -> None:
    if part.encoding not in ENCODINGS or len(part.data) != encoded_bytes(numel, part.encoding):
        raise ValueError(f"fragment {part.fragment} of {numel} values has {len(part.data)} bytes of {part.encoding}")


def add_sparse(weights: Sequence[Tensor], parts: Sequence[Part]) -> list[Tensor]:
    """Return ``weights`` plus the sparse ``parts``, added in order, in new memory."""
    sizes = [len(each) for each in weights]
    flat = torch.cat([*weights, weights[0].new_zeros(-sum(sizes) % SPARSE_BLOCK)])
    for part in parts:
        ops.sparse_add_(flat[part.start : part.stop], part.data, part.factor)
    return list(flat[: sum(sizes)].split(sizes))


def check_sparse(part: Part, numel: int) -> None:
    """Raise ValueError unless :func:`add_sparse` can add ``part`` to weights of ``numel`` values in all."""
    if not 0 <= part.start < part.stop < numel + SPARSE_BLOCK:
        raise ValueError(f"the span from {part.start} to {part.stop} is not within {numel} values")
    try:
        ops.sparse_add_(torch.empty(part.stop - part.start, dtype=torch.float32, device="cpu"), part.data, 0.0)
    except RuntimeError as error:
        raise ValueError(str(error)) from None


def encoded_bytes(numel: int, encoding: str) -> int:
    return 4 * numel if encoding == "float32" else message_bytes(numel, _BITS[encoding])


def max_encoded_bytes(sizes: Iterable[int]) -> int:
    """Return the largest size of these fragments together, in any encoding."""
    return sum(max(encoded_bytes(numel, encoding) for encoding in ("int8", "float32")) for numel in sizes)
