"""Reference implementations of ``sparse_pack`` and ``sparse_add_``, bitwise equal to the native operators.

They validate their arguments, because the pure Python build runs them. src/ops/sync/sparse_format.rs specifies the message.
"""

import math

import torch
import torch.nn.functional as F
from torch import Tensor

from .messages import SPARSE_BLOCK, SPARSE_HEADER

_FORMAT = 1
_CODE_BITS = 10  # of an entry, before the low bits of its index
_KEY_SHIFT = 19  # leaves the exponent and 4 bits of the mantissa
_SMALLEST, _NONFINITE, _RANGE, _LEAD = 16, 0xFF0, 256, 5  # in keys


def sparse_pack(values: Tensor, nbytes: int) -> tuple[Tensor, Tensor]:
    """Pack the blocks with the largest keys, the first ones on a tie. Return the message and the statistics.

    A block's key is its mean magnitude, truncated to 4 bits of mantissa. Blocks hold if that is subnormal, or 65,536 times
    smaller than the largest.
    """
    _check_values("sparse_pack", "values", values)
    check_length(nbytes)
    numel, device = values.numel(), values.device
    capacity, low_bits, marks = _layout(numel, nbytes)
    blocks = F.pad(values.flatten(), (0, -numel % SPARSE_BLOCK)).view(-1, SPARSE_BLOCK)
    sums = blocks.abs()
    for _ in range(3):  # in the order of the native operators
        sums = sums[:, 0::2] + sums[:, 1::2]
    keys = ((sums[:, 0] * 0.125).view(torch.int32) >> _KEY_SHIFT & 0xFFF).long()
    top = int(keys.max()) if numel else 0
    count = min(capacity, int((keys >= max(top + 1 - _RANGE, _SMALLEST)).sum())) if top < _NONFINITE else 0
    indices = (keys * 2**32 - torch.arange(len(keys), device=device)).topk(count, sorted=False).indices.sort().values
    threshold = int(keys[indices].min()) if count else 0
    step = (top - threshold) // 4 + 1 if count else 0

    entries = _from_bits(blocks[indices].signbit()) | (keys[indices] - threshold) // max(step, 1) << SPARSE_BLOCK
    entries = _to_bits(entries | indices << _CODE_BITS, _CODE_BITS + low_bits).flatten()
    header = torch.tensor([_FORMAT, numel, count, threshold | step << 16], device=device)
    bits = torch.zeros(8 * nbytes, dtype=torch.uint8, device=device)
    bits[: 8 * SPARSE_HEADER + len(entries)] = torch.cat((_to_bits(header, 32).flatten(), entries))
    bits[marks.start + torch.arange(count, device=device) + (indices >> low_bits)] = 1
    lowest = float(_from_keys(torch.tensor(threshold))) if top < _NONFINITE else math.nan
    statistics = values.new_tensor([float(blocks.square().sum()) / max(numel, 1), lowest, count])
    return _from_bits(bits.view(-1, 8)).to(torch.uint8), statistics


def sparse_add_(sum: Tensor, message: Tensor, factor: float = 1.0) -> None:
    """Validate a message and add its values, times ``factor``, to ``sum``."""
    _check_values("sparse_add_", "sum", sum)
    if message.dtype != torch.uint8 or message.dim() != 1 or len(message) < SPARSE_HEADER:
        raise RuntimeError(
            f"sparse_add_: message is {message.dtype} {[*message.shape]}; it must be uint8 [{SPARSE_HEADER}] or longer"
        )
    if not abs(factor) <= torch.finfo(torch.float32).max:
        raise RuntimeError(f"sparse_add_: factor is {factor}; it must be finite in float32")
    numel, width = sum.numel(), SPARSE_BLOCK
    capacity, low_bits, marks = _layout(numel, len(message))
    bits = _to_bits(message, 8).flatten()
    version, packed, count, scale = _from_bits(bits[: 8 * SPARSE_HEADER].view(-1, 32)).tolist()
    threshold, step, high = scale & 0xFFFF, scale >> 16, bits[marks].nonzero().flatten()
    _require(version == _FORMAT, f"its format is {version}, expected {_FORMAT}")
    _require(packed == numel, f"it is for {packed} values, not {numel}")
    _require(count <= capacity, f"it claims {count} blocks, more than fit")
    _require(threshold + 3 * step + _LEAD < _NONFINITE, "its magnitudes are not finite")
    _require(len(high) == count, f"it has {len(high)} of {count} indices")
    entries = bits[8 * SPARSE_HEADER : marks.start].view(capacity, _CODE_BITS + low_bits)[:count]
    indices = high - torch.arange(count, device=sum.device) << low_bits | _from_bits(entries[:, _CODE_BITS:])
    _require(bool((indices.diff() > 0).all() & (indices * width < numel).all()), "an index is out of order or of range")

    magnitudes = _from_keys(threshold + _from_bits(entries[:, width:_CODE_BITS]) * step + _LEAD)[:, None]
    magnitudes = magnitudes * sum.new_tensor(float(factor))
    blocks = F.pad(sum.flatten(), (0, -numel % width)).view(-1, width)
    blocks[indices] += torch.where(entries[:, :width].bool(), -magnitudes, magnitudes)
    sum.copy_(blocks.flatten()[:numel].view(sum.shape))


def check_length(nbytes: int) -> None:
    if not SPARSE_HEADER <= nbytes < 2**32:
        raise RuntimeError(f"sparse_pack: nbytes is {nbytes}; it must be {SPARSE_HEADER} to 2^32 - 1")


def _layout(numel: int, nbytes: int) -> tuple[int, int, slice]:
    """Return the capacity in blocks, the number of low bits of an index, and the positions of the marks."""
    blocks, bits = -(-numel // SPARSE_BLOCK), (nbytes - SPARSE_HEADER) // 4 * 32
    fits = [min(max(bits - (blocks >> low), 0) // (_CODE_BITS + low + 1), blocks) for low in range(33 - _CODE_BITS)]
    capacity, low_bits = max(fits), fits.index(max(fits))
    first = 8 * SPARSE_HEADER + capacity * (_CODE_BITS + low_bits)
    return capacity, low_bits, slice(first, first + capacity + (blocks >> low_bits) if capacity else first)


def _to_bits(numbers: Tensor, width: int) -> Tensor:
    return (numbers[:, None] >> torch.arange(width, dtype=numbers.dtype, device=numbers.device) & 1).to(torch.uint8)


def _from_bits(bits: Tensor) -> Tensor:
    return (bits.long() << torch.arange(bits.shape[1], device=bits.device)).sum(1)


def _from_keys(keys: Tensor) -> Tensor:
    return (keys << _KEY_SHIFT).int().view(torch.float32)


def _check_values(op: str, name: str, values: Tensor) -> None:
    if values.dtype != torch.float32:
        raise RuntimeError(f"{op}: {name} is {values.dtype}; it must be float32")
    if values.numel() >= 2**32:
        raise RuntimeError(f"{op}: {name} has {values.numel()} elements; split it below 2^32")


def _require(holds: bool, fault: str) -> None:
    if not holds:
        raise RuntimeError(f"sparse_add_: message is malformed: {fault}")
