"""The tensors of a layer's experts as one parameter of transformers. Their matrices stay in the mapped file."""

from collections.abc import Sequence

import torch
from torch import Tensor

from ....backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from ....backend.frozen.gguf_weight import GgufWeight
from ..families.decoder import Decoder
from .file import Mapped, StoredTensor
from .values import FLOATS, values_of


def expert_matrices(parts: Sequence[StoredTensor], decoder: Decoder, mapped: Mapped, dtype: torch.dtype) -> Tensor:
    is_interleaved = decoder.interleaves_experts and len(parts) > 1
    layout = ExpertLayout(parts[0].shape[0], is_interleaved, decoder.transposes_experts)
    return ExpertWeight([_matrix(part, mapped, dtype) for part in parts], layout)


def expert_biases(parts: Sequence[StoredTensor], decoder: Decoder, dtype: torch.dtype) -> Tensor:
    biases = [values_of(part, part.read()).to(dtype) for part in parts]
    return torch.stack(biases, 2 if decoder.interleaves_experts else 1).flatten(1)


def expert_bytes(part: StoredTensor, dtype: torch.dtype) -> int:
    """Return the memory of a loaded tensor."""
    return part.shape.numel() * dtype.itemsize if part.format in FLOATS else part.nbytes


def _matrix(part: StoredTensor, mapped: Mapped, dtype: torch.dtype) -> Tensor:
    """Floats of another dtype are read from the file, so that their mapped pages take no memory."""
    if part.format not in FLOATS:
        return GgufWeight(part.within(mapped), part.format, part.shape[-1], dtype)
    if FLOATS[part.format] is dtype:
        return part.within(mapped).view(dtype)
    return values_of(part, part.read()).to(dtype)
