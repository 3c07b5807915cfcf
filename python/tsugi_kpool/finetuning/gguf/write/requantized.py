"""Write a copy of a GGUF file with an adapter's update in its weights.

An update is far smaller than half a step of 4 bits, so rounding to the nearest code would return the base model.
Each block therefore keeps its scales, and each code moves with the probability that keeps the update on average.
"""

import math
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import gguf
import numpy as np
import torch
from torch import Tensor

from ....ops.gguf_blocks import TORCH_FORMATS, BlockFormat
from ...progress import advance
from ..families.experts import ROUTERS
from ..families.names import module_of
from ..read.corrections import stored_name
from ..read.file import GgufFile, StoredTensor, typed
from ..read.values import FLOATS, values_of
from .adapter import Factors
from .container import bytes_of, write_tensors, writing

#: The values that are merged at once, so that they stay in the cache.
_CHUNK = 2**19
#: The bytes that are copied at once.
_COPIED_BYTES = 2**24


class Requantized:
    """The adapted tensors get the type ``wanted``, or else keep their own. Those that cannot keep it get Q8_0."""

    def __init__(self, base: GgufFile, factors: Mapping[str, Factors], wanted: str | None):
        self._base, self._wanted = base, wanted
        self._factors = {stored_name(base, name): each for name, each in factors.items()}
        self._layout = {
            name: (tensor.shape, gguf.GGMLQuantizationType[self._format_of(name)])
            for name, tensor in base.tensors.items()
        }
        self._errors = self._updates = 0.0

    @property
    def nbytes(self) -> int:
        return self._base.header_size + sum(bytes_of(*each) for each in self._layout.values())

    @property
    def formats(self) -> set[str]:
        return set(map(self._format_of, self._factors))

    @property
    def base_formats(self) -> set[str]:
        """The types that the adapted tensors have in the base."""
        return {self._base.tensors[name].format for name in self._factors}

    @property
    def rounding(self) -> float:
        """The norm of the written rounding error, relative to that of the update."""
        return math.sqrt(self._errors / self._updates) if self._updates else 0.0

    def write(self, path: Path, changes: Mapping[str, object]) -> None:
        """``changes`` replace values of the metadata. The same inputs give the same bytes."""
        metadata = self._base.metadata | {key: typed(value) for key, value in changes.items()}
        if self._wanted:
            metadata["general.file_type"] = typed(int(gguf.LlamaFileType[f"MOSTLY_{self._wanted}"]))

        with writing(path, metadata.pop("general.architecture").value) as writer:
            writer.data_alignment = self._base.alignment
            for key, each in metadata.items():
                if each.value != []:  # which the writer refuses
                    writer.add_key_value(key, each.value, each.type, each.sub_type)
            write_tensors(writer, self._layout, map(self._pieces, self._layout))

    def _format_of(self, name: str) -> str:
        stored = self._base.tensors[name]
        if (
            name not in self._factors
            or stored.shape[-1] % 32
            or (module_of(name) in ROUTERS and stored.format in FLOATS)
        ):
            return stored.format
        return self._wanted or (stored.format if stored.format in (*TORCH_FORMATS, *FLOATS) else "Q8_0")

    def _pieces(self, name: str) -> Iterator[np.ndarray]:
        stored, format = self._base.tensors[name], self._format_of(name)
        advance(1, "tensors")
        if name not in self._factors:
            yield from _copied(stored)
            return

        generator = np.random.default_rng(zlib.crc32(name.encode()))
        for rows, update in _with_updates(stored, self._factors[name]):
            if format == stored.format and format in TORCH_FORMATS:
                merged, error = round_stochastically(TORCH_FORMATS[format], rows, update, generator)
            else:
                merged, error = _round_to_nearest(format, values_of(stored, rows) + update)
            self._updates += float(update.norm()) ** 2
            self._errors += float(error.norm()) ** 2
            yield merged.numpy()


def _copied(stored: StoredTensor) -> Iterator[np.ndarray]:
    count = max(_COPIED_BYTES * stored.rows // stored.nbytes, 1)
    for start in range(0, stored.rows, count):
        yield stored.read_rows(start, min(count, stored.rows - start)).numpy()


def _with_updates(stored: StoredTensor, factors: Factors) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the bytes of consecutive rows with their update, one expert after another."""
    matrices = zip(*factors) if factors.up.ndim == 3 else [factors]
    count = max(_CHUNK // stored.shape[-1], 1)
    start = 0
    for up, down in matrices:
        for own in up.split(count):
            yield stored.read_rows(start, len(own)), own @ down
            start += len(own)


def round_stochastically(
    format: BlockFormat, rows: Tensor, update: Tensor, generator: np.random.Generator
) -> tuple[Tensor, Tensor]:
    """Return the bytes of the updated rows, and their errors. A code at the end of its range cannot move beyond it."""
    blocks = rows.view(-1, format.nbytes)
    steps = format.factors(blocks)[0][..., None]
    update = update.view(*steps.shape[:2], -1)
    noise = torch.from_numpy(generator.random(update.shape, np.float32))
    if format.table:
        return _round_in_table(format, blocks, update, noise)

    before = format.codes(blocks).view(update.shape).float()
    moves = noise.addcmul_(update, torch.where(steps == 0, 0, 1 / steps)).floor_()
    after = moves.add_(before).clamp_(0, format.largest_code)
    merged = format.with_codes(blocks, after.to(torch.int32).to(torch.uint8).flatten(1))
    return merged, after.sub_(before).mul_(steps).sub_(update)


def _round_in_table(format: BlockFormat, blocks: Tensor, update: Tensor, noise: Tensor) -> tuple[Tensor, Tensor]:
    """Choose between the two entries of the table that are next to each updated value."""
    table = torch.tensor(format.table, dtype=torch.float32)
    grid = table.unique()
    codes_of_grid = torch.tensor([table.tolist().index(entry) for entry in grid.tolist()], dtype=torch.uint8)

    steps = format.factors(blocks)[0][..., None]
    codes = format.codes(blocks).view(update.shape)
    before = table[codes.int()]
    wanted = before + torch.where(steps == 0, 0, update / steps)

    below = torch.bucketize(wanted, grid[1:-1], out_int32=True)
    chosen = below + (noise * grid.diff()[below] < wanted - grid[below])
    after = grid[chosen]
    codes = torch.where(after == before, codes, codes_of_grid[chosen])  # MXFP4 has two codes for zero
    return format.with_codes(blocks, codes.flatten(1)), after.sub_(before).mul_(steps).sub_(update)


def _round_to_nearest(format: str, values: Tensor) -> tuple[Tensor, Tensor]:
    """The old codes lie anywhere between those of another type, so this keeps the update on average too."""
    if format in FLOATS:
        rounded = values.to(FLOATS[format])
        return rounded.view(torch.uint8), rounded - values

    blocks = torch.from_numpy(gguf.quantize(values.numpy(), gguf.GGMLQuantizationType[format]))
    return blocks, TORCH_FORMATS[format].decode(blocks.view(-1, TORCH_FORMATS[format].nbytes)).view_as(values) - values
