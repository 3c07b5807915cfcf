"""``Sync``: the training loop's handle for local SGD.

With an NCCL-only process group, a rank that dies before ``attach`` is noticed only at the timeout. With ``group=`` over
NCCL, all ranks of the job must call ``attach`` together.

A rank that has fewer steps returns from ``close()`` when all have ended. Right after a flush, it waits only 30 s for
the others to continue. If a rank ends without a flush, those behind it take their steps up to its last one without
syncs, and warn.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..checkpoints.state import State
from ..comm.ballot import Ballots
from ..comm.errors import SyncError
from ..handle.base import AggregationDecision, Pool, ReadCandidates, ReadStates
from ..handle.engine import Engine
from ..handle.registry import attached_pools
from ..util.warn import warn_user
from .config import SyncConfig
from .fragments import adapter_parameters, split_parameters
from .optimizers import check_optimizer, is_adam_like, parameter_ids
from .variance import VarianceSync

if TYPE_CHECKING:
    from .coordinator.variance import VarianceCoordinatorSync

#: Optimizer steps without a ``step()`` block after which the user is warned.
MAX_UNSYNCED_STEPS = 16
#: Fields of a pool that every run has in its diagnostics file.
_POOL_SETTINGS = dict(aggregation_mode="synchronous", trigger="variance", threshold=1e-3, buffer_capacity=32, hold_action="defer", max_drift_ms=250)  # fmt: skip


class Sync(Pool):
    """Trains the active adapter of ``model`` with local SGD. :func:`tsugi_kpool.attach` documents the arguments.

    Args:
        address: The parsed address of a coordinator and this worker's intent, or None.
        user_config: The ``KPoolLoraConfig`` that ``config`` was derived from, if any.
        members: The adapters of a pool with ``all_learn=True``, which then are the fragments.
    """

    engine: VarianceSync | VarianceCoordinatorSync
    #: The same engine, if it trains in an elastic run.
    worker: VarianceCoordinatorSync | None = None

    def __init__(
        self,
        model: nn.Module,
        config: SyncConfig,
        optimizer: torch.optim.Optimizer | None,
        group: Any,
        address: Any,
        user_config: Any = None,
        members: Any = None,
    ):
        config.__post_init__()  # fields may have been assigned since
        if members is None:
            layers = [module for module in model.modules() if isinstance(module, BaseTunerLayer)]
            # A dict, because tied layers share parameters.
            params = {
                p: None for layer in layers for name in layer.active_adapters for p in adapter_parameters(layer, name)
            }
            fragments, names = split_parameters(list(params), config.num_fragments), ()
        else:
            layers, fragments, names = members.layers, members.parameters, members.names
        if not fragments:
            raise ValueError("attach: the model has no active adapter; call model.set_adapter(name) first")
        check_optimizer(optimizer, model)
        count = min(config.fragments_per_sync, len(fragments))
        config = dataclasses.replace(config, num_fragments=len(fragments), fragments_per_sync=count)
        strategy, seed = (
            ("round_robin", 0) if user_config is None else (user_config.routing_strategy, user_config.routing_seed)
        )
        super().__init__(model, user_config or config, fragments, names, layers, optimizer, (strategy, count, seed))
        adapter = {p: None for params in fragments for p in params}
        extra = [p for p in model.parameters() if p.requires_grad and p not in adapter]
        self._synced = [*adapter, *extra]
        self._frozen = [p for p in adapter if not p.requires_grad]  # which the optimizer need not hold yet
        self._is_distributed = address is not None
        self._unsynced_steps, self._has_warned = 0, False
        self._in_flight: list[int] = []  # at the end of the last step
        common: dict[str, Any] = dict(extra=extra, optimizer=optimizer, diagnostics=self.diagnostics, model=model)
        try:
            if address is None:
                self._engine = self.engine = VarianceSync(
                    fragments, config, group=group, schedule=self._router, user_config=user_config, **common
                )
                self._is_distributed = self.world_size > 1
                self.ballots = Ballots(self.engine.ranks) if self.engine.runs_ahead else None
            else:
                from .coordinator.variance import VarianceCoordinatorSync

                self.worker = VarianceCoordinatorSync(fragments, config, address[0], intent=address[1], **common)
                self._engine = self.engine = self.worker
        except BaseException:
            self.diagnostics.close()
            raise
        self.sideband = start_sideband(config, group, self.engine, self._is_distributed)
        if self.sideband is not None and self.sideband.hosts == 1 and self.world_size > 1:
            warn_user(
                "attach: sideband_enabled is True, but all ranks share one host, so it has no drift to measure. Local SGD "
                "does not need it for ranks that stall; see 'Stragglers' in docs/distributed.md"
            )
        self._around_flush: Callable[[], Any] = contextlib.nullcontext
        adalora = next((module for module in model.modules() if "rankallocator" in vars(module)), None)
        if adalora is not None and self._is_distributed:
            from .adalora import SharedPruning

            pruning = SharedPruning(adalora, self.engine.gather_objects)
            self._around_flush = pruning.preserved
            self._hooks.append(pruning)
            if address is not None:
                warn_user("attach: with a coordinator, each worker prunes AdaLoRA by its own gradients")
        _watch_optimizers()
        self._register(model, dict(all_learn=True, k_active=count, routing_strategy=strategy, **_POOL_SETTINGS))

    def begin(self, step: int) -> tuple[int, ...]:
        self._check_can_begin(step)
        self.engine.before_step(step)
        self._watch_ddp(self._synced, rotates=False)
        self._open_step, self._active, self._unsynced_steps = step, self.select(step), 0
        return self._active

    def end(self, step: int, active: Sequence[int], weight: float) -> None:
        self._check_not_closed("step")
        if weight == 0 and self._ddp is not None and all(p.grad is None for p in self._synced):
            self._ddp.check_idle()
        self._warn_if_not_optimized()
        loss, samples = self._step_loss(), weight if self._samples is None else self._samples
        self.abandon()
        if self.worker is None:
            self.engine.after_step(step, weight)
        else:
            self.worker.after_step(step, weight, float(samples), loss)
        self._in_flight = self.engine.in_flight
        self.counts["fire"] += len(self._in_flight)
        self.diagnostics.end_step(step, loss, None if self.sideband is None else self._report_to_sideband(step, 0.0))

    def flush(self) -> list[AggregationDecision]:
        self._check_not_closed("flush")
        self._warn_if_not_synced()
        with self._around_flush():
            flushed = self.engine.flush()
        self.counts["fire"] += len(flushed)
        return _as_decisions(flushed, "fire_flush")

    def weight_of(self, data: float) -> float:
        """Return the weight of a step on this much data: its root under Adam, which an elastic run takes by itself."""
        groups = [] if self._optimizer is None or self.worker else self._optimizer.param_groups
        return data**0.5 if any(is_adam_like(self._optimizer, group) for group in groups) else data

    @property
    def worker_index(self) -> int:
        return self.rank if self.worker is None else self.worker.worker_index

    @property
    def run_steps(self) -> int:
        return self.current_step if self.worker is None else self.worker.run_steps

    @property
    def run_samples(self) -> float | None:
        return None if self.worker is None else self.worker.run_samples

    def resuming(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the model has the weights that the user loaded, rather than an elastic run's."""
        return contextlib.nullcontext() if self.worker is None else self.worker.resuming()

    @property
    def decisions(self) -> list[AggregationDecision]:  # type: ignore[override]
        """The fragments that were in flight at the end of the last step, in the format of a pool's decisions."""
        return _as_decisions(self._in_flight, "fire")

    def scalars(self) -> dict[str, float]:
        factor = self.lr_factors[0]
        return super().scalars() | ({} if factor == 1.0 else {"kpool/lr_factor": factor})

    def __repr__(self) -> str:
        state = "closed" if self.is_closed else f"step {self.current_step}"
        return f"<Sync of {len(self._adapters)} fragments, {state}>"

    def _mode_state(self, finish: bool) -> State:
        if finish and not self.is_closed:
            with contextlib.suppress(SyncError), self._around_flush():  # after a failure, save the local weights
                self.engine.flush()
        return {"aggregator": self.engine.state_dict(), "active": [], "chosen": None}

    def load_states(self, call: str, read: ReadStates, read_candidates: ReadCandidates) -> None:
        with self.resuming():
            super().load_states(call, read, read_candidates)

    def _summary_rows(self) -> list[tuple[str, str]]:
        rows = super()._summary_rows()
        if count := self.engine.rollbacks:
            rows.append(("rollbacks", f"{count:,} after non-finite weights; each lost this worker's unsent steps"))
        return rows + ([] if self.worker is None else [("run", self.worker.summary())])

    def _close(self, flush: bool, error: BaseException | None) -> None:
        try:
            with self._around_flush() if flush else contextlib.nullcontext():
                super()._close(flush, error)
        finally:
            self.abort(sys.exc_info()[1])  # if the ranks could not even prepare the flush
            if self.sideband is not None:
                self.sideband.stop()

    def _warn_if_not_optimized(self) -> None:
        if self._optimizer is not None and (unfrozen := {id(p) for p in self._frozen if p.grad is not None}):
            self._frozen = [p for p in self._frozen if id(p) not in unfrozen]
            if missing := unfrozen - parameter_ids(self._optimizer):
                warn_user(
                    f"pool.step: {len(missing)} parameters of the adapter were unfrozen, but the optimizer does not hold "
                    "them. Add them with opt.add_param_group({'params': [...]})"
                )

    def _warn_if_not_synced(self) -> None:
        model = self._model()
        if model is not None and self._is_distributed and not self._has_warned:
            missing = {p for p in model.parameters() if p.requires_grad} - set(self._synced)
            self._has_warned = bool(missing)
            if missing:
                warn_user(
                    f"{len(missing)} trainable parameters are not synchronized, because they were frozen when attach was "
                    "called. Unfreeze them first, or close the handle and attach again"
                )


def start_sideband(config: Any, group: Any, engine: Engine, is_distributed: bool) -> Any:
    """Return a running sideband, or None if it is disabled or this process is alone. A failure closes ``engine``."""
    try:
        if config.sideband_enabled and (config.sideband_peers or (dist.is_available() and dist.is_initialized())):
            from ..sideband import Sideband

            return Sideband.from_config(config, group).start()
        if config.sideband_enabled and is_distributed:
            raise ValueError("attach: sideband_enabled is True without a process group; set sideband_peers too")
    except BaseException as error:
        engine.close(error)
        raise
    return None


def _as_decisions(fragments: Sequence[int], reason: str) -> list[AggregationDecision]:
    return [AggregationDecision(i, True, math.inf, reason) for i in fragments]


@functools.cache  # once per process
def _watch_optimizers() -> None:
    register_optimizer_step_pre_hook(_count_optimizer_step)


def _count_optimizer_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """Warn about a loop that lacks ``with sync.step():``, in which the ranks would silently diverge."""
    for sync in attached_pools():
        if isinstance(sync, Sync) and not parameter_ids(optimizer).isdisjoint(map(id, sync.adapter_params[0])):
            sync._unsynced_steps += 1
            if sync._unsynced_steps == MAX_UNSYNCED_STEPS:
                warn_user(
                    f"the optimizer has stepped {MAX_UNSYNCED_STEPS} times since the last pool.step(), so this process is "
                    "not synchronized. Run the forward and backward passes of each step inside `with pool.step():`"
                )
