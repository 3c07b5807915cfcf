"""Adapters that the caller chooses: by index or name, and identically on all ranks."""

import hashlib
import numbers
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ..comm.errors import SyncError, format_ranks
from ..comm.ranks import Collective, Ranks
from ..comm.wire import Payload
from ..handle.base import Adapters

_POLL_S = 1e-3
_LONGEST_POLL_S = 20.0  # then Ranks.wait takes over, which logs the wait and notices a rank that has left
_GRACE_S = 10.0  # for a comparison to complete after a FIRE that was started later


def indices_of(adapters: Adapters, names: Sequence[str], call: str) -> tuple[int, ...]:
    """Return the ascending indices of ``adapters`` among a pool's ``names``. Raises ValueError for any other value."""
    given = adapters.tolist() if hasattr(adapters, "tolist") else adapters  # a tensor or an array
    items = list(given) if isinstance(given, Iterable) and not isinstance(given, (str, bytes)) else [given]
    indices = [_index_of(item, names) for item in items]

    found = sorted({index for index in indices if index is not None})
    if not found or len(found) < len(items):
        raise ValueError(
            f"{call}: adapters is {adapters!r}, expected one or more different adapters, as indices from 0 to "
            f"{len(names) - 1} or as names from {names[0]!r} to {names[-1]!r}"
        )
    return tuple(found)


def _index_of(item: object, names: Sequence[str]) -> int | None:
    if isinstance(item, str):
        return names.index(item) if item in names else None
    if isinstance(item, numbers.Integral) and not isinstance(item, bool) and 0 <= int(item) < len(names):
        return int(item)
    return None


class _Comparison(NamedTuple):
    step: int
    active: tuple[int, ...]
    digests: Tensor  # float64 [ranks, 1], valid once the exchange has completed
    exchange: Collective


class Choices:
    """Compare the ranks' active adapters in every step, from the first one whose adapters the caller chose.

    A FIRE's record cannot do that alone: a rank may wait for a FIRE while the others hold a different adapter.
    """

    def __init__(self, ranks: Ranks):
        self._ranks = ranks
        self._pending: deque[_Comparison] = deque()
        self._last_step = -1
        self._all_compare = False  # known once a comparison has completed
        self._first_fire: Collective | None = None  # after the first comparison
        self.are_compared = False

    def send(self, step: int, active: tuple[int, ...], is_chosen: bool) -> None:
        """Start the comparison of a step, without waiting for any rank."""
        self.are_compared |= is_chosen and self._ranks.size > 1
        while self._pending and self._pending[0].exchange.is_completed:
            self._check_oldest()
        if not self.are_compared or step == self._last_step:  # a step may be retried
            return

        digest = hashlib.blake2b(repr(active).encode(), digest_size=6).digest()  # exact in float64
        record = torch.tensor([int.from_bytes(digest, "little")], dtype=torch.float64)
        digests, exchange = self._ranks.gather(record, "compare pool.step(adapters=...)")
        self._ranks.control_bytes += exchange.bytes
        self._pending.append(_Comparison(step, active, digests, exchange))
        self._last_step = step

    def note_fire(self, payload: Payload) -> None:
        if self.are_compared and self._first_fire is None:
            self._first_fire = payload.exchanges[0]

    def check(self, step: int) -> None:
        """Wait for the comparisons up to ``step``, and raise SyncError on a difference. Call before a wait for it."""
        while self._pending and self._pending[0].step <= step:
            self._check_oldest()

    def _check_oldest(self) -> None:
        step, active, digests, exchange = self._pending[0]
        if not self._all_compare and self._first_fire is not None:
            self._check_all_compare(step, exchange, self._first_fire)
        self._ranks.wait(exchange)
        self._pending.popleft()
        self._all_compare = True

        values = digests.flatten().tolist()
        others = [name for name, value in zip(self._ranks.names, values) if value != values[self._ranks.rank]]
        if others:
            self._ranks.refuse(
                f"the ranks chose different adapters in step {step}: rank {self._ranks.me} chose {list(active)}, but "
                f"{format_ranks(others)} did not. Pass the same adapters= to pool.step on all ranks"
            )

    def _check_all_compare(self, step: int, comparison: Collective, fire: Collective) -> None:
        """Raise if a rank follows its router. Such a rank joins the FIRE, but never the comparison before it."""
        if not _any_completes([comparison, fire], _LONGEST_POLL_S) or _any_completes([comparison], _GRACE_S):
            return

        message = (
            f"the ranks chose different adapters in step {step}: rank {self._ranks.me} passed adapters= to pool.step, "
            "but another rank did not. Pass the same adapters= on all ranks"
        )
        self._ranks.leave(SyncError(message))
        self._ranks.refuse(message)


def _any_completes(exchanges: Sequence[Collective], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not any(exchange.is_completed for exchange in exchanges):
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True
