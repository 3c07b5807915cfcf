"""GGUF's block formats. The CUDA kernel decodes them from these fields, and so does torch on other devices.

Decoding in torch is bound by memory. So codes stay in bytes until one operator scales them in float32 and rounds them
into the result. No operator takes a tensor from the host in a blocking copy, which would wait for a GPU.
"""

import functools
import itertools
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from .autograd import native, overload

#: The steps and the offsets of the groups of values in each block. A symmetric format has no offsets.
Factors = tuple[Tensor, Tensor | None]
#: Where values go: into a new tensor of a dtype, or into a contiguous tensor.
Target = torch.dtype | Tensor


class _Field(NamedTuple):
    """Some bits of one byte. The default is no bits."""

    byte: int = 0
    shift: int = 0
    width: int = 0


class _Bits(NamedTuple):
    """Some bits of every code. Each ``run`` bytes hold that many codes in their lowest field, then in the next."""

    start: int
    stop: int
    run: int
    width: int

    def field(self, index: int) -> _Field:
        run, within = divmod(index, self.run * 8 // self.width)
        return _Field(self.start + run * self.run + within % self.run, within // self.run * self.width, self.width)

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


def _read_fields(fields: Sequence[_Field], blocks: Tensor) -> Tensor:
    """Return a new uint8 tensor with a column for each field."""
    used = [field.byte for field in fields if field.width]
    first = min(used)
    numbers = [(max(byte - first, 0), shift, 2**width - 1) for byte, shift, width in fields]
    places, shifts, masks = (
        torch.tensor(numbers, dtype=torch.uint8, device="cpu").to(blocks.device, non_blocking=True).T
    )
    return (
        blocks[:, first : max(used) + 1].index_select(1, places.int()).bitwise_right_shift_(shifts).bitwise_and_(masks)
    )


class _Factor(NamedTuple):
    """A float of each block. With ``groups``, each group of values multiplies it by its own ``integer - zero``."""

    start: int
    #: 4 for float32, 2 for float16, and 1 for 2^(byte - 128).
    nbytes: int = 2
    #: The low and the high bits of each group's integer.
    groups: tuple[tuple[_Field, _Field], ...] = ()
    zero: int = 0
    sign: int = 1

    @property
    def numbers(self) -> list[int]:
        """The operator's argument."""
        return [self.start, self.nbytes, self.zero, self.sign, *itertools.chain(*itertools.chain(*self.groups))]

    def read(self, blocks: Tensor) -> Tensor:
        """Return float32 factors of the shape [n, groups], or [n, 1]."""
        scales = self._float(blocks[:, self.start : self.start + self.nbytes])
        if self.sign < 0:
            scales = -scales
        if not self.groups:
            return scales

        low, high = zip(*self.groups)
        integers = _read_fields(low, blocks)
        if high[-1].width:  # every group with high bits has as many low bits as the last
            integers.add_(_read_fields(high, blocks), alpha=2 ** low[-1].width)
        integers = integers.view(torch.int8)
        return scales * (integers if self.zero in (0, 128) else integers - self.zero)  # 128 marks signed integers

    def _float(self, stored: Tensor) -> Tensor:
        if self.nbytes > 1:
            dtype = torch.float16 if self.nbytes == 2 else torch.float32
            return stored.clone(memory_format=torch.contiguous_format).view(dtype).float()
        exponents = stored.int()  # the first two powers are subnormal
        return torch.where(exponents < 2, (exponents + 1) << 21, (exponents - 1) << 23).view(torch.float32)


class BlockFormat(NamedTuple):
    """A value is ``(code - zero) * step + offset``, or ``table[code] * step`` in a format with a table.

    Each method takes uint8 blocks of the shape [n, nbytes].
    """

    nbytes: int
    #: From the lowest bits of a code to its highest.
    parts: tuple[_Bits, ...]
    zero: int
    step: _Factor
    offset: _Factor | None = None
    table: tuple[float, ...] = ()

    @property
    def size(self) -> int:
        """The number of values in a block."""
        start, stop, _, width = self.parts[0]
        return (stop - start) * 8 // width

    @property
    def largest_code(self) -> int:
        return 2 ** sum(part.width for part in self.parts) - 1

    def factors(self, blocks: Tensor) -> Factors:
        return self.step.read(blocks), None if self.offset is None else self.offset.read(blocks)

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


def _groups(count: int, low: _Bits, high: _Bits | None = None, first: int = 0) -> tuple[tuple[_Field, _Field], ...]:
    return tuple((low.field(i), high.field(i) if high else _Field()) for i in range(first, first + count))


def _six_bits(start: int, shift: int) -> tuple[tuple[_Field, _Field], ...]:
    """In Q4_K and Q5_K, the first four integers leave two bits of their bytes to the last four."""
    first = [(_Field(start + i, 0, 6), _Field()) for i in range(4)]
    last = [(_Field(12 + i, shift, 4), _Field(start + i, 6, 2)) for i in range(4)]
    return *first, *last


_K_FACTORS = _Factor(0, groups=_six_bits(4, 0)), _Factor(2, groups=_six_bits(8, 4), sign=-1)
_Q2_K_FACTORS = (
    _Factor(80, groups=_groups(16, _Bits(0, 16, 16, 4))),
    _Factor(82, groups=_groups(16, _Bits(0, 16, 16, 4), first=16), sign=-1),
)
_Q3_K_STEP = _Factor(108, groups=_groups(16, _Bits(96, 104, 8, 4), _Bits(104, 108, 4, 2)), zero=32)
_Q6_K_STEP = _Factor(208, groups=_groups(16, _Bits(192, 208, 16, 8)), zero=128)
_LOW_HALVES = 0x0F0F0F0F0F0F0F0F
#: Twice the numbers of FP4 with two bits of exponent.
_MXFP4 = (0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12)
_NF4 = (
    *(-1.0, -0.6961928, -0.52507305, -0.3949175, -0.28444138, -0.18477343, -0.091050036, 0.0),
    *(0.0795803, 0.1609302, 0.2461123, 0.33791524, 0.44070983, 0.562617, 0.72295684, 1.0),
)
#: The formats of ``src/cpu/gguf.rs``, into which an update can also be merged. No GGUF file has NF4, in which
#: ``backend/frozen/quantizer.py`` stores the values of bitsandbytes.
FORMATS = {
    "Q4_0": BlockFormat(18, (_Bits(2, 18, 16, 4),), 8, _Factor(0)),
    "Q4_1": BlockFormat(20, (_Bits(4, 20, 16, 4),), 0, _Factor(0), _Factor(2)),
    "Q5_0": BlockFormat(22, (_Bits(6, 22, 16, 4), _Bits(2, 6, 1, 1)), 16, _Factor(0)),
    "Q5_1": BlockFormat(24, (_Bits(8, 24, 16, 4), _Bits(4, 8, 1, 1)), 0, _Factor(0), _Factor(2)),
    "Q8_0": BlockFormat(34, (_Bits(2, 34, 32, 8),), 128, _Factor(0)),
    "Q4_K": BlockFormat(144, (_Bits(16, 144, 32, 4),), 0, *_K_FACTORS),
    "Q5_K": BlockFormat(176, (_Bits(48, 176, 32, 4), _Bits(16, 48, 32, 1)), 0, *_K_FACTORS),
    "Q6_K": BlockFormat(210, (_Bits(0, 128, 64, 4), _Bits(128, 192, 32, 2)), 32, _Q6_K_STEP),
    "MXFP4": BlockFormat(17, (_Bits(1, 17, 16, 4),), 0, _Factor(0, nbytes=1), table=_MXFP4),
    "NF4": BlockFormat(36, (_Bits(4, 36, 16, 4),), 0, _Factor(0, nbytes=4), table=_NF4),
}
#: The formats that torch and the CUDA kernel decode.
TORCH_FORMATS = FORMATS | {
    "Q2_K": BlockFormat(84, (_Bits(16, 80, 32, 2),), 0, *_Q2_K_FACTORS),
    "Q3_K": BlockFormat(110, (_Bits(32, 96, 32, 2), _Bits(0, 32, 32, 1)), 4, _Q3_K_STEP),
}


def decode(rows: Tensor, format: str, into: Target = torch.float32) -> Tensor:
    """Return the values of rows of bytes. The ``gguf`` package decodes the other formats, on the CPU."""
    if known := TORCH_FORMATS.get(format):
        return known.decode(rows.reshape(-1, known.nbytes), into).reshape(len(rows), -1)

    import gguf

    values = torch.from_numpy(gguf.dequantize(rows.cpu().numpy(), gguf.GGMLQuantizationType[format]))
    return into.copy_(values) if isinstance(into, Tensor) else values.to(rows.device, into)


def decode_by_kernel(rows: Tensor, format: str, values: Tensor) -> Tensor:
    """Like :func:`decode`, in one launch on a CUDA device, for one of ``TORCH_FORMATS``."""
    known = TORCH_FORMATS[format]
    blocks = rows.contiguous().view(-1, known.nbytes)
    native(overload("_decode_blocks_"), values.view(-1, known.size), blocks, *description(format))
    return values


@functools.cache
def description(format: str) -> tuple[object, ...]:
    """Return the arguments that describe a format to the CUDA operators."""
    _, parts, zero, step, offset, table = TORCH_FORMATS[format]
    codes = [number for start, _, run, width in parts for number in (start, run, width)]
    return codes, zero, [*map(float, table)], step.numbers, offset.numbers if offset else []


def random_blocks(format: str, values: int) -> Tensor:
    """Return blocks with about this many finite values, on the CPU. They are the same in every call."""
    known, generator = TORCH_FORMATS[format], torch.Generator("cpu").manual_seed(0)
    shape = values // known.size, known.nbytes
    blocks = torch.randint(256, shape, generator=generator, dtype=torch.uint8, device="cpu")
    for factor in filter(None, (known.step, known.offset)):  # their exponents
        blocks[:, factor.start + factor.nbytes - 1].bitwise_and_(7).bitwise_or_(0x28 if factor.nbytes > 1 else 0x78)
    return blocks


def mxfp4_blocks(codes: Tensor, scales: Tensor) -> Tensor:
    """Return GGUF's rows for a checkpoint's uint8 ``codes``, [..., blocks, 16], and ``scales``, [..., blocks].

    A checkpoint has the codes 2 i and 2 i + 1 of a block in its byte i, where GGUF has the codes i and 16 + i.
    """
    first, second = codes.view(torch.int64).unbind(-1)
    even = (first & _LOW_HALVES) | (second & _LOW_HALVES) << 4
    odd = (first >> 4 & _LOW_HALVES) | (second & ~_LOW_HALVES)
    pairs = even.view(torch.uint8).short() | odd.view(torch.uint8).short() << 8
    return torch.cat([scales[..., None], pairs.view(torch.uint8).view(codes.shape)], -1).flatten(-2)
