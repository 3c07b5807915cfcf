"""Write the header and the tensors of a GGUF file, without holding more than a piece of one tensor."""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import gguf
import numpy as np
import torch

#: The shape and the type of each tensor.
Layout = Mapping[str, tuple[torch.Size, gguf.GGMLQuantizationType]]


def bytes_of(shape: torch.Size, kind: gguf.GGMLQuantizationType) -> int:
    block, size = gguf.GGML_QUANT_SIZES[kind]
    return shape.numel() // block * size


@contextlib.contextmanager
def writing(path: Path, architecture: str) -> Iterator[gguf.GGUFWriter]:
    """The file has a temporary name until it is complete."""
    partial = path.with_name(f"{path.name}.partial")
    try:
        with contextlib.closing(gguf.GGUFWriter(partial, architecture)) as writer:
            yield writer
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def write_tensors(writer: gguf.GGUFWriter, layout: Layout, tensors: Iterable[Iterable[np.ndarray]]) -> None:
    """Write the metadata that has been added, and then the contiguous pieces of each tensor."""
    for name, (shape, kind) in layout.items():
        writer.add_tensor_info(name, shape, np.dtype("f"), bytes_of(shape, kind), kind)

    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()

    # The writer's own method needs a whole converted tensor, and loses the cause of a failed write.
    assert writer.fout is not None
    (file,) = writer.fout
    writer.write_padding(file, file.tell())
    for pieces in tensors:
        file.writelines(piece.data for piece in pieces)
        writer.write_padding(file, file.tell())
