"""Hooks that detect training loops that would silently lose or corrupt a pool's gradients.

Forward and backward must use the same adapters and run inside ``with pool.step():``, followed by one optimizer step.
The checks hook the model's output, the start and end of backward, and every ``optimizer.step()`` in the process.
"""

import functools
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..handle.registry import AttachedPool, attached_pools, attached_to, watched_module
from ..util.warn import warn_user
from .members import Members, PoolTuner, find_members

UNATTACHED = (
    "this pool was trained without attach (or KPoolCallback under Trainer), so only the active adapters were updated. "
    "The export combines all N adapters, scaled by K / N, and will not match the trained model"
)


def watch(members: Members, model: nn.Module) -> list[Any]:
    """Register the hooks for an attached pool and return their removable handles."""
    _watch_optimizers()
    tuner, module = members.tuner, watched_module(model)
    if tuner is not None:
        _trained.add(tuner)
        _unattached.discard(tuner)
    return [module.register_forward_pre_hook(_before_forward), module.register_forward_hook(_after_forward)]


def rotating_pools() -> list[AttachedPool]:
    """Return the attached pools that train K of N adapters per step."""
    return [pool for pool in attached_pools() if hasattr(pool, "checks")]


def _pool_of(module: nn.Module) -> AttachedPool | None:
    pool = attached_to(module)
    return pool if hasattr(pool, "members") else None


# The hooks look the pool up by module, so they are no-ops on a copy of the model, which has the hooks but no pool.


def _before_forward(module: nn.Module, _: Any) -> None:
    pool = None if torch.compiler.is_compiling() else _pool_of(module)
    if pool is not None:
        pool.members.restore_active(pool.is_open)


def _after_forward(module: nn.Module, _: Any, output: Any) -> None:
    if torch.compiler.is_compiling():  # compiled graphs recompute with the adapters they traced
        return
    pool = _pool_of(module)
    if pool is None or not torch.is_grad_enabled() or torch.jit.is_tracing():  # type: ignore[attr-defined]
        return
    forward = _BackwardCheck(weakref.ref(pool), pool.members.computes())
    for node in {tensor.grad_fn for tensor in _tensors(output) if tensor.grad_fn is not None}:
        node.register_prehook(forward)


def _tensors(output: Any) -> Iterator[Tensor]:
    if isinstance(output, Tensor):
        yield output
    elif isinstance(output, (tuple, list, dict)):
        for value in output.values() if isinstance(output, dict) else output:
            yield from _tensors(value)


@dataclass
class _BackwardCheck:
    """Autograd pre-hook that validates the backward pass of one forward pass."""

    pool: weakref.ref[AttachedPool]
    computed: tuple  # Members.computes()
    running: bool = False

    def __call__(self, _: Any) -> None:
        pool = self.pool()
        if self.running or pool is None or pool.is_closed:
            return
        pool.members.restore_active(pool.is_open)
        _check_same_adapters(pool, self.computed)
        if pool.config.all_learn:  # no loop can lose gradients under local SGD
            return
        pool.checks.check_not_cleared()
        self.running = True
        params = pool.members.now_computing()
        before = gradient_versions(params)

        def after() -> None:
            self.running = False
            if pool.is_open:
                pool.checks.note_backward()
            elif gradient_versions(params) != before:
                pool.checks.refuse(
                    "backward outside",
                    f"backward: step {pool.current_step} of the pool has not begun, so this rank's gradients would be lost or "
                    "not synchronized. Call loss.backward() inside `with pool.step():`, after the forward pass (with "
                    "transformers' Trainer, pass callbacks=[KPoolCallback()] instead of calling attach)",
                )

        # Runs when this backward pass ends; ``backward()`` propagates its exceptions.
        torch.autograd.Variable._execution_engine.queue_callback(after)


def gradient_versions(params: Iterable[nn.Parameter]) -> list:
    """Return a snapshot that changes whenever one of these gradients is modified, replaced or cleared."""
    return [None if p.grad is None else (id(p.grad), p.grad._version) for p in params]


def _check_same_adapters(pool: AttachedPool, computed: tuple) -> None:
    now = pool.members.computes()
    if now == computed:
        return
    (names, _, disabled), (active, _, now_disabled) = computed, now
    then_used = "no adapter (adapters disabled)" if disabled else ", ".join(names)
    now_used = "no adapter (adapters disabled)" if now_disabled else ", ".join(active)
    if then_used == now_used:
        now_used += " with different scaling"
    message = (
        f"backward: the forward pass used {then_used}, but the backward pass uses {now_used}. Inactive adapters get "
        "no gradient, and gradient checkpointing would recompute with the wrong adapters. Switch back before "
        "loss.backward(), and run forward and backward in the same `with pool.step():` block"
    )
    if disabled or now_disabled or len(names) != len(active) or not {*names, *active} <= {*pool.members.names}:
        raise RuntimeError(message)
    if not pool.config.all_learn:
        pool.checks.refuse("another step", message)  # the earlier step's adapters still get their gradients


@functools.cache  # register once, and only when a pool exists: torch.compile has to trace the hook
def _watch_optimizers() -> None:
    register_optimizer_step_pre_hook(_before_optimizer_step)


def _before_optimizer_step(optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
    for pool in rotating_pools():
        pool.checks.before_optimizer_step(optimizer, closure is not None)
    for tuner in list(_unattached):
        _warn_if_unattached(tuner, optimizer)


def holds(optimizer: torch.optim.Optimizer, params: Iterable[nn.Parameter], with_gradient: bool = True) -> bool:
    """Return whether the optimizer has one of these parameters (by default, only those with a gradient count)."""
    wanted = {id(p) for p in params if p.grad is not None or not with_gradient}
    return bool(wanted) and any(id(p) in wanted for group in optimizer.param_groups for p in group["params"])


#: KPOOL models that ran a forward pass with gradients enabled while not attached.
_unattached: weakref.WeakSet[PoolTuner] = weakref.WeakSet()


class LookForUnattached:
    """Forward hook on a pool's base model that detects training without ``attach``.

    It references the tuner, so a copied model gets its own. Pickled models refer to this class by name.
    """

    def __init__(self, tuner: PoolTuner):
        self.tuner = tuner

    @staticmethod
    def install(tuner: PoolTuner) -> None:
        tuner.model.register_forward_hook(LookForUnattached(tuner))

    @staticmethod
    def tuner_of(module: nn.Module) -> PoolTuner | None:
        """Return the tuner that injected a pool into this module, if any."""
        hooks = module._forward_hooks.values()
        return next((hook.tuner for hook in hooks if isinstance(hook, LookForUnattached)), None)

    @staticmethod
    def remove(module: nn.Module) -> None:
        for key, hook in list(module._forward_hooks.items()):
            if isinstance(hook, LookForUnattached):
                del module._forward_hooks[key]
                _unattached.discard(hook.tuner)

    def __call__(self, module: nn.Module, _: Any, output: Any) -> None:
        if torch.compiler.is_compiling():
            return
        if torch.is_grad_enabled() and attached_to(module) is None:
            _unattached.add(self.tuner)
            _watch_optimizers()
        if not module.training and self.tuner in _trained:
            _warn_if_partial_eval(self.tuner)


def _warn_if_unattached(tuner: PoolTuner, optimizer: torch.optim.Optimizer) -> None:
    """Warn once per pool if an optimizer updates it while it is not attached."""
    if attached_to(tuner.model) is not None or len(tuner.active_adapters) != 1 or trained_unattached(tuner):
        return
    pool = tuner.active_pool
    members = find_members(tuner, 0)
    if not tuner.peft_config[pool].all_learn and holds(optimizer, (p for own in members.parameters for p in own)):
        tuner.trained_unattached.add(pool)
        warn_user(
            f"the pool {pool!r} gets gradients, but is not attached: only {', '.join(members.now_active())} will be "
            "trained. Call pool = tsugi_kpool.attach(model, optimizer=...) and train inside `with pool.step():`, "
            "or pass callbacks=[KPoolCallback()] to transformers' Trainer"
        )


def trained_unattached(tuner: PoolTuner | None) -> bool:
    """Return whether an optimizer updated the active pool while it was not attached."""
    return tuner is not None and not tuner.trained_unattached.isdisjoint(tuner.active_adapters)


#: Tuners that have been attached and have not yet issued the evaluation warning.
_trained: weakref.WeakSet[PoolTuner] = weakref.WeakSet()


def _warn_if_partial_eval(tuner: PoolTuner) -> None:
    """Warn if an eval-mode forward pass used only the last step's K adapters."""
    pool = attached_to(tuner.model)
    if (pool is not None and pool.is_open) or tuner.before_whole is not None or len(tuner.active_adapters) != 1:
        return
    active, n = tuner.active_members, tuner.peft_config[tuner.active_pool].n_adapters
    is_routed = not tuner.is_named and active == tuner.chosen.get(tuner.active_pool)
    if not is_routed or len(active) == n or tuner._layers()[0].disable_adapters:
        return  # the user selected or disabled adapters explicitly
    allow_partial_eval(tuner)
    warn_user(
        f"evaluating with only the last step's adapters ({', '.join(active)}), but the export uses all {n}. "
        "Evaluate inside `with tsugi_kpool.whole_pool(model):`"
    )


def allow_partial_eval(tuner: PoolTuner) -> None:
    """Suppress the warning about evaluating only the active adapters."""
    _trained.discard(tuner)


def warn_if_held(model: nn.Module, call: str) -> None:
    """Warn if weights are saved while the pool holds gradients that are neither applied nor saved."""
    pool = attached_to(watched_module(model))
    if pool is not None and pool.has_unsaved_steps:
        warn_user(
            f"{call}: the pool holds gradients of {pool.held} steps that are not in the weights. Call pool.flush() first "
            "(then opt.step(), if you step the optimizer yourself), or save them separately with pool.state_dict()"
        )
