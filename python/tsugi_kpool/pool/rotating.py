"""``RotatingPool``: the training loop's handle for a pool that trains K of its N adapters in each step."""

import functools
import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler

from ..checkpoints.state import State
from ..comm.ballot import Ballots
from ..handle.base import Adapters, AggregationDecision, Begin, Pool, ReadCandidates, ReadStates
from ..sync.handle import start_sideband
from ..util.warn import warn_user
from . import own_steps as own_steps  # registers its optimizer hooks
from .backlog import BacklogAggregator
from .choice import indices_of
from .config import KPoolLoraConfig
from .grad_scaler import leave_unscaled, patch_grad_scaler, unscaled, unscaled_without_data
from .members import Members
from .step import StepChecks
from .stragglers import use_sideband
from .whole import check_not_whole, end_evaluation, without_evaluation

_LOGGED_FIELDS = (
    "all_learn k_active routing_strategy aggregation_mode trigger threshold buffer_capacity max_drift_ms".split()
)


class RotatingPool(Pool):
    """Routes each step to K adapters, and passes their gradients to the aggregator."""

    def __init__(
        self,
        model: nn.Module,
        config: KPoolLoraConfig,
        members: Members,
        *,
        optimizer: torch.optim.Optimizer | None = None,
        group: Any = None,
        max_grad_norm: float | None = None,
    ):
        routing = config.routing_strategy, config.k_active, config.routing_seed
        super().__init__(model, config, members.parameters, members.names, members.layers, optimizer, routing)
        self.members = members
        self.checks = StepChecks(members, needs_loss=config.routing_strategy == "loss_aware")
        self.decisions = []
        #: The GradScaler that scaled a loss of the open step.
        self.scaler: GradScaler | None = None
        #: Optimizers whose gradients are unscaled, with their scaler's state.
        self.unscaled: weakref.WeakKeyDictionary[torch.optim.Optimizer, dict[str, Any]] = weakref.WeakKeyDictionary()
        self._last_scaler: GradScaler | None = None  # of an earlier step
        self._found_inf: bool | Tensor | None = None  # None if not reported
        self._chosen: tuple[int, tuple[int, ...]] | None = None  # the last step that was begun, and its adapters
        self._is_chosen = False  # whether the caller chose the adapters of the last step
        self._clips = max_grad_norm is not None
        self._holds_while_ahead = config.sideband_enabled
        try:
            self._engine = self._aggregator = BacklogAggregator(
                members.parameters,
                config,
                group=group,
                model=model,
                optimizer=optimizer,
                max_grad_norm=max_grad_norm,
                router_digest=self._router.digest,
                drift_ms=self._drift_ms,
                diagnostics=self.diagnostics,
            )
        except BaseException:
            self.diagnostics.close()
            raise
        config.set_default_wire(self._aggregator.wire_dtype)
        self._aggregator.on_agreed_loss = self._take_agreed_loss
        self.checks.alone, self.checks.steps_itself = self.world_size == 1, self._aggregator.steps_itself
        patch_grad_scaler()
        self.sideband = start_sideband(config, group, self._aggregator, self.world_size > 1)
        self._use_sideband()
        logged = {name: getattr(config, name) for name in _LOGGED_FIELDS}
        self._register(model, logged | {"hold_action": self._aggregator.hold_action})

    def _use_sideband(self) -> None:
        if self.sideband is None or self.world_size == 1:
            return
        try:
            self.ballots = Ballots(self._aggregator.ranks)
            use_sideband(self.sideband, self._aggregator, self.config, self._optimizer is not None)
        except BaseException as error:
            self.sideband.stop()
            self._aggregator.close(error)
            raise

    def select(self, step: int) -> tuple[int, ...]:
        return self._router.select(step)

    def begin_with(self, adapters: Adapters) -> Begin:
        return functools.partial(self.begin, chosen=indices_of(adapters, self.members.names, "pool.step"))

    def begin(self, step: int, chosen: tuple[int, ...] | None = None) -> tuple[int, ...]:
        self._check_can_begin(step)
        end_evaluation(self._model())
        check_not_whole(self._model(), self.members, "step")
        self.checks.check_applied()
        active = chosen or self._route(step)
        self._is_chosen = chosen is not None
        if chosen is None:
            self.checks.check_not_overridden(self._active or self.select(0), active)
        # A leftover gradient, even a zero one, would make the optimizer update an inactive adapter.
        self.drop_gradients(set(self._active) - set(active))
        self._aggregator.end_loaded_hold_action()
        self._aggregator.before_step(step, active)
        self.members.activate_in(self._model(), active)
        if self.members.tuner is not None:
            self.members.tuner.is_named = self._is_chosen
        self._watch_ddp((p for own in self._adapters for p in own), rotates=True)
        self._open_step, self._active = step, active
        self.checks.begin(step, active)
        return active

    def _route(self, step: int) -> tuple[int, ...]:
        # Losses that arrive in before_step can change the routing, so a retried step reuses its adapters.
        if self._chosen is None or self._chosen[0] != step:
            self._chosen = step, self.select(step)
        return self._chosen[1]

    def end(self, step: int, active: Sequence[int], weight: float) -> None:
        self._check_not_closed("step")
        self.checks.check_end(weight, has_loss=bool(self._losses))
        for parameter in self.checks.parameters(active):
            if not parameter.requires_grad:  # frozen after the backward pass; weight decay would still update it
                parameter.grad = None
        self.checks.check_held(self._optimizer, active)
        if weight == 0 and self._ddp is not None and not self.checks.had_backward:
            self._ddp.check_idle()
        overflowed = self._unscale(weight)
        loss = self._step_loss()
        # Pass the loss only if the router needs it, because reading it synchronizes the device.
        routing = loss if self._losses and self.config.routing_strategy == "loss_aware" else None
        found_inf = False if self._found_inf is None else self._found_inf
        self.abandon()  # the step is over, even if the aggregator raises
        self.decisions = self._aggregator.after_backward(
            step, active, weight=weight, loss=routing, found_inf=found_inf, is_chosen=self._is_chosen
        )
        for flag in overflowed[1:]:
            flag.copy_(overflowed[0])
        self._count(self.decisions)
        drift = None
        if self.sideband is not None:
            drift = self._report_to_sideband(step, min(max(self.held) / self.config.buffer_capacity, 1.0))
        self.diagnostics.end_step(step, loss, drift)

    def abandon(self) -> None:
        super().abandon()
        self._found_inf, self.scaler, self.checks.active = None, None, ()

    def record_found_inf(self, found_inf: bool | Tensor) -> None:
        super().record_found_inf(found_inf)
        self._found_inf = found_inf

    def flush(self) -> list[AggregationDecision]:
        self._check_not_closed("flush")
        if not self._aggregator.is_alone:  # otherwise nothing is held
            self._check_between_steps("flush")
        decisions = self._aggregator.flush()
        self._count(decisions)
        leave_unscaled(self)
        return decisions

    def __repr__(self) -> str:
        state = "closed" if self.is_closed else f"step {self.current_step}, active {self._active}"
        return f"<Pool K={self.config.k_active} of N={len(self._adapters)}, {self.config.routing_strategy}, {state}>"

    def _unscale(self, weight: float) -> list[Tensor]:
        """Unscale gradients that are about to be held or sent, and return the scaler's found_inf of each device."""
        if self._found_inf is not None or (self._aggregator.is_alone and not self._clips):
            return []
        flags: list[Tensor] = []
        if self.scaler is not None and not self.checks.is_applied:
            self._last_scaler = self.scaler
            try:
                flags = unscaled(self, self.scaler, self._optimizer)
            except RuntimeError as error:
                if self._optimizer is not None:
                    raise
                self.checks.refuse("scaled", str(error))  # scaler.step(opt) unscales what fires
        elif weight == 0 and self._last_scaler is not None:
            flags = unscaled_without_data(self, self._last_scaler, self._optimizer)
        if flags:
            self._found_inf = flags[0]
        return flags

    def _count(self, decisions: list[AggregationDecision]) -> None:
        for decision in decisions:
            self.counts["fire" if decision.fired else "hold"] += 1
        if not self._aggregator.steps_itself:
            self.checks.left = tuple(d.adapter_idx for d in decisions if d.fired)

    def _take_agreed_loss(self, step: int, active: Sequence[int], loss: float) -> None:
        if self.config.routing_strategy == "loss_aware":
            self._router.record_loss(list(active), loss)

    def _summary_rows(self) -> list[tuple[str, str]]:
        (_, steps), *rows = super()._summary_rows()
        if self.config.aggregation_mode != "synchronous":
            window = self.scalars()["kpool/window"]
            updates = f"{self.counts['fire']:,} updates, each from {window:.1f} steps on average"
            if not self.counts["fire"]:
                updates = "no update has fired"
            rows.insert(
                len(rows) - (self.world_size > 1), ("gradients", f"{updates}; held {self.counts['hold']:,} times")
            )
        used = "with a choice of" if self._is_chosen else f"each with {self.config.k_active} of"
        return [("training", f"{steps}, {used} {len(self._adapters)} adapters"), *rows]

    def _mode_state(self, finish: bool) -> State:
        state = self._aggregator.state_dict(finish=finish)
        chosen = None if self._chosen is None or self._chosen[0] != state["step"] + 1 else list(self._chosen[1])
        return {"aggregator": state, "active": list(self._active), "chosen": chosen}

    def load_states(self, call: str, read: ReadStates, read_candidates: ReadCandidates) -> None:
        check_not_whole(self._model(), self.members, call)
        super().load_states(call, read, read_candidates)

    def _restore(self, head: State, resumed: State) -> None:
        if not self.config.names_wire:
            # Keep the run's format. A state without one is from the build that sent held gradients in int4.
            default = "float32" if self.config.aggregation_mode == "synchronous" else "int4"
            self._aggregator.use_wire(head["wire_dtype"] or default)
            self.config.set_default_wire(self._aggregator.wire_dtype)
        self._chosen = None if head["chosen"] is None else (head["step"], tuple(head["chosen"]))
        if head["active"]:
            with without_evaluation(self._model()):
                self.members.activate(head["active"])
        super()._restore(head, resumed)

    def _close(self, flush: bool, error: BaseException | None) -> None:
        if flush and not self._aggregator.is_alone:
            self._check_between_steps("close")
            if self._aggregator.hold_action == "defer" and not self._aggregator.steps_itself and any(self.held):
                warn_user(
                    f"close: gradients of {self.held} steps were held and are in .grad now: call optimizer.step() once "
                    "more, or call pool.flush() and optimizer.step() before closing"
                )
        try:
            super()._close(flush, error)
        finally:
            if self.sideband is not None:
                self.sideband.stop()
