"""Divides a stream, which has no numbered rows, without communication.

All workers scan the same order, and each takes only the positions that it owns. Ownership is proportional to throughput, so
all scans advance at the same rate, and together they cover nearly all of the data.
"""

import math
from collections.abc import Collection

import torch

from ..runlog.ledger import Ledger

_SLOTS = 4096
_STRIDE = 2531  # odd, and near _SLOTS divided by the golden ratio, which spreads any range of slots evenly


class DataShare:
    """The positions that the workers with the indices ``owners`` take; all of them until the first :meth:`follow`."""

    def __init__(self, owners: Collection[int]):
        self._owners = owners
        self._owned = torch.ones(_SLOTS, dtype=torch.bool).share_memory_()  # with the processes of a DataLoader

    def __contains__(self, position: int) -> bool:
        return bool(self._owned[position * _STRIDE % _SLOTS])

    def follow(self, ledger: Ledger) -> None:
        """Divide the positions among the workers that start or train. An unknown throughput counts as the mean."""
        recent = (w for w in ledger.present().values() if ledger.run_time - (w.stepped_at or math.inf) <= w.timeout_s)
        rates = {w.worker_index or 0: w.throughput for w in recent}
        known = [rate for rate in rates.values() if rate > 0] or [1.0]
        shares = {i: rates.get(i) or sum(known) / len(known) for i in sorted({*rates, *self._owners})}
        owned, start, scale = torch.zeros_like(self._owned), 0.0, _SLOTS / sum(shares.values())
        for index, share in shares.items():
            first, start = min(round(start), _SLOTS - 1), start + share * scale
            if index in self._owners:
                owned[first : max(round(start), first + 1)] = True
        self._owned.copy_(owned)
