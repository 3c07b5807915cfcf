"""Chains separately called layers with the same input x, such as q, k and v with several adapters each.

Autograd would allocate one gradient of x per layer and sum them. Here each layer passes x on to the next, and in
backward each accumulates into one buffer as part of its matmuls. Under autocast, x is also cast only once.

The chain is part of the autograd graph and has no other state, so partial and repeated backward passes stay correct.
"""

import threading
import weakref
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

#: Elements of x below which autograd's sum is cheaper than chaining.
MIN_ELEMENTS = 1 << 14


@dataclass
class Link:
    """An input as it is passed from layer to layer."""

    x: Tensor  # the latest alias in the autograd chain
    consumers: set[int] = field(default_factory=set)  # ids of the adapters that have consumed x
    version: int = 0
    memory: Tensor | None = None  # an alias of x's original storage


class _Last(threading.local):
    """This thread's last layer input: a weak reference to x, and a list of at most one :class:`Link`.

    The list keeps part of the autograd graph alive, so it is cleared when x is freed. The graph does not hold x itself,
    so that happens at the latest when the forward pass fails or its results are dropped.
    """

    x: Any = None
    shared: list[Link] = []


_last = _Last()


def take(x: Tensor, dtype: torch.dtype, adapter: int) -> Link:
    """Continue the previous layer's chain if it had the same unmodified x. Otherwise start one, cast to ``dtype``.

    An adapter that has already consumed x also starts a new chain: that is a second forward pass on the same tensor.
    """
    last, _last.shared = _last.shared, []
    if _last.x is not None and _last.x() is x:
        for shared in last[:]:  # copied because another thread may clear it
            # Assigning x.data does not bump the version counter.
            is_same = shared.version == x._version and shared.memory.is_set_to(x)  # type: ignore[union-attr]
            if is_same and shared.x.dtype is dtype and adapter not in shared.consumers:
                shared.consumers.add(adapter)
                return shared
    return Link(x if x.dtype is dtype else x.to(dtype), consumers={adapter})


def pass_on(x: Tensor, shared: Link, alias: Tensor) -> None:
    """Offer the alias that a layer has returned to the next layer that reads x."""
    shared.x, shared.version = alias, x._version
    shared.memory = alias if alias.dtype is x.dtype else x.detach()
    last = [shared]
    _last.shared, _last.x = last, weakref.ref(x, lambda _: last.clear())
