"""Named fields of the float64 tensors that the gradient-buffer operators take and return."""

from typing import NamedTuple

from torch import Tensor

LENGTH = 8  # of either tensor


class BufferSums(NamedTuple):
    """Views of the running sums in ``sideband_accumulate_``'s ``stats``. Its other entries are reserved."""

    m: Tensor  # snapshots
    n: Tensor  # sum of weights
    n2: Tensor  # sum of squared weights
    q: Tensor  # sum of w ||g||^2
    nonfinite: Tensor  # skipped snapshots

    @classmethod
    def of(cls, stats: Tensor) -> "BufferSums":
        return cls(*stats[: len(cls._fields)])


class BufferStatistics(NamedTuple):
    """The result of ``sideband_stats``."""

    m: Tensor
    n: Tensor
    q: Tensor
    norm2: Tensor  # ||S||^2
    variance: Tensor  # V
    power: Tensor  # P
    numel: Tensor
    nonfinite: Tensor

    @classmethod
    def of(cls, seen: Tensor) -> "BufferStatistics":
        return cls(*seen)
