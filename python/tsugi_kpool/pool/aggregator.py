"""Gradient accumulation and synchronization for K-of-N pools.

Each adapter has a float32 buffer S = sum_t n_t g_t. After a backward pass, the active adapters' gradients are
accumulated and the trigger (src/pool/trigger.rs) decides HOLD or FIRE. A FIRE yields the gradient sum(S) / sum(n) over
ranks.

Decisions are identical on all ranks: they depend only on the config, on replicated counters and on received data
reduced in rank order. Statistics are sent with the gradients (records.py), so a FIRE needs no extra collective. Message
sizes do not depend on which adapters are active or fire.

A step is atomic: input callbacks (router digest, drift) run first, state changes inside :func:`..comm.rollback.atomic`,
and listeners (diagnostics, ``on_agreed_loss``) run last.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from .. import ops
from ..checkpoints import state as state_
from ..checkpoints.checks import REPLICATED_FIELDS, validate_across_ranks
from ..comm.background import HostRanks
from ..comm.bandwidth import BandwidthLimit
from ..comm.consistency import check_ranks_match
from ..comm.errors import SyncError
from ..comm.fingerprint import adapter_fingerprint, as_record_field
from ..comm.ranks import CollectiveEngine, Ranks
from ..comm.records import StepInfo, check_sync, header_at
from ..comm.wire import Payload, Wire, make_wire
from ..handle.base import AggregationDecision
from ..util.rollback import Undo, atomic, uninterrupted
from ..util.tensors import outside_autograd
from ..util.warn import warn_user
from . import checkpoint
from .buffers import (
    AdapterBuffer,
    Contribution,
    Decision,
    GradientSum,
    LandedLoss,
    PendingFire,
    Residual,
    drop_gradients,
)
from .choice import Choices
from .holding import check_choices, hold_action_of, kind_of
from .nonfinite import NonFinite, ScaledStep, Scalers, Withheld
from .records import FireResult, pack_fire, row_of, unpack_fires
from .stepping import clip, learning_rates
from .windows import Planned, Synchronous, Windows, rule_of

_CHUNK_SIZE = 1 << 17  # elements


class Aggregator(CollectiveEngine):
    """Accumulate the gradients of a pool of adapters and synchronize them on FIRE.

    If the ranks differ only in their adapter weights, the lowest rank's weights are broadcast.

    Args:
        adapters: The A and B parameters of each adapter, in the same order on all ranks.
        config: A ``KPoolLoraConfig``, or any object with its synchronization fields.
        group: Process group (default: the world). Private groups are created from it, to enforce the timeout and avoid
            interleaving with other collectives. A single process runs the same code without communication.
        model: If given, its layers, parameters and buffers are also compared across ranks.
        optimizer: With ``config.overlap``, a FIRE stays in flight until its adapter is next active, and the optimizer
            is then stepped for that adapter only. Otherwise :meth:`after_backward` sets ``.grad``.
        max_grad_norm: Clipping norm for each adapter's aggregated gradient.
        router_digest: Maps a step to an integer that must match on all ranks.
        drift_ms: Returns this rank's estimate of the drift between ranks, or None if unknown.
        diagnostics: An object with ``write(dict)``; see :mod:`tsugi_kpool.diagnostics.metrics`.

    Attributes:
        agreed_losses: Each adapter's latest loss averaged over ranks, or None.
        on_agreed_loss: Called with ``(step, active, loss)`` for each such loss, at the same step on all ranks.

    Raises:
        ValueError: If the arguments are inconsistent or the ranks differ (see comm/consistency.py).
        TypeError: If parameters are sharded (FSDP).
        SyncError: If another rank timed out or had invalid arguments.

    Examples:
        >>> aggregator = Aggregator(adapters, config)
        >>> aggregator.before_step(step, active)
        >>> loss.backward()
        >>> aggregator.after_backward(step, active)
        >>> optimizer.step()
    """

    def __init__(
        self,
        adapters: Sequence[Sequence[nn.Parameter]],
        config: Any,
        *,
        group: Any = None,
        model: nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        max_grad_norm: float | None = None,
        router_digest: Callable[[int], int] = lambda step: 0,
        drift_ms: Callable[[], float | None] = lambda: None,
        diagnostics: Any = None,
    ):
        ops.require_native("a K-of-N pool")
        self._config, self._optimizer, self._max_grad_norm = config, optimizer, max_grad_norm
        self._router_digest, self._drift_ms, self._diagnostics = router_digest, drift_ms, diagnostics
        may_run_ahead = config.overlap and getattr(config, "sideband_enabled", False)
        self._ranks = ranks = (HostRanks if may_run_ahead else Ranks)(
            group, float(config.sync_timeout_s), adapters[0][0].device if adapters and adapters[0] else None
        )
        self.world_size, self.rank = ranks.size, ranks.rank
        self._is_synchronous = config.aggregation_mode == "synchronous"
        self.is_alone = self._is_synchronous and ranks.size == 1
        """True if there is one rank and no accumulation, so gradients pass through unchanged."""
        # The optimizer, if it is stepped here, one adapter at a time, when a FIRE completes.
        self._stepped = optimizer if config.overlap and not self.is_alone else None
        self.hold_action = hold_action_of(config, optimizer)
        """The configured hold action, or its default for this optimizer."""
        check_ranks_match(ranks, adapters, config, model=model, optimizer=optimizer, settings=self._settings)
        self._kind, self._windows = self._policies(len(adapters))
        self._adapters = [
            self._kind(i, params, rule_of(config, ranks.size, params), ranks.size) for i, params in enumerate(adapters)
        ]
        for a in self._adapters:
            self._windows.first_window(a)
        wire_dtype = config.wire_dtype or ("float32" if self._is_synchronous else "int4")
        # The default depends on max_mbit_s, which may differ between ranks.
        if not getattr(config, "names_wire", True) and "int4" in ranks.gather_objects("compare ranks", wire_dtype):
            wire_dtype = "int4"
        self.use_wire(wire_dtype)
        # Reused buffers: allocating is several times slower than zeroing.
        self._spare: dict[tuple, GradientSum] = {}
        self._limit = BandwidthLimit(config.max_mbit_s)
        self._two_phase: list[Payload] = []  # sent in the last step, awaiting a second collective
        self._fired_step = -1  # of the last FIRE
        self._scalers = Scalers(ranks)
        self._choices = Choices(ranks)
        self._nonfinite = NonFinite(self._adapters, config.nonfinite_limit, ranks.names)
        self._withheld: Withheld | None = None
        self._epoch, self._step = 0, -1
        self._active: tuple[int, ...] = ()
        self.agreed_losses: list[float | None] = [None] * len(self._adapters)
        self.on_agreed_loss: Callable[[int, tuple[int, ...], float], None] | None = None
        # Queued for _notify at the end of the step.
        self._rows: list[dict[str, Any]] = []
        self._has_warned = False  # about failing diagnostics
        self._losses: list[tuple[int, tuple[int, ...], float]] = []

    def _policies(self, adapters: int) -> tuple[Callable[..., AdapterBuffer], Windows]:
        """Return the adapter buffer factory and the window policy that the config selects."""
        config, optimizer = self._config, self._optimizer
        windows = Synchronous(config) if self._is_synchronous else Planned(config, optimizer)
        return kind_of(self.hold_action, config, optimizer, self._stepped, self._max_grad_norm), windows

    def _settings(self) -> dict[str, Any]:
        """Validate this rank's arguments and return the non-config settings that must match across ranks."""
        check_choices(self._config, self._optimizer, self._stepped, self._max_grad_norm)
        settings = {"hold_action": self.hold_action, "max_grad_norm": self._max_grad_norm}
        return settings | {"the router's choice": self._router_digest(0)}

    def use_wire(self, wire_dtype: str) -> None:
        """Set the communication format for subsequent FIREs. Call on all ranks, with nothing in flight."""
        self.wire_dtype: Any = str(wire_dtype)
        longest = max(a.numel for a in self._adapters)  # all payloads are padded to this length
        self._wire = make_wire(wire_dtype, longest, self.world_size, self.rank)
        # A flush must leave no quantization residual.
        self._flush_wire = self._wire if self._wire.exact else make_wire("float32", longest, self.world_size, self.rank)

    @property
    def steps_itself(self) -> bool:
        """True if the aggregator steps the optimizer; otherwise the caller does."""
        return self._stepped is not None or self._adapters[0].is_stepped

    @property
    def step(self) -> int:
        """The last step whose gradients were accumulated or applied; -1 initially."""
        return self._step

    @property
    def lr_factors(self) -> list[float]:
        """The ``lr_scaling`` factor of each adapter's last FIRE. Callers that step the optimizer must apply it."""
        return [a.lr_factor for a in self._adapters]

    @property
    def held(self) -> list[int]:
        """Number of steps in each adapter's buffer, including those in flight."""
        return [a.held for a in self._adapters]

    @outside_autograd
    def before_step(self, step: int, active: Sequence[int]) -> None:
        """Complete the in-flight FIREs of the adapters that are about to be active.

        Raises:
            SyncError: If a collective failed or the ranks disagree. Accumulated gradients are kept.
            NonFiniteError: If an adapter has reached ``nonfinite_limit``.
        """
        self._ranks.check_usable()
        self._drop_withheld()
        for i in self._check_active(active):
            a = self._adapters[i]
            if a.flight is not None:
                self._finish(a, a.flight)
            if a.landed is not None:
                with atomic(self, a):
                    landed, a.landed = a.landed, None
                    self._queue_loss(landed.step, (i,), landed.loss)
        self._notify()
        self._nonfinite.check()

    @outside_autograd
    def after_backward(
        self,
        step: int,
        active: Sequence[int],
        *,
        weight: float = 1.0,
        loss: float | Tensor | None = None,
        found_inf: bool | Tensor = False,
        is_chosen: bool = False,
    ) -> list[AggregationDecision]:
        """Accumulate the active adapters' gradients, decide HOLD or FIRE, and start the FIREs.

        An exception before accumulation changes nothing, so the step can be retried. After a later exception,
        :attr:`step` and :attr:`held` show how far the step got.

        Args:
            step: Optimizer step; strictly increasing and equal on all ranks.
            active: Active adapters in router order; equal on all ranks.
            weight: Number of tokens or samples on this rank; 0 if it had no data.
            loss: This rank's loss, for the router.
            found_inf: A tensor is reduced in place across ranks to keep GradScalers in sync; if it is nonzero on any
                rank, all ranks skip the step. Pass one from the first step on every rank that has data, or on none.
                ``True`` skips only this rank's gradients.
            is_chosen: Whether ``active`` comes from the caller instead of a router, so that ranks may disagree.

        Returns:
            One decision per active adapter. If the caller steps the optimizer, ``.grad`` holds the aggregated gradient
                of adapters that fired and is None for the others. With ``optimizer`` and overlap, a FIRE is still in
                flight, and its outcome is reported to the diagnostics.

        Raises:
            ValueError: If an argument is invalid.
            SyncError, NonFiniteError: See :meth:`before_step`.
        """
        self._ranks.check_usable()
        active = self._check_active(active)
        self._check_step(step, weight)
        self._check_not_in_flight(step, active)
        self._choices.send(step, active, is_chosen)
        return self._run_step(step, active, weight, loss, found_inf)

    def _run_step(
        self, step: int, active: tuple[int, ...], weight: float, loss: float | Tensor | None, found_inf: bool | Tensor
    ) -> list[AggregationDecision]:
        moment = self._step_info(step, active, weight, found_inf)
        self._limit.end_step()
        self._start_second_phases()
        scaled = self._scalers.agree(moment, found_inf)
        given = Contribution(weight, loss, scaled.left_out_here)
        chosen = [self._adapters[i] for i in active]
        if scaled.overflowed or self.is_alone:
            return self._end_step(self._step_unbuffered(chosen, moment, given, scaled))
        self._accumulate(chosen, moment, given, scaled.finite)
        decisions = self._decide(chosen, moment)
        flights = self._fire({a: decisions[a] for a in chosen if decisions[a].fires}, moment, self._wire)
        for a, flight in flights.items():
            # After a FIRE without finite gradients, block on the next one so that its outcome is returned.
            if self._stepped is None or a.came_to_nothing:
                decisions[a] = self._finish(a, flight)
        self._log_decisions({a: decision for a, decision in decisions.items() if a not in flights}, moment)
        return self._end_step(decisions)

    def _start_second_phases(self) -> None:
        payloads, self._two_phase = self._two_phase, []
        for payload in payloads:
            self._choices.check(self._fired_step)
            payload.start_second_phase(self._ranks)

    def _check_active(self, active: Iterable[int]) -> tuple[int, ...]:
        active = tuple(int(i) for i in active)
        if not all(0 <= i < len(self._adapters) for i in active):
            raise ValueError(f"active is {active}, expected adapter indices from 0 to {len(self._adapters) - 1}")
        if len(set(active)) != len(active):
            raise ValueError(f"active is {active}, expected no duplicate indices")
        return active

    def _check_step(self, step: int, weight: float) -> None:
        if step <= self._step:
            raise ValueError(f"step is {step}, expected a value greater than the previous step, {self._step}")
        if not (math.isfinite(weight) and weight >= 0):
            raise ValueError(f"weight is {weight}, expected a finite number >= 0")

    def _check_not_in_flight(self, step: int, active: tuple[int, ...]) -> None:
        for i in active:
            if self._adapters[i].flight is not None:
                raise ValueError(f"adapter {i} has a FIRE in flight: call before_step({step}, active) first")

    def _step_info(
        self, step: int, active: tuple[int, ...], weight: float = 0.0, found_inf: bool | Tensor = False
    ) -> StepInfo:
        """Collect the step's metadata. Runs user callbacks, which may raise."""
        drift = self._drift_ms()
        scaled = 1.0 if isinstance(found_inf, Tensor) else 0.0 if weight > 0 else math.nan
        router = self._router_digest(step) if step >= 0 else 0
        router += self._choices.are_compared  # a FIRE then shows if only some ranks choose their adapters
        return StepInfo(self._epoch, step, active, router, math.nan if drift is None else float(drift), scaled)

    def _step_unbuffered(
        self, chosen: list[AdapterBuffer], moment: StepInfo, given: Contribution, scaled: ScaledStep
    ) -> dict[AdapterBuffer, Decision]:
        """Run a step without buffering: a GradScaler overflowed, or a single rank uses its gradients directly."""
        if scaled.overflowed or given.left_out or given.weight == 0:
            drop_gradients(chosen)
        with atomic(self, self._nonfinite, *chosen):
            if not scaled.overflowed:
                for a in chosen:
                    a.reset_streaks(scaled.finite)
                decisions = self._nonfinite.decide_single_rank(chosen, moment.step, given)
                if (loss := given.counted_loss) is not None and math.isfinite(loss):
                    self._queue_loss(moment.step, moment.active, float(loss))
            else:
                decisions = self._nonfinite.skip_step(chosen, scaled.overflowed)
            self._log_decisions(decisions, moment)
            self._step, self._active = moment.step, moment.active
        if not scaled.overflowed:
            bad = [a for a, decision in decisions.items() if decision.reason == "hold_nonfinite"]
            for a in chosen:
                if a not in bad:
                    clip(a.params, self._max_grad_norm)
            self._withheld = Withheld(bad) if bad else None
        return decisions

    def _drop_withheld(self) -> None:
        if self._withheld is not None:
            self._withheld.end()
            self._withheld = None

    def _accumulate(
        self, chosen: list[AdapterBuffer], moment: StepInfo, given: Contribution, finite: list[int]
    ) -> None:
        undo: Undo = []
        with atomic(self, *chosen, undo=undo):
            for a in chosen:
                a.reset_streaks(finite)
                a.begin_step(moment.step, undo)
                if given.weight > 0 and given.left_out:
                    a.buffer.leave_one_out()
                elif given.weight > 0 and a.has_gradients:
                    a.take(given.weight, undo)
                a.keep_loss(given)
            self._step, self._active = moment.step, moment.active
        drop_gradients(chosen)

    def _decide(self, chosen: Sequence[AdapterBuffer], moment: StepInfo) -> dict[AdapterBuffer, Decision]:
        return {a: self._windows.decide(a, moment.step, flush=False) for a in chosen}

    def _fire(
        self, decisions: dict[AdapterBuffer, Decision], moment: StepInfo, wire: Wire
    ) -> dict[AdapterBuffer, PendingFire]:
        """Send the adapters' buffers. All are packed first, so a packing error sends nothing."""
        flights = {a: self._pack_flight(a, decision, moment, wire) for a, decision in decisions.items()}
        for a, flight in flights.items():
            a.flight = flight  # set before sending, so that a started collective is always tracked
            self._fired_step = moment.step
            flight.payload.send(self._ranks)
            self._choices.note_fire(flight.payload)
            if flight.payload.two_phase:
                self._two_phase.append(flight.payload)
        return flights

    def _pack_flight(self, a: AdapterBuffer, decision: Decision, moment: StepInfo, wire: Wire) -> PendingFire:
        share, before = a.share, None if a.rest is None else a.rest.flat
        payload, part = wire.pack(share, before), self._windows.part(a)
        fingerprint = added = part.new_zeros(())
        if self.world_size > 1:
            fingerprint = as_record_field(adapter_fingerprint(a.common))
            if self._windows.measures_sums and not (before is payload.residual is None):
                added = _norm2_increase(share, before, payload.residual)
        header = header_at(moment, a.index, a.held)
        timing = self._limit.step_s, self._limit.link_s(len(moment.active) * self._wire.bytes)
        payload.attach_record(pack_fire(header, a.loss, part, fingerprint, added, self._windows.lr(a), timing))
        return PendingFire(moment, decision, payload, [] if self._stepped is None else learning_rates(self._stepped))

    def _receive(self, a: AdapterBuffer, flight: PendingFire) -> FireResult:
        """Wait for a FIRE and check that the ranks' records are consistent."""
        if self.world_size > 1 and not flight.payload.exchanges:
            self._ranks.refuse(f"the FIRE of adapter {a.index} was interrupted before it was sent")
        started = time.perf_counter()
        self._choices.check(flight.moment.step)
        codes, body = flight.payload.receive(self._ranks)
        waited_ms = (time.perf_counter() - started) * 1e3
        fires, finite = unpack_fires(codes, body)
        self._limit.arrived(self._ranks.waited_s)
        headers, fingerprints = [fire.header for fire in fires], [fire.fingerprint for fire in fires]
        check_sync(self._ranks, headers, fingerprints, a.index, flight.moment.step)
        return FireResult(fires, body, finite, waited_ms)

    def _finish(self, a: AdapterBuffer, flight: PendingFire) -> Decision:
        """Wait for the adapter's FIRE, then apply it and clear the buffer. Return the final decision."""
        arrival = self._receive(a, flight)
        before, held, moment, decision = a.buffer, a.held, flight.moment, flight.decision
        undo: Undo = []
        with atomic(self, self._nonfinite, a, undo=undo):
            skip_reason = self._nonfinite.judge(a, moment.step, arrival.parts, arrival.finite)
            if arrival.loss is not None:  # visible to the router when the adapter is next active
                a.landed = LandedLoss(moment.step, arrival.loss)
            if skip_reason is None:
                window = self._windows.window(arrival.fires, arrival.body if a.sends_sum else None)
                a.apply(flight.rates, arrival, undo)
                rest = flight.payload.residual
                a.rest = None if rest is None else Residual(rest, self._residual_weight(arrival))
            else:
                decision = decision._replace(fires=False, reason=skip_reason)
                window = self._windows.window([], None)
                if self.world_size > 1:  # a single rank keeps its local weights
                    a.restore_synced(undo)
            if held:
                a.end_window(self._config.buffer_capacity, self._spare.pop((a.device, a.shapes), None))
                others = [self._adapters[i] for i in moment.active if i != a.index]
                self._windows.next_window(a, window, held, others, arrival.fires)
                if skip_reason is None:
                    a.follow_trend(arrival)
            else:  # only a residual was flushed, so no window ends
                a.flight = None
            known = {"held": held, "agreed": window, "sent": flight.payload.bytes, "waited_ms": arrival.waited_ms}
            self._log_decisions({a: decision}, moment, **known)
        if a.flat is not before.flat:
            self._spare[a.device, a.shapes] = before
        return decision

    def _residual_weight(self, arrival: FireResult) -> float:
        """Return this rank's part of a FIRE's weight, by which a flush divides the residuals."""
        return arrival.parts[self.rank].sent

    def _end_step(self, decisions: dict[AdapterBuffer, Decision]) -> list[AggregationDecision]:
        results = [AggregationDecision(a.index, d.fires, a.variance, d.reason) for a, d in decisions.items()]
        self._notify()
        self._nonfinite.check()  # the step is already committed, so raising is safe
        return results

    def _notify(self) -> None:
        self._write_rows()
        losses, self._losses = self._losses, []
        for step, active, loss in losses:
            self.agreed_losses = [loss if i in active else old for i, old in enumerate(self.agreed_losses)]
            if self.on_agreed_loss is not None:
                self.on_agreed_loss(step, active, loss)
        self._nonfinite.warn()

    def _log_decisions(self, decisions: Mapping[AdapterBuffer, Decision], moment: StepInfo, **known: Any) -> None:
        """Queue diagnostics rows; ``known`` is passed to :func:`.records.row_of`."""
        if self._diagnostics is not None:
            rows = [row_of(a, moment.step, moment.active, decision, **known) for a, decision in decisions.items()]
            self._rows = self._rows + rows

    def _write_rows(self) -> None:
        rows, self._rows = self._rows, []
        try:
            for row in rows:
                self._diagnostics.write(row)
        except Exception as error:  # user-supplied sinks may raise
            if not self._has_warned:
                self._has_warned = True
                warn_user(
                    f"diagnostics.write raised {type(error).__name__}: {error}. Training continues without these rows"
                )

    def _queue_loss(self, step: int, active: tuple[int, ...], loss: float | None) -> None:
        if loss is not None:
            self._losses = [*self._losses, (step, active, loss)]

    @outside_autograd
    def flush(self) -> list[AggregationDecision]:
        """FIRE all accumulated gradients and wait for completion, e.g. before evaluation or export.

        Call on all ranks after the same step. If the caller steps the optimizer, ``.grad`` is set: step it next.
        """
        self._ranks.check_usable()
        self._drop_withheld()
        self._finish_all()
        moment = self._step_info(self._step, self._active)
        if self._flush_wire is not self._wire:  # another rank may be in a step, using a different collective
            self._ranks.barrier("flush")
        decisions = {a: self._windows.decide(a, self._step, flush=True) for a in self._adapters if a.held}
        rests = [a for a in self._adapters if a.rest is not None and not a.held]
        decisions |= dict.fromkeys(rests, Decision(True, "fire_flush"))
        for a, flight in self._fire(decisions, moment, self._flush_wire).items():
            decisions[a] = self._finish(a, flight)
        return self._end_step(decisions)

    @outside_autograd
    def finish(self) -> None:
        """Complete in-flight FIREs without starting new ones. Call before reading the model or optimizer."""
        self._ranks.check_usable()
        self._finish_all()
        self._notify()

    def _finish_all(self) -> None:
        self._choices.check(self._step)
        for a in self._adapters:
            if a.flight is not None:
                self._finish(a, a.flight)

    def _end_steps(self) -> None:
        """Wait for what the steps so far have left open, except for their FIREs."""
        self._choices.check(self._step)

    @outside_autograd
    def flush_and_close(self) -> None:
        # Once a rank has announced its close, a collective that another rank starts in a step is an error.
        try:
            self._ranks.check_usable()
            self._end_steps()
        except BaseException as error:
            self.close(error)
            raise
        super().flush_and_close()

    def close(self, error: BaseException | None = None) -> None:
        self._drop_withheld()
        self._write_rows()
        super().close(error)

    @outside_autograd
    def state_dict(self, *, finish: bool = True) -> dict[str, Any]:
        """Return this rank's buffers, counters and synchronized statistics, with tensors on the CPU.

        Call on all ranks after the same step and before saving the model and optimizer, because completing in-flight
        FIREs steps the optimizer. After a failure, this does not communicate.

        Args:
            finish: Pass False if the model and optimizer are already saved. In-flight FIREs are then stored in the
                state and applied after resuming.
        """
        if finish:
            with contextlib.suppress(SyncError):  # incomplete FIREs are stored in the state
                self.finish()
        return {
            "version": state_.VERSION,
            "world_size": self.world_size,
            "rank": self.rank,
            "hold_action": self._adapters[0].hold_action,
            "agreement": self._windows.name,
            "capacity": self._config.buffer_capacity,
            "epoch": self._epoch,
            "step": self._step,
            "drift_ms": None,
            "agreed_losses": list(self.agreed_losses),
            "pending": None,
            "adapters": [checkpoint.saved_adapter(a, self._stepped is not None) for a in self._adapters],
        }

    def load_state_dict(self, state: dict[str, Any] | Sequence[dict[str, Any]]) -> None:
        """Load this rank's :meth:`state_dict`, or a list of all ranks' in rank order.

        With a list, the world size W may change: rank r takes the summed buffers of the old ranks r, r + W, r + 2W,
        ..., so no gradient is lost. Call on all ranks with states from the same checkpoint.

        Raises:
            ValueError: If a state is corrupted or does not match this pool or the other ranks. No rank is modified.
            SyncError: If the ranks could not compare their states.
        """
        self.resume(self.prepare(lambda: [state_.checked_aggregator(each) for each in state_.parts(state)]))

    @outside_autograd
    def prepare(self, read: Callable[[], list[dict[str, Any]]]) -> dict[str, Any]:
        """Validate a checkpoint on all ranks without loading it. Raises like :meth:`load_state_dict`.

        Args:
            read: Returns this rank's state or all ranks', checked for corruption. Its errors propagate to all ranks.
        """
        hold_actions = (self.hold_action, "defer") if self._config.hold_action is None else (self.hold_action,)
        groups = None if self._optimizer is None else len(self._optimizer.param_groups)
        kind = checkpoint.PoolKind(self.world_size, self.rank, hold_actions, self._windows.name, groups)
        return validate_across_ranks(self._ranks, lambda: checkpoint.fitting(read(), kind, self._adapters))

    @outside_autograd
    def resume(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`prepare` and resend in-flight FIREs. Call on all ranks."""
        self._ranks.broken = None
        self._epoch, self._step = state["epoch"] + 1, state["step"]
        self._active, self._two_phase = (), []
        self._choices = Choices(self._ranks)
        self._use_hold_action(state["hold_action"])
        self.agreed_losses = list(state["agreed_losses"])
        for a, entry in zip(self._adapters, state["adapters"]):
            checkpoint.load_adapter(a, entry, self._config.buffer_capacity)
        for a, entry in zip(self._adapters, state["adapters"]):
            if (saved := entry["flight"]) is not None and self._stepped is not None:  # otherwise it counts as held
                moment = self._step_info(saved["step"], tuple(saved["active"]))
                resent = self._fire({a: Decision(*saved["decision"])}, moment, self._wire)[a]
                resent.rates = checkpoint.rates_on(saved["rates"], resent.rates)

    def end_loaded_hold_action(self) -> None:
        """Apply the deferred gradients of a loaded state, if this pool steps locally. Call on all ranks, before a step.

        Loading cannot do this, because the optimizer may be loaded after the pool.
        """
        if self._adapters[0].hold_action != self.hold_action:
            self.flush()
            with uninterrupted():
                self._use_hold_action(self.hold_action)

    @outside_autograd
    def _use_hold_action(self, hold_action: str) -> None:
        """Replace the buffers by empty ones of this hold action, unless they have it."""
        if self._adapters[0].hold_action == hold_action:
            return

        self._kind = kind_of(hold_action, self._config, self._optimizer, self._stepped, self._max_grad_norm)
        for old in list(self._adapters):
            new = self._adapters[old.index] = self._kind(old.index, old.params, old.rule, self.world_size)
            vars(new).update({name: getattr(old, name) for name in REPLICATED_FIELDS if name != "lr_factor"})


def _norm2_increase(share: Tensor, before: Tensor | None, left: Tensor | None) -> Tensor:
    """Return ||share + before - left||^2 - ||share||^2 in float64."""
    # Chunk on the CPU so that intermediates stay in cache.
    length = _CHUNK_SIZE if share.is_cpu else share.numel()
    total = share.new_zeros((), dtype=torch.float64)
    for start in range(0, share.numel(), length):
        chunk = slice(start, start + length)
        added = torch.zeros_like(share[chunk])
        if before is not None:
            added += before[chunk]
        if left is not None:
            added -= left[chunk]
        total += torch.dot(added.double(), (2 * share[chunk] + added).double())
    return total
