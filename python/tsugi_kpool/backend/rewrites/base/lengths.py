"""Rounds lengths up to a few sizes on MPS, which compiles and keeps a graph and its buffers for each new shape."""

import torch

#: The types of devices on which lengths are rounded.
ROUNDING = frozenset({"mps"})
#: The fewest tokens between two sizes.
MIN_STEP = 32


def round_up(number: int, per_doubling: int, min_step: int = 1) -> int:
    """Round up to one of so many sizes between two powers of two."""
    step = max((1 << (number - 1).bit_length()) // (2 * per_doubling), min_step)
    return number + -number % step


def rounded_length(length: int, device: torch.device, min_step: int = MIN_STEP) -> int:
    """Round up to one of 4 sizes per doubling. Other devices keep the length."""
    return round_up(length, 4, min_step) if device.type in ROUNDING else length
