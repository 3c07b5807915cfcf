"""Read a few values of each tensor in a checkpoint, without reading or dequantizing the rest."""

import contextlib
import functools
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import EllipsisType

import torch
from safetensors import safe_open
from torch import Tensor

_Index = tuple[int | slice, ...] | int | slice | EllipsisType
_FOUR_BIT_STATES = ("quant_state.bitsandbytes__nf4", "quant_state.bitsandbytes__fp4")


class RowReader(contextlib.ExitStack):
    """Opens each file once. It knows the quantizations that ``Checkpoint`` knows.

    Args:
        files: The file of each tensor.
        shapes: The stored shape of each tensor.
        fp8_block: The size of the blocks that share a scale in FP8, if there are any.
    """

    def __init__(
        self, files: Mapping[str, Path], shapes: Mapping[str, tuple[int, ...]], fp8_block: Sequence[int] | None
    ):
        super().__init__()
        self._files, self._shapes, self._fp8_block = files, shapes, fp8_block
        self._open = functools.cache(self._open_file)
        self.callback(self._open.cache_clear)

    def _open_file(self, file: Path) -> "dict[str, Tensor] | safe_open":
        if file.name.endswith(".bin"):
            return torch.load(file, "cpu", weights_only=True, mmap=True)
        return self.enter_context(safe_open(file, "pt"))

    def _read(self, key: str, index: _Index = ...) -> Tensor:
        opened = self._open(self._files[key])
        return (opened[key] if isinstance(opened, dict) else opened.get_tensor(key))[index]

    def _four_bit_state(self, key: str) -> dict | None:
        names = [name for kind in _FOUR_BIT_STATES if (name := f"{key}.{kind}") in self._files]
        return json.loads(bytes(self._read(names[0]).tolist())) if names else None

    def shape(self, key: str) -> tuple[int, ...]:
        state = self._four_bit_state(key)
        return tuple(state["shape"]) if state else self._shapes[key]

    def is_quantized(self, key: str) -> bool:
        return any(name in self._files for name in (f"{key}.absmax", f"{key}_scale_inv", scales_of(key)))

    def start_of_row(self, key: str, row: int, count: int, is_transposed: bool = False) -> Tensor | None:
        """Return up to ``count`` values, or None for a tensor of integers or in an unknown quantization."""
        if state := self._four_bit_state(key):
            columns = state["shape"][1]
            return self._from_four_bits(key, state, row * columns + torch.arange(min(count, columns)))
        if scales_of(key) in self._files:
            return self._read(key, (row, slice(count))) * self._read(scales_of(key), row).float() / 127

        values = self._read(key, (slice(count), row)) if is_transposed else self._read(key, row).flatten()[:count]
        if values.dtype is torch.float8_e4m3fn and f"{key}_scale_inv" in self._files:
            return self._from_fp8(key, values, row)
        return values if values.is_floating_point() and values.itemsize > 1 else None

    def _from_four_bits(self, key: str, state: dict, positions: Tensor) -> Tensor:
        """A byte has two codes, the first in its high half. The scales of the blocks may be quantized too."""
        pairs = self._read(key).flatten().view(torch.uint8)[positions // 2].long()
        codes = torch.where(positions % 2 == 0, pairs >> 4, pairs & 15)

        blocks = positions // state["blocksize"]
        scales = self._read(f"{key}.absmax")[blocks]
        if "nested_blocksize" in state:
            outer = self._read(f"{key}.nested_absmax")[blocks // state["nested_blocksize"]]
            scales = self._read(f"{key}.nested_quant_map")[scales.long()] * outer + state["nested_offset"]
        return self._read(f"{key}.quant_map")[codes] * scales

    def _from_fp8(self, key: str, codes: Tensor, row: int) -> Tensor | None:
        scales = self._read(f"{key}_scale_inv").float()
        if scales.numel() == 1:
            return codes.float() * scales.flatten()
        if not self._fp8_block or len(self._shapes[key]) != 2:
            return None
        height, width = self._fp8_block
        return codes.float() * scales[row // height, torch.arange(len(codes)) // width]


def scales_of(key: str) -> str:
    """Return the key of the scales that bitsandbytes stores beside a weight of 8 bits."""
    return key.removesuffix("weight") + "SCB"
