"""Collectives that sum the blocks that fired on each rank; see ``ops.sparse_pack``.

Up to ``FEW_RANKS`` ranks all-gather their messages, which at equal bytes loses less than selecting twice. More ranks send
each one its part of the tensor. It selects from the sum again, keeps the rest for the next sync (error feedback), and
all-gathers the result. Parts are interleaved by block, so that drift in a few layers can use the whole budget.
"""

import torch
from torch import Tensor

from .. import ops
from ..ops.messages import SPARSE_BLOCK
from . import wire
from .ranks import Collective, Ranks
from .records import HEADER_LENGTH, RECORD_BYTES


def parts_of(ranks: int) -> int:
    """Return the number of messages that a rank packs per sync."""
    return 1 if ranks <= wire.FEW_RANKS else ranks


def split(flat: Tensor, parts: int) -> tuple[Tensor, ...]:
    """Return interleaved views of a tensor whose length is a multiple of ``parts`` blocks."""
    return flat.view(-1, parts, SPARSE_BLOCK).unbind(1)


def sent_bytes(nbytes: int, ranks: int) -> int:
    """Return what each rank sends in one sync with messages of ``nbytes``."""
    return (ranks - 1) * (min(parts_of(ranks), 2) * nbytes + RECORD_BYTES)


class SparsePayload:
    """One sync of ``values[span]``. Records must store their weight right after the header.

    Args:
        nbytes: The length of each message.
        carried: What this rank kept of earlier sums of its part, divided by their weight. It must be staged for the
            ranks, and is updated in place.
    """

    def __init__(self, values: Tensor, span: slice, nbytes: int, ranks: int, carried: Tensor | None):
        self._span, self._nbytes, self._parts = span, nbytes, parts_of(ranks)
        self._carried = None if carried is None else carried[span.start // ranks : span.stop // ranks]
        self._own, statistics = zip(*(ops.sparse_pack(part, nbytes) for part in split(values[span], self._parts)))
        #: The mean square, the threshold and the number of blocks that fired, averaged over the parts.
        self.statistics = torch.stack(statistics).mean(0)
        self.two_phase = self._parts > 1
        self.exchanges: list[Collective] = []

    @property
    def bytes(self) -> int:
        """Bytes sent by this rank so far."""
        return sum(exchange.bytes for exchange in self.exchanges)

    def send(self, to: Ranks, record: Tensor) -> None:
        rows = torch.cat([piece for message in self._own for piece in (message, record.view(torch.uint8))])
        self._rows, exchange = to.all_to_all(rows) if self.two_phase else to.all_gather(rows)
        self._messages = self._rows[:, : self._nbytes]
        self.exchanges.append(exchange)

    def start_second_phase(self, to: Ranks) -> None:
        """Wait for the first collective and start the second, if pending. Call at the same point on all ranks."""
        if self._carried is None or len(self.exchanges) != 1:
            return
        to.wait(self.exchanges[0])
        weight = self._records().view(torch.float64)[:, HEADER_LENGTH].sum().float()
        total = self._carried * weight
        for message in self._messages:
            ops.sparse_add_(total, message)
        message, statistics = ops.sparse_pack(total, self._nbytes)
        ops.sparse_add_(total, message, -1.0)
        self._messages, exchange = to.all_gather(message)
        self.exchanges.append(exchange)
        self._carried.copy_(torch.where((weight > 0) & statistics[1].isfinite(), total / weight, self._carried))

    def receive(self, to: Ranks) -> Tensor:
        """Wait, and return the records of all ranks on the CPU, uint8 [ranks, RECORD_BYTES]."""
        self.start_second_phase(to)
        to.wait(self.exchanges[-1])
        return self._records().cpu()

    def add_sum(self, flat: Tensor, factor: float) -> None:
        """Add what was received, times ``factor``. The result is bitwise equal on all ranks."""
        parts = split(flat[self._span], self._parts)
        for rank, message in enumerate(self._messages.to(flat.device)):
            ops.sparse_add_(parts[rank % self._parts], message, factor)

    def add_own(self, flat: Tensor, factor: float) -> None:
        """Add what this rank sent, times ``factor``."""
        for part, message in zip(split(flat[self._span], self._parts), self._own):
            ops.sparse_add_(part, message, factor)

    def _records(self) -> Tensor:
        return self._rows[:, self._nbytes :].contiguous()
