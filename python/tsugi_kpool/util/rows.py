"""Selects the rows of a tensor on a device by indexes that the host has planned."""

import numpy as np
import torch
from torch import Tensor

#: For a larger copy from pageable memory, CUDA's driver may wait until the GPU has worked off its queue.
MOST_PAGEABLE_BYTES = 64 * 1024


def upload(values: Tensor | np.ndarray, device: torch.device) -> Tensor:
    """Move values to a device. A copy from the host does not wait for a GPU's queue."""
    tensor = values if isinstance(values, Tensor) else torch.from_numpy(values)
    if device.type != "cuda":
        return tensor.to(device)

    if tensor.is_cpu and tensor.nbytes > MOST_PAGEABLE_BYTES:
        tensor = tensor.contiguous().pin_memory()
    return tensor.to(device, non_blocking=True)


def repeat_rows(rows: Tensor, index: Tensor) -> Tensor:
    """Return ``rows.index_select(0, index)``, for an index that has a row many times.

    On a GPU, torch would sum the gradients of that row in its own dtype, and round to 16 bits after each of them.
    """
    if rows.is_cpu or rows.itemsize > 2 or not rows.requires_grad:
        return rows.index_select(0, index)
    return rows.float().index_select(0, index).to(rows.dtype)
