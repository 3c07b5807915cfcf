"""Read a model's weight files one tensor at a time."""

import contextlib
import json
import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import torch
from huggingface_hub import get_hf_file_metadata, hf_hub_url, try_to_load_from_cache
from safetensors import safe_open
from torch import Tensor

from ..errors import FinetuneError
from .files import find_file, possible_shards, weight_files
from .stored_rows import RowReader, scales_of

#: The tensors that bitsandbytes stores beside a quantized weight.
_QUANTIZATION = (".weight.absmax", ".weight.quant_", ".weight.nested_", ".SCB", ".weight_format")


class Stored(NamedTuple):
    shape: tuple[int, ...]
    dtype: torch.dtype


class Checkpoint:
    """The tensors of a model's files. Those of bitsandbytes and in FP8 are dequantized to ``dtype``."""

    def __init__(self, model: str, dtype: torch.dtype):
        self._model, self._dtype = model, dtype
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
        tensor, scales = _read(self._files[key], key), scales_of(key)
        if f"{key}.absmax" in self._files:
            from bitsandbytes.functional import QuantState, dequantize_4bit

            parts = {name: _read(file, name) for name, file in self._files.items() if name.startswith(f"{key}.")}
            state = QuantState.from_dict(parts, torch.device("cpu"))
            # As one row, because its CPU kernel misreads a block that continues in the next row.
            shape, state.shape = state.shape, torch.Size([1, state.shape.numel()])
            return dequantize_4bit(tensor, state).view(shape).to(self._dtype)
        if scales in self._files:
            return (tensor * _read(self._files[scales], scales)[:, None] / 127).to(self._dtype)
        return self._from_fp8(key, tensor) if self._is_fp8(key) else tensor

    def _is_fp8(self, key: str) -> bool:
        return self._stored[key].dtype is torch.float8_e4m3fn and f"{key}_scale_inv" in self._files

    def _from_fp8(self, key: str, codes: Tensor) -> Tensor:
        """There is one scale for the tensor, or one for each block of a matrix."""
        scales = _read(self._files[f"{key}_scale_inv"], f"{key}_scale_inv").float()
        block = self._fp8_block()
        if block and scales.numel() > 1:
            for dim in (-2, -1):
                scales = scales.repeat_interleave(block[dim], dim).narrow(dim, 0, codes.shape[dim])
        return codes.float().mul_(scales).to(self._dtype)

    def _fp8_block(self) -> list[int] | None:
        config = json.loads((find_file(self._model, "config.json") or Path(self._model, "config.json")).read_bytes())
        return (config.get("quantization_config") or {}).get("weight_block_size")

    def rows(self) -> RowReader:
        shapes = {key: stored.shape for key, stored in self._stored.items()}
        return RowReader(self._files, shapes, self._fp8_block())

    def stored(self, key: str) -> Stored:
        """Describe a tensor without reading it. One of 4 bits has the right size, but is a single row."""
        key = self.keys[key]
        shape, dtype = self._stored[key]
        if f"{key}.absmax" in self._files:
            return Stored((1, 2 * math.prod(shape) * dtype.itemsize), self._dtype)
        return Stored(shape, self._dtype if scales_of(key) in self._files or self._is_fp8(key) else dtype)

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


def _read(file: Path, key: str) -> Tensor:
    """The file is mapped anew each time, so that its pages do not stay in memory."""
    if file.name.endswith(".bin"):
        return torch.load(file, "cpu", weights_only=True, mmap=True)[key].clone()
    with safe_open(file, "pt") as opened:
        return opened.get_tensor(key).clone()
