"""Local SGD over torch.distributed, with overlapped, quantized synchronization.

Every rank runs its own optimizer. The adapter is split into fragments, which are synchronized round-robin while training
continues. For one fragment, where n is the weight of a rank's steps since its last sync and d is its last update:

    sent = quantize(n * (local + 2 d - global))
    mean = all_reduce(sent) / all_reduce(n)    # asynchronous
    global += mean
    local += mean - sent / n

``global`` is bitwise identical on all ranks. Quantization error stays in ``local`` and is sent later (error feedback).
The term 2 d extrapolates along the momentum to offset staleness, and the next sync corrects it. It is smaller after
fewer than four steps, and absent without momentum or overlap.

All ranks take part in the same sequence of syncs. Here, each is applied in the step that starts it. With overlap,
``ahead.py`` lets every rank do so at its own step.

The schedule resembles Streaming DiLoCo, without an outer optimizer. See ``lr_scale.py`` for learning-rate scaling,
and ``variance.py`` for the trigger that replaces round-robin on slow links.
"""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ..checkpoints.checks import validate_across_ranks
from ..comm import records
from ..comm.background import BackgroundRanks, Transfer
from ..comm.consistency import broadcast_from_first, check_ranks_match
from ..comm.errors import NonFiniteError, format_ranks
from ..comm.fingerprint import adapter_fingerprint
from ..comm.ranks import CollectiveEngine, Ranks, ring_bytes
from ..comm.records import Header, StepInfo
from ..comm.wire import Payload, Wire, make_delta_wire
from ..handle.router import make_router
from ..util.rollback import atomic, backup_tensors, uninterrupted
from ..util.tensors import all_finite, outside_autograd
from ..util.warn import warn_user
from .budget import Budget
from .config import SyncConfig
from .engine import Groups, LocalSGD, PendingSync, with_extra
from .fragments import Fragment
from .lr_scale import MixingWeights
from .optimizers import average_z, is_schedule_free, momentum_of
from .pacing import MAX_SURPLUS, Pacing
from .reports import Report, SharedLoss, Status, pack_record, unpack_records

_MAX_LOOKAHEAD = 2.0  # steps


@dataclass(kw_only=True)
class PendingCollective(PendingSync):
    payload: Any
    is_undone: bool = False  # whether a rollback has removed its delta from the local weights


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
        self.timeout_s = float(config.sync_timeout_s)
        background = BackgroundRanks(group, self.timeout_s) if config.overlap else None
        self._ranks = ranks = background or Ranks(group, self.timeout_s, fragments[0][0].device)
        self._background = background if ranks.size > 1 else None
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
        self._cycle = math.ceil(len(fragments) / config.fragments_per_sync) + bool(extra)  # in rounds
        ddp_bytes = ring_bytes(4 * sum(sizes), ranks.size)
        self._budget = Budget(config, ddp_bytes=ddp_bytes, dense_bytes=cycle_bytes / self._cycle)
        self._pacing = Pacing(self.timeout_s)
        self._restart()

        #: The losses that are sent with each sync.
        self.losses = SharedLoss()
        #: The steps that all ranks have taken and sent, as far as this rank has received them.
        self.synchronized_steps = 0
        self._transfer: Transfer | None = None  # of the pending syncs, with overlap
        self._cost, self._surplus = 1.0, 0  # of the last sync, in steps of the budget
        self._last_link = math.nan  # of the last sync on this rank, in bytes per step
        self._reports: list[Report] = []  # of the last sync
        self._status = Status.TRAINING
        self._has_steps = False  # since the last flush
        self._unflushed = 0.0  # their total weight
        self._nonfinite_steps = [[0] * ranks.size for _ in self._fragments]  # consecutive, per fragment and rank
        #: Whether a thread takes part for this rank. It sends empty deltas, and must not touch the model.
        self._is_absent = False

    def _restart(self) -> None:
        """Make the schedule a function of the step, so that a resumed run continues like one that was only flushed."""
        self._round = self.step + 1  # selects the fragments of the next sync
        self._pacing.restart(self.step + 1)

    @property
    def runs_ahead(self) -> bool:
        """Whether the ranks may be at different steps."""
        return self._background is not None

    @property
    def held(self) -> list[int]:
        if self.world_size == 1:
            return [0] * len(self._fragments)
        return [max(steps, self._has_steps) for steps in self._unsent_steps()]  # a sync leaves a residual

    def _unsent_steps(self) -> list[int]:
        return super().held

    # ---- Steps -------------------------------------------------------------------------------------------------------

    @outside_autograd
    def before_step(self, step: int) -> None:
        """Start the sync that is due, and apply it. After an error, the local weights are intact."""
        self._ranks.check_usable()
        if self.world_size > 1 and not self._pending and self._pacing.is_due(step):
            self._start_round(step)
        self._apply_pending(step)

    @outside_autograd
    def after_step(self, step: int, weight: float = 1.0) -> None:
        self._ranks.check_usable()
        super().after_step(step, weight)
        self._has_steps = True
        self._unflushed += weight
        if self.world_size == 1:
            self.synchronized_steps = step + 1

    def _when_present(self, change: Callable[[], None]) -> None:
        """Make a change that touches the model, the optimizer or the diagnostics."""
        change()

    def _roll_back(self) -> None:
        for sync in self._pending:
            sync.is_undone = True
        for f in self._fragments:
            f.owed = None
        self._recover_from_nan(f"rank {self._ranks.me}")

    # ---- Starting a sync ---------------------------------------------------------------------------------------------

    def _start_round(self, step: int) -> None:
        """Start the next sync. After a late one, it sends the fragments of several rounds."""
        dense_bytes = self._budget.dense_bytes
        interval = max(math.ceil(dense_bytes / self._pacing.allowed), 1)
        steps = max(dense_bytes / self._budget.per_step(), interval)
        extra = self._pacing.extra_steps(dense_bytes / steps, math.ceil(steps))
        count = min(1 + int(extra / steps), self._cycle)
        scheduled = {f.index: f for ahead in range(count) for f in self._scheduled(self._round + ahead)}
        sent = sum(self._wire(f, self.wire_dtype).bytes for f in scheduled.values())
        cost = max(sent / self._budget.per_step(), count * interval)

        with uninterrupted(), atomic(self._pacing):
            self._spend(step, cost, cost / count)
            self._start_sync(list(scheduled.values()), step, self.wire_dtype)
            self._round += count

    def _wire(self, f: Fragment, dtype: str) -> Wire:
        return make_delta_wire(dtype, f.global_params.numel(), self.world_size, self.rank, f.carried)

    def _scheduled(self, number: int) -> list[Fragment]:
        """Return the fragments of a round. The extra ones get a round of their own after each cycle."""
        extra = self._fragments[self._num_fragments :]
        rounds = math.ceil(self._num_fragments / len(self._schedule.select(0)))
        cycle, position = divmod(number, rounds + bool(extra))
        selected = self._schedule.select(cycle * rounds + position)
        return extra if position == rounds else [self._fragments[i] for i in selected]

    def _start_sync(self, fragments: Sequence[Fragment], step: int, dtype: str) -> None:
        """Quantize the fragments' deltas and launch their collectives."""
        emptied = () if self._is_absent else fragments
        unsent = max((f.steps for f in self._fragments if not any(f is each for each in emptied)), default=0)
        header = self._header(fragments, step)

        syncs = []
        for f in fragments:
            weight, steps = (0.0, 0) if self._is_absent else (f.weight, f.steps)
            delta = torch.zeros_like(f.global_params) if self._is_absent else delta_of(f).mul_(weight)
            finite = all_finite(delta)
            delta.nan_to_num_().mul_(finite.float())
            payload = self._wire(f, dtype).pack(delta, None)
            report = self._report(weight, step, steps, unsent)
            payload.attach_record(pack_record(header, report, finite, f.global_params))
            if payload.residual is not None:
                delta -= payload.residual
            syncs.append(PendingFragment(f, step, steps, payload=payload, sent=delta.div_(weight or 1.0)))

        with uninterrupted():
            self._pending = syncs
            for f in emptied:
                f.last_weight = f.weight or f.last_weight
                f.weight, f.steps, f.previous = 0.0, 0, None
            for sync in syncs:
                sync.payload.send(self._ranks)
            self._begin_transfer()

    def _spend(self, step: int, cost: float, usual: float) -> None:
        self._cost = cost
        if not self._is_absent:
            self._surplus = self._pacing.spend(step, cost, usual)

    def _header(self, fragments: Sequence[Fragment], step: int, *more: Any) -> Header:
        indices, digest = tuple(f.index for f in fragments), self._schedule.digest(self._round)
        moment = StepInfo(self._epoch, self._round if self.runs_ahead else step, indices, digest, math.nan, math.nan)
        return self.losses.write(records.header_at(moment, *more))

    def _report(self, weight: float, step: int, steps: int, unsent: int) -> Report:
        """Return this rank's report, without the fields that :func:`pack_record` computes."""
        step_s = self._limit.step_s
        timing = self._last_link, step_s / self._limit.link_s(1), step_s
        surplus = MAX_SURPLUS if self._is_absent else self._surplus
        usual_s = self._pacing.speeds.usual_s
        return Report(weight, 0.0, 0.0, step, steps, unsent, *timing, surplus, self._status, usual_s)

    def _begin_transfer(self) -> None:
        if self._background is not None:
            self._transfer = self._background.transfer([sync.payload for sync in self._pending])
            if self._status == Status.TRAINING:
                self._transfer.follow()

    # ---- Applying a sync ---------------------------------------------------------------------------------------------

    def _apply_pending(self, step: int, plan: bool = True) -> None:
        """Wait for the pending syncs, apply them, and update the schedule from their reports."""
        if not (syncs := self._pending):
            return
        waited_s = self._wait_for_pending(step)
        with uninterrupted():
            sent = sum(sync.payload.bytes for sync in syncs)
            if self._transfer is not None and self._transfer.seconds:
                self._last_link = sent * self._limit.step_s / self._transfer.seconds

            reports = [self._apply_sync(sync, waited_s / len(syncs)) for sync in syncs]
            self._transfer, self._reports = None, reports[0]
            synchronized = min(report.step - report.unsent for report in self._reports)
            self._when_present(lambda: setattr(self, "synchronized_steps", synchronized))
            if plan:
                self._pacing.update(self._reports, sent, self._cost)

        if not syncs[0].is_undone and any(by_rank[self.rank].nonfinite for by_rank in reports):
            self._when_present(self._roll_back)
        self._check_nonfinite_limit()

    def _wait_for_pending(self, step: int) -> float:
        """Return the seconds that this rank was blocked."""
        waited_before = self._ranks.waited_s
        if self._transfer is not None:
            overdue_s = (step - self._pending[0].step) * self._limit.step_s
            self._transfer.wait(overdue_s if overdue_s > 0 else 0.0)
        else:
            for sync in self._pending:
                sync.payload.start_second_phase(self._ranks)
            for sync in self._pending:
                self._ranks.wait(sync.payload.exchanges[-1])
        if not self._is_absent:
            self._limit.arrived(self._ranks.waited_s)
        return self._ranks.waited_s - waited_before

    def _apply_sync(self, sync: PendingFragment, waited_s: float) -> list[Report]:
        """Add the mean delta to the global weights, and replace this rank's own delta by it in the local weights."""
        packed, total = sync.payload.receive(self._ranks)
        received = torch.cat((packed, all_finite(total).to(torch.uint8).reshape(1))).cpu()  # in one device sync
        f, finite, reports = sync.fragment, bool(received[-1]), self._read_reports(sync, received[:-1])
        weight = math.fsum(report.weight for report in reports)
        mean = total.div_(weight) if weight > 0 and finite else total.zero_()
        streak = self._streak(f.index, reports)
        with atomic(self, f):
            f.global_params = f.global_params + mean
            f.owe(mean if sync.is_undone else mean - sync.sent)
            f.carried = sync.payload.carried if finite else None
            self._nonfinite_steps = [streak if i == f.index else each for i, each in enumerate(self._nonfinite_steps)]
            self._pending = [each for each in self._pending if each is not sync]
        self._when_present(f.settle)
        if weight > 0 and finite and sync.steps:
            weights = mixing_weights(reports, self.rank)
            self._when_present(lambda: self._update_lr_factor(sync, sync.sent, mean, weights))
        nonfinite = int(sum(report.nonfinite for report in reports))
        planned = math.ceil(self._cost)
        self._log(sync, planned=planned, nonfinite=nonfinite, bytes=sync.payload.bytes, waited_ms=waited_s * 1e3)
        return reports

    def _read_reports(self, sync: PendingCollective, received: Tensor) -> list[Report]:
        """Return the reports in all ranks' records. Raises SyncError if the ranks disagree."""
        headers, reports = unpack_records(received)
        fingerprints = [report.fingerprint for report in reports]
        records.check_sync(self._ranks, headers, fingerprints, sync.fragment.index, sync.step)
        if sync is self._pending[-1]:  # the fragments of a sync have the same header
            self.losses.read(headers[: self.rank] + headers[self.rank + 1 :])
        return reports

    def _streak(self, fragment: int, reports: Sequence[Report]) -> list[int]:
        """Return each rank's consecutive steps with non-finite weights.

        One late sync must not reach the limit, because only its last step is known to be one of them.
        """
        most = math.ceil(self._config.nonfinite_limit / 2) if self._config.nonfinite_limit else 0
        return [
            0 if report.weight > 0 else steps + min(report.steps, most) * bool(report.nonfinite)
            for steps, report in zip(self._nonfinite_steps[fragment], reports)
        ]

    def _check_nonfinite_limit(self) -> None:
        limit = self._config.nonfinite_limit or math.inf
        for i, streak in enumerate(self._nonfinite_steps):
            if ranks := [name for name, steps in zip(self._ranks.names, streak) if steps >= limit]:
                raise NonFiniteError(
                    f"fragment {i}: {format_ranks(ranks)} had no finite parameters in the last {max(streak)} steps "
                    f"(nonfinite_limit is {limit}). Check the data and the learning rate there"
                )

    # ---- Flushing ----------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        self._ranks.check_usable()

    @outside_autograd
    def flush(self) -> list[int]:
        """Give all ranks the same weights, and return the fragments that changed. Call it on all ranks."""
        self._ranks.check_usable()
        if self.world_size == 1 or not self._has_steps:
            return []
        self._ranks.barrier("flush")
        self._send_everything()
        return [f.index for f in self._fragments]

    def _send_everything(self) -> None:
        """Set the local weights to the weighted mean of all ranks. No sync may be pending on any."""
        self._begin_flush()
        self._status = Status.FLUSHING
        try:
            for is_second in (False, True):  # the second pass sends the quantization error of each rank's last delta
                for f in self._fragments:
                    f.weight, f.previous = f.last_weight if is_second else f.weight, None
                self._start_sync(self._fragments, self.step + 1, "int8")
                self._apply_pending(self.step + 1, plan=False)
        finally:
            self._status = Status.TRAINING

        for f in self._fragments if is_schedule_free(self._optimizer) else ():
            average_z(self._ranks, self._optimizer, f.params, self._unflushed)
        self._end_flush()

    def _end_flush(self) -> None:
        for f in self._fragments:
            f.carried, f.last_weight = None, 0.0  # what is carried is negligible by now, and is not in a checkpoint
        self._has_steps, self._unflushed = False, 0.0
        for f in self._fragments:
            with atomic(undo=[backup_tensors(f.params, self)]):
                f.reset()

    def _begin_flush(self) -> None:
        if self.runs_ahead or self._config.compression is not None or self._budget.fires_by_variance():
            self._restart()

    def close(self, error: BaseException | None = None) -> None:
        self.lr_scaler.close()
        super().close(error)

    # ---- Resuming ----------------------------------------------------------------------------------------------------

    def prepare(self, read: Callable[[], list[dict[str, Any]]]) -> dict[str, Any]:
        return validate_across_ranks(self._ranks, functools.partial(super().prepare, read))

    @outside_autograd
    def resume(self, state: dict[str, Any]) -> None:
        """Continue at a state's step, with the model's current weights as the global ones."""
        self._ranks.broken = None
        self._epoch, self.step = state["epoch"] + 1, state["step"]
        self._pending, self._transfer, self._reports = [], None, []
        self._has_steps, self.synchronized_steps = False, self.step + 1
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


def delta_of(f: Fragment) -> Tensor:
    """Return how far the local weights are from the global ones, with the extrapolation."""
    local = f.values() if f.previous is None else f.values().lerp_(f.previous, -lookahead_steps(f.steps))
    return local.sub_(f.global_params)


def lookahead_steps(steps: int) -> float:
    """Return how far to extrapolate after ``steps`` local steps. More than half of them makes the ranks oscillate."""
    return min(_MAX_LOOKAHEAD, steps / 2)


def mixing_weights(reports: Sequence[Report], rank: int) -> MixingWeights:
    """Return the weights in the mean of the deltas. The others' count in proportion to the steps that they span."""
    total = math.fsum(report.weight for report in reports)
    shares = [report.weight / total for report in reports]
    others = [report for index, report in enumerate(reports) if index != rank]
    spanned = math.fsum(report.weight * report.steps for report in others)
    if_equal = math.fsum(report.weight for report in others) * reports[rank].steps
    ratio = spanned / if_equal if if_equal else 1.0
    return MixingWeights(shares[rank], (1 - shares[rank]) * ratio, sum(share**2 for share in shares))
