"""The report that a rank sends with each delta. All decisions that ranks must share are derived from these."""

import enum
import math
import struct
from typing import NamedTuple

import torch
from torch import Tensor

from ..comm.fingerprint import as_record_field, fingerprint
from ..comm.records import HEADER_LENGTH, RECORD_BYTES, Header


class Status(enum.IntEnum):
    """What a rank is doing. Unless it trains, it answers syncs until all ranks have at least its own status."""

    TRAINING = 0
    FINISHING = 1
    FLUSHING = 2
    CLOSING = 3


class Report(NamedTuple):
    weight: float  # of the steps in the delta; 0 if there are none, or if it is not finite
    fingerprint: float  # of the global weights
    nonfinite: float  # 1 if the local weights are not finite, and were not sent
    step: int  # the next step of this rank
    steps: int  # in the delta
    unsent: int  # the most steps that any fragment still holds
    link: float  # bytes per step that the previous sync achieved; NaN if unknown
    allowed: float  # bytes per step that max_mbit_s allows; NaN without a limit or a known step time
    step_s: float  # NaN if unknown
    surplus: int  # steps whose budget this rank has not spent
    status: int
    usual_s: float = math.nan  # the time of a step that does not stall; NaN if unknown


_HEADER = struct.Struct(f"<{HEADER_LENGTH}d")
_REPORT = struct.Struct("<ddfiiifffBBe")
#: The rest of a record is free for the variance trigger.
REPORT_END = _HEADER.size + _REPORT.size


def pack_record(header: Header, report: Report, finite: Tensor, global_params: Tensor) -> Tensor:
    """Return the record as float64. The fields that are computed on the device are filled in without a device sync."""
    packed = (_HEADER.pack(*header) + _REPORT.pack(*report)).ljust(RECORD_BYTES, b"\0")
    record = torch.frombuffer(bytearray(packed), dtype=torch.float64).to(finite.device)

    record[HEADER_LENGTH].mul_(finite)
    record[HEADER_LENGTH + 1].copy_(as_record_field(fingerprint(global_params)))
    record.view(torch.float32)[2 * (HEADER_LENGTH + 2)].copy_(~finite)
    return record


def unpack_records(records: Tensor) -> tuple[list[Header], list[Report]]:
    """Return the headers and the reports of all ranks, from their records as uint8 on the CPU."""
    packed = records.numpy().tobytes()
    starts = range(0, len(packed), RECORD_BYTES)
    headers = [Header(*_HEADER.unpack_from(packed, start)) for start in starts]
    reports = [Report(*_REPORT.unpack_from(packed, start + _HEADER.size)) for start in starts]
    return headers, reports


class SharedLoss:
    """The training losses that the ranks send with their reports, so that logging their mean needs no collective."""

    def __init__(self) -> None:
        # Both have the weighted sum of losses, and the sum of the weights.
        self._unsent = [0.0, 0.0]
        self._unlogged = [0.0, 0.0]

    def add(self, loss: float, weight: float = 1.0) -> None:
        """Note the loss of one of this rank's steps."""
        if math.isfinite(loss):
            for sums in (self._unsent, self._unlogged):
                sums[0] += loss * weight
                sums[1] += weight

    def take_mean(self) -> float | None:
        """Return the mean of this rank's losses and of those that have arrived, since the last call."""
        (total, weight), self._unlogged = self._unlogged, [0.0, 0.0]
        return total / weight if weight else None

    def write(self, header: Header) -> Header:
        (total, weight), self._unsent = self._unsent, [0.0, 0.0]
        return header._replace(loss=total, loss_weight=weight)

    def read(self, others: list[Header]) -> None:
        self._unlogged[0] += sum(header.loss for header in others)
        self._unlogged[1] += sum(header.loss_weight for header in others)
