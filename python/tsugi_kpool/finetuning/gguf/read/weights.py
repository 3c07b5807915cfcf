"""The tensors of a GGUF file as the weights of transformers' model. Nearly all matrices stay in the mapped file."""

import re
from collections.abc import Iterator, Sequence

import gguf
import torch
from torch import Tensor

from ....backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from ....backend.frozen.gguf_weight import GgufWeight
from ....base_record import FLOAT, LENGTH, Sample
from ....comm.base_model import sampled_row
from ....ops.gguf_blocks import decode
from ..errors import UnsupportedError
from ..families.decoder import Decoder
from ..families.experts import is_of_experts
from ..families.names import OUTPUT, module_of, name_of
from .corrections import OTHER_MODELS, stored_name
from .file import GgufFile, Mapped, StoredTensor
from .fused import separated
from .values import FLOATS, values_of


class Weights:
    """Checks every name, shape and type without reading a weight."""

    def __init__(self, file: GgufFile, decoder: Decoder):
        self._file, self._decoder = file, decoder
        self._tensors = separated(file, decoder.fused)
        #: For each weight of transformers, the names of the tensors that have its rows, in equal parts.
        self._names: dict[str, list[str]] = {}
        for weight, empty in decoder.weights.items():
            if weight != "lm_head.weight" or OUTPUT in self._tensors:
                parts = decoder.parts(weight, empty)
                self._names[weight] = [self._find(part, values.shape) for part, values in parts.items()]

        used = {name for names in self._names.values() for name in names}
        others = self._tensors.keys() - used - decoder.rope.tensors.keys()
        if unknown := sorted(name for name in others if not self._is_unused(name)):
            raise UnsupportedError(f"the tensor {unknown[0]} is unknown")
        for format in {self._tensors[name].format for name in used}:
            _check_format(format)

    def _find(self, part: str, shape: torch.Size) -> str:
        name = stored_name(self._file, name_of(self._decoder, part))
        if name not in self._tensors:
            raise UnsupportedError(f"it has no tensor {name}")

        found = self._tensors[name].shape
        if [size for size in found if size != 1] != [size for size in shape if size != 1]:
            raise UnsupportedError(f"{name} has the shape {[*found]}, but the metadata implies {[*shape]}")
        return name

    def _is_unused(self, name: str) -> bool:
        """Qwen3.5 may have a layer for speculative decoding."""
        stored_layers = self._file.get(f"{self._file.architecture}.block_count", int)
        if not (match := re.match(r"blk\.(\d+)\.", name)):
            return name.startswith(OTHER_MODELS)

        layer = int(match[1])
        is_speculative = layer >= len(self._decoder.layers)
        return layer < stored_layers and (is_speculative or self._decoder.is_unused(layer, module_of(name)))

    def nbytes(self, dtype: torch.dtype) -> int:
        """Return the memory of the loaded weights."""
        total = 0
        for weight, names in self._names.items():
            if is_of_experts(weight):
                total += sum(_expert_bytes(self._tensors[name], dtype) for name in names)
            elif self._stays_quantized(weight):
                total += sum(self._tensors[name].nbytes for name in names)
            else:
                total += self._decoder.weights[weight].numel() * dtype.itemsize
        return total

    def load(self, dtype: torch.dtype) -> Iterator[tuple[str, Tensor]]:
        mapped = self._file.mapped()
        for weight, names in self._names.items():
            stored, shape = self._tensors[names[0]], self._decoder.weights[weight].shape
            if is_of_experts(weight):
                yield weight, self._experts(weight, mapped, dtype)
            elif self._stays_quantized(weight):
                blocks = _joined([self._blocks(name, mapped) for name in names])
                yield weight, GgufWeight(blocks, stored.format, shape[1], dtype)
            elif len(shape) == 2:
                yield weight, _joined([self._matrix(name, mapped, dtype) for name in names])
            else:
                values = values_of(stored, stored.read()).float().view(shape)
                yield weight, self._decoder.restore(module_of(names[0]), values).to(dtype)

    def samples(self) -> Iterator[tuple[str, Sample]]:
        """Sample each matrix as a checkpoint has it, unless the file has its columns in another order."""
        for weight, names in self._names.items():
            shape = self._decoder.weights[weight].shape
            if is_of_experts(weight) and len(shape) == 3:
                # Checkpoints have several layouts of experts, so these samples match only those of other files.
                yield from ((name, _sample(self._tensors[name], 0, self._tensors[name].rows)) for name in names)
            if len(shape) != 2 or is_of_experts(weight):
                continue

            part, row = divmod(sampled_row(shape[0]), shape[0] // len(names))
            stored = self._tensors[names[part]]
            rows, columns = self._orders(names[part])
            if columns is None:
                yield weight, _sample(stored, row if rows is None else int(rows[row]), shape[0])

    def _experts(self, weight: str, mapped: Mapped, dtype: torch.dtype) -> Tensor:
        parts = [self._tensors[name] for name in self._names[weight]]
        if self._decoder.weights[weight].ndim == 2:
            return _expert_biases(parts, self._decoder, dtype)
        return _expert_matrices(parts, self._decoder, mapped, dtype)

    def _blocks(self, name: str, mapped: Mapped) -> Tensor:
        """What is copied is read from the file, so that its mapped pages take no memory."""
        stored, (rows, _) = self._tensors[name], self._orders(name)
        return stored.within(mapped) if rows is None else stored.read()[rows]

    def _matrix(self, name: str, mapped: Mapped, dtype: torch.dtype) -> Tensor:
        stored, (rows, columns) = self._tensors[name], self._orders(name)
        if rows is None and columns is None and FLOATS.get(stored.format) is dtype:
            return stored.within(mapped).view(dtype)

        values = values_of(stored, stored.read()).to(dtype)
        values = values if rows is None else values[rows]
        return values if columns is None else values.index_select(1, columns)

    def _stays_quantized(self, weight: str) -> bool:
        """Columns cannot move from one block to another, and all rows of a matrix have one type."""
        names = self._names[weight]
        format, *others = {self._tensors[name].format for name in names}
        is_matrix = self._decoder.weights[weight].ndim == 2
        return is_matrix and format not in FLOATS and not others and self._orders(names[0])[1] is None

    def _orders(self, name: str) -> list[Tensor | None]:
        """Return where the file has each row and each column of a matrix, or None if they are in order."""
        stored = self._tensors[name]
        rows, columns = torch.arange(stored.rows), torch.arange(stored.shape[-1])
        moved = self._decoder.rearrange_factors(module_of(name), rows[:, None], columns[None])
        orders = (each.flatten() for each in moved)
        return [None if (order.diff() == 1).all() else order.argsort() for order in orders]


def _sample(stored: StoredTensor, row: int, rows: int) -> Sample:
    """Sample a row of a tensor, for a matrix with so many ``rows``."""
    values = values_of(stored, stored.read_rows(row, 1))
    return Sample.of(FLOAT if stored.format in FLOATS else stored.format, rows, values[0, :LENGTH])


def _joined(parts: list[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def _check_format(format: str) -> None:
    _, nbytes = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[format]]
    try:
        decode(torch.zeros(1, nbytes, dtype=torch.uint8), format)
    except NotImplementedError:
        raise UnsupportedError(f"it has tensors of the type {format}, which the gguf package cannot decode") from None


def _expert_matrices(parts: Sequence[StoredTensor], decoder: Decoder, mapped: Mapped, dtype: torch.dtype) -> Tensor:
    """Return the tensors of a layer's experts as one parameter of transformers."""
    is_interleaved = decoder.interleaves_experts and len(parts) > 1
    layout = ExpertLayout(parts[0].shape[0], is_interleaved, decoder.transposes_experts)
    return ExpertWeight([_expert_part(part, mapped, dtype) for part in parts], layout)


def _expert_biases(parts: Sequence[StoredTensor], decoder: Decoder, dtype: torch.dtype) -> Tensor:
    biases = [values_of(part, part.read()).to(dtype) for part in parts]
    return torch.stack(biases, 2 if decoder.interleaves_experts else 1).flatten(1)


def _expert_bytes(part: StoredTensor, dtype: torch.dtype) -> int:
    """Return the memory of a loaded tensor."""
    return part.shape.numel() * dtype.itemsize if part.format in FLOATS else part.nbytes


def _expert_part(part: StoredTensor, mapped: Mapped, dtype: torch.dtype) -> Tensor:
    """Floats of another dtype are read from the file, so that their mapped pages take no memory."""
    if part.format not in FLOATS:
        return GgufWeight(part.within(mapped), part.format, part.shape[-1], dtype)
    if FLOATS[part.format] is dtype:
        return part.within(mapped).view(dtype)
    return values_of(part, part.read()).to(dtype)
