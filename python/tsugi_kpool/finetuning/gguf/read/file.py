"""Open a GGUF file with the ``gguf`` package, and refuse one that is truncated or damaged."""

import copy
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, TypeVar

import gguf
import numpy as np
import torch
from gguf import GGUFValueType
from torch import Tensor

from ...open_file import OpenFile
from ..errors import UnsupportedError

T = TypeVar("T")
#: The bytes of each file of a model.
Mapped = dict[OpenFile, Tensor]
#: Metadata takes up to about 20 MB, most of it for the vocabulary.
_MAX_HEADER_BYTES = 2**27
_MAX_TENSORS, _MAX_ITEMS = 2**16, 2**22
#: A type that llama.cpp has retired, and that Ollama has reused.
_EARLY_MXFP4 = 4
_Parts = tuple[int, list[np.ndarray], list[int], list[GGUFValueType]]


class _Reader(gguf.GGUFReader):
    """Checks lengths, and keeps each array in one piece. Its base class takes 20 s and 1 GB for a large vocabulary."""

    def __init__(self, stream: BinaryIO):
        #: By the offset of their field's value.
        self.arrays: dict[int, list[object]] = {}
        # torch needs writable memory, and this mode never writes to the file. NumPy maps a stream as it maps a path.
        super().__init__(stream, "c")  # type: ignore[arg-type]

    def _get_str(self, offset: int) -> tuple[np.ndarray, np.ndarray]:
        length, text = super()._get_str(offset)
        if len(text) < length[0] or offset + len(text) > _MAX_HEADER_BYTES:
            raise ValueError(f"a string at byte {offset:,} has the length {length[0]:,}")
        return length, text

    def _build_tensor_info(self, offs: int, count: int) -> tuple[int, list[gguf.ReaderField]]:
        if count > _MAX_TENSORS:
            raise ValueError(f"it claims {count:,} tensors")
        return super()._build_tensor_info(offs, count)

    def _build_tensors(self, start_offs: int, fields: list[gguf.ReaderField]) -> None:
        for field in fields:
            if field.parts[4][0] == _EARLY_MXFP4 and "_exps." in field.name:
                raise UnsupportedError(
                    f"{field.name} has the type {_EARLY_MXFP4}, the layout of MXFP4 in Ollama's first files of "
                    "gpt-oss. Run `ollama pull` again for the current file"
                )
        super()._build_tensors(start_offs, fields)

    def _get_field_parts(self, orig_offs: int, raw_type: int) -> _Parts:
        if raw_type != GGUFValueType.ARRAY:
            return super()._get_field_parts(orig_offs, raw_type)

        data = self.data[orig_offs:_MAX_HEADER_BYTES].data
        kind, count = struct.unpack_from("<IQ", data)
        if count > _MAX_ITEMS:
            raise ValueError(f"an array at byte {orig_offs:,} has the length {count:,}")

        size, items = 12, self.arrays.setdefault(orig_offs, [])
        if kind == GGUFValueType.STRING:
            for _ in range(count):
                start, size = size + 8, size + 8 + struct.unpack_from("<Q", data, size)[0]
                items.append(str(data[start:size], "utf-8"))
        else:
            numbers = np.frombuffer(data, self.gguf_scalar_to_np[kind], count, size)
            items += numbers.tolist()
            size += numbers.nbytes
        return size, [], [], [GGUFValueType.ARRAY, GGUFValueType(kind)]

    def value_of(self, field: gguf.ReaderField) -> gguf.GGUFValue:
        if len(field.types) == 1:
            return gguf.GGUFValue(field.contents(), field.types[0])
        return gguf.GGUFValue(self.arrays[field.offset + sum(part.nbytes for part in field.parts)], *field.types)


class GgufFile:
    """The metadata of a file, and its tensors, which are mapped or read on demand from the file that was opened.

    After ``join``, it is the whole of a split model.
    """

    def __init__(self, path: Path):
        self.path = path
        self.opened = OpenFile(path)
        self.parts = [self.opened]
        try:
            reader = _Reader(self.opened.stream)
            fields = (field for key, field in reader.fields.items() if not key.startswith("GGUF."))
            self.metadata = {field.name: reader.value_of(field) for field in fields}
        except (ValueError, LookupError, OverflowError, struct.error) as error:
            raise self._damaged(str(error)) from error

        self.alignment = int(reader.alignment)
        # Their arrays would keep the file mapped, and its pages in memory, after the model is gone.
        self.tensors = {each.name: StoredTensor(self.opened, each) for each in reader.tensors}
        end = 0
        for name, tensor in sorted(self.tensors.items(), key=lambda item: item[1].offset):
            if tensor.offset < end or tensor.offset % self.alignment or not tensor.nbytes:
                raise self._damaged(f"the tensor {name} has {tensor.nbytes:,} bytes at byte {tensor.offset:,}")
            end = tensor.offset + tensor.nbytes

        #: The bytes before the first tensor.
        self.header_size = min((tensor.offset for tensor in self.tensors.values()), default=self.opened.size)

    def join(self, paths: Sequence[Path]) -> None:
        """Add the tensors of the other files of a split model, whose metadata the first file has."""
        count = max(self.get("split.count", int, 1), 1)  # a file that was joined again has 0
        if count != 1 + len(paths):
            raise UnsupportedError(
                f"it is split into {count} files, but its name implies {1 + len(paths)}. Give them names that end like "
                f"-00001-of-{count:05}.gguf, or join them with `llama-gguf-split --merge`"
            )

        for number, part in enumerate([self, *map(GgufFile, paths)]):
            found = part.get("split.no", int, 0)
            if found != number:
                raise UnsupportedError(f"{part.path} is part {found + 1}, expected part {number + 1} of {count}")
            if part is not self:
                self.parts.append(part.opened)
                self.tensors |= part.tensors
        self.metadata = {key: value for key, value in self.metadata.items() if not key.startswith("split.")}

    @property
    def size(self) -> int:
        return sum(part.size for part in self.parts)

    def check(self) -> None:
        """Raise ``FileChanged`` if a file was written to since it was opened."""
        for part in self.parts:
            part.check()

    def _damaged(self, cause: str) -> UnsupportedError:
        return UnsupportedError(
            f"its file {self.path.name} of {self.opened.size:,} bytes is truncated, damaged or not in GGUF "
            f"({cause:.200}). Download it again"
        )

    @property
    def architecture(self) -> str:
        return self.get("general.architecture", str)

    def get(self, key: str, kind: type[T], default: T | None = None) -> T:
        """Return a value of the metadata, which must exist unless it has a default."""
        value = self.metadata[key].value if key in self.metadata else default
        if value is None:
            raise UnsupportedError(f"its metadata has no {key}")
        if not isinstance(value, kind):
            raise UnsupportedError(f"its {key} is {value!r:.60}, expected a value of the type {kind.__name__}")
        return value

    def set(self, key: str, value: object) -> None:
        """Change the metadata in memory. A merged file gets it too."""
        self.metadata[key] = typed(value)

    def mapped(self) -> Mapped:
        self.check()
        return {part: torch.from_numpy(np.memmap(part.stream, mode="c")) for part in self.parts}


def typed(value: object) -> gguf.GGUFValue:
    """Return a value with the type that llama.cpp expects of it."""
    return gguf.GGUFValue(value, GGUFValueType.UINT32 if type(value) is int else GGUFValueType.get_type(value))


class StoredTensor:
    """Its methods return bytes in the shape [rows, bytes of a row]."""

    def __init__(self, file: OpenFile, tensor: gguf.ReaderTensor):
        self._file = file
        self.format = tensor.tensor_type.name
        self.shape = torch.Size(tensor.shape.tolist()[::-1])
        self.offset, self.nbytes = int(tensor.data_offset), int(tensor.n_bytes)

    @property
    def rows(self) -> int:
        """Those of all experts follow each other."""
        return self.shape[:-1].numel()

    def narrow(self, start: int, length: int) -> "StoredTensor":
        """Return some rows of a matrix, or some values of a vector that is not quantized."""
        part, stride = copy.copy(self), self.nbytes // self.shape[0]
        part.shape = torch.Size([length, *self.shape[1:]])
        part.offset, part.nbytes = self.offset + start * stride, length * stride
        return part

    def within(self, mapped: Mapped) -> Tensor:
        return mapped[self._file][self.offset : self.offset + self.nbytes].view(self.rows, -1)

    def read(self) -> Tensor:
        return self.read_rows(0, self.rows)

    def read_rows(self, start: int, count: int) -> Tensor:
        nbytes = self.nbytes // self.rows
        return torch.from_numpy(self._file.read(self.offset + start * nbytes, count * nbytes)).view(count, -1)
