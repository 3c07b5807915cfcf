"""Rounds lengths up to a few sizes on MPS, which compiles and keeps a graph and its buffers for each new shape."""

import torch

#: The types of devices on which lengths are rounded.
ROUNDING = frozenset({"mps"})
#: The fewest tokens between two sizes.
_MIN_STEP = 32


def rounded_length(length: int, device: torch.device, min_step: int = _MIN_STEP) -> int:
    """Round up to one of 4 sizes per doubling. Other devices keep the length."""
    if device.type not in ROUNDING:
        return length
    step = max((1 << (length - 1).bit_length()) // 8, min_step)
    return length + -length % step
