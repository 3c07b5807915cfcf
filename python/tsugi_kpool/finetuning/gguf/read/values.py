"""The values of a stored tensor's rows."""

import torch
from torch import Tensor

from ....ops.gguf_blocks import decode
from .file import StoredTensor

FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


def values_of(stored: StoredTensor, rows: Tensor) -> Tensor:
    return rows.view(FLOATS[stored.format]) if stored.format in FLOATS else decode(rows, stored.format)
