"""GGUF's block formats in torch, for other devices than the CPU, the pure Python build, and merging.

Decoding is bound by memory. So codes stay in bytes until one operator scales them in float32 and rounds them into the
result. No operator takes a tensor from the host in a blocking copy, which would wait for a GPU.
"""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

#: The steps and the offsets of the groups of values in each block. A symmetric format has no offsets.
Factors = tuple[Tensor, Tensor | None]
#: Where values go: into a new tensor of a dtype, or into a contiguous tensor.
Target = torch.dtype | Tensor


class _Bits(NamedTuple):
    """Some bits of every code. Each ``run`` bytes hold that many codes in their lowest field, then in the next."""

    start: int
    stop: int
    run: int
    width: int

    def shifts(self, device: torch.device) -> Tensor:
        return torch.arange(0, 8, self.width, dtype=torch.uint8, device=device)[:, None]

    def runs(self, blocks: Tensor) -> Tensor:
        return blocks[:, self.start : self.stop].unflatten(1, (-1, 1, self.run))

    def fields(self, blocks: Tensor) -> Tensor:
        """Return a new tensor with one byte for each code."""
        shifted = self.runs(blocks) >> self.shifts(blocks.device)
        return shifted.bitwise_and_(2**self.width - 1).flatten(1)


def _joined(parts: tuple[_Bits, ...], blocks: Tensor) -> Tensor:
    first, *others = parts
    codes = first.fields(blocks)
    position = first.width
    for part in others:
        codes.add_(part.fields(blocks), alpha=2**position)
        position += part.width
    return codes


class BlockFormat(NamedTuple):
    """A value is ``(code - zero) * step + offset``, or ``table[code] * step`` in a format with a table.

    Each method takes uint8 blocks of the shape [n, nbytes].
    """

    nbytes: int
    #: From the lowest bits of a code to its highest.
    parts: tuple[_Bits, ...]
    zero: int
    factors: Callable[[Tensor], Factors]
    table: tuple[float, ...] = ()

    @property
    def largest_code(self) -> int:
        return 2 ** sum(part.width for part in self.parts) - 1

    def codes(self, blocks: Tensor) -> Tensor:
        return _joined(self.parts, blocks) ^ self._sign_bit

    def with_codes(self, blocks: Tensor, codes: Tensor) -> Tensor:
        """Return blocks that have these codes, and the factors of ``blocks``."""
        blocks, codes = blocks.clone(), codes ^ self._sign_bit
        for part in self.parts:
            fields = (codes & (2**part.width - 1)).unflatten(1, (-1, 8 // part.width, part.run))
            runs = (fields << part.shifts(blocks.device)).sum(2, dtype=torch.uint8)
            blocks[:, part.start : part.stop] = runs.flatten(1)
            codes = codes >> part.width
        return blocks

    def decode(self, blocks: Tensor, into: Target = torch.float32) -> Tensor:
        """Return the values of each block. Each product of GGUF's formats is exact in float32, as in llama.cpp."""
        steps, offsets = self.factors(blocks)
        if self.table:
            entries = self._entries(blocks)
            return torch.mul(entries, steps[..., None, None], out=_output_like(entries, into)).flatten(1)
        if self._sign_bit:
            codes = self.parts[0].runs(blocks).view(torch.int8).flatten(1)
            return torch.mul(codes, steps, out=_output_like(codes, into))

        offsets = -self.zero * steps if offsets is None else offsets
        if self.largest_code == 15:
            # The high codes stay where they are in their bytes, which saves a pass. Their steps make up for it.
            places = torch.arange(1, 17, 15, dtype=torch.uint8, device=blocks.device)[:, None]
            codes = self.parts[0].runs(blocks) & (15 * places)
            steps = steps.view(*codes.shape[:2], -1, 1) / places
        else:
            codes = _joined(self.parts, blocks).view(*steps.shape, 1, -1)
            steps = steps[..., None, None]

        offsets = offsets.view(*codes.shape[:2], -1, 1)
        return torch.addcmul(offsets, codes, steps, out=_output_like(codes, into)).flatten(1)

    def _entries(self, blocks: Tensor) -> Tensor:
        """Return the table's entry for each code, as [n, runs, 2, run]. One lookup serves both codes of a byte."""
        table = torch.tensor(self.table, dtype=torch.float32, device="cpu")
        pairs = torch.cartesian_prod(table, table).flip(1).to(blocks.device, non_blocking=True)
        runs = self.parts[0].runs(blocks)[:, :, 0]
        return pairs.index_select(0, runs.int().flatten()).view(*runs.shape, 2).mT

    @property
    def _sign_bit(self) -> int:
        """Only codes of 8 bits are stored as signed numbers."""
        return self.zero & 128


def _output_like(codes: Tensor, into: Target) -> Tensor:
    """An operator allocates an output that has no elements, and keeps its dtype."""
    return into.view(codes.shape) if isinstance(into, Tensor) else torch.empty(0, dtype=into, device=codes.device)


def _float16(blocks: Tensor, start: int, count: int = 1) -> Tensor:
    return blocks[:, start : start + 2 * count].contiguous().view(torch.float16).float()


def _step(blocks: Tensor) -> Factors:
    return _float16(blocks, 0), None


def _step_and_offset(blocks: Tensor) -> Factors:
    both = _float16(blocks, 0, 2)
    return both[:, :1], both[:, 1:]


def _scaled(scales: Tensor, factors: Tensor) -> Factors:
    """Multiply small integers [n, 2, groups] by each block's two scales. The offsets are stored negated."""
    return scales[:, :1] * factors[:, 0], -scales[:, 1:] * factors[:, 1]


def _four_bit_factors(blocks: Tensor) -> Factors:
    return _scaled(_float16(blocks, 80, 2), _Bits(0, 16, 16, 4).fields(blocks).view(-1, 2, 16))


def _six_bit_factors(blocks: Tensor) -> Factors:
    first_four = blocks[:, 4:12].unflatten(1, (2, 4))
    last_four = _Bits(12, 16, 4, 4).fields(blocks).view(-1, 2, 4).add_(first_four >> 6, alpha=16)
    return _scaled(_float16(blocks, 0, 2), torch.cat([first_four & 63, last_four], 2))


def _six_bit_steps(blocks: Tensor) -> Factors:
    codes = _joined((_Bits(96, 104, 8, 4), _Bits(104, 108, 4, 2)), blocks)
    return _float16(blocks, 108) * (codes.view(torch.int8) - 32), None


def _eight_bit_steps(blocks: Tensor) -> Factors:
    return _float16(blocks, 208) * blocks[:, 192:208].view(torch.int8), None


def _power_of_two(blocks: Tensor) -> Factors:
    """Return 2^(byte - 128), which is subnormal for the first two bytes."""
    exponents = blocks[:, :1].int()
    bits = torch.where(exponents < 2, (exponents + 1) << 21, (exponents - 1) << 23)
    return bits.view(torch.float32), None


def _largest_magnitude(blocks: Tensor) -> Factors:
    return blocks[:, :4].flatten().clone().view(torch.float32)[:, None], None


_LOW_HALVES = 0x0F0F0F0F0F0F0F0F
#: Twice the numbers of FP4 with two bits of exponent.
_MXFP4 = (0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12)
_NF4 = (
    *(-1.0, -0.6961928, -0.52507305, -0.3949175, -0.28444138, -0.18477343, -0.091050036, 0.0),
    *(0.0795803, 0.1609302, 0.2461123, 0.33791524, 0.44070983, 0.562617, 0.72295684, 1.0),
)
#: The formats of ``src/cpu/gguf.rs``, into which an update can also be merged. No GGUF file has NF4, in which
#: ``quantizer.py`` stores the values of bitsandbytes.
FORMATS = {
    "Q4_0": BlockFormat(18, (_Bits(2, 18, 16, 4),), 8, _step),
    "Q4_1": BlockFormat(20, (_Bits(4, 20, 16, 4),), 0, _step_and_offset),
    "Q5_0": BlockFormat(22, (_Bits(6, 22, 16, 4), _Bits(2, 6, 1, 1)), 16, _step),
    "Q5_1": BlockFormat(24, (_Bits(8, 24, 16, 4), _Bits(4, 8, 1, 1)), 0, _step_and_offset),
    "Q8_0": BlockFormat(34, (_Bits(2, 34, 32, 8),), 128, _step),
    "Q4_K": BlockFormat(144, (_Bits(16, 144, 32, 4),), 0, _six_bit_factors),
    "Q5_K": BlockFormat(176, (_Bits(48, 176, 32, 4), _Bits(16, 48, 32, 1)), 0, _six_bit_factors),
    "Q6_K": BlockFormat(210, (_Bits(0, 128, 64, 4), _Bits(128, 192, 32, 2)), 32, _eight_bit_steps),
    "MXFP4": BlockFormat(17, (_Bits(1, 17, 16, 4),), 0, _power_of_two, _MXFP4),
    "NF4": BlockFormat(36, (_Bits(4, 36, 16, 4),), 0, _largest_magnitude, _NF4),
}
#: The formats that torch decodes, on any device.
TORCH_FORMATS = FORMATS | {
    "Q2_K": BlockFormat(84, (_Bits(16, 80, 32, 2),), 0, _four_bit_factors),
    "Q3_K": BlockFormat(110, (_Bits(32, 96, 32, 2), _Bits(0, 32, 32, 1)), 4, _six_bit_steps),
}


def decode(rows: Tensor, format: str, into: Target = torch.float32) -> Tensor:
    """Return the values of rows of bytes. The ``gguf`` package decodes the other formats, on the CPU."""
    if known := TORCH_FORMATS.get(format):
        return known.decode(rows.reshape(-1, known.nbytes), into).reshape(len(rows), -1)

    import gguf

    values = torch.from_numpy(gguf.dequantize(rows.cpu().numpy(), gguf.GGMLQuantizationType[format]))
    return into.copy_(values) if isinstance(into, Tensor) else values.to(rows.device, into)


def mxfp4_blocks(codes: Tensor, scales: Tensor) -> Tensor:
    """Return GGUF's rows for a checkpoint's uint8 ``codes``, [..., blocks, 16], and ``scales``, [..., blocks].

    A checkpoint has the codes 2 i and 2 i + 1 of a block in its byte i, where GGUF has the codes i and 16 + i.
    """
    first, second = codes.view(torch.int64).unbind(-1)
    even = (first & _LOW_HALVES) | (second & _LOW_HALVES) << 4
    odd = (first >> 4 & _LOW_HALVES) | (second & ~_LOW_HALVES)
    pairs = even.view(torch.uint8).short() | odd.view(torch.uint8).short() << 8
    return torch.cat([scales[..., None], pairs.view(torch.uint8).view(codes.shape)], -1).flatten(-2)
