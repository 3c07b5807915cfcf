"""Computes the LoRA layers that read one input, such as q, k and v, together (``group.py``).

The model still calls each layer. The first call computes all, and the others take their results if they get the same
tensor. So the outputs do not depend on whether the layers really share their input.
"""

import threading
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from .adapters import is_hooked
from .calls import CALLS
from .linear import LinearPlan, compute_together
from .plan import Plan, is_autocast


class SharedInput:
    """A context in which these layers are likely to be called with one input."""

    def __init__(self, layers: Iterable[nn.Module]):
        self._layers = [*layers]
        self._outputs: dict[nn.Module, Tensor] = {}
        self._x: Tensor | None = None
        self._state = 0, False, False

    def __enter__(self) -> None:
        self._outer = current.shared
        current.shared = self if torch.is_grad_enabled() else None

    def __exit__(self, *error: object) -> None:
        current.shared = self._outer

    def output_of(self, layer: nn.Module, x: Tensor) -> Tensor | None:
        """Return the layer's output, or None if it must compute that itself."""
        if layer in self._layers:
            layers, self._layers = self._layers, []
            plans = {each: plan for each in layers if type(plan := plan_of(each)) is LinearPlan}
            if layer in plans and (outputs := compute_together(plans, x)):
                self._outputs, self._x, self._state = outputs, x, _state_of(x)
        return self._outputs.pop(layer, None) if x is self._x and _state_of(x) == self._state else None


class _Current(threading.local):
    shared: SharedInput | None = None


current = _Current()


def _state_of(x: Tensor) -> tuple[int, bool, bool]:
    return x._version, torch.is_grad_enabled(), is_autocast(x)


def plan_of(layer: nn.Module) -> Plan | str | None:
    """Return an accelerated layer's plan or fallback reason, or None if it cannot be computed without being called.

    A hook may be what loads a layer's weights, for example.
    """
    read = getattr(type(layer), "_tsugi_plan", None)
    return read(layer) if read is not None and CALLS in layer.__dict__ and not is_hooked(layer) else None
