"""Local SGD over torch.distributed, with overlapped, quantized synchronization.

Every rank runs its own optimizer. The adapter is split into fragments, which are synchronized round-robin while training
continues. For one fragment, where n is the weight of a rank's steps since its last sync and d is its last update:

    sent = quantize(n * (local + 2 d - global))
    mean = all_reduce(sent) / all_reduce(n)    # asynchronous
    global += mean
    local += mean - sent / n

``global`` is bitwise identical on all ranks. Quantization error stays in ``local`` and is sent later (error feedback).
The term 2 d extrapolates along the momentum to offset staleness, and the next sync corrects it. It is smaller after
fewer than four steps, and absent without momentum or overlap. The next fragments are sent when the previous ones have
been applied; the ranks agree on that interval from the transfer times that they report with each sync.

The schedule resembles Streaming DiLoCo, without an outer optimizer. See ``lr_scale.py`` for learning-rate scaling,
and ``variance.py`` for the trigger that replaces round-robin on slow links.
"""

import functools
import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ..checkpoints.checks import validate_across_ranks
from ..comm import records
from ..comm.consistency import broadcast_from_first, check_ranks_match
from ..comm.errors import NonFiniteError, format_ranks
from ..comm.fingerprint import adapter_fingerprint, as_record_field, fingerprint
from ..comm.ranks import CollectiveEngine, Ranks, ring_bytes
from ..comm.records import HEADER_LENGTH, Header, StepInfo
from ..comm.wire import Payload, make_delta_wire
from ..handle.router import make_router
from ..util.rollback import atomic, backup_tensors
from ..util.tensors import all_finite, outside_autograd
from ..util.warn import warn_user
from .budget import Budget
from .config import SyncConfig
from .engine import Groups, LocalSGD, PendingSync, with_extra
from .fragments import Fragment
from .lr_scale import MixingWeights
from .optimizers import average_z, is_schedule_free, momentum_of

HISTORY = 5  # syncs whose median duration sets the interval, so that one outlier has no effect
_MAX_LOOKAHEAD = 2.0  # steps


class Report(NamedTuple):
    """What a rank sends with each delta, after the record's header."""

    weight: float  # of the steps in the delta; 0 if there are none
    fingerprint: float  # of the global weights
    nonfinite: float  # 1 if the local weights are not finite, and were not sent
    duration: float  # steps that the previous sync took on this rank
    min_interval: float  # steps that max_mbit_s requires; NaN without a limit or a known step time


RECORD_END = HEADER_LENGTH + len(Report._fields)


@dataclass(kw_only=True)
class PendingCollective(PendingSync):
    payload: Any
    duration: int | None = None  # in steps, once it has completed

    def poll(self, step: int) -> None:
        """Record the duration if it has completed by the beginning of ``step``."""
        launched = self.payload.exchanges
        all_launched = len(launched) == (2 if self.payload.two_phase else 1)
        if self.duration is None and all_launched and all(each.work.is_completed() for each in launched):
            self.duration = step - self.step


@dataclass(kw_only=True)
class PendingFragment(PendingCollective):
    payload: Payload
    sent: Tensor  # this rank's dequantized delta, divided by its weight


class CollectiveSync(LocalSGD, CollectiveEngine):
    """Synchronizes fragments between the ranks of ``group``. See :class:`.engine.LocalSGD` for the other arguments.

    Args:
        schedule: A router that selects the fragments of each round; round-robin by default.
        model: If given, its structure and frozen weights must be equal on all ranks.
        user_config: The settings that must be equal on all ranks, if the user wrote them differently from ``config``.
    """

    def __init__(
        self,
        fragments: Groups,
        config: SyncConfig,
        *,
        extra: Sequence[nn.Parameter] = (),
        optimizer: torch.optim.Optimizer | None = None,
        diagnostics: Any = None,
        group: Any = None,
        schedule: Any = None,
        model: nn.Module | None = None,
        user_config: Any = None,
    ):
        self._schedule = schedule or make_router("round_robin", len(fragments), config.fragments_per_sync, 0)
        self._ranks = ranks = Ranks(group, float(config.sync_timeout_s), fragments[0][0].device)
        self.world_size, self.rank = ranks.size, ranks.rank
        groups, settings = with_extra(fragments, extra), {"the router's choice": self._schedule.digest(0)}
        compared = user_config or config
        check_ranks_match(
            ranks, groups, compared, model=model, optimizer=optimizer, settings=lambda: settings, local_sgd=True
        )
        super().__init__(fragments, extra, config, optimizer, diagnostics)
        self._extrapolates = config.overlap and momentum_of(optimizer) >= _MAX_LOOKAHEAD / (_MAX_LOOKAHEAD + 1)
        sizes = [f.global_params.numel() for f in self._fragments]
        cycle_bytes = sum(make_delta_wire(self.wire_dtype, numel, ranks.size, 0).bytes for numel in sizes)
        rounds = math.ceil(len(fragments) / config.fragments_per_sync) + bool(extra)
        ddp_bytes = ring_bytes(4 * sum(sizes), ranks.size)
        self._budget = Budget(config, ddp_bytes=ddp_bytes, dense_bytes=cycle_bytes / rounds)
        self._restart()
        self._interval = 1  # steps between syncs
        self._last_duration = 1  # of the last sync on this rank, in steps
        self._durations: deque[int] = deque(maxlen=HISTORY)  # as agreed by all ranks
        self._unflushed = 0.0  # total weight of the steps since the last flush
        self._nonfinite_steps = [[0] * ranks.size for _ in self._fragments]  # consecutive, per fragment and rank

    def _restart(self) -> None:
        """Make the schedule a function of the step, so that a resumed run continues like one that was only flushed."""
        self._round = self.step + 1  # selects the fragments of the next sync
        self._next_sync = self.step + 2  # it starts at the beginning of this step
        self._due = self._next_sync  # when the pending sync is applied; earlier only if compression delays the next
        self._credit = 0.0  # steps whose budget has not been spent

    @property
    def held(self) -> list[int]:
        return super().held if self.world_size > 1 else [0] * len(self._fragments)

    @outside_autograd
    def before_step(self, step: int) -> None:
        """If a sync is due, apply the pending one and start the next. After an error, the local weights are intact."""
        self._ranks.check_usable()
        if self.world_size == 1:
            return
        for sync in self._pending:
            sync.poll(step)
        if step >= self._due:
            self._apply_pending(step)
        if step >= self._next_sync:
            self._start_round(step)
            if not self._config.overlap:
                self._apply_pending(step)
        if self._extrapolates and step + 1 == self._next_sync:
            self._keep_for_lookahead(self._scheduled())

    @outside_autograd
    def after_step(self, step: int, weight: float = 1.0) -> None:
        """Count the step. Halfway through the interval, follow a reduce-scatter with its all-gather."""
        self._ranks.check_usable()
        super().after_step(step, weight)
        self._unflushed += weight
        for sync in self._pending:
            if 2 * (step + 1 - sync.step) >= self._due - sync.step:
                sync.payload.start_second_phase(self._ranks)
            sync.poll(step + 1)

    def _start_round(self, step: int) -> None:
        """Start the next sync and schedule the one after it."""
        self._start_sync(self._scheduled(), step, self.wire_dtype)
        cost = sum(sync.payload.wire.bytes for sync in self._pending) / self._budget.per_step() - self._credit
        self._credit = math.ceil(cost) - cost
        self._round, self._due = self._round + 1, step + self._interval
        self._next_sync = max(self._due, step + math.ceil(cost))

    def _header(self, fragments: Sequence[Fragment], step: int, *more: Any) -> Header:
        indices, digest = tuple(f.index for f in fragments), self._schedule.digest(self._round)
        return records.header_at(StepInfo(self._epoch, step, indices, digest, math.nan, math.nan), *more)

    def _scheduled(self) -> list[Fragment]:
        """Return the fragments of the next round. The extra ones get a round of their own after each cycle."""
        extra = self._fragments[self._num_fragments :]
        rounds = math.ceil(self._num_fragments / len(self._schedule.select(0)))
        cycle, position = divmod(self._round, rounds + bool(extra))
        selected = self._schedule.select(cycle * rounds + position)
        return extra if position == rounds else [self._fragments[i] for i in selected]

    def _start_sync(self, fragments: Sequence[Fragment], step: int, dtype: str) -> None:
        """Quantize the fragments' deltas and launch their collectives."""
        wires = [
            make_delta_wire(dtype, f.global_params.numel(), self.world_size, self.rank, f.carried) for f in fragments
        ]
        header = self._header(fragments, step)
        min_interval = self._limit.link_s(sum(wire.bytes for wire in wires)) / self._limit.step_s
        for f, wire in zip(fragments, wires):
            delta = f.values() if f.previous is None else f.values().lerp_(f.previous, -lookahead_steps(f.steps))
            finite = all_finite(delta.sub_(f.global_params).mul_(f.weight))
            delta.nan_to_num_().mul_(finite.float())
            payload = wire.pack(delta, None)
            report = Report(f.weight, 0.0, 1.0, self._last_duration, min_interval)
            payload.attach_record(pack_record(header, report, finite, f.global_params))
            if payload.residual is not None:
                delta -= payload.residual
            with atomic(self, f):  # before sending, so that a launched collective is never forgotten
                sync = PendingFragment(f, step, f.steps, payload=payload, sent=delta.div_(f.weight or 1.0))
                self._pending = [*self._pending, sync]
                f.weight, f.steps, f.previous = 0.0, 0, None
            payload.send(self._ranks)

    def _apply_pending(self, step: int, plan: bool = True) -> None:
        """Wait for the pending syncs, apply them, and update the interval."""
        reports = [self._apply_sync(sync, step) for sync in self._pending]
        if any(by_rank[self.rank].nonfinite for by_rank in reports):
            self._recover_from_nan(f"rank {self._ranks.me}")
        if reports and plan:
            self._plan_interval([report for by_rank in reports for report in by_rank])
        self._check_nonfinite_limit()

    def _apply_sync(self, sync: PendingFragment, step: int) -> list[Report]:
        """Add the mean delta to the global weights, and replace this rank's own delta by it in the local weights."""
        (packed, total), waited_s = self._wait_for(sync, step)
        rows, finite = records.read_records(packed, total)
        f, reports = sync.fragment, self._read_reports(sync, rows)
        weight = math.fsum(report.weight for report in reports)
        mean = total.div_(weight) if weight > 0 and finite else total.zero_()
        streak = self._streak(f.index, sync, reports)
        with atomic(self, f, undo=[backup_tensors(f.params, self)]):
            f.global_params = f.global_params + mean
            f.add_(mean - sync.sent)
            f.carried = sync.payload.carried if finite else None
            self._nonfinite_steps = [streak if i == f.index else each for i, each in enumerate(self._nonfinite_steps)]
            self._pending = [each for each in self._pending if each is not sync]
            self._last_duration = max(sync.duration or 0, 1)
        if weight > 0 and finite:
            shares = [report.weight / weight for report in reports]
            own, noise = shares[self.rank], sum(share**2 for share in shares)
            self._update_lr_factor(sync, sync.sent, mean, MixingWeights(own, 1 - own, noise))
        nonfinite = int(sum(report.nonfinite for report in reports))
        self._log(sync, planned=self._interval, nonfinite=nonfinite, bytes=sync.payload.bytes, waited_ms=waited_s * 1e3)
        return reports

    def _wait_for(self, sync: PendingCollective, step: int) -> tuple[Any, float]:
        """Set the sync's duration, and return what its payload received and the seconds spent waiting."""
        waited_before = self._ranks.waited_s
        sync.poll(step)
        received = sync.payload.receive(self._ranks)
        waited_s = self._ranks.waited_s - waited_before
        if sync.duration is None:
            late = waited_s / self._limit.step_s - 0.05  # waiting for 5% of a step is tolerated
            sync.duration = step - sync.step + (math.ceil(late) if math.isfinite(late) else 0)
        self._limit.arrived(self._ranks.waited_s)
        return received, waited_s

    def _streak(self, fragment: int, sync: PendingSync, reports: Sequence[Report]) -> list[int]:
        """Return each rank's consecutive steps with non-finite weights."""
        streaks = zip(self._nonfinite_steps[fragment], reports)
        return [0 if report.weight > 0 else n + sync.steps * bool(report.nonfinite) for n, report in streaks]

    def _read_reports(self, sync: PendingCollective, rows: list[list[float]]) -> list[Report]:
        """Return the reports in all ranks' records. Raises SyncError if the ranks disagree."""
        headers = [Header(*row[:HEADER_LENGTH]) for row in rows]
        reports = [Report(*row[HEADER_LENGTH:RECORD_END]) for row in rows]
        fingerprints = [report.fingerprint for report in reports]
        records.check_sync(self._ranks, headers, fingerprints, sync.fragment.index, sync.step)
        return reports

    def _plan_interval(self, reports: Sequence[Report]) -> None:
        # A rank that arrived early waited for the others and not for the network, so the shortest duration is the link's.
        self._durations.append(int(min(report.duration for report in reports)))
        min_interval = records.largest(report.min_interval for report in reports) or 0.0
        needed = statistics.median_low(self._durations) if self._config.overlap else 1
        self._interval = max(needed, math.ceil(min_interval))

    def _check_nonfinite_limit(self) -> None:
        limit = self._config.nonfinite_limit or math.inf
        for i, streak in enumerate(self._nonfinite_steps):
            if ranks := [name for name, steps in zip(self._ranks.names, streak) if steps >= limit]:
                raise NonFiniteError(
                    f"fragment {i}: {format_ranks(ranks)} had no finite parameters in the last {max(streak)} steps "
                    f"(nonfinite_limit is {limit}). Check the data and the learning rate there"
                )

    @outside_autograd
    def flush(self) -> list[int]:
        """Give all ranks the same weights, and return the fragments that changed. Call after the same step on all."""
        self._ranks.check_usable()
        stale = [f for f, steps in zip(self._fragments, self.held) if steps]
        if not stale:
            return []
        self._apply_pending(self.step + 1)
        self._ranks.barrier("flush")
        self._begin_flush()
        weights = [f.weight for f in stale]
        for _ in range(2):  # the second pass sends the quantization error of the first
            for f, weight in zip(stale, weights):
                f.weight, f.previous = weight, None
            self._start_sync(stale, self.step + 1, "int8")
            self._apply_pending(self.step + 1, plan=False)
        for f in stale:
            f.carried = None  # negligible by now, and not stored in a checkpoint
        for f in self._fragments if is_schedule_free(self._optimizer) else ():
            average_z(self._ranks, self._optimizer, f.params, self._unflushed)
        self._unflushed = 0.0
        for f in stale:
            with atomic(undo=[backup_tensors(f.params, self)]):
                f.reset()
        return [f.index for f in stale]

    def _begin_flush(self) -> None:
        if self._config.compression is not None or self._budget.fires_by_variance():
            self._restart()

    @outside_autograd
    def finish(self) -> None:
        self._ranks.check_usable()
        self._apply_pending(self.step + 1)

    def close(self, error: BaseException | None = None) -> None:
        self.lr_scaler.close()
        super().close(error)

    def prepare(self, read: Callable[[], list[dict[str, Any]]]) -> dict[str, Any]:
        return validate_across_ranks(self._ranks, functools.partial(super().prepare, read))

    @outside_autograd
    def resume(self, state: dict[str, Any]) -> None:
        """Continue at a state's step, with the model's current weights as the global ones."""
        self._ranks.broken = None
        self._epoch, self.step = state["epoch"] + 1, state["step"]
        self._pending = []
        self._restart()
        self.lr_scaler.close()
        if state["world_size"] == self.world_size:
            self.lr_scaler.update(state.get("lr_factor"), 1.0)
        own = [int(adapter_fingerprint(f.params)) for f in self._fragments]
        gathered = self.gather_objects("compare the adapters", own)
        if differing := [f.params for f in self._fragments if len({each[f.index] for each in gathered}) > 1]:
            warn_user(
                f"{len(differing)} fragments differ between ranks; using the weights of rank {self._ranks.names[0]}"
            )
            broadcast_from_first(self._ranks, differing)
        self._fragments = [Fragment(f.index, f.params, f.values()) for f in self._fragments]


def lookahead_steps(steps: int) -> float:
    """Return how far to extrapolate after ``steps`` local steps. More than half of them makes the ranks oscillate."""
    return min(_MAX_LOOKAHEAD, steps / 2)


def pack_record(header: Header, report: Report, finite: Tensor, global_params: Tensor) -> Tensor:
    """Return the record, with the fields that are computed on the device filled in without a device sync."""
    padding = [0.0] * (records.RECORD_LENGTH - RECORD_END)
    record = torch.tensor([*header, *report, *padding], dtype=torch.float64).to(finite.device)
    weight, weights_fingerprint, nonfinite = record[HEADER_LENGTH : HEADER_LENGTH + 3]
    weight.mul_(finite)
    weights_fingerprint.copy_(as_record_field(fingerprint(global_params)))
    nonfinite.mul_(~finite)
    return record
