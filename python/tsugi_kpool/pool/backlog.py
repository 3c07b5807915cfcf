"""Training past a late FIRE: how a pool with the sideband keeps a stalled host from stalling the others.

A step has two parts. *Training* adds the gradients to this rank's unsent buffers, and needs no other rank. *Deciding*
applies the earlier FIREs of the step's adapters, runs their triggers and starts new FIREs. If one of those earlier
FIREs is late, the step holds (``hold_drift``) and joins a backlog, which is decided in order once the FIRE has arrived.

All ranks therefore make the decisions and start the collectives of :class:`.aggregator.Aggregator`, in the same order,
but each at its own time. A FIRE carries all that its rank has trained until then, so ranks send different numbers of
steps. The synchronized weights stay bitwise identical.

A rank waits once the backlog has more than ``buffer_capacity`` steps of one adapter. That bound depends only on the
step, so a rank never waits for a FIRE that a rank further ahead has yet to start. The ranks cannot deadlock, even if
the one ahead is in a collective of the caller.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from ..checkpoints.state import State
from ..comm.ranks import Collective
from ..comm.records import StepInfo
from ..comm.wire import Wire
from ..handle.base import AggregationDecision
from ..util.rollback import atomic, uninterrupted
from ..util.tensors import outside_autograd
from .buffers import AdapterBuffer, Contribution, Decision, PendingFire, Residual, WindowStats
from .records import FireRecord, FireResult
from .stepping import learning_rates
from .stepwise import StepwiseAggregator
from .windows import Planned

_POLL_S = 1e-3


@dataclass(frozen=True)
class TrainedStep:
    """A step that is not decided yet. Its fields are identical on all ranks."""

    moment: StepInfo
    rates: list[float | Tensor]
    trainable: list[tuple[bool, ...]]  # per active adapter, the requires_grad of its parameters


class CatchingUp(Planned):
    """Plan windows that skip the steps which every rank has sent already, so that a backlog shrinks.

    The drift in a FIRE's record is its rank's backlog of that adapter, in steps.
    """

    def decide(self, a: AdapterBuffer, step: int, flush: bool) -> Decision:
        a.drift_ms = None  # a loaded state may have one
        return super().decide(a, step, flush)

    def next_window(
        self,
        a: AdapterBuffer,
        window: WindowStats | None,
        held: int,
        others: Sequence[AdapterBuffer],
        fires: Sequence[FireRecord],
    ) -> None:
        super().next_window(a, window, held, others, fires)
        already_sent = int(min(fire.header.drift_ms for fire in fires))
        a.planned = min(a.planned + already_sent, self._capacity)
        a.drift_ms = None


class BacklogAggregator(StepwiseAggregator):
    """Behaves like its base class until :meth:`use_backlog`."""

    _unsent: Sequence[AdapterBuffer] = ()  # per adapter, the steps since this rank's last FIRE
    _backlog: tuple[TrainedStep, ...] = ()
    _awaited: tuple[int, float] = (0, 0.0)  # a collective's number, and until when this rank waits for it
    _waited_s = 0.0  # since the last FIRE was applied

    def use_backlog(self, hosts_have_reached: Callable[[int], bool]) -> None:
        """Train past late FIREs. Call on all ranks before the first step, with planned windows and overlap.

        ``hosts_have_reached`` says whether all other hosts have ended a step, and drift by at most ``max_drift_ms``.
        """
        self._hosts_have_reached = hosts_have_reached
        self._windows = CatchingUp(self._config, self._optimizer)
        self._unsent = [self._kind(a.index, a.params, a.rule, self.world_size) for a in self._adapters]
        for unsent in self._unsent:
            unsent.anchor = None
        self._behind = [0] * len(self._adapters)  # steps in the backlog
        self._had_backlog = False  # on any rank, as of the last FIRE that was applied
        self._unreported: dict[int, Decision] = {}

    @property
    def held(self) -> list[int]:
        held = super().held
        return [steps + behind for steps, behind in zip(held, self._behind)] if self._unsent else held

    @outside_autograd
    def before_step(self, step: int, active: Sequence[int]) -> None:
        if not self._unsent:
            return super().before_step(step, active)

        self._ranks.check_usable()
        active = self._check_active(active)
        self._catch_up(self._is_too_far_ahead)
        if not self._backlog:
            self._apply_fires(step, active, must_wait=False)

    def _check_not_in_flight(self, step: int, active: tuple[int, ...]) -> None:
        if not self._unsent:
            super()._check_not_in_flight(step, active)

    def _run_step(
        self, step: int, active: tuple[int, ...], weight: float, loss: float | Tensor | None, found_inf: bool | Tensor
    ) -> list[AggregationDecision]:
        if not self._unsent:
            return super()._run_step(step, active, weight, loss, found_inf)

        # Agreeing on a GradScaler's overflow would wait for all ranks, so each rank skips only its own gradients.
        overflowed = bool(found_inf.any()) if isinstance(found_inf, Tensor) else found_inf
        self._train(self._step_info(step, active), Contribution(weight, loss, overflowed))
        self._catch_up(self._is_too_far_ahead)

        late = Decision(False, "hold_drift")
        decisions = {self._adapters[i]: self._unreported.pop(i, late) for i in active}
        holds = {a: decision for a, decision in decisions.items() if not decision.fires}
        self._log_decisions(holds, self._step_info(step, active))
        return self._end_step(decisions)

    def _train(self, moment: StepInfo, given: Contribution) -> None:
        """Add the step's gradients to the unsent buffers, and the step to the backlog."""
        unsent = [self._unsent[i] for i in moment.active]
        assert self._stepped is not None
        trained = TrainedStep(moment, learning_rates(self._stepped), [a.trainable for a in unsent])
        for a in unsent:
            a.lr_factor = self._adapters[a.index].lr_factor

        with uninterrupted():
            self._accumulate(unsent, moment, given, [])
            self._backlog += (trained,)
            for i in moment.active:
                self._behind[i] += 1
        self._limit.end_step()

    def _is_too_far_ahead(self) -> bool:
        age = self._step - self._backlog[0].moment.step + 1
        return max(self._behind) > self._config.buffer_capacity or age >= (self._config.max_hold_steps or math.inf)

    def _catch_up(self, must_wait: Callable[[], bool]) -> None:
        """Decide the steps of the backlog, up to the first that needs a late FIRE and does not have to wait for it."""
        while self._backlog:
            trained = self._backlog[0]
            waits = must_wait()
            if not self._apply_fires(trained.moment.step, trained.moment.active, waits):
                return
            # Each second phase waits for the slowest rank, so start them together while any rank is late.
            if not (self._had_backlog or self._start_second_phases_in_time(waits)):
                return
            with uninterrupted():
                self._decide_step(trained)

    def _apply_fires(self, step: int, active: tuple[int, ...], must_wait: bool) -> bool:
        """Apply the FIREs of these adapters and return True, or return False if one is late."""
        flights = [flight for i in active if (flight := self._adapters[i].flight) is not None]
        needs_second_phase = any(each.payload.two_phase and len(each.payload.exchanges) == 1 for each in flights)
        if needs_second_phase and not self._start_second_phases_in_time(must_wait):
            return False

        # Without exchanges, the FIRE was interrupted, which the base class reports.
        awaited = ((exchange, each.moment.step) for each in flights for exchange in each.payload.exchanges[-1:])
        if not (must_wait or all(self._arrives_in_time(*each) for each in awaited)):
            return False
        super().before_step(step, active)
        return True

    def _start_second_phases_in_time(self, must_wait: bool) -> bool:
        first_phases = (payload.exchanges[0] for payload in self._two_phase)
        if not (must_wait or all(self._arrives_in_time(each, self._fired_step) for each in first_phases)):
            return False
        self._start_second_phases()
        return True

    def _arrives_in_time(self, exchange: Collective, sent_in: int) -> bool:
        """Return whether a collective of step ``sent_in`` has completed, after waiting for the network if need be.

        Only the network is worth a wait: for a host that is behind or has a backlog, all ranks would pay its stalls.
        """
        started = time.monotonic()
        if self._awaited[0] != exchange.number:
            self._awaited = exchange.number, started + self._config.max_drift_ms / 1e3

        while not exchange.is_completed:
            has_backlog = self._had_backlog or len(self._backlog) > 1
            if has_backlog or time.monotonic() > self._awaited[1] or not self._hosts_have_reached(sent_in):
                break
            time.sleep(_POLL_S)

        waited_s = time.monotonic() - started
        self._waited_s += waited_s
        self._ranks.waited_s += waited_s
        return exchange.is_completed

    def _decide_step(self, trained: TrainedStep) -> None:
        """Run the triggers of the backlog's first step, and start its FIREs."""
        moment = trained.moment
        chosen = [self._adapters[i] for i in moment.active]
        with atomic(self, *chosen):
            self._backlog = self._backlog[1:]
            self._behind = [steps - (i in moment.active) for i, steps in enumerate(self._behind)]
            for a, trainable in zip(chosen, trained.trainable):
                a.count_step(moment.step, trainable)
            decisions = self._decide(chosen, moment)

        fires = {a: decision for a, decision in decisions.items() if decision.fires}
        for flight in self._fire(fires, moment, self._wire).values():
            flight.rates = trained.rates

        for a, decision in decisions.items():
            if decision.fires or moment.step == self._step:
                self._unreported.setdefault(a.index, decision)

    def _pack_flight(self, a: AdapterBuffer, decision: Decision, moment: StepInfo, wire: Wire) -> PendingFire:
        if self._unsent:
            with uninterrupted():
                a.take_over(self._unsent[a.index])
                _limit_residual(a)
            moment = replace(moment, drift_ms=float(self._behind[a.index]))  # see CatchingUp
        return super()._pack_flight(a, decision, moment, wire)

    def _receive(self, a: AdapterBuffer, flight: PendingFire) -> FireResult:
        arrival = super()._receive(a, flight)
        if not self._unsent:
            return arrival

        self._had_backlog = any(fire.header.drift_ms for fire in arrival.fires)
        waited_ms = arrival.waited_ms + self._waited_s * 1e3
        self._waited_s = 0.0
        return replace(arrival, waited_ms=waited_ms, steps=_mean_steps(arrival))

    def _residual_weight(self, arrival: FireResult) -> float:
        return arrival.total / self.world_size if self._unsent else super()._residual_weight(arrival)

    def _finish_all(self) -> None:
        if self._unsent:
            self._end_steps()
            self._start_second_phases()
            self._unreported.clear()
        super()._finish_all()

    def _end_steps(self) -> None:
        super()._end_steps()
        self._catch_up(lambda: True)

    def state_dict(self, *, finish: bool = True) -> State:
        state = super().state_dict(finish=finish)
        for a, unsent, entry in zip(self._adapters, self._unsent, state["adapters"]):
            # Ranks differ in which FIREs they have started, so these count as held.
            held = a.held + self._behind[a.index]
            if held and not a.held:
                entry["first_step"] = next(each.moment.step for each in self._backlog if a.index in each.moment.active)
                entry["trained"] = None
            entry["flight"] = None
            entry["held"] = held
            entry["sum"] = (a.flat + unsent.flat).cpu() if held else None
            entry["stats"] = (a.stats + unsent.stats).cpu()
            entry["loss"] = (a.loss + unsent.loss).cpu()
        return state

    def _use_hold_action(self, hold_action: str) -> None:
        """Begin again with an empty backlog. Every resume comes here, also if the hold action stays."""
        super()._use_hold_action(hold_action)
        if self._unsent:
            self._backlog = ()
            self.use_backlog(self._hosts_have_reached)


def _limit_residual(a: AdapterBuffer) -> None:
    """Scale the quantization residual down if this FIRE has less weight than the one that left it.

    A FIRE is divided by its weight. After a long stall, one with a single step would amplify the residual of hundreds.
    """
    if a.held and a.rest is not None and a.rest.weight > 0:
        factor = (a.sent_weight / a.rest.weight).clamp(max=1.0)
        a.rest = Residual(a.rest.flat * factor.float(), a.rest.weight)


def _mean_steps(arrival: FireResult) -> int:
    """Return the ranks' mean number of steps in a FIRE, weighted like their gradients."""
    total = math.fsum(part.n for part in arrival.parts)
    if not 0 < total < math.inf:
        return 1
    return max(round(math.fsum(part.n * part.m for part in arrival.parts) / total), 1)
