"""The tensors of a GGUF file as the weights of transformers' model. Nearly all matrices stay in the mapped file."""

import re
from collections.abc import Iterator

import gguf
import torch
from torch import Tensor

from ....backend.frozen.gguf_blocks import decode
from ....backend.frozen.gguf_weight import GgufWeight
from ....comm.base_model import sampled_row
from ....comm.base_record import FLOAT, LENGTH, Sample
from ..errors import UnsupportedError
from ..families.decoder import Decoder
from ..families.names import OUTPUT, module_of, name_of
from .file import GgufFile, StoredTensor

FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


class Weights:
    """Checks every name, shape and type without reading a weight."""

    def __init__(self, file: GgufFile, decoder: Decoder):
        self._file, self._decoder = file, decoder
        #: For each weight of transformers, its name in the file.
        self._names: dict[str, str] = {}
        for weight, empty in decoder.weights.items():
            (part,) = decoder.parts(weight, empty)
            name = name_of(decoder, part)
            if name not in file.tensors:
                name = name.replace("ssm_dt.bias", "ssm_dt")  # as Ollama calls it
            if name != OUTPUT or name in file.tensors:
                self._check(name, empty.shape)
                self._names[weight] = name

        others = file.tensors.keys() - {*self._names.values(), *decoder.rope.tensors}
        if unknown := sorted(name for name in others if not self._is_unused(name)):
            raise UnsupportedError(f"the tensor {unknown[0]} is unknown")
        for format in {file.tensors[name].format for name in self._names.values()}:
            _check_format(format)

    def _check(self, name: str, shape: torch.Size) -> None:
        if name not in self._file.tensors:
            raise UnsupportedError(f"it has no tensor {name}")
        found = self._file.tensors[name].shape
        if [size for size in found if size != 1] != [size for size in shape if size != 1]:
            raise UnsupportedError(f"{name} has the shape {[*found]}, but the metadata implies {[*shape]}")

    def _is_unused(self, name: str) -> bool:
        """Ollama keeps the vision tower in the same file. Qwen3.5 may have a layer for speculative decoding."""
        stored_layers = self._file.get(f"{self._file.architecture}.block_count", int)
        if layer := re.match(r"blk\.(\d+)\.", name):
            return len(self._decoder.layers) <= int(layer[1]) < stored_layers
        return name.startswith(("v.", "mm.", "mtp."))

    def nbytes(self, dtype: torch.dtype) -> int:
        """Return the memory of the loaded weights."""
        tensors = {name: self._file.tensors[name] for name in self._names.values()}
        return sum(
            tensor.nbytes if self._stays_quantized(name) else tensor.shape.numel() * dtype.itemsize
            for name, tensor in tensors.items()
        )

    def load(self, dtype: torch.dtype) -> Iterator[tuple[str, Tensor]]:
        mapped = self._file.mapped()
        for weight, name in self._names.items():
            stored, shape = self._file.tensors[name], self._decoder.weights[weight].shape
            if len(shape) == 2:
                yield weight, self._matrix(name, mapped, dtype)
            else:
                values = values_of(stored, stored.read()).float().view(shape)
                yield weight, self._decoder.restore(module_of(name), values).to(dtype)

    def samples(self) -> Iterator[tuple[str, Sample]]:
        """Sample each matrix as a checkpoint has it, unless the file has its columns in another order."""
        for weight, name in self._names.items():
            stored = self._file.tensors[name]
            if len(self._decoder.weights[weight].shape) != 2:
                continue

            rows, columns = self._orders(name)
            if columns is None:
                row = sampled_row(stored.shape[0])
                values = values_of(stored, stored.read_row(row if rows is None else int(rows[row])))
                format = FLOAT if stored.format in FLOATS else stored.format
                yield weight, Sample.of(format, stored.shape[0], values[0, :LENGTH])

    def _matrix(self, name: str, mapped: Tensor, dtype: torch.dtype) -> Tensor:
        """What is copied is read from the file, so that its mapped pages take no memory."""
        stored, (rows, columns) = self._file.tensors[name], self._orders(name)
        if self._stays_quantized(name):
            blocks = stored.within(mapped) if rows is None else stored.read()[rows]
            return GgufWeight(blocks, stored.format, stored.shape[1], dtype)
        if rows is None and columns is None and FLOATS[stored.format] is dtype:
            return stored.within(mapped).view(dtype)

        values = values_of(stored, stored.read()).to(dtype)
        values = values if rows is None else values[rows]
        return values if columns is None else values.index_select(1, columns)

    def _stays_quantized(self, name: str) -> bool:
        """Columns cannot move from one block to another."""
        stored = self._file.tensors[name]
        return stored.format not in FLOATS and len(stored.shape) == 2 and self._orders(name)[1] is None

    def _orders(self, name: str) -> list[Tensor | None]:
        """Return where the file has each row and each column of a matrix, or None if they are in order."""
        rows, columns = map(torch.arange, self._file.tensors[name].shape)
        moved = self._decoder.rearrange_factors(module_of(name), rows[:, None], columns[None])
        orders = (each.flatten() for each in moved)
        return [None if (order.diff() == 1).all() else order.argsort() for order in orders]


def values_of(stored: StoredTensor, rows: Tensor) -> Tensor:
    return rows.view(FLOATS[stored.format]) if stored.format in FLOATS else decode(rows, stored.format)


def _check_format(format: str) -> None:
    _, nbytes = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[format]]
    try:
        decode(torch.zeros(1, nbytes, dtype=torch.uint8), format)
    except NotImplementedError:
        raise UnsupportedError(f"it has tensors of the type {format}, which the gguf package cannot decode") from None
