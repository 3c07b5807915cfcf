"""Read a model's weight files one tensor at a time, or only some rows of a tensor."""

import contextlib
import functools
import json
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import torch
import torch.nn.functional as F
from huggingface_hub import get_hf_file_metadata, hf_hub_url, try_to_load_from_cache
from safetensors import safe_open
from torch import Tensor

from ..errors import FinetuneError
from .files import find_file, possible_shards, weight_files

#: The tensors that bitsandbytes stores beside a quantized weight.
_QUANTIZATION = (".weight.absmax", ".weight.quant_", ".weight.nested_", ".SCB", ".weight_format")
_FOUR_BIT_STATES = ("quant_state.bitsandbytes__nf4", "quant_state.bitsandbytes__fp4")


class Stored(NamedTuple):
    shape: tuple[int, ...]
    dtype: torch.dtype


class Checkpoint:
    """The tensors of a model's files. Those of bitsandbytes and in FP8 are dequantized to ``dtype``."""

    def __init__(self, model: str, dtype: torch.dtype):
        self._model, self._dtype = model, dtype
        self._open = functools.cache(_open)
        self._files, self._stored = dict[str, Path](), dict[str, Stored]()
        if not (files := weight_files(model)):
            raise FinetuneError(f"the weights of {model} were not found. Check its folder, or the network")
        for file in files:
            listed = _list(file)
            self._files |= dict.fromkeys(listed, file)
            self._stored |= listed

        #: For each tensor, the key from which it is read.
        self.keys = {key: key for key in self._files if not any(part in key for part in _QUANTIZATION)}
        for key in [*filter(self._is_fp8, self.keys)]:
            del self.keys[f"{key}_scale_inv"]
            self.keys.pop(key.removesuffix("weight") + "activation_scale", None)
        self.is_dequantized = len(self.keys) < len(self._files)

    def __getitem__(self, key: str) -> Tensor:
        key = self.keys[key]
        try:
            if not self.is_quantized(key):
                return self._read(key).clone()
            values = self._decode(key, slice(None))
            if state := self._four_bit_state(key):  # bitsandbytes rounds to the dtype that it has quantized
                values = values.to(getattr(torch, state["dtype"]))
            return values.to(self._dtype)
        finally:
            self._open.cache_clear()  # so that the pages of the files do not stay in memory

    def start_of_row(self, key: str, row: int, count: int, is_transposed: bool = False) -> Tensor | None:
        """Return up to ``count`` values without reading the rest, or None for integers or an unknown quantization."""
        if self.is_quantized(key):
            return self._decode(key, slice(row, row + 1)).flatten()[:count]
        values = self._read(key)[:count, row] if is_transposed else self._read(key)[row].flatten()[:count]
        return values if values.is_floating_point() and values.itemsize > 1 else None

    def shape(self, key: str) -> tuple[int, ...]:
        state = self._four_bit_state(key)
        return tuple(state["shape"]) if state else self._stored[key].shape

    def is_quantized(self, key: str) -> bool:
        return f"{key}.absmax" in self._files or _scales_of(key) in self._files or self._is_fp8(key)

    def _decode(self, key: str, rows: slice) -> Tensor:
        """Return these rows of a quantized tensor in float32."""
        if state := self._four_bit_state(key):
            return self._from_four_bits(key, state, rows)
        if self._is_fp8(key):
            return self._from_fp8(key, rows)
        return self._read(key)[rows] * self._read(_scales_of(key))[rows, None].float() / 127

    def _from_four_bits(self, key: str, state: dict, rows: slice) -> Tensor:
        """A byte has two codes, the first in its high half. The scales of the blocks may be quantized too."""
        height, *row_shape = state["shape"]
        size = state["blocksize"]
        start, end = (row * math.prod(row_shape) for row in rows.indices(height)[:2])
        first, last = start // size, -(-end // size)

        scales = self._read(f"{key}.absmax")[first:last]
        if "nested_blocksize" in state:
            outer = self._read(f"{key}.nested_absmax")[torch.arange(first, last) // state["nested_blocksize"]]
            scales = self._read(f"{key}.nested_quant_map")[scales.long()] * outer + state["nested_offset"]

        levels = self._read(f"{key}.quant_map").float()
        pairs = self._read(key).flatten().view(torch.uint8)[first * size // 2 : last * size // 2]
        pairs = F.pad(pairs, (0, len(scales) * size // 2 - len(pairs)))  # the last block may be short
        blocks = F.embedding(pairs.int(), torch.cartesian_prod(levels, levels)).view(-1, size).mul_(scales[:, None])
        return blocks.flatten()[start - first * size : end - first * size].view(-1, *row_shape)

    def _from_fp8(self, key: str, rows: slice) -> Tensor:
        """There is one scale for the tensor, or one for each block of a matrix."""
        codes, scales = self._read(key), self._read(f"{key}_scale_inv").float()
        if (block := self._fp8_block) and scales.numel() > 1:
            scales = scales.repeat_interleave(block[0], -2)[..., : codes.shape[-2], :][rows]
            scales = scales.repeat_interleave(block[1], -1)[..., : codes.shape[-1]]
        else:
            scales = scales.expand(codes.shape)[rows]
        return codes[rows].float().mul_(scales)

    def _read(self, key: str) -> Tensor:
        """Return a tensor that is mapped from its file."""
        return self._open(self._files[key])(key)

    def _four_bit_state(self, key: str) -> dict | None:
        names = [name for kind in _FOUR_BIT_STATES if (name := f"{key}.{kind}") in self._files]
        return json.loads(bytes(self._read(names[0]).tolist())) if names else None

    def _is_fp8(self, key: str) -> bool:
        return self._stored[key].dtype is torch.float8_e4m3fn and f"{key}_scale_inv" in self._files

    @functools.cached_property
    def _fp8_block(self) -> list[int] | None:
        config = json.loads((find_file(self._model, "config.json") or Path(self._model, "config.json")).read_bytes())
        return (config.get("quantization_config") or {}).get("weight_block_size")

    def stored(self, key: str) -> Stored:
        """Describe a tensor without reading it. One of 4 bits has the right size, but is a single row."""
        key = self.keys[key]
        shape, dtype = self._stored[key]
        if f"{key}.absmax" in self._files:
            return Stored((1, 2 * math.prod(shape) * dtype.itemsize), self._dtype)
        return Stored(shape, self._dtype if self.is_quantized(key) else dtype)

    @property
    def file_bytes(self) -> int:
        return sum(file.stat().st_size for file in set(self._files.values()))

    def nbytes(self, dtype: torch.dtype | None) -> int:
        """Return the size of all tensors in ``dtype``, or else each in its own."""
        return sum(math.prod(shape) * (dtype or own).itemsize for shape, own in map(self.stored, self.keys))


def bytes_to_download(model: str) -> int:
    """Return the size of a Hub model's weight files that are not cached, or 0 if the Hub does not tell."""
    if Path(model).is_dir():
        return 0

    for shards in possible_shards(model):
        absent = [name for name in shards if not isinstance(try_to_load_from_cache(model, name), str)]
        with contextlib.suppress(Exception), ThreadPoolExecutor(8) as pool:  # HTTP clients have no common base class
            found = pool.map(get_hf_file_metadata, [hf_hub_url(model, name) for name in absent])
            return sum(file.size or 0 for file in found)
    return 0


def _list(file: Path) -> dict[str, Stored]:
    if file.name.endswith(".bin"):
        tensors = torch.load(file, "cpu", weights_only=True, mmap=True)
        return {key: Stored(tuple(tensor.shape), tensor.dtype) for key, tensor in tensors.items()}

    listed = {}
    with safe_open(file, "pt") as opened:
        for key in opened.keys():
            part = opened.get_slice(key)
            shape = tuple(part.get_shape())
            listed[key] = Stored(shape, (part[:0] if shape else opened.get_tensor(key)).dtype)
    return listed


def _open(file: Path) -> Callable[[str], Tensor]:
    if file.name.endswith(".bin"):
        return torch.load(file, "cpu", weights_only=True, mmap=True).__getitem__
    return safe_open(file, "pt").get_tensor


def _scales_of(key: str) -> str:
    """Return the key of the scales that bitsandbytes stores beside a weight of 8 bits."""
    return key.removesuffix("weight") + "SCB"
