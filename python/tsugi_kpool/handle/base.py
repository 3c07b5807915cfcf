"""``Pool``: the interface of what ``attach`` returns, with the parts that do not depend on the training mode."""

import contextlib
import math
import numbers
import os
import sys
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from .. import ops
from .._version import __version__
from ..backend.core.calls import CALLS, count_calls
from ..checkpoints import state as state_
from ..checkpoints.checks import check_same_pool
from ..checkpoints.state import State
from ..comm.ballot import Ballots
from ..comm.ddp import DDPWatcher
from ..comm.errors import SyncError
from ..diagnostics.metrics import Diagnostics
from ..util.warn import warn_user
from . import registry
from .engine import Engine
from .router import make_router

Loss = float | Tensor | Callable[[], float | Tensor]
Adapters = int | str | Iterable[int | str]
Begin = Callable[[int], tuple[int, ...]]
ReadStates = Callable[[], list[State]]
ReadCandidates = Callable[[], dict[Path, list[State]]]


class AggregationDecision(NamedTuple):
    """The decision for one adapter. ``variance`` is V / numel as of the last sync, or infinite if there is none."""

    adapter_idx: int
    fired: bool
    variance: float
    reason: str


class Pool(ABC):
    """The handle that :func:`tsugi_kpool.attach` returns, for an ordinary adapter and for a K-of-N pool.

    For an ordinary adapter, "adapter" below means one of its fragments, and all of them are always active. With
    ``torch.distributed``, all ranks must call ``step``, ``flush``, ``finish``, ``save``, ``load`` and ``close`` alike.
    Only in overlapped local SGD may a rank take fewer steps than the others, or close before them.

    Examples:
        >>> with tsugi_kpool.attach(model, optimizer=opt) as sync:
        ...     for batch in loader:
        ...         with sync.step():
        ...             model(**batch).loss.backward()
        ...         opt.step()
        ...         opt.zero_grad()
    """

    #: The :class:`tsugi_kpool.Sideband`, if it is enabled and has peers.
    sideband: Any = None
    #: How the ranks agree on a step, if they may be at different ones.
    ballots: Ballots | None = None
    #: The decisions at the end of the last step.
    decisions: list[AggregationDecision]
    _engine: Engine  # set by the subclass
    _holds_while_ahead = False  # whether a rank may hold steps that the others have yet to take

    def __init__(
        self,
        model: nn.Module,
        config: Any,
        adapters: list[list[nn.Parameter]],
        names: Sequence[str],
        layers: Sequence[nn.Module],
        optimizer: torch.optim.Optimizer | None,
        routing: tuple[str, int, int],
    ):
        self.config = config
        self.is_closed = False
        #: The number of FIRE and HOLD decisions, including those before a resume.
        self.counts = {"fire": 0, "hold": 0}
        #: Whether a checkpoint of the model always includes this state, as under ``Trainer``.
        self.state_is_saved = False
        self._model, self._adapters, self._layers, self._optimizer = weakref.ref(model), adapters, layers, optimizer
        self._layout = _layout_of(model, adapters, names)
        strategy, k, seed = routing
        self._routing = {"strategy": strategy, "n": len(adapters), "k": k, "seed": seed}
        self._router = make_router(strategy, len(adapters), k, seed)
        self._open_step: int | None = None
        self._active: tuple[int, ...] = ()
        self._losses: list[float | Tensor] = []  # from record_loss
        self._output_losses: list[Tensor] = []  # from the model's output, for the diagnostics
        self._samples: float | None = None  # of the open step, if they differ from its weight
        self._ddp: DDPWatcher | None = None
        self._hooks: list[Any] = []
        self._last_step_end: float | None = None  # for the sideband
        self._saved_step: int | None = None
        # File -> the last collective before it was written. Once a later one has ended, all ranks have saved.
        self._saved_after: dict[Path, float] = {}
        rank = dist.get_rank() if dist.is_available() and dist.is_initialized() else 0
        self.diagnostics = Diagnostics(config.diagnostics_dir, rank)

    def _register(self, model: nn.Module, settings: dict[str, Any]) -> None:
        """Finish the construction. ``settings`` are written to the diagnostics."""
        sizes = {"world_size": self.world_size, "n_adapters": len(self._adapters)}
        self._engine.waited_for.clear()  # the ranks call attach at different times
        self.diagnostics.waited_for = self._engine.waited_for
        self.diagnostics.begin({"version": __version__, **sizes, "wire_dtype": self._engine.wire_dtype, **settings})
        registry.register(model, self)
        if self.world_size > 1 or self.diagnostics.writes:
            self._hooks.append(registry.watched_module(model).register_forward_pre_hook(_before_forward))
            self._hooks += [module.register_forward_hook(_after_forward) for module in registry.loss_modules(model)]

    def step(
        self,
        loss: Loss | None = None,
        weight: float = 1.0,
        *,
        samples: float | None = None,
        adapters: Adapters | None = None,
    ) -> "Step":
        """Return a context manager for the forward and backward passes of one optimizer step.

        Put all micro-batches inside the block and call ``opt.step()`` after it. The block yields the indices of the
        active adapters. If it raises, its gradients are dropped and the step is not counted.

        Args:
            loss: The step's loss, or a function that returns it when the block ends. See :meth:`record_loss`.
            weight: The number of tokens or samples, if it differs between steps or ranks. A rank that has run out of
                data passes 0 and skips the forward and backward passes.
            samples: The step's contribution to :attr:`run_samples`; ``weight`` by default.
            adapters: The adapters of a K-of-N pool to train, as indices or names, in place of the router's. Any
                number from 1 to N is allowed, and all ranks must choose the same.

        Raises:
            RuntimeError: If the handle is closed, a step is already open, or a pool would lose gradients.
            ValueError: If ``weight`` or ``samples`` is negative or not finite, or ``adapters`` are not of a K-of-N pool.
        """
        for name, value in (("weight", weight), ("samples", weight if samples is None else samples)):
            if not (is_number(value) and 0.0 <= value < math.inf):
                raise ValueError(f"pool.step: {name} is {value!r}, expected a finite number of at least 0")
        return Step(self, loss, weight, samples, None if adapters is None else self.begin_with(adapters))

    def begin_with(self, adapters: Adapters) -> Begin:
        """Return a function that opens a step like :meth:`begin`, with these adapters."""
        raise ValueError(
            f"step: adapters is {adapters!r}, but local SGD trains all parameters in every step. Leave it out, or use "
            "a pool: KPoolLoraConfig(n_adapters=...) without all_learn"
        )

    @abstractmethod
    def begin(self, step: int) -> tuple[int, ...]:
        """Open a step and return its active adapters."""

    @abstractmethod
    def end(self, step: int, active: Sequence[int], weight: float) -> None:
        """Close the open step, after its backward passes and before the optimizer step."""

    def abandon(self) -> None:
        """Close the open step without counting it. Gradients are kept."""
        self._open_step, self._losses, self._output_losses, self._samples = None, [], [], None

    def drop_gradients(self, adapters: Iterable[int]) -> None:
        for parameter in (p for i in adapters for p in self._adapters[i]):
            parameter.grad = None

    def record_loss(self, loss: float | Tensor) -> None:
        """Report a loss of the open step, for the diagnostics and ``"loss_aware"`` routing. Several are averaged."""
        self._check_in_step("record_loss")
        if isinstance(loss, Tensor) and loss.numel() != 1:
            raise ValueError(f"record_loss: loss has shape {list(loss.shape)}, expected one element")
        if not is_number(loss):
            raise ValueError(f"record_loss: loss is {loss!r}, expected a number or a tensor with one element")
        self._losses.append(loss.detach().reshape(()) if isinstance(loss, Tensor) else loss)

    @property
    def has_loss(self) -> bool:
        """Whether a loss of the open step was recorded."""
        return bool(self._losses)

    def record_samples(self, samples: float | None) -> None:
        """Report the open step's contribution to :attr:`run_samples`, if that is not its weight."""
        self._samples = samples

    def record_found_inf(self, found_inf: bool | Tensor) -> None:
        """Report that the open step's gradients overflowed, so that a pool skips it. Local SGD does not need this.

        A tensor is overwritten with the result over all ranks; True skips only this rank's gradients. The result of a
        ``torch.amp.GradScaler`` is detected automatically.
        """
        self._check_in_step("record_found_inf")

    def agree(self, wish: bool) -> bool:
        """Return True on all ranks after the same step, once any rank has passed True. Call it once after every step.

        Use it to save or stop on a signal or by the clock. The chosen step is that of the leading rank, and no rank
        waits here while none has a wish. With a coordinator, each worker decides for itself.

        Examples:
            >>> if sync.agree(time.monotonic() > deadline):
            ...     sync.save("checkpoint")
        """
        self._check_not_closed("agree")
        self._check_between_steps("agree")
        if self.ballots is None:
            return any(self._engine.gather_objects("agree on a step", bool(wish)))

        self.ballots.add(bool(wish))
        is_granted = False
        while self.ballots.decide(ends_moment=True):
            is_granted = True
        return is_granted

    @abstractmethod
    def flush(self) -> list[AggregationDecision]:
        """Synchronize everything that is pending. Call it before you evaluate, save or export the model.

        A pool that was attached without an optimizer leaves the gradients in ``.grad``, for one more ``opt.step()``.
        """

    def finish(self) -> None:
        """Wait for the other ranks, and leave no sync in flight. Unlike a flush, this may leave steps unsent.

        A pool may step the optimizer.
        """
        self._check_not_closed("finish")
        self._engine.finish()

    def close(self, *, flush: bool = True) -> None:
        """Flush and detach from the model. Pass ``flush=False`` if other ranks may have failed."""
        if not self.is_closed:
            self._close(flush, None)

    def remove_on_close(self, *hooks: Any) -> None:
        """Call ``remove()`` on these objects when the handle closes."""
        self._hooks += hooks

    def abort(self, error: BaseException | None) -> None:
        """Detach without flushing, and report ``error`` to the other workers. After an error, an elastic run stays open."""
        if not self.is_closed:
            self._close(False, error)

    def _close(self, flush: bool, error: BaseException | None) -> None:
        try:
            self._engine.flush_and_close() if flush else self._engine.close(error)
        finally:
            self.is_closed, self._open_step = True, None
            for hook in self._hooks:
                hook.remove()
            registry.unregister(self)

    def __enter__(self) -> "Pool":
        return self

    def __exit__(self, kind: type | None, error: BaseException | None, _: object) -> None:
        if not self.is_closed:
            self._close(kind is None, error)

    @property
    def active(self) -> tuple[int, ...]:
        """The adapters of the open step, or of the last one."""
        return self._active

    @property
    def is_open(self) -> bool:
        """Whether a step has begun and not ended."""
        return self._open_step is not None

    @property
    def current_step(self) -> int:
        """The index of the open step, or of the next one."""
        return self._engine.step + 1 if self._open_step is None else self._open_step

    @property
    def adapter_params(self) -> dict[int, list[nn.Parameter]]:
        """The parameters of each adapter, in layer order."""
        return dict(enumerate(self._adapters))

    @property
    def rank(self) -> int:
        """The rank of this process in its group."""
        return self._engine.rank

    @property
    def world_size(self) -> int:
        """The number of processes in the group."""
        return self._engine.world_size

    @property
    def worker_index(self) -> int:
        """A number from 0 that no other worker of the run has, for example to seed the data order. By default the rank."""
        return self.rank

    @property
    def run_steps(self) -> int:
        """The steps of the run, for a shared schedule. An elastic run advances with its fastest worker."""
        return self.current_step

    @property
    def run_samples(self) -> float | None:
        """The samples that all workers of an elastic run have trained on, or None without a coordinator."""
        return None

    @property
    def lr_factors(self) -> list[float]:
        """Per adapter, the learning-rate multiplier of the next step (local SGD) or of the last FIRE (pools)."""
        return self._engine.lr_factors

    @property
    def held(self) -> list[int]:
        """Per adapter, the number of steps that are not synchronized yet."""
        return self._engine.held

    def select(self, step: int) -> tuple[int, ...]:
        """Return the adapters that would be active in ``step``."""
        return tuple(range(len(self._adapters)))

    def digest(self, step: int) -> int:
        """Return a 64-bit hash that is equal on ranks whose routers agree from ``step`` on."""
        return self._router.digest(step)

    def fingerprint(self) -> int:
        """Return a checksum of the adapters' weights that does not depend on the device."""
        kinds = {2: torch.int16, 4: torch.int32, 8: torch.int64}
        sums = ([p.detach().contiguous().view(kinds[p.element_size()]).sum() for p in own] for own in self._adapters)
        return sum(int(torch.stack(each).sum()) for each in sums)

    def scalars(self) -> dict[str, float]:
        """Return this rank's cumulative metrics for an experiment tracker: ``tracker.log(pool.scalars())``.

        Under ``kpool/``: ``fire`` and ``hold`` (decisions), ``held`` (unsynchronized steps), ``window`` or
        ``steps_a_fire`` (mean steps per sync), ``bytes_sent``, ``bytes_saved``, ``waited_ms`` and ``nonfinite``. Where
        they apply: ``lr_factor``, ``accelerated`` (fraction of layer calls not computed by PEFT), ``dropped_lines``
        (of the diagnostics), ``over_threshold`` (trigger statistic / threshold) and ``drift_ms`` (sideband).
        """
        scalars = self.diagnostics.scalars() | {"kpool/held": float(sum(self.held))}
        scalars |= {f"kpool/{kind}": float(count) for kind, count in self.counts.items()}  # includes those in flight
        fast, by_peft = count_calls(self._layers)
        scalars |= {"kpool/accelerated": fast / calls} if (calls := fast + by_peft.total()) else {}
        return scalars if (drift_ms := self._drift_ms()) is None else scalars | {"kpool/drift_ms": drift_ms}

    def summary(self) -> str:
        """Return a short table of steps, layer calls, traffic and the hosts waited for, to print after training."""
        return "\n".join(["tsugi-kpool", *(f"  {name:<12} {text}" for name, text in self._summary_rows())])

    def _summary_rows(self) -> list[tuple[str, str]]:
        rows = [("training", f"{self.current_step:,} steps")]
        fast, by_peft = count_calls(self._layers)
        if fast or by_peft:
            rows.append(("LoRA layers", f"{fast:,} calls computed by tsugi-kpool, {by_peft.total():,} by PEFT"))
            rows += [("", f"  {count:,}: {reason}") for reason, count in by_peft.most_common()]
        elif any(CALLS in layer.__dict__ for layer in self._layers):
            rows.append(("LoRA layers", "no call was counted (calls inside torch.compile are not)"))
        else:
            note = ops.unavailable_reason or "tsugi_kpool.use_backend(model) makes them faster"
            rows.append(("LoRA layers", f"computed by PEFT: {note}"))
        if self.world_size > 1:
            sent, saved, waited = (self.scalars()[f"kpool/{key}"] for key in ("bytes_sent", "bytes_saved", "waited_ms"))
            traffic = f"{sent / 1e6:,.1f} MB sent by each process, {saved / 1e6:,.1f} MB saved"
            # The first covers the syncs, and the second every collective in which the late rank was known.
            waited_s = max(waited / 1e3, sum(self.diagnostics.waited_for.values()))
            rows.append(("network", f"{traffic}, {waited_s:,.1f} s waited"))
            if longest := self.diagnostics.longest_waits():
                rows.append(("waited for", longest))
        return rows

    def state_dict(self, *, finish: bool = True, all_ranks: bool = False) -> dict[str, Any]:
        """Return what this rank needs to resume, besides the model and the optimizer. Works after a failed sync, too.

        Args:
            finish: Complete pending syncs first, which changes the weights. Pass False if the model is already saved.
            all_ranks: Gather the states of all ranks, for frameworks in which one rank writes the checkpoint.
                accelerate's ``save_state`` gets this, with ``finish=False``, automatically.
        """
        # accelerate calls this on every rank without arguments, after saving the model, and writes only rank 0's result.
        if sys._getframe(1).f_globals.get("__name__") == "accelerate.checkpointing":
            finish, all_ranks = False, True
        own = self._own_state(finish, {})
        if not all_ranks or self.world_size == 1:
            return own
        return {"version": state_.VERSION, "ranks": self._engine.gather_objects("collect all states", own)}

    def load_state_dict(self, state: dict[str, Any] | Sequence[dict[str, Any]]) -> None:
        """Resume from this rank's ``state_dict()``, or from all ranks' states, which allows a different world size.

        Raises:
            ValueError: If a state is corrupted, too new, or does not match this model or the other ranks' states.
                Nothing is loaded on any rank.
            RuntimeError: If the handle is closed or a step is open.
        """

        def read() -> list[State]:
            return [state_.checked(part) for part in state_.parts(state)]

        self.load_states("load_state_dict", read, lambda: {Path(): read()})

    def save(
        self, path: str | os.PathLike, *, finish: bool = True, extra: dict[str, float | str | None] | None = None
    ) -> Path:
        """Write this rank's state atomically and return the file. Call it before you save the model.

        Args:
            path: A folder, which gets ``kpool_state_rank{rank}.pt``, or a file name. With several ranks, ``state.pt``
                becomes ``state_rank0.pt``. The previous file is kept under a hidden name.
            finish: See :meth:`state_dict`.
            extra: Your own numbers and strings to store.

        Examples:
            >>> sync.save("checkpoint")
            >>> model.save_pretrained("checkpoint")
        """
        extra = dict(extra or {})
        state_.check_extra(extra, "extra")
        file = state_.file_of(path, self.rank, self.world_size)
        state = self._own_state(finish, extra)
        launched, finished = self._engine.progress
        state_.write(state, file, keep=finished > self._saved_after.get(file, -1))
        self._saved_after[file] = launched
        return file

    def load(self, path: str | os.PathLike | Sequence[str | os.PathLike]) -> None:
        """Resume from what :meth:`save` wrote, after loading the model. The world size may differ.

        ``path`` is what ``save`` was given, one file, or all ranks' files. If a rank failed before it saved, the others'
        states are used. Raises OSError for an unreadable file, and otherwise as :meth:`load_state_dict`.
        """
        where = path, self.rank, self.world_size
        self.load_states("load", lambda: state_.read_all(*where), lambda: state_.read_candidates(*where))

    @property
    def has_unsaved_steps(self) -> bool:
        """Whether a checkpoint of the model alone would lose steps that are not synchronized."""
        return any(self.held) and not (self.is_closed or self.state_is_saved or self._saved_step == self.current_step)

    @abstractmethod
    def _mode_state(self, finish: bool) -> State:
        """Return the state's ``aggregator``, ``active`` and ``chosen``."""

    def _own_state(self, finish: bool, extra: dict[str, Any]) -> State:
        self._saved_step = self.current_step
        state = self._mode_state(finish)  # first, because finishing changes the weights and the router
        state |= {
            "version": state_.VERSION,
            "step": state["aggregator"]["step"] + 1,
            "parameters": self._layout,
            "weights": self.fingerprint(),
            "wire_dtype": self._engine.wire_dtype,
            "router": {**self._routing, "losses": list(self._router.losses)},
            "counts": dict(self.counts),
            # Timings differ between runs, so they are stored only on request.
            "telemetry": None if self.config.diagnostics_dir is None else self.diagnostics.state_dict(),
            "extra": extra,
        }
        return {**state, "checksum": state_.checksum(state)}

    def load_states(self, call: str, read: ReadStates, read_candidates: ReadCandidates) -> None:
        """Resume from ``read()``, or from ``read_candidates()`` if that is incomplete or belongs to other weights."""
        self._check_not_closed(call)
        self._check_between_steps(call)
        weights, error = self.fingerprint(), None
        try:
            states, resumed = self._validated(read)
        except SyncError:
            raise
        except Exception as raised:  # on all ranks
            error = raised
        if error or not self._has_weights_of(states, weights):
            if (found := self._recover(call, read_candidates, weights)) is not None:
                states, resumed = found
            elif error:
                raise error
        head = self._head_of(states)
        if head["weights"] not in (None, weights):
            warn_user(
                f"pool.{call}: the adapters' weights differ from those saved with this state at step {head['step']}, so "
                "the run will not continue exactly. Load the model and the optimizer of the same checkpoint first. With "
                "hold_action='local', call pool.flush() before saving"
            )
        self._restore(head, resumed)

    def _head_of(self, states: list[State]) -> State:
        """Return the state of this rank, or else the first."""
        return next((each for each in states if each["aggregator"]["rank"] == self.rank), states[0])

    def _has_weights_of(self, states: list[State], weights: int) -> bool:
        """Return, alike on all ranks, whether the loaded model belongs to these states.

        Where a rank trains ahead, only its own weights have the steps that it holds.
        """
        if self._holds_while_ahead:
            return all(self.gather(self._head_of(states)["weights"] in (None, weights)))
        return any(self.gather(states[0]["weights"] in (None, weights)))

    def _restore(self, head: State, resumed: State) -> None:
        self._router.losses, self._active = head["router"]["losses"], tuple(head["active"])
        self.counts = dict(head["counts"] or self.counts)
        if head["telemetry"] is not None:
            self.diagnostics.load_state_dict(head["telemetry"])
        self._engine.resume(resumed)

    def _validated(self, read: ReadStates) -> tuple[list[State], State]:
        states: list[State] = []

        def read_engine_states() -> list[State]:
            states.extend(read())
            for each in states:
                check_same_pool(each, self._routing, self._layout)
            return [each["aggregator"] for each in states]

        return states, self._engine.prepare(read_engine_states)

    def _recover(self, call: str, read: ReadCandidates, weights: int) -> tuple[list[State], State] | None:
        """Return the newest states that were saved with these weights, or None on all ranks."""
        from ..checkpoints import recovery

        found = recovery.recover(call, read, weights, self.rank, self.gather, self._holds_while_ahead)
        if found is None:
            return None
        validated = self._validated(lambda: found.states)
        has_own_state = validated[1].get("hold_action") == "local"  # otherwise, a rank that lost it takes another's
        if self._optimizer is not None and not has_own_state:
            recovery.copy_optimizer(self._optimizer, self._adapters, found.source, self.rank, self.gather)
        self._saved_after |= dict.fromkeys(found.incomplete, math.inf)  # they must not replace the good backup
        return validated

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's value. With a coordinator, that is only this worker's."""
        return self._engine.gather_objects("compare the states to load", value)

    def _check_can_begin(self, step: int) -> None:
        self._check_not_closed("step")
        if self.is_open:
            raise RuntimeError(f"pool.step: step {self._open_step} has not ended; steps cannot be nested")
        if step < 0:
            raise ValueError(f"step is {step}, expected at least 0")

    def _watch_ddp(self, params: Iterable[nn.Parameter], rotates: bool) -> None:
        if self._ddp is None and self.world_size > 1:
            self._ddp = DDPWatcher(params, rotates)
            self._hooks.append(self._ddp)

    def _step_loss(self) -> float | Tensor | None:
        losses = self._losses or self._output_losses
        return sum(losses) / len(losses) if losses else None

    def _drift_ms(self) -> float | None:
        return None if self.sideband is None else self.sideband.max_drift_ms_across_peers()

    def _report_to_sideband(self, step: int, fill: float) -> tuple[float, float] | None:
        """Report the step, and return the largest drift to a node and its error bound, if they are logged."""
        now = time.monotonic()
        duration_ms, self._last_step_end = (now - (self._last_step_end or now)) * 1e3, now
        self.sideband.report_step(step, duration_ms, fill, self.counts["fire"], self.counts["hold"])
        return self.sideband.furthest() if self.diagnostics.writes else None

    def _check_in_step(self, call: str) -> None:
        if not self.is_open:
            raise RuntimeError(f"{call}: no step is open; call it inside `with pool.step():`")

    def _check_between_steps(self, call: str) -> None:
        if self.is_open:
            raise RuntimeError(f"pool.{call}: step {self._open_step} is open; call it after `with pool.step():`")

    def _check_not_closed(self, call: str) -> None:
        if self.is_closed:
            raise RuntimeError(f"pool.{call}: this pool is closed; call attach(model) for a new one")


class Step(contextlib.ContextDecorator):
    """The result of ``pool.step()``. Each ``with`` block, or each call of a decorated function, is one step."""

    def __init__(
        self, pool: Pool, loss: Loss | None, weight: float, samples: float | None = None, begin: Begin | None = None
    ):
        self._begin = begin or pool.begin
        self._pool, self._loss, self._weight, self._samples, self._used = pool, loss, weight, samples, False

    def __call__(self, function: Any) -> Any:
        self._used = True
        return super().__call__(function)

    def __enter__(self) -> tuple[int, ...]:
        self._used = True
        return self._begin(self._pool.current_step)

    def __exit__(self, kind: type | None, *_: object) -> None:
        pool = self._pool
        try:
            if kind is None and not pool.is_closed:
                if self._loss is not None:
                    pool.record_loss(self._loss() if callable(self._loss) else self._loss)
                pool.record_samples(self._samples)
                pool.end(pool.current_step, pool.active, self._weight)
        finally:
            if pool.is_open:  # an exception came before anything was sent
                pool.abandon()
                pool.drop_gradients(pool.active)

    def __del__(self) -> None:
        if not self._used:
            warn_user("pool.step() was called and not entered, which does nothing: write `with pool.step():`")


# The hooks look the handle up by module, so they do nothing on a copy of the model.


def _before_forward(module: nn.Module, _: Any) -> None:
    pool = None if torch.compiler.is_compiling() else registry.attached_to(module)
    if pool is not None and pool._ddp is not None:
        pool._ddp.on_forward()


def _after_forward(module: nn.Module, _: Any, output: Any) -> None:
    pool = None if torch.compiler.is_compiling() or not torch.is_grad_enabled() else registry.attached_to(module)
    if pool is not None and pool.is_open and pool.diagnostics.writes and (loss := loss_in(output)) is not None:
        pool._output_losses.append(loss)


def is_number(value: Any) -> bool:
    """Return whether ``value`` is a Python or NumPy number, or a tensor with one element."""
    return value.numel() == 1 if isinstance(value, Tensor) else isinstance(value, numbers.Real)


def loss_in(output: Any) -> Tensor | None:
    """Return the detached loss in the output of a transformers model, if there is one."""
    if isinstance(output, dict):
        loss = output.get("loss")
    else:
        loss = output[0] if isinstance(output, (tuple, list)) and output else getattr(output, "loss", None)
    return loss.detach().reshape(()) if isinstance(loss, Tensor) and loss.numel() == 1 else None


def _layout_of(model: nn.Module, adapters: list[list[nn.Parameter]], names: Sequence[str]) -> list[list[list[Any]]]:
    """Return ``[name, shape]`` of each adapter's parameters, independent of a pool's name and of torch.compile."""
    keys = {
        id(p): key.replace("_orig_mod.", "").removeprefix("base_model.model.") for key, p in model.named_parameters()
    }
    return [
        [[keys[id(p)].replace(f".{names[i]}", f".adapter_{i}") if names else keys[id(p)], list(p.shape)] for p in own]
        for i, own in enumerate(adapters)
    ]
