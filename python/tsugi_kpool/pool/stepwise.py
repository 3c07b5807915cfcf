"""The options ``agreement="stepwise"`` and ``hold_action="discard"``.

With stepwise agreement, every rank sends a record in every step. It covers all adapters, so its length cannot differ
between ranks. Decisions use the previous step's record, or the current one with ``decision_delay=0``.
"""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from ..checkpoints.state import CORRUPTED
from ..comm.errors import SyncError
from ..comm.ranks import Collective
from ..comm.records import HEADER_LENGTH, Header, StepInfo, check_headers, header_at, largest
from ..handle.base import AggregationDecision
from ..util.rollback import Undo, atomic
from ..util.tensors import outside_autograd
from .aggregator import Aggregator
from .buffers import AdapterBuffer, Contribution, Decision, GradientSum, PendingFire
from .holding import Deferred
from .records import AdapterStats, mean_loss
from .windows import Planned, Windows, fold

_PART = len(AdapterStats._fields)


class Stepwise(Windows):
    """Fire when the latest gathered statistics pass the trigger."""

    name = "stepwise"
    drift_ms: float | None = None  # latest synchronized drift between ranks

    def decide(self, a: AdapterBuffer, step: int, flush: bool) -> Decision:
        return self.decision(a, step, flush, drift_ms=self.drift_ms, planned=None, agreed=a.agreed, trend=a.trend)


class Discard(Deferred):
    """Apply only the current step's gradient on FIRE; held gradients just feed the trigger. Used as a baseline."""

    hold_action = "discard"
    sends_sum = False
    _last: tuple[tuple[int, int], GradientSum] | None = None  # keyed by (first_step, held)

    @property
    def outgoing(self) -> GradientSum:
        if self._last is not None and self._last[0] == (self.first_step, self.held):
            return self._last[1]
        return self.empty()

    def take(self, weight: float, undo: Undo) -> None:
        super().take(weight, undo)
        last = self.empty()
        last.add(self.params, weight)
        self._last = (self.first_step, self.held), last

    def take_over(self, unsent: AdapterBuffer) -> None:
        self._last = (self.first_step, self.held), unsent.outgoing
        super().take_over(unsent)


@dataclass(frozen=True)
class StepRecord:
    """All ranks' records for one step. ``rows`` is valid once ``exchange`` has completed."""

    step: int
    active: tuple[int, ...]
    rows: Tensor  # float64 [ranks, record length]
    exchange: Collective

    @property
    def headers(self) -> list[Header]:
        return [Header(*row[:HEADER_LENGTH]) for row in self.rows.tolist()]

    def parts(self, adapter: int) -> list[AdapterStats]:
        start = HEADER_LENGTH + adapter * _PART
        return [AdapterStats(*row[start : start + _PART]) for row in self.rows.tolist()]


class StepwiseAggregator(Aggregator):
    """Accumulate and synchronize gradients like :class:`Aggregator`, adding the stepwise and discard modes."""

    _stepwise: Stepwise | None = None  # None unless agreement is stepwise
    _record: StepRecord | None = None  # in flight
    _loss = (0.0, 0.0)  # this rank's (weight * loss, weight) for the current step

    def _policies(self, adapters: int) -> tuple[Callable[..., AdapterBuffer], Windows]:
        kind, windows = super()._policies(adapters)
        config = self._config
        if self._is_synchronous:
            return kind, windows
        if config.agreement == "stepwise" or (config.agreement is None and config.trigger == "variance"):
            windows = self._stepwise = Stepwise(config)
            self._ranks.longest_record = HEADER_LENGTH + adapters * _PART
        if config.hold_action == "discard":
            norm = self._max_grad_norm
            kind = functools.partial(Discard, stepped=self._stepped, max_grad_norm=norm, scaling="none")
        return kind, windows

    @property
    def is_stepwise(self) -> bool:
        return self._stepwise is not None

    def plan_windows(self) -> None:
        """Switch to planned windows, whose held steps exchange nothing. Call on all ranks, before the first step."""
        self._stepwise = None
        self._windows = Planned(self._config, self._optimizer)
        for a in self._adapters:
            self._windows.first_window(a)

    def _accumulate(
        self, chosen: list[AdapterBuffer], moment: StepInfo, given: Contribution, finite: list[int]
    ) -> None:
        if self._stepwise is not None:  # the loss is sent in the step record instead
            loss = math.nan if given.counted_loss is None else float(given.counted_loss)
            self._loss = (loss * given.weight, given.weight) if math.isfinite(loss) else (0.0, 0.0)
            given = replace(given, loss=None)
        super()._accumulate(chosen, moment, given, finite)

    def _decide(self, chosen: Sequence[AdapterBuffer], moment: StepInfo) -> dict[AdapterBuffer, Decision]:
        if self._stepwise is None:
            return super()._decide(chosen, moment)
        self._receive_record()
        if self._config.decision_delay == 0:
            self._send_record(moment, chosen)
            self._receive_record()
            return super()._decide(chosen, moment)
        decisions = super()._decide(chosen, moment)
        self._send_record(moment, [a for a in chosen if not decisions[a].fires])
        return decisions

    def _send_record(self, moment: StepInfo, adapters: Sequence[AdapterBuffer]) -> None:
        header = header_at(moment)._replace(loss=self._loss[0], loss_weight=self._loss[1])
        parts = torch.zeros(len(self._adapters), _PART, dtype=torch.float64)
        for a in adapters:
            parts[a.index] = self._windows.part(a).cpu()
        record = torch.cat((torch.tensor(header, dtype=torch.float64), parts.flatten()))
        rows, exchange = self._ranks.gather(record)
        self._ranks.control_bytes += exchange.bytes
        self._record = StepRecord(moment.step, moment.active, rows, exchange)

    def _receive_record(self) -> None:
        """Wait for the in-flight record, if any, and update the statistics."""
        if self._stepwise is None or self._record is None:
            return
        record = self._record
        self._ranks.wait(record.exchange)
        headers = record.headers
        mismatch = check_headers(headers, self._ranks.names)
        if mismatch is not None:
            self._ranks.refuse(mismatch)
        adapters = [self._adapters[i] for i in record.active]
        with atomic(self, self._stepwise, *adapters):
            self._record = None
            self._stepwise.drift_ms = largest(header.drift_ms for header in headers)
            for a in adapters:
                parts = record.parts(a.index)
                filled = any(part.m for part in parts)
                a.agreed = fold(parts) if filled else None
                a.nothing_finite = not filled and any(part.left_out for part in parts)
            self._queue_loss(record.step, record.active, mean_loss(headers))

    def _finish(self, a: AdapterBuffer, flight: PendingFire) -> Decision:
        if self._record is not None and self._record.step == flight.moment.step:
            self._receive_record()  # check first: ranks that disagree on this step may not all have sent the FIRE
        return super()._finish(a, flight)

    @outside_autograd
    def flush(self) -> list[AggregationDecision]:
        self._ranks.check_usable()
        self._finish_all()
        self._receive_record()
        discarded = [self._discard(a) for a in self._adapters if a.held and isinstance(a, Discard)]
        return list({each.adapter_idx: each for each in [*discarded, *super().flush()]}.values())

    def _discard(self, a: AdapterBuffer) -> AggregationDecision:
        """Drop the held gradients, which discard mode never applies."""
        decision = self._windows.decide(a, self._step, flush=True)._replace(fires=False)
        with atomic(self, a):
            a.end_window(self._config.buffer_capacity)
            self._log_decisions({a: decision}, self._step_info(self._step, self._active))
        return AggregationDecision(a.index, False, a.variance, decision.reason)

    def state_dict(self, *, finish: bool = True) -> dict[str, Any]:
        state = super().state_dict(finish=finish)
        if isinstance(self._adapters[0], Discard):  # discard mode does not save in-flight FIREs
            state["adapters"] = [{**entry, "flight": None} for entry in state["adapters"]]
        if self._stepwise is not None:
            state |= {"drift_ms": self._stepwise.drift_ms, "pending": self._saved_record()}
        return state

    def _saved_record(self) -> list[Any] | None:
        """Return the in-flight record, or None if there is none or it cannot complete."""
        record = self._record
        if record is None or self._ranks.broken is not None:
            return None
        try:
            self._ranks.wait(record.exchange)
        except SyncError:
            return None
        return [record.step, list(record.active), record.rows.tolist()]

    def prepare(self, read: Callable[[], list[dict[str, Any]]]) -> dict[str, Any]:
        return super().prepare(lambda: [self._converted(state) for state in read()])

    def _converted(self, state: dict[str, Any]) -> dict[str, Any]:
        """Upgrade a state. With the sideband, the default agreement depends on the hosts, so either one loads."""
        config, agreement = self._config, self._windows.name
        is_default = config.agreement is None and config.trigger == "variance"
        if is_default and getattr(config, "sideband_enabled", False) and state["agreement"] not in (agreement, "none"):
            is_planned = agreement == "planned"
            lengths = dict.fromkeys(("planned", "wanted"), int(is_planned))
            adapters = [entry | lengths for entry in state["adapters"]]
            pending = None if is_planned else state["pending"]
            state = state | {"agreement": agreement, "adapters": adapters, "pending": pending}
        return state | {"pending": _upgrade_record(state["pending"], len(self._adapters))}

    def resume(self, state: dict[str, Any]) -> None:
        self._record = None
        if self._stepwise is not None:
            self._stepwise.drift_ms = state["drift_ms"]
            if state["pending"] is not None:
                step, active, rows = state["pending"]
                arrived = Collective(0, "", None)
                self._record = StepRecord(step, tuple(active), torch.tensor(rows, dtype=torch.float64), arrived)
        super().resume(state)


def _upgrade_record(record: Sequence[Any] | None, adapters: int) -> list[Any] | None:
    """Upgrade a saved record to the current layout. State version 1 had 6 + 6 K fields."""
    if record is None:
        return None
    step, active, rows = record
    length, upgraded = HEADER_LENGTH + adapters * _PART, []
    for row in rows:
        if len(row) == 6 + 6 * len(active) != length:
            epoch, at, choice, drift_ms, loss, loss_weight = row[:6]
            parts = [[0.0] * _PART for _ in range(adapters)]
            for k, i in enumerate(active):
                m, n, n2, q, norm2, sent = row[6 + 6 * k : 12 + 6 * k]
                parts[i] = [m, n, n2, q, norm2, 0.0, sent]
            header = [epoch, at, float(len(active)), choice, math.nan, drift_ms, loss, loss_weight]
            row = header + [value for part in parts for value in part]
        if len(row) != length:
            raise ValueError(f"state's pending rows are not valid records for {len(active)} adapters: {CORRUPTED}")
        upgraded.append(list(row))
    return [step, list(active), upgraded]
