"""The variance trigger over torch.distributed: the buffered drift, not a schedule, decides what is sent.

Each sync looks at the whole adapter. Blocks of 8 values FIRE if their drift exceeds a threshold, and the others HOLD:

    sent = select(n * (buffer + lookahead * d))    # the threshold is the lowest that fits the budget
    mean = all_reduce(sent) / all_reduce(n)        # asynchronous
    global += mean
    buffer -= sent / n

Here n is the weight of the steps in the buffer and d is the last step. ``buffer.py`` relates the buffer to
the local weights. All ranks derive the size of the messages and their interval from the same reports.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from ..comm.records import RECORD_LENGTH
from ..comm.sparse_wire import SparsePayload, parts_of, sent_bytes, split
from ..ops.messages import SPARSE_BLOCK, SPARSE_HEADER, sparse_bytes
from ..util.rollback import uninterrupted
from .buffered import BufferedSync
from .collective import HISTORY, RECORD_END, CollectiveSync, PendingCollective, Report, pack_record
from .lr_scale import SKETCH, MixingWeights

if TYPE_CHECKING:
    from .buffer import Add, DriftBuffer

_SYNCS_PER_HOLD = 8  # more frequent syncs cost time and gain nothing
_LAYERS_EVERY = 32  # syncs between the diagnostics' views of the layers
#: After the report, a record has the link's latency in steps, and the sketch in bfloat16.
_LATENCY, _SKETCH = RECORD_END, slice(RECORD_LENGTH - SKETCH // 4, RECORD_LENGTH)


class Plan(NamedTuple):
    """The size and frequency of syncs."""

    nbytes: int  # of a message
    interval: int  # in steps
    hold: float  # mean number of steps between two FIREs of a block


def plan_for(rate: float, numel: int, ranks: int, min_interval: int = 1) -> Plan:
    """Spend ``rate`` bytes per rank and step on a buffer of ``numel`` values."""
    whole = sparse_bytes(numel // parts_of(ranks))
    empty, full = sent_bytes(0, ranks), sent_bytes(whole, ranks)
    smallest = min(full, 6 * sent_bytes(SPARSE_HEADER, ranks))  # so that most of a sync is payload
    unhurried = min(round(full / rate / _SYNCS_PER_HOLD), _SYNCS_PER_HOLD)
    interval = max(min_interval, unhurried, math.ceil(smallest / rate))
    nbytes = min(int((rate * interval - empty) / (sent_bytes(1, ranks) - empty) + 1e-6), whole)
    return Plan(nbytes, interval, interval * whole / nbytes)


def follow_link(link: float, sent: int, allowed: int, duration: int) -> float:
    """Update the estimated bytes per step of the link, after a sync of ``sent`` bytes took ``duration`` steps.

    A sync that outlasts the ``allowed`` steps blocks training, so the estimate grows slowly and falls at once. It falls by at most
    half, because a single slow sync may be an outlier.
    """
    if duration <= allowed:
        return max(link, 1.05 * sent / duration)
    return min(link, max(0.85 * sent / (duration - 1), 0.5 * sent / allowed))


@dataclass(kw_only=True)
class PendingSparse(PendingCollective):
    payload: SparsePayload
    plan: Plan
    weight: float


class VarianceSync(BufferedSync, CollectiveSync):
    """Synchronizes by the variance trigger once the budget has chosen it, and round-robin until then."""

    def __init__(self, *args: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        model = kwargs.get("model")
        self._names = {} if model is None else {p: _layer_of(name) for name, p in model.named_parameters()}
        self._parts = parts_of(self.world_size)
        self._link = self._allowed = math.inf  # bytes per step: measured, and by max_mbit_s
        self._latency_s: float | None = None
        self._min_interval = 1  # that the latency requires

    @property
    def in_flight(self) -> list[int]:
        if self._buffer is None or not self._pending:
            return super().in_flight
        return [f.index for f in self._fragments]

    @property
    def held(self) -> list[int]:
        return super().held if self._buffer is None else [f.steps for f in self._fragments]

    def _switch_to_buffer(self, step: int) -> DriftBuffer:
        if self._latency_s is None:
            self._latency_s = min(self._time_barrier() for _ in range(3)) if self._config.overlap else 0.0
        buffer = self._open_buffer(self._parts)
        numel = len(buffer.drift) // self._parts
        self._carried = buffer.drift.new_zeros(numel) if self._parts > 1 else None  # see SparsePayload
        self._last_sent: tuple[int, int] | None = None  # bytes of the last applied sync, and the steps allowed for it
        self._last_step = step - max(f.steps for f in self._fragments)  # of the last sync
        self._sweep_began = self._last_step
        self._max_weight, self._applied = 0.0, 0
        return buffer

    def _time_barrier(self) -> float:
        began = time.perf_counter()
        self._ranks.barrier("measure the latency")
        return time.perf_counter() - began

    def _start_round(self, step: int) -> None:
        if not self._budget.fires_by_variance(self._link):
            return super()._start_round(step)
        buffer = self._buffer or self._switch_to_buffer(step)
        rate = self._budget.per_step(min(self._link, self._allowed))
        if self._config.compression is None:
            rate = min(rate, self._budget.dense_bytes)
        plan = plan_for(rate, len(buffer.drift), self.world_size, self._min_interval)
        steps, weight = step - self._last_step, max(f.weight for f in self._fragments)
        self._max_weight = max(self._max_weight, weight)
        if weight < 1e-6 * self._max_weight:  # this rank has had no data for long, and its buffer is drained
            weight = 0.0
        transfer = max(math.ceil(sent_bytes(plan.nbytes, self.world_size) / self._link), self._min_interval)
        with uninterrupted():
            span, ends_sweep = buffer.next_span(plan.nbytes)
            nbytes = min(plan.nbytes, sparse_bytes((span.stop - span.start) // self._parts))
            values = buffer.outgoing(self._lookahead(plan.hold / 2), weight)
            payload = SparsePayload(values, span, nbytes, self.world_size, self._carried)
            for f in self._fragments:
                f.weight = weight * (1 - plan.interval / plan.hold / 2)  # a FIRE sends about half of a block's variance
                f.steps = min(f.steps, step - self._sweep_began) if ends_sweep else f.steps
            self._last_step, self._sweep_began = step, step if ends_sweep else self._sweep_began
            self._due, self._next_sync = step + min(transfer, plan.interval), step + plan.interval
            self._pending = [PendingSparse(self._fragments[0], step, steps, payload=payload, plan=plan, weight=weight)]
            min_interval = self._limit.link_s(sent_bytes(nbytes, self.world_size)) / self._limit.step_s
            report = Report(weight, 0.0, 1.0, self._last_duration, min_interval)
            header = self._header(self._fragments, step, nbytes, span)
            record = pack_record(header, report, payload.statistics[1].isfinite(), buffer.global_params)
            record[_LATENCY].fill_((self._latency_s or 0.0) / self._limit.step_s)
            record[_SKETCH].view(torch.bfloat16).copy_(buffer.take_summary().sketch)
            payload.send(self._ranks, record)

    def _apply_sync(self, sync: Any, step: int) -> list[Report]:
        if self._buffer is None:
            return super()._apply_sync(sync, step)
        records, waited_s = self._wait_for(sync, step)
        reports = self._read_reports(sync, records.tolist())
        total, own = math.fsum(report.weight for report in reports), reports[self.rank].weight

        def add_sent(flat: Tensor, factor: float) -> None:
            sync.payload.add_own(flat, factor / own if own else 0.0)

        with uninterrupted():
            sync.payload.add_sum(self._buffer.global_params, 1 / total if total else 0.0)
            add_sent(self._buffer.drift, -1.0)
            self._nonfinite_steps = [self._streak(f.index, sync, reports) for f in self._fragments]
            self._pending, self._last_duration = [], max(sync.duration, 1)
        if total:
            self._read_sketches(records[:, _SKETCH], [report.weight / total for report in reports], sync.steps)
        self._plan_next(sync, reports, records[:, _LATENCY].nan_to_num(0.0).max().item())
        self._log_sparse(sync, self._buffer, add_sent, reports, waited_s)
        return reports

    def _read_sketches(self, sketches: Tensor, shares: list[float], steps: int) -> None:
        sketches = sketches.contiguous().view(torch.bfloat16).float().nan_to_num(0.0, 0.0, 0.0)
        weights = MixingWeights(shares[self.rank], 1 - shares[self.rank], sum(share**2 for share in shares))
        self._scale_lr(sketches[self.rank], torch.tensor(shares) @ sketches, weights, steps)

    def _plan_interval(self, reports: Sequence[Report]) -> None:
        if self._buffer is None:
            super()._plan_interval(reports)
            if len(self._durations) == HISTORY and not self._budget.fires_by_variance():
                self._link = self._budget.dense_bytes / self._interval

    def _plan_next(self, sync: PendingSparse, reports: Sequence[Report], latency: float) -> None:
        """Update the budget. The reports hold the duration of the sync before this one."""
        if needed := [report.min_interval for report in reports if report.min_interval > 0]:
            self._allowed = sync.payload.bytes / max(needed)
        if self._config.overlap and self._last_sent is not None:
            self._link = follow_link(self._link, *self._last_sent, int(min(report.duration for report in reports)))
        self._last_sent = sent_bytes(sync.plan.nbytes, self.world_size), self._due - sync.step
        self._min_interval = max(math.ceil(2 * latency * len(sync.payload.exchanges)), 1)

    def _begin_flush(self) -> None:
        """Put everything that is held into the weights, which the flush then sends densely."""
        super()._begin_flush()
        if self._buffer is None:
            return
        carried: Any = ()
        if self._carried is not None:
            carried, exchange = self._ranks.all_gather(self._carried)
            self._ranks.wait(exchange)
        with uninterrupted():
            for part, values in zip(split(self._buffer.global_params, self._parts), carried):
                part += values.view_as(part)
            self._buffer.release()
            self._buffer = None

    def resume(self, state: dict[str, Any]) -> None:
        self._buffer = None
        super().resume(state)

    def _log_sparse(
        self, sync: PendingSparse, buffer: DriftBuffer, add_sent: Add, reports: Sequence[Report], waited_s: float
    ) -> None:
        fields: dict[str, Any] = {}
        if getattr(self._diagnostics, "writes", False) and reports[self.rank].weight:
            square, threshold, fired = sync.payload.statistics.tolist()
            fields = {"statistic": math.sqrt(square) / sync.weight, "threshold": threshold / sync.weight}
            fields["fired"] = fired * self._parts * SPARSE_BLOCK / len(buffer.drift)
            if self._applied % _LAYERS_EVERY == 0:  # never a sweep
                fields["layers"] = self._by_layer(buffer, add_sent)
        self._applied += 1
        fields |= {"nonfinite": int(sum(report.nonfinite for report in reports)), "waited_ms": waited_s * 1e3}
        self._log(sync, m=round(sync.plan.hold), planned=sync.plan.interval, bytes=sync.payload.bytes, **fields)

    def _by_layer(self, buffer: DriftBuffer, add_sent: Add) -> dict[str, list[float]]:
        """Return each layer's number of values, the share of them that fired, and the RMS of its held drift."""
        sums: dict[str, list[float]] = {}
        for i, (p, measured) in enumerate(zip(buffer.params, buffer.by_parameter(add_sent))):
            name = self._names.get(p, f"parameter {i}")
            sums[name] = [a + b for a, b in zip(sums.get(name, [0, 0, 0]), (p.numel(), *measured))]
        return {
            name: [numel, round(fired / numel, 4), float(f"{math.sqrt(square / numel):.3g}")]
            for name, (numel, fired, square) in sums.items()
            if numel and math.isfinite(square)
        }


def _layer_of(parameter: str) -> str:
    return parameter.replace("_orig_mod.", "").removeprefix("base_model.model.").split(".lora_")[0]
