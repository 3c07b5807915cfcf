"""The variance trigger over torch.distributed: the buffered drift, not a schedule, decides what is sent.

Each sync looks at the whole adapter. Blocks of 8 values FIRE if their drift exceeds a threshold, and the others HOLD:

    sent = select(n * (buffer + lookahead * d))    # the threshold is the lowest that fits the budget
    mean = all_reduce(sent) / all_reduce(n)        # asynchronous
    global += mean
    buffer -= sent / n

Here n is the weight of the steps in the buffer and d is the last step. ``buffer.py`` relates the buffer to
the local weights. All ranks derive the size of the messages from the same reports.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from ..comm.sparse_wire import SparsePayload, parts_of, sent_bytes, split
from ..ops.messages import SPARSE_BLOCK, SPARSE_HEADER, sparse_bytes
from ..util.rollback import uninterrupted
from .ahead import AheadSync
from .buffered import BufferedSync
from .collective import PendingCollective
from .lr_scale import SKETCH, MixingWeights
from .reports import REPORT_END, Report, Status, pack_record

if TYPE_CHECKING:
    from .buffer import Add, DriftBuffer

_SYNCS_PER_HOLD = 8  # more frequent syncs cost time and gain nothing
_LAYERS_EVERY = 32  # syncs between the diagnostics' views of the layers
_LINK_SHARE = 0.9  # so that a sync usually arrives before the next is due
#: The bytes of a record that hold the sketch, in bfloat16.
_SKETCH = slice(REPORT_END, REPORT_END + 2 * SKETCH)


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


@dataclass(kw_only=True)
class PendingSparse(PendingCollective):
    payload: SparsePayload
    plan: Plan
    weight: float


class VarianceSync(BufferedSync, AheadSync):
    """Synchronizes by the variance trigger once the budget has chosen it, and round-robin until then."""

    def __init__(self, *args: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        model = kwargs.get("model")
        self._names = {} if model is None else {p: _layer_of(name) for name, p in model.named_parameters()}
        self._parts = parts_of(self.world_size)
        self._latency_s = self._measure_latency() if self.runs_ahead else 0.0

    @property
    def in_flight(self) -> list[int]:
        if self._buffer is None or not self._pending:
            return super().in_flight
        return [f.index for f in self._fragments]

    def _unsent_steps(self) -> list[int]:
        return super()._unsent_steps() if self._buffer is None else [f.steps for f in self._fragments]

    def _measure_latency(self) -> float:
        """Return the seconds of a small collective, the same on all ranks. Later, the ranks are no longer in step."""
        times = []
        for _ in range(3):
            began = time.perf_counter()
            self._ranks.barrier("measure the latency")
            times.append(time.perf_counter() - began)
        latencies, exchange = self._ranks.gather(torch.tensor([min(times)], dtype=torch.float64), "share the latency")
        self._ranks.wait(exchange)
        return latencies.max().item()

    def _switch_to_buffer(self, step: int) -> DriftBuffer:
        buffer = self._open_buffer(self._parts)
        numel = len(buffer.drift) // self._parts
        # See SparsePayload.
        self._carried = self._ranks.staged(buffer.drift.new_zeros(numel)) if self._parts > 1 else None
        self._last_step = step - max(f.steps for f in self._fragments)  # of the last sync
        self._sweep_began = self._last_step
        self._max_weight, self._applied = 0.0, 0
        return buffer

    def _plans(self, numel: int) -> tuple[Plan, Plan]:
        """Return the usual plan, and that of the next sync, which is larger after a late one."""
        pacing = self._pacing
        rate = self._budget.per_step(min(_LINK_SHARE * pacing.link, pacing.allowed))
        if self._config.compression is None:
            rate = min(rate, self._budget.dense_bytes)

        latency = self._latency_s / pacing.step_s if pacing.step_s > 0 else 0.0
        phases = min(self._parts, 2)
        usual = plan_for(rate, numel, self.world_size, max(math.ceil(2 * latency * phases), 1))
        interval = min(usual.interval + pacing.extra_steps(rate, usual.interval), math.ceil(usual.hold))
        return usual, plan_for(rate, numel, self.world_size, interval)

    def before_step(self, step: int) -> None:
        with self._stand_in.excluded():  # also while the buffer is collected and published
            super().before_step(step)

    def _fires_by_variance(self) -> bool:
        return self._budget.fires_by_variance(min(self._pacing.settled_link, self._pacing.allowed))

    def _can_start_absent(self) -> bool:
        return self._buffer is not None or not self._fires_by_variance()  # a new buffer reads the weights

    def _start_round(self, step: int) -> None:
        if not self._fires_by_variance():
            return super()._start_round(step)
        buffer = self._buffer or self._switch_to_buffer(step)
        usual, plan = self._plans(len(buffer.drift))
        with uninterrupted():
            span, ends_sweep = buffer.next_span(plan.nbytes)
            nbytes = min(plan.nbytes, sparse_bytes((span.stop - span.start) // self._parts))
            steps, weight = (0, 0.0) if self._is_absent else self._take_steps(buffer, step, plan, ends_sweep)
            lookahead = self._lookahead(plan.hold / 2) if self._status == Status.TRAINING else 0.0
            values = torch.zeros_like(buffer.drift) if self._is_absent else buffer.outgoing(lookahead, weight)
            payload = SparsePayload(values, span, nbytes, self.world_size, self._carried)
            self._spend(step, plan.interval, usual.interval)
            self._pending = [PendingSparse(self._fragments[0], step, steps, payload=payload, plan=plan, weight=weight)]

            report = self._report(weight, step, steps, max(f.steps for f in self._fragments))
            header = self._header(self._fragments, step, nbytes, span)
            record = pack_record(header, report, payload.statistics[1].isfinite(), buffer.global_params)
            if not self._is_absent:
                record.view(torch.uint8)[_SKETCH].view(torch.bfloat16).copy_(buffer.take_summary().sketch)
            payload.send(self._ranks, record)
            self._begin_transfer()

    def _take_steps(self, buffer: DriftBuffer, step: int, plan: Plan, ends_sweep: bool) -> tuple[int, float]:
        """Count a sync that starts at ``step``. Return the steps since the last one, and the weight of the buffer."""
        steps, weight = step - self._last_step, max(f.weight for f in self._fragments)
        if not steps:  # the last sync has used up the last step
            buffer.collect()
        self._max_weight = max(self._max_weight, weight)
        if weight < 1e-6 * self._max_weight:  # this rank has had no data for long, and its buffer is drained
            weight = 0.0

        for f in self._fragments:
            f.weight = weight * (1 - plan.interval / plan.hold / 2)  # a FIRE sends about half of a block's variance
            f.steps = min(f.steps, step - self._sweep_began) if ends_sweep else f.steps
        self._last_step, self._sweep_began = step, step if ends_sweep else self._sweep_began
        return steps, weight

    def _apply_sync(self, sync: Any, waited_s: float) -> list[Report]:
        if self._buffer is None:
            return super()._apply_sync(sync, waited_s)
        records = sync.payload.receive(self._ranks)
        reports = self._read_reports(sync, records)
        total, own = math.fsum(report.weight for report in reports), reports[self.rank].weight

        def add_sent(flat: Tensor, factor: float) -> None:
            sync.payload.add_own(flat, factor / own if own else 0.0)

        sync.payload.add_sum(self._buffer.global_params, 1 / total if total else 0.0)
        if not sync.is_undone:
            add_sent(self._buffer.drift, -1.0)
        self._nonfinite_steps = [self._streak(f.index, reports) for f in self._fragments]
        self._pending = []
        if total and sync.steps:
            self._when_present(lambda: self._read_sketches(records[:, _SKETCH], reports, total))
        self._log_sparse(sync, self._buffer, add_sent, reports, waited_s)
        return reports

    def _read_sketches(self, sketches: Tensor, reports: Sequence[Report], total: float) -> None:
        sketches = sketches.contiguous().view(torch.bfloat16).float().nan_to_num(0.0, 0.0, 0.0)
        shares = [report.weight / total for report in reports]
        steps = reports[self.rank].steps
        # The estimate joins several syncs, so each rank's sketch is scaled to this rank's steps.
        scaled = [share * (steps / report.steps) if report.steps else 0.0 for share, report in zip(shares, reports)]
        weights = MixingWeights(shares[self.rank], 1 - shares[self.rank], sum(share**2 for share in shares))
        self._scale_lr(sketches[self.rank], torch.tensor(scaled) @ sketches, weights, steps)

    def _meet(self, status: Status, what: str) -> None:
        self._collect()
        try:
            super()._meet(status, what)
        finally:
            self._publish()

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
                part += values.view_as(part).to(part.device)
            self._buffer.release()
            self._buffer = None

    def resume(self, state: dict[str, Any]) -> None:
        super().resume(state)
        self._buffer = None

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
