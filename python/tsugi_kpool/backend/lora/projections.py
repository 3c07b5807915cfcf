"""Computes the LoRA layers that read one input, such as q, k and v, together (``group.py``).

The model still calls each layer. The first call computes all, and the others take their results if they get the same
tensor. So the outputs do not depend on whether the layers really share their input.
"""

import threading
from collections.abc import Iterable

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn

from ..core.calls import CALLS
from ..core.plan import Plan, is_autocast, is_hooked, is_idle
from ..core.refusal import Refusal
from .linear import LinearPlan, compute_together


class SharedInput:
    """A context in which these layers are expected to be called in this order, with one input.

    A group ends before the first adapted layer that cannot join it, so dropout draws as it does for separate layers.

    Attributes:
        candidates: How many of the layers had an active adapter when the first was called.
        is_grouped: Whether several were computed together.
    """

    def __init__(self, layers: Iterable[nn.Module]):
        self.candidates, self.is_grouped = 0, False
        self._layers: list[nn.Module] = [layer for layer in layers if isinstance(layer, BaseTunerLayer)]
        self._outputs: dict[nn.Module, Tensor] = {}
        self._x: Tensor | None = None
        self._state = 0, False, False

    def __enter__(self) -> None:
        self._outer = current.shared
        current.shared = self

    def __exit__(self, *error: object) -> None:
        current.shared = self._outer

    def output_of(self, layer: nn.Module, x: Tensor) -> Tensor | None:
        """Return the layer's output, or None if it must compute that itself."""
        if layer in self._layers:
            plans = self._take_plans(layer)
            if layer in plans and (outputs := compute_together(plans, x)):
                self._outputs, self._x, self._state = outputs, x, _state_of(x)
                self.is_grouped = True
        return self._outputs.pop(layer, None) if x is self._x and _state_of(x) == self._state else None

    def _take_plans(self, first: nn.Module) -> dict[nn.Module, LinearPlan]:
        layers, self._layers = self._layers[self._layers.index(first) :], []
        found = ((layer, plan_of(layer)) for layer in layers)
        active = {layer: plan for layer, plan in found if not is_idle(plan)}
        self.candidates = len(active)

        plans = {}
        for layer, plan in active.items():
            if type(plan) is not LinearPlan:
                break
            plans[layer] = plan
        return plans


class _Current(threading.local):
    shared: SharedInput | None = None


current = _Current()


def _state_of(x: Tensor) -> tuple[int, bool, bool]:
    return 0 if x.is_inference() else x._version, torch.is_grad_enabled(), is_autocast(x)


def plan_of(layer: nn.Module) -> Plan | Refusal | None:
    """Return an accelerated layer's plan or fallback reason, or None if it cannot be computed without being called.

    A hook may be what loads a layer's weights, for example.
    """
    read = getattr(type(layer), "_tsugi_plan", None)
    return read(layer) if read is not None and CALLS in layer.__dict__ and not is_hooked(layer) else None
