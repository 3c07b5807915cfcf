"""NumPy views of tensors, for native functions that take arrays."""

import ctypes

import numpy as np
import torch
from torch import Tensor


def array_of(tensor: Tensor) -> np.ndarray:
    """Return a flat view of a contiguous CPU tensor that keeps the tensor alive.

    ``Tensor.numpy`` would make the storage permanently non-resizable, which breaks FSDP. Unaligned data, as in a
    memory-mapped checkpoint, is copied because the native functions reject it.
    """
    dtype = torch.empty(0, dtype=tensor.dtype).numpy().dtype
    size = tensor.numel() * tensor.element_size()
    if size == 0:
        return np.empty(0, dtype)
    memory = (ctypes.c_char * size).from_address(tensor.data_ptr())
    memory._tensor = tensor  # type: ignore[attr-defined]
    array = np.frombuffer(memoryview(memory), dtype)
    return array if array.flags.aligned else array.copy()
