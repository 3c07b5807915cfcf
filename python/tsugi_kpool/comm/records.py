"""The float64 record that every rank sends with its data, and the checks that ranks run on all records."""

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..util.tensors import all_finite
from .consistency import describe_values
from .errors import format_ranks
from .ranks import Ranks


@dataclass(frozen=True)
class StepInfo:
    """Step metadata for records. Collected before any state changes, because user callbacks may raise."""

    epoch: int  # number of times the run was resumed
    step: int
    active: tuple[int, ...]
    router: int  # digest of the routing decision
    drift_ms: float  # NaN if unknown
    scaled: float  # 1.0 if this rank passed a found_inf tensor, 0.0 if not, NaN if it had no data


class Header(NamedTuple):
    """Step metadata; see :class:`StepInfo` for ``scaled`` and ``drift_ms``."""

    epoch: float
    step: float
    active: float  # number of active adapters
    digest: float  # of the routing decision
    scaled: float
    drift_ms: float
    loss: float  # multiplied by loss_weight
    loss_weight: float


HEADER_LENGTH = len(Header._fields)
#: Elements of a record: the header, and what each mode adds to it.
RECORD_LENGTH = 20
RECORD_BYTES = 8 * RECORD_LENGTH


def header_at(moment: StepInfo, *more: Any) -> Header:
    """Build this rank's header. Values in ``more`` are added to the digest, so they must match on all ranks."""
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


def _digest(*what: Any) -> float:
    """Return a 48-bit hash, which float64 represents exactly."""
    return float(int.from_bytes(hashlib.blake2b(repr(what).encode(), digest_size=6).digest(), "little"))


def read_records(codes: Tensor, body: Tensor) -> tuple[list[list[float]], bool]:
    """Decode all ranks' records from uint8 ``codes`` and check that ``body`` is finite, in one device sync."""
    read = torch.cat((codes, all_finite(body).to(torch.uint8).reshape(1))).cpu()
    return read[:-1].clone().view(torch.float64).view(-1, RECORD_LENGTH).tolist(), bool(read[-1])


def largest(values: Iterable[float]) -> float | None:
    return max((v for v in values if not math.isnan(v)), default=None)


_MUST_AGREE = {
    "epoch": "resumed from different checkpoints",
    "step": "are at different steps",
    "active": "have different numbers of active adapters",
    "digest": "chose different adapters",
    "scaled": "do not all pass found_inf as a tensor (1 = tensor; pass the GradScaler's on every rank that has data)",
}


def check_sync(ranks: Ranks, headers: Sequence[Header], fingerprints: Sequence[float], adapter: int, step: int) -> None:
    """Raise SyncError on all ranks if their headers differ, or their weights did before the sync."""
    if mismatch := check_headers(headers, ranks.names) or check_fingerprints(fingerprints, ranks.names, adapter, step):
        ranks.refuse(mismatch)


def check_headers(headers: Sequence[Header], names: Sequence[int]) -> str | None:
    """Describe the first mismatch between the ranks' headers, or return None. The result is the same on all ranks."""
    for name, mismatch in _MUST_AGREE.items():
        values = [getattr(h, name) for h in headers]
        known = [v for v in values if not math.isnan(v)]
        if any(v != known[0] for v in known):
            each = describe_values(["no data" if math.isnan(v) else f"{v:.0f}" for v in values], names)
            return f"the ranks {mismatch}: {name}: {each}"
    return None


def check_fingerprints(values: Sequence[float], names: Sequence[int], adapter: int, step: int) -> str | None:
    """Describe which ranks' weights differed before a sync, or return None."""
    (most, count), *others = Counter(values).most_common()
    if not others:
        return None
    if 2 * count > len(values):
        outliers = [name for name, value in zip(names, values) if value != most]
        who = f"the weights on {format_ranks(outliers)} differ from those on the other {count} ranks"
    else:  # no majority
        each = describe_values([f"{int(v):012x}" for v in values], names)
        who = f"weight fingerprints: {each}"
    return (
        f"adapter {adapter} differs across ranks at its FIRE in step {step}: {who}. This FIRE was not applied. Check "
        "for manual weight edits, different optimizer settings (such as the learning rate), different code or faulty "
        "hardware"
    )
