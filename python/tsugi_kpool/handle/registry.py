"""Which handle is attached to which model. Models are referenced weakly, so their copies and pickles are not attached."""

import weakref
from typing import Any

from peft.tuners.tuners_utils import BaseTuner
from torch import nn

from ..util.wrappers import unwrap

#: A :class:`.base.Pool`, which cannot be imported here because its module imports this one.
AttachedPool = Any

_by_model: weakref.WeakKeyDictionary[nn.Module, AttachedPool] = weakref.WeakKeyDictionary()
# Weak values too, because a handle references layers of the watched module.
_by_watched: weakref.WeakKeyDictionary[nn.Module, weakref.ref[AttachedPool]] = weakref.WeakKeyDictionary()


def watched_module(model: nn.Module) -> nn.Module:
    """Return the module that every forward pass goes through: the one below PEFT's tuner."""
    return loss_modules(model)[0]


def loss_modules(model: nn.Module) -> list[nn.Module]:
    """Return the :func:`watched_module` and PEFT's tuner. With ``logits=False``, only the tuner may see a loss."""
    tuner = next((module for module in model.modules() if isinstance(module, BaseTuner)), None)
    return [model] if tuner is None else [tuner.model, tuner]


def register(model: nn.Module, pool: AttachedPool) -> None:
    _by_model[model], _by_watched[watched_module(model)] = pool, weakref.ref(pool)


def unregister(pool: AttachedPool) -> None:
    for model in [model for model, attached in _by_model.items() if attached is pool]:
        del _by_model[model]
    for module in [module for module, reference in _by_watched.items() if reference() is pool]:
        del _by_watched[module]


def attached_to(module: nn.Module) -> AttachedPool | None:
    """Return the handle that has ``module`` among its :func:`loss_modules`."""
    reference = _by_watched.get(module.model if isinstance(module, BaseTuner) else module)
    return None if reference is None else reference()


def find_pool(model: nn.Module) -> AttachedPool | None:
    """Return the handle attached to this model, to a wrapper around it or to the base model inside it."""
    inner = unwrap(model)
    return _by_model.get(inner) or attached_to(watched_module(inner))


def attached_pools() -> list[AttachedPool]:
    """Return all open handles of this process."""
    return [pool for reference in list(_by_watched.values()) if (pool := reference()) is not None]
