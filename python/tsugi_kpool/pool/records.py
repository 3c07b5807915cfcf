"""The record of a FIRE: the trigger statistics from which all ranks plan the same windows."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..comm.records import HEADER_LENGTH, Header, read_records
from .buffers import AdapterBuffer, Decision, WindowStats


class AdapterStats(NamedTuple):
    """One adapter's trigger statistics, number of skipped gradients, and weight of the data sent."""

    m: float
    n: float
    n2: float
    q: float
    norm2: float
    left_out: float
    sent: float

    @property
    def buffer(self) -> tuple[float, ...]:
        """The five values of a buffer in src/pool/trigger.rs."""
        return self[: self._fields.index("left_out")]


class FireRecord(NamedTuple):
    """One rank's record of a FIRE."""

    header: Header
    part: AdapterStats
    fingerprint: float
    added: float  # increase in ||S||^2 from quantization and the previous residual
    lr: float  # the adapter's learning rate; NaN if unknown
    # This rank's step time, and the transfer time of a step without HOLD (BandwidthLimit). NaN if unknown or unlimited.
    step_s: float = math.nan
    link_s: float = math.nan


@dataclass(frozen=True)
class FireResult:
    """A completed FIRE: all ranks' records and the reduced tensor."""

    fires: list[FireRecord]
    body: Tensor  # [numel], the sum over ranks
    finite: bool  # whether all of body is finite
    waited_ms: float
    steps: int | None = None  # the mean number of steps that it carries, if ranks can differ in that

    @property
    def loss(self) -> float | None:
        """The mean loss over ranks, or None if no rank reported one."""
        return mean_loss([fire.header for fire in self.fires])

    @property
    def parts(self) -> list[AdapterStats]:
        return [fire.part for fire in self.fires]

    @property
    def total(self) -> float:
        """The total weight over ranks."""
        return math.fsum(part.sent for part in self.parts)


_LOSS = slice(Header._fields.index("loss"), Header._fields.index("loss_weight") + 1)


def pack_fire(
    header: Header, loss: Tensor, part: Tensor, fingerprint: Tensor, added: Tensor, lr: float, timing: Sequence[float]
) -> Tensor:
    """Pack a float64 record on ``part``'s device, with ``timing`` = (step_s, link_s).

    ``loss`` replaces the header's loss without a device sync.
    """
    row, known = torch.tensor([*header, lr, *timing], dtype=torch.float64).to(part.device).split([HEADER_LENGTH, 3])
    row[_LOSS] = loss
    return torch.cat((row, part, fingerprint.reshape(1), added.reshape(1), known))


def unpack_fires(codes: Tensor, body: Tensor) -> tuple[list[FireRecord], bool]:
    """Like :func:`read_records`, but return :class:`FireRecord` objects."""
    rows, finite = read_records(codes, body)
    start, end = HEADER_LENGTH, HEADER_LENGTH + len(AdapterStats._fields)
    return [FireRecord(Header(*row[:start]), AdapterStats(*row[start:end]), *row[end:]) for row in rows], finite


def mean_loss(headers: Sequence[Header]) -> float | None:
    weight = math.fsum(h.loss_weight for h in headers)
    return math.fsum(h.loss for h in headers) / weight if weight > 0 else None


def row_of(
    a: AdapterBuffer,
    step: int,
    active: Sequence[int],
    decision: Decision,
    *,
    held: int | None = None,
    agreed: WindowStats | None = None,
    sent: int = 0,
    waited_ms: float = 0.0,
) -> dict[str, Any]:
    """Build the log row for a decision about adapter ``a``, which sent ``sent`` bytes.

    ``held`` and ``agreed`` describe the window that a FIRE ended, and default to the adapter's current values.
    """
    agreed = agreed or a.agreed or WindowStats()
    return {
        "step": step,
        "active": list(active),
        "adapter": a.index,
        "decision": "FIRE" if decision.fires else "HOLD",
        "reason": decision.reason,
        "V": agreed.variance,
        "P": agreed.power,
        "signal": agreed.signal,
        "statistic": decision.statistic,
        "threshold": decision.threshold,
        "m": a.held if held is None else held,
        "planned": a.planned or None,
        "nonfinite": a.left_out,
        "bytes": sent,
        "waited_ms": waited_ms,
    }
