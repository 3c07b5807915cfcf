"""Preserve user-set ``requires_grad`` flags (frozen A matrices or lower layers) across adapter switches.

PEFT overwrites the flags on every switch: it unfreezes the active adapters and freezes all others.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from peft.tuners.lora import LoraLayer
from torch import nn

from ..sync.fragments import adapter_parameters
from .members import Members


def set_requires_grad_flags(parameters: Iterable[nn.Parameter], flags: Iterable[bool]) -> None:
    for parameter, flag in zip(parameters, flags):
        if parameter.requires_grad != flag:
            parameter.requires_grad_(flag)


@contextlib.contextmanager
def preserve_requires_grad(parameters: Iterable[nn.Parameter]) -> Iterator[None]:
    """Restore the parameters' ``requires_grad`` flags on exit."""
    parameters = list(parameters)
    flags = [p.requires_grad for p in parameters]
    try:
        yield
    finally:
        set_requires_grad_flags(parameters, flags)


def trainable_flags(members: Members) -> list[list[bool]]:
    """Return the ``requires_grad`` flags that each adapter should train with.

    In a manually built pool, PEFT fully freezes adapters that were added while another was active. These inherit the
    flags of the other adapters: if A is frozen there, it is frozen in all.
    """
    flags = [[p.requires_grad for p in own] for own in members.parameters]
    if not members.is_manual:
        return flags

    def inherited_flags(count: int) -> list[bool]:
        others = [own for own in flags if any(own) and len(own) == count]
        return [any(column) for column in zip(*others)] or [True] * count

    return [own if any(own) else inherited_flags(len(own)) for own in flags]


def unfreeze(members: Members) -> None:
    """Apply the flags from :func:`trainable_flags`."""
    for own, flags in zip(members.parameters, trainable_flags(members)):
        set_requires_grad_flags(own, flags)


#: Layers of attached, manually built pools, mapped to the pool's adapter names.
_protected_layers: weakref.WeakKeyDictionary[LoraLayer, tuple[str, ...]] = weakref.WeakKeyDictionary()


class ProtectedFlags:
    """Stops PEFT from changing these adapters' flags until :meth:`remove`. Only manually built pools need this."""

    def __init__(self, members: Members):
        for name in ("set_adapter", "enable_adapters"):  # PEFT has no hooks for these
            method = getattr(LoraLayer, name)
            if not hasattr(method, "__wrapped__"):
                setattr(LoraLayer, name, _preserving_flags(method))
        self._layers = members.layers
        _protected_layers.update(dict.fromkeys(members.layers, members.names))

    def remove(self) -> None:
        for layer in self._layers:
            _protected_layers.pop(layer, None)


def _preserving_flags(method: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(method)
    def call(self: LoraLayer, *args: Any, **kwargs: Any) -> None:
        names = _protected_layers.get(self, ())
        with preserve_requires_grad(p for name in names for p in adapter_parameters(self, name)):
            method(self, *args, **kwargs)

    return call
