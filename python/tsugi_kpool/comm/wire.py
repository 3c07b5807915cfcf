"""Communication formats that sum a tensor over ranks and all-gather a metadata record with it.

- :class:`AllReduceWire`: all-reduce in float32 or bfloat16.
- :class:`QuantizedWire`: 4- or 8-bit all-gather; above ``FEW_RANKS``, a reduce-scatter followed by an 8-bit all-gather.
- :class:`ReduceScatterWire`: reduce-scatter and all-gather at the same bit width, for a constant fraction of DDP's traffic.

A wire packs this rank's tensor into a fixed-length :class:`Payload`. The quantization residual, :attr:`Payload.residual`,
is added to the next sync (error feedback).

See ``records.py`` for the record.
"""

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from .. import ops
from ..ops.messages import GROUP, message_bytes
from .ranks import Collective, Ranks, ring_bytes
from .records import HEADER_LENGTH, RECORD_BYTES, RECORD_LENGTH

#: Largest world size for a single all-gather. Above it, reduce-scatter plus all-gather sends less.
FEW_RANKS = 4

_BITS = {"int4": 4, "int8": 8}
_BITS_OF_SUMS = 8  # for the all-gather after a reduce-scatter


@dataclass
class Payload:
    """A packed tensor. ``residual`` is this rank's quantization residual, float32 [numel], or None if there is none.

    It is sent in a single all-gather of the quantized tensor and the record. Subclasses use other collectives.
    """

    wire: Any  # the Wire that packed it
    numel: int
    memory: Tensor
    residual: Any = None
    carried: Any = None  # see ReduceScatterWire
    rows: Any = None  # quantized data received from each rank, [ranks, bytes]
    exchanges: list[Collective] = field(default_factory=list)

    two_phase = False  # whether it needs a second collective

    @property
    def bytes(self) -> int:
        """Bytes sent by this rank so far."""
        return sum(exchange.bytes for exchange in self.exchanges)

    def attach_record(self, record: Tensor) -> None:
        """Attach this rank's float64 record before sending. By default it ends each row of ``memory``."""
        self.memory[..., -RECORD_BYTES:] = record.view(torch.uint8)

    def send(self, to: Ranks) -> None:
        self.rows, exchange = to.all_to_all(self.memory.flatten()) if self.two_phase else to.all_gather(self.memory)
        self.exchanges.append(exchange)

    def start_second_phase(self, to: Ranks) -> None:
        """Wait for the first collective and start the second, if pending. Call at the same point on all ranks."""

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        """Wait, then return all ranks' records (uint8) and the reduced tensor (float32 [numel]).

        The caller owns the reduced tensor. Safe to call again after an interruption.
        """
        to.wait(self.exchanges[-1])
        rows = self.rows.to(self.memory.device)
        return _records(rows), ops.wire_unpack(rows, self.numel, self.wire.bits)


class Wire:
    """A communication format for tensors of up to ``longest`` elements."""

    exact = True  # no residual is kept; bfloat16 rounding error is dropped
    bytes: int  # sent by each rank per sync

    def __init__(self, longest: int, ranks: int, rank: int):
        self.longest, self.ranks, self.rank = longest, ranks, rank

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        """Pack ``share``, float32 [numel], plus the previous residual ``before``."""
        raise NotImplementedError


def make_wire(dtype: str, longest: int, ranks: int, rank: int) -> Wire:
    """Return the wire for a ``wire_dtype``. A single rank sends nothing, so it always uses float32."""
    if ranks == 1:
        dtype = "float32"
    if dtype in _BITS:
        return QuantizedWire(longest, ranks, rank, _BITS[dtype])
    return AllReduceWire(longest, ranks, rank, getattr(torch, dtype))


def make_delta_wire(dtype: str, numel: int, ranks: int, rank: int, carried: Tensor | None = None) -> Wire:
    """Return the wire for weight deltas. ``carried`` comes from the previous payload for the same parameters."""
    if ranks > 2 and dtype in _BITS:
        return ReduceScatterWire(numel, ranks, rank, _BITS[dtype], carried)
    return make_wire(dtype, numel, ranks, rank)


class AllReduceWire(Wire):
    """All-reduce of the padded tensor followed by one record slot per rank, which the other ranks fill with zeros.

    Each byte of a record is stored as one element, so that the reduction preserves it exactly.
    """

    def __init__(self, longest: int, ranks: int, rank: int, dtype: torch.dtype):
        super().__init__(longest, ranks, rank)
        self._dtype = dtype
        self._length = longest + ranks * RECORD_BYTES
        self.bytes = ring_bytes(self._length * dtype.itemsize, ranks)

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        memory = torch.zeros(self._length, dtype=self._dtype, device=share.device)
        memory[: share.numel()] = share if before is None else share + before
        return _AllReduce(self, share.numel(), memory)


class _AllReduce(Payload):
    def attach_record(self, record: Tensor) -> None:
        start = self.wire.longest + self.wire.rank * RECORD_BYTES
        self.memory[start : start + RECORD_BYTES] = record.view(torch.uint8).to(self.memory.dtype)

    def send(self, to: Ranks) -> None:
        self.sums = to.staged(self.memory)
        self.exchanges.append(to.all_reduce(self.sums))

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        for exchange in self.exchanges:  # empty if a single rank was interrupted before sending
            to.wait(exchange)
        sums = self.sums.to(self.memory.device) if self.exchanges else self.memory
        records = sums[self.wire.longest :].round().to(torch.uint8)
        return records, sums[: self.numel].to(torch.float32, copy=True)


class QuantizedWire(Wire):
    """Low-bit integers with one scale per 64 elements; see ``ops.wire_pack``."""

    exact = False

    def __init__(self, longest: int, ranks: int, rank: int, bits: int):
        super().__init__(longest, ranks, rank)
        self.bits = bits
        groups = -(-longest // GROUP)
        #: Elements per rank in a reduce-scatter.
        self.part = -(-groups // ranks) * GROUP
        if ranks <= FEW_RANKS:
            codes = message_bytes(longest, bits)
        else:
            codes = message_bytes(self.part, bits) + message_bytes(self.part, _BITS_OF_SUMS)
        self.bytes = (ranks - 1) * (codes + RECORD_BYTES)

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        codes, residual = ops.wire_pack(share, torch.zeros_like(share) if before is None else before, self.bits)
        if self.ranks <= FEW_RANKS:
            memory = pad(codes, (0, message_bytes(self.longest, self.bits) + RECORD_BYTES - codes.numel()))
            return Payload(self, share.numel(), memory, residual)
        memory = pad(codes, (0, self.ranks * message_bytes(self.part, self.bits) - codes.numel()))
        return _ReduceScatter(self, share.numel(), memory, residual)


class _ReduceScatter(Payload):
    """A reduce-scatter (all-to-all and local sum), followed by an all-gather of the requantized sums."""

    two_phase = True

    def attach_record(self, record: Tensor) -> None:
        self.record = record.view(torch.uint8)

    def start_second_phase(self, to: Ranks) -> None:
        if len(self.exchanges) != 1:
            return
        to.wait(self.exchanges[0])
        part = self.wire.part
        total = ops.wire_unpack(self.rows.to(self.memory.device), part, self.wire.bits)
        codes, left = ops.wire_pack(total, torch.zeros_like(total), _BITS_OF_SUMS)
        # The rank that reduced a chunk keeps its requantization error.
        own = self.residual[self.wire.rank * part :][:part]
        own += left[: own.numel()]
        self.rows, exchange = to.all_gather(torch.cat((codes, self.record)))
        self.exchanges.append(exchange)

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        self.start_second_phase(to)
        to.wait(self.exchanges[-1])
        rows = self.rows.to(self.memory.device)
        parts = [ops.wire_unpack(row, self.wire.part, _BITS_OF_SUMS) for row in rows.split(1)]
        return _records(rows), torch.cat(parts)[: self.numel]


class ReduceScatterWire(QuantizedWire):
    """Reduce-scatter and all-gather at the same bit width. Records must store their weight right after the header.

    Args:
        carried: Requantization error of the previous sum divided by its weight, float32 [part], to add to this sum.
            Storing it in this rank's parameters instead would displace them ``ranks`` times as far.
    """

    def __init__(self, longest: int, ranks: int, rank: int, bits: int, carried: Tensor | None):
        super().__init__(longest, ranks, rank, bits)
        self.carried = carried
        self.bytes = (ranks - 1) * (2 * message_bytes(self.part, bits) + RECORD_BYTES)

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        codes, residual = ops.wire_pack(share, torch.zeros_like(share) if before is None else before, self.bits)
        length = message_bytes(self.part, self.bits)
        rows = pad(codes, (0, self.ranks * length - codes.numel())).view(self.ranks, length)
        return _Relay(self, share.numel(), pad(rows, (0, RECORD_BYTES)), residual, self.carried)


class _Relay(Payload):
    """One row per destination rank: its chunk of the quantized tensor, and the record."""

    two_phase = True

    def start_second_phase(self, to: Ranks) -> None:
        if len(self.exchanges) != 1:
            return
        to.wait(self.exchanges[0])
        weight = _records(self.rows).view(torch.float64)[HEADER_LENGTH::RECORD_LENGTH].sum().float()
        total = ops.wire_unpack(self.rows, self.wire.part, self.wire.bits)
        carried = torch.zeros_like(total) if self.carried is None else self.carried
        codes, left = ops.wire_pack(total, carried * weight, self.wire.bits)
        self.sums, exchange = to.all_gather(codes)
        self.exchanges.append(exchange)
        self.carried = torch.where(weight > 0, left / weight, carried)

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        self.start_second_phase(to)
        to.wait(self.exchanges[-1])
        sums = self.sums.to(self.memory.device)
        return _records(self.rows).to(sums.device), ops.wire_unpack(sums.view(1, -1), self.numel, self.wire.bits)


def _records(rows: Tensor) -> Tensor:
    return rows[:, -RECORD_BYTES:].flatten()
