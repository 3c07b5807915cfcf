"""The bytes of a FIRE: each rank's share of an adapter's sum, on its way to all ranks, and a record of what it is.

| wire | what is sent |
| --- | --- |
| :class:`Summed` | the share in float32 or bfloat16, added up by a reduce |
| :class:`Coded`, few ranks | the share in codes of 4 or 8 bits, to every rank, which adds them up |
| :class:`Coded`, more ranks | a part of the codes to each rank, which adds up its part; then the sums, in 8 bits, to every rank |
| :class:`Relayed` | the same, and the sums have as few bits as the shares: the same part of DDP's bytes for any number of ranks |

A wire packs a share into a :class:`Payload`, which is the FIRE on its way. Payloads of one wire have one length, whatever
fires. What codes cannot say of a share, :attr:`Payload.rest`, is kept for the adapter's next FIRE: nothing is lost.

A record is a row of float64: a header, a part about the adapter, and a fingerprint of it. By the records ranks see whether they
mean the same, and plan by the same numbers.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from .. import ops
from ..ops.messages import GROUP, message_bytes
from .buffers import Moment
from .comparison import who_has_what
from .departures import named
from .ranks import Exchange, Ranks, ring_bytes


class Header(NamedTuple):
    """Of a step. A drift of NaN means that none is known; ``scaled`` is 1 with a GradScaler's tensor, NaN without data."""

    epoch: float
    step: float
    active: float  # how many adapters
    digest: float  # of the router's choice
    scaled: float
    drift_ms: float
    loss: float  # times its weight
    loss_weight: float


class Part(NamedTuple):
    """Of one adapter: what the statistic needs, the gradients that were not finite, the weight of what is sent."""

    m: float
    n: float
    n2: float
    q: float
    norm2: float
    left_out: float
    sent: float

    @property
    def buffer(self) -> tuple[float, ...]:
        """The five numbers that src/trigger.rs calls a buffer."""
        return self[: self._fields.index("left_out")]


class FireRecord(NamedTuple):
    """One rank's record of a FIRE."""

    header: Header
    part: Part
    fingerprint: float
    added: float  # what the wire and what it left before make ||S||^2 larger by
    lr: float  # the adapter's learning rate; NaN: unknown
    # Seconds, see windows.Limit: of a step on this rank, and of what a step without HOLD sends on its link. NaN: unknown, no limit.
    step_s: float = math.nan
    link_s: float = math.nan


@dataclass(frozen=True)
class Arrival:
    """A FIRE that has arrived: all ranks' records, and the sum of their shares."""

    fires: list[FireRecord]
    body: Tensor  # [numel], the sum over ranks
    finite: bool  # all of it
    waited_ms: float

    @property
    def loss(self) -> float | None:
        """Of all ranks, for the router; None where there is none."""
        return mean_loss([fire.header for fire in self.fires])

    @property
    def parts(self) -> list[Part]:
        return [fire.part for fire in self.fires]

    @property
    def total(self) -> float:
        """The weight of the sum."""
        return math.fsum(part.sent for part in self.parts)


# ---- packing and unpacking -------------------------------------------------------------------------------------------

_HEADER, _PART = len(Header._fields), len(Part._fields)
_FIRE = _HEADER + _PART + len(FireRecord._fields) - 2
#: Of the record in a FIRE.
FIRE_BYTES = 8 * _FIRE
_LOSS = slice(Header._fields.index("loss"), Header._fields.index("loss_weight") + 1)


def header_at(moment: Moment, *more: Any) -> Header:
    """This rank's header; ``more`` is what else must be alike on all ranks."""
    return Header(
        epoch=float(moment.epoch),
        step=float(moment.step),
        active=float(len(moment.active)),
        digest=_digest(moment.step, moment.active, moment.router, *more),
        scaled=moment.scaled,
        drift_ms=moment.drift_ms,
        loss=0.0,
        loss_weight=0.0,
    )


def pack_part(**fields: Tensor) -> Tensor:
    """The fields of :class:`Part`, float64 scalars, in its order."""
    return torch.stack([fields[name] for name in Part._fields])


def pack_fire(
    header: Header,
    loss: Tensor,
    part: Tensor,
    *,
    fingerprint: Tensor,
    added: Tensor,
    lr: float,
    step_s: float,
    link_s: float,
) -> Tensor:
    """float64 [length of a FIRE's record] on the part's device; ``loss`` takes the place of the header's, and is not read."""
    row, known = torch.tensor([*header, lr, step_s, link_s], dtype=torch.float64).to(part.device).split([_HEADER, 3])
    row[_LOSS] = loss
    return torch.cat((row, part, fingerprint.reshape(1), added.reshape(1), known))


def all_finite(values: Tensor) -> Tensor:
    """A bool scalar, by the smallest and largest element: a NaN is both. A look at each element would take 15 times as long."""
    return torch.stack(torch.aminmax(values)).isfinite().all()


def read_records(codes: Tensor, body: Tensor) -> tuple[list[list[float]], bool]:
    """Each rank's record, and whether ``body`` is finite; read from the device in one go.

    Args:
        codes: the bytes of all ranks' records, uint8.
    """
    read = torch.cat((codes, all_finite(body).to(torch.uint8).reshape(1))).cpu()
    return read[:-1].clone().view(torch.float64).view(-1, _FIRE).tolist(), bool(read[-1])


def unpack_fires(codes: Tensor, body: Tensor) -> tuple[list[FireRecord], bool]:
    """:func:`read_records`, of a FIRE."""
    rows, finite = read_records(codes, body)
    fires = [FireRecord(Header(*row[:_HEADER]), Part(*row[_HEADER:][:_PART]), *row[_HEADER + _PART :]) for row in rows]
    return fires, finite


# ---- what must be the same -------------------------------------------------------------------------------------------


def _digest(*what: Any) -> float:
    """48 bits, which a float64 holds exactly."""
    return float(int.from_bytes(hashlib.blake2b(repr(what).encode(), digest_size=6).digest(), "little"))


def largest(values: Iterable[float]) -> float | None:
    return max((v for v in values if not math.isnan(v)), default=None)


def mean_loss(headers: Sequence[Header]) -> float | None:
    weight = math.fsum(h.loss_weight for h in headers)
    return math.fsum(h.loss for h in headers) / weight if weight > 0 else None


_MUST_AGREE = {
    "epoch": "were restarted from different states",
    "step": "are at different steps",
    "active": "have different numbers of active adapters",
    "digest": "chose different adapters",
    "scaled": "do not all give found_inf as a tensor (1: with one; give the GradScaler's on every rank that has data)",
}


def check_headers(headers: Sequence[Header], names: Sequence[int]) -> str | None:
    """The difference between ranks, in a sentence; every rank has the same headers and so says the same."""
    for name, wrong in _MUST_AGREE.items():
        values = [getattr(h, name) for h in headers]
        known = [v for v in values if not math.isnan(v)]
        if any(v != known[0] for v in known):
            each = who_has_what(["no data" if math.isnan(v) else f"{v:.0f}" for v in values], names)
            return f"the ranks {wrong}: {name}: {each}"
    return None


def check_fires(fires: Sequence[FireRecord], names: Sequence[int], adapter: int, step: int) -> str | None:
    """The fault of a FIRE, in a sentence, where ranks did not mean the same or had different parameters before it."""
    wrong = check_headers([fire.header for fire in fires], names)
    return wrong or check_fingerprints([fire.fingerprint for fire in fires], names, adapter, step)


def check_fingerprints(values: Sequence[float], names: Sequence[int], adapter: int, step: int) -> str | None:
    """The ranks that had other parameters before a FIRE, in a sentence."""
    (most, count), *others = Counter(values).most_common()
    if not others:
        return None
    if 2 * count > len(values):
        odd = [name for name, value in zip(names, values) if value != most]
        who = f"{named(odd)} {'has' if len(odd) == 1 else 'have'} other parameters than the other {count}"
    else:  # nobody can say who is right
        each = who_has_what([f"{int(v):012x}" for v in values], names)
        who = f"{each} as fingerprints of its parameters"
    return (
        f"adapter {adapter} is not the same on all ranks, as its FIRE of step {step} shows: {who}. Something else than the "
        "pool's steps changed it there: an edit by hand, an optimizer that is stepped otherwise (another learning rate), "
        "code that differs, or hardware that fails. Nothing of this FIRE was applied"
    )


# ---- how a FIRE travels ----------------------------------------------------------------------------------------------


#: Up to so many ranks every rank gets all codes, in one exchange. With more, two exchanges send less.
FEW_RANKS = 4

_BITS = {"int4": 4, "int8": 8}
_BITS_OF_SUMS = 8  # of the second exchange


@dataclass
class Payload:
    """A FIRE on its way.

    ``rest`` is what this rank's share was more than what arrives of it, float32 [numel], or None where that is nothing.
    """

    wire: Any  # that has packed it
    numel: int
    memory: Tensor
    rest: Any = None
    carried: Any = None  # see Relayed
    rows: Any = None  # of codes: what has come of each rank, [ranks, bytes]
    exchanges: list[Exchange] = field(default_factory=list)

    in_parts = False  # whether a second exchange follows on the first

    @property
    def bytes(self) -> int:
        """Sent from this rank so far."""
        return sum(exchange.bytes for exchange in self.exchanges)

    def enclose(self, record: Tensor) -> None:
        """Add this rank's record, float64, before it is sent."""
        raise NotImplementedError

    def send(self, to: Ranks) -> None:
        raise NotImplementedError

    def go_on(self, to: Ranks) -> None:
        """Wait for the first exchange and begin the second, unless that is done or there is none. All ranks call it at the same moment."""

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        """Wait for it: the bytes of all ranks' records, uint8, and the sum of their shares, float32 [numel].

        The sum is the caller's own. After an interruption this can be called again, and gives the same.
        """
        raise NotImplementedError


class Wire:
    """One way to send. What is there to know of a pool is the length of its longest adapter."""

    exact = True  # whether nothing is kept back of a share; what bfloat16 rounds off is gone

    def __init__(self, longest: int, ranks: int, rank: int):
        self.longest, self.ranks, self.rank = longest, ranks, rank

    @property
    def bytes(self) -> int:
        """Sent from each rank in a FIRE."""
        raise NotImplementedError

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        """
        Args:
            share: float32 [numel].
            before: what was left of earlier ones, which is sent too.
        """
        raise NotImplementedError


def wire_of(dtype: str, longest: int, ranks: int, rank: int) -> Wire:
    """The wire of a ``wire_dtype``. One rank sends nothing, and what arrives is what it has."""
    if ranks == 1:
        dtype = "float32"
    if dtype in _BITS:
        return Coded(longest, ranks, rank, _BITS[dtype])
    return Summed(longest, ranks, rank, getattr(torch, dtype))


def wire_of_changes(dtype: str, numel: int, ranks: int, rank: int, carried: Tensor | None = None) -> Wire:
    """The wire of parameters' changes. ``carried`` is that of the last payload of the same parameters."""
    if ranks > 2 and dtype in _BITS:
        return Relayed(numel, ranks, rank, _BITS[dtype], carried)
    return wire_of(dtype, numel, ranks, rank)


# ---- sums ------------------------------------------------------------------------------------------------------------


class Summed(Wire):
    """Room for the longest adapter's sum, then a slot a rank with its record, zeros in all others' slots.

    Each byte of a record is one number of the dtype, which a reduce carries exactly.
    """

    def __init__(self, longest: int, ranks: int, rank: int, dtype: torch.dtype):
        super().__init__(longest, ranks, rank)
        self._dtype = dtype
        self._length = longest + ranks * FIRE_BYTES

    @property
    def bytes(self) -> int:
        return ring_bytes(self._length * self._dtype.itemsize, self.ranks)

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        memory = torch.zeros(self._length, dtype=self._dtype, device=share.device)
        memory[: share.numel()] = share if before is None else share + before
        return _Sum(self, share.numel(), memory)


class _Sum(Payload):
    def enclose(self, record: Tensor) -> None:
        start = self.wire.longest + self.wire.rank * FIRE_BYTES
        self.memory[start : start + FIRE_BYTES] = record.view(torch.uint8).to(self.memory.dtype)

    def send(self, to: Ranks) -> None:
        self.exchanges.append(to.reduce(self.memory))

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        for exchange in self.exchanges:  # one rank may have been interrupted before there was any
            to.wait(exchange)
        records = self.memory[self.wire.longest :].round().to(torch.uint8)
        return records, self.memory[: self.numel].to(torch.float32, copy=True)


# ---- codes -----------------------------------------------------------------------------------------------------------


class Coded(Wire):
    """Whole numbers of a few bits and a scale for each 64 of them, see ``ops.wire_pack``."""

    exact = False

    def __init__(self, longest: int, ranks: int, rank: int, bits: int):
        super().__init__(longest, ranks, rank)
        self.bits = bits
        groups = -(-longest // GROUP)
        #: Elements that one rank adds up, where each has a part.
        self.part = -(-groups // ranks) * GROUP

    @property
    def bytes(self) -> int:
        if self.ranks <= FEW_RANKS:
            codes = message_bytes(self.longest, self.bits)
        else:
            codes = message_bytes(self.part, self.bits) + message_bytes(self.part, _BITS_OF_SUMS)
        return (self.ranks - 1) * (codes + FIRE_BYTES)

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        codes, rest = ops.wire_pack(share, torch.zeros_like(share) if before is None else before, self.bits)
        if self.ranks <= FEW_RANKS:
            memory = codes.new_zeros(message_bytes(self.longest, self.bits) + FIRE_BYTES)
            memory[: codes.numel()] = codes
            return _ToAll(self, share.numel(), memory, rest)
        memory = codes.new_zeros(self.ranks * message_bytes(self.part, self.bits))
        memory[: codes.numel()] = codes
        return _InParts(self, share.numel(), memory, rest)


class _ToAll(Payload):
    """A message and a record, which every rank gets of every rank."""

    def enclose(self, record: Tensor) -> None:
        self.memory[-FIRE_BYTES:] = record.view(torch.uint8)

    def send(self, to: Ranks) -> None:
        self.rows, exchange = to.collect(self.memory)
        self.exchanges.append(exchange)

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        to.wait(self.exchanges[-1])
        return _records(self.rows), ops.wire_unpack(self.rows, self.numel, self.wire.bits)


class _InParts(Payload):
    """A message of as many parts as there are ranks. Each rank adds up one, and sends what comes out to all."""

    in_parts = True

    def enclose(self, record: Tensor) -> None:
        self.record = record.view(torch.uint8)

    def send(self, to: Ranks) -> None:
        self.rows, exchange = to.swap(self.memory)
        self.exchanges.append(exchange)

    def go_on(self, to: Ranks) -> None:
        if len(self.exchanges) != 1:
            return
        to.wait(self.exchanges[0])
        part = self.wire.part
        total = ops.wire_unpack(self.rows, part, self.wire.bits)
        codes, left = ops.wire_pack(total, torch.zeros_like(total), _BITS_OF_SUMS)
        # Rounded again: what that leaves of the sum stays with the rank that added it up.
        own = self.rest[self.wire.rank * part :][:part]
        own += left[: own.numel()]
        self.rows, exchange = to.collect(torch.cat((codes, self.record)))
        self.exchanges.append(exchange)

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        self.go_on(to)
        to.wait(self.exchanges[-1])
        parts = [ops.wire_unpack(row, self.wire.part, _BITS_OF_SUMS) for row in self.rows.split(1)]
        return _records(self.rows), torch.cat(parts)[: self.numel]


class Relayed(Coded):
    """Each rank adds up a part of all codes, and passes the sum on in as few bits. A record has its share's weight behind the header.

    Args:
        carried: what those bits could not say of the last sum, over its weight: float32 [part]. It goes with this one. Kept in this
            rank's own parameters, it would move them as many times further as there are ranks.
    """

    def __init__(self, longest: int, ranks: int, rank: int, bits: int, carried: Tensor | None):
        super().__init__(longest, ranks, rank, bits)
        self.carried = carried

    @property
    def bytes(self) -> int:
        return (self.ranks - 1) * (2 * message_bytes(self.part, self.bits) + FIRE_BYTES)

    def pack(self, share: Tensor, before: Tensor | None) -> Payload:
        codes, rest = ops.wire_pack(share, torch.zeros_like(share) if before is None else before, self.bits)
        length = message_bytes(self.part, self.bits)
        rows = pad(codes, (0, self.ranks * length - codes.numel())).view(self.ranks, length)
        carried = share.new_zeros(self.part) if self.carried is None else self.carried
        return _Relay(self, share.numel(), pad(rows, (0, FIRE_BYTES)), rest, carried)


class _Relay(Payload):
    """A row for each rank: its part of the codes, and the record."""

    in_parts = True

    def enclose(self, record: Tensor) -> None:
        self.memory[:, -FIRE_BYTES:] = record.view(torch.uint8)

    def send(self, to: Ranks) -> None:
        self.rows, exchange = to.swap(self.memory.flatten())
        self.exchanges.append(exchange)

    def go_on(self, to: Ranks) -> None:
        if len(self.exchanges) != 1:
            return
        to.wait(self.exchanges[0])
        weight = _records(self.rows).view(torch.float64)[_HEADER::_FIRE].sum().float()
        total = ops.wire_unpack(self.rows, self.wire.part, self.wire.bits)
        codes, left = ops.wire_pack(total, self.carried * weight, self.wire.bits)
        self.sums, exchange = to.collect(codes)
        self.exchanges.append(exchange)
        self.carried = torch.where(weight > 0, left / weight, self.carried)

    def receive(self, to: Ranks) -> tuple[Tensor, Tensor]:
        self.go_on(to)
        to.wait(self.exchanges[-1])
        return _records(self.rows), ops.wire_unpack(self.sums.view(1, -1), self.numel, self.wire.bits)


def _records(rows: Tensor) -> Tensor:
    return rows[:, -FIRE_BYTES:].flatten()
