"""The block formats of ``src/cpu/gguf.rs`` in torch, for other devices, the pure Python build, and merging."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor


class _Bits(NamedTuple):
    """Some bits of every code. Each ``run`` bytes hold that many codes in their lowest field, then in the next."""

    start: int
    stop: int
    run: int
    width: int

    def shifts(self, device: torch.device) -> Tensor:
        return torch.arange(0, 8, self.width, dtype=torch.uint8, device=device)[:, None]


class BlockFormat(NamedTuple):
    """A value is ``(code - zero) * step + offset``. Each method takes uint8 blocks of the shape [n, nbytes]."""

    nbytes: int
    #: From the lowest bits of a code to its highest.
    parts: tuple[_Bits, ...]
    zero: int
    #: Returns the steps and the offsets of the groups of values in each block.
    factors: Callable[[Tensor], tuple[Tensor, Tensor]]

    @property
    def largest_code(self) -> int:
        return 2 ** sum(part.width for part in self.parts) - 1

    def codes(self, blocks: Tensor) -> Tensor:
        codes, position = blocks.new_tensor(self._sign_bit), 0
        for part in self.parts:
            runs = blocks[:, part.start : part.stop].unflatten(1, (-1, 1, part.run))
            fields = (runs >> part.shifts(blocks.device)) & (2**part.width - 1)
            codes = codes ^ (fields.flatten(1) << position)
            position += part.width
        return codes

    def with_codes(self, blocks: Tensor, codes: Tensor) -> Tensor:
        """Return blocks that have these codes, and the factors of ``blocks``."""
        blocks, codes = blocks.clone(), codes ^ self._sign_bit
        for part in self.parts:
            fields = (codes & (2**part.width - 1)).unflatten(1, (-1, 8 // part.width, part.run))
            runs = (fields << part.shifts(blocks.device)).sum(2, dtype=torch.uint8)
            blocks[:, part.start : part.stop] = runs.flatten(1)
            codes = codes >> part.width
        return blocks

    def decode(self, blocks: Tensor) -> Tensor:
        steps, offsets = self.factors(blocks)
        groups = self.codes(blocks).unflatten(1, (steps.shape[1], -1)).float()
        return groups.sub_(self.zero).mul_(steps[..., None]).add_(offsets[..., None]).flatten(1)

    @property
    def _sign_bit(self) -> int:
        """Only codes of 8 bits are stored as signed numbers."""
        return self.zero & 128


def _float16(blocks: Tensor, start: int) -> Tensor:
    return blocks[:, start : start + 2].contiguous().view(torch.float16).float()


def _step(blocks: Tensor) -> tuple[Tensor, Tensor]:
    steps = _float16(blocks, 0)
    return steps, torch.zeros_like(steps)


def _step_and_offset(blocks: Tensor) -> tuple[Tensor, Tensor]:
    return _float16(blocks, 0), _float16(blocks, 2)


def _six_bit_factors(blocks: Tensor) -> tuple[Tensor, Tensor]:
    def all_eight(first_four: Tensor, low_bits: Tensor) -> Tensor:
        return torch.cat([first_four & 63, first_four >> 6 << 4 | low_bits], 1)

    steps, offsets, shared = blocks[:, 4:16].chunk(3, 1)
    return _float16(blocks, 0) * all_eight(steps, shared & 15), -_float16(blocks, 2) * all_eight(offsets, shared >> 4)


def _eight_bit_steps(blocks: Tensor) -> tuple[Tensor, Tensor]:
    steps = _float16(blocks, 208) * blocks[:, 192:208].view(torch.int8)
    return steps, torch.zeros_like(steps)


FORMATS = {
    "Q4_0": BlockFormat(18, (_Bits(2, 18, 16, 4),), 8, _step),
    "Q4_1": BlockFormat(20, (_Bits(4, 20, 16, 4),), 0, _step_and_offset),
    "Q5_0": BlockFormat(22, (_Bits(6, 22, 16, 4), _Bits(2, 6, 1, 1)), 16, _step),
    "Q5_1": BlockFormat(24, (_Bits(8, 24, 16, 4), _Bits(4, 8, 1, 1)), 0, _step_and_offset),
    "Q8_0": BlockFormat(34, (_Bits(2, 34, 32, 8),), 128, _step),
    "Q4_K": BlockFormat(144, (_Bits(16, 144, 32, 4),), 0, _six_bit_factors),
    "Q5_K": BlockFormat(176, (_Bits(48, 176, 32, 4), _Bits(16, 48, 32, 1)), 0, _six_bit_factors),
    "Q6_K": BlockFormat(210, (_Bits(0, 128, 64, 4), _Bits(128, 192, 32, 2)), 32, _eight_bit_steps),
}


def decode(rows: Tensor, format: str) -> Tensor:
    """Return the float32 values of rows of bytes. The ``gguf`` package decodes the other formats, on the CPU."""
    if known := FORMATS.get(format):
        return known.decode(rows.reshape(-1, known.nbytes)).view(len(rows), -1)

    import gguf

    return torch.from_numpy(gguf.dequantize(rows.cpu().numpy(), gguf.GGMLQuantizationType[format])).to(rows.device)
