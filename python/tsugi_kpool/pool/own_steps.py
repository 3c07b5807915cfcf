"""Per-adapter steps for optimizers that keep state in their parameter groups, when the user steps the optimizer.

``stepping.py`` explains why. Such an optimizer is detected in its first step; from then on, each adapter of a K-of-N pool is
stepped separately, just before the other parameters.
"""

import weakref
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from .stepping import OWN, REST, keep, learning_rates, step_optimizer, stepped_alone
from .watch import rotating_pools

#: Optimizers that keep no state in their groups.
_stateless_groups: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
#: Per optimizer that is inside its step: the groups before it, and the adapters that it updates.
_in_step: weakref.WeakKeyDictionary[torch.optim.Optimizer, tuple[list[dict[str, Any]], list[list[nn.Parameter]]]]
_in_step = weakref.WeakKeyDictionary()


def _before_step(optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
    if optimizer in _stateless_groups or optimizer in stepped_alone or closure is not None:
        return
    groups = optimizer.param_groups
    held = {id(p) for group in groups for p in group["params"]}
    every = [adapter for pool in rotating_pools() for adapter in pool.members.parameters]
    pooled = [adapter for adapter in every if any(id(p) in held for p in adapter)]  # some may be frozen
    if not pooled:
        return
    adapters = [adapter for adapter in pooled if any(p.grad is not None for p in adapter)]
    if any(OWN in group for group in groups):
        for adapter in adapters:
            step_optimizer(optimizer, adapter, learning_rates(optimizer), 1.0)
        adapters = []
    _in_step[optimizer] = [dict(group) for group in groups], adapters


def _after_step(optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    before, adapters = _in_step.pop(optimizer, ([], []))
    changes = False
    for group, entries in zip(optimizer.param_groups, before):
        places = {id(p): place for place, p in enumerate(group["params"])}
        own = [min((places[id(p)] for p in adapter if id(p) in places), default=REST) for adapter in adapters]
        changes |= keep(group, [REST, *own], entries, group)
    if adapters and not changes:
        _stateless_groups.add(optimizer)


register_optimizer_step_pre_hook(_before_step)
register_optimizer_step_post_hook(_after_step)
