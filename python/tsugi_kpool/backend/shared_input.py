"""Share work between layers with the same input x, such as the q, k and v projections or an MLP's gate and up.

One gradient of x: autograd would allocate one per layer and sum them. Here each layer passes x on to the next, and in
backward each accumulates into one buffer as part of its matmuls. Under autocast, x is also cast only once.

One matmul with all A: on a GPU, H = x A^T is bound by reading x, so the first layer also computes H for its later
siblings (``siblings.py``). A sibling that gets a different input has only wasted a few columns. The backward pass reads
x and its gradient once for all of them.

The chain is part of the autograd graph and has no other state, so partial and repeated backward passes stay correct.
"""

import threading
import weakref
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from .. import ops
from ..ops import autocast, autograd
from . import frozen
from .plan import device_type, in_dispatch_mode, is_autocast, read_adapters
from .siblings import later

#: Elements of x below which autograd's sum is cheaper than chaining.
_WORTH_IT = 1 << 14
#: Device types, and minimum elements of x, for one matmul over several layers' A. A CPU keeps x in cache anyway. On a
#: GPU the extra host time is hidden only if the kernels are large.
_READS_ONCE, _LARGE = frozenset({"cuda"}), 1 << 24
#: Kernel limits: columns of H per pass over x, and adapters per call.
_MOST_COLUMNS, _MOST_ADAPTERS = 128, 64
_MOST_FLOAT32_COLUMNS = 32


@dataclass
class _PrecomputedH:
    """H precomputed for a layer that has not been called yet, and the A that it was computed from."""

    A: list[Tensor]
    versions: list[int]
    h: Tensor
    is_freed: list[bool]  # non-empty once a backward pass has started freeing the saved tensors

    def matches(self, A: list[Tensor]) -> bool:
        is_same = len(A) == len(self.A) and all(a is b for a, b in zip(A, self.A))
        return is_same and [a._version for a in A] == self.versions and not self.is_freed


@dataclass
class _SharedInput:
    """An input as it is passed from layer to layer."""

    x: Tensor  # the latest alias in the autograd chain
    region: Any
    ready: dict[nn.Module, _PrecomputedH] = field(default_factory=dict)
    consumers: set[int] = field(default_factory=set)  # ids of the adapters that have consumed x
    version: int = 0
    memory: Tensor | None = None  # an alias of x's original storage


class _Last(threading.local):
    """This thread's last layer input: a weak reference to x, and a list of at most one :class:`_SharedInput`.

    The list keeps part of the autograd graph alive, so it is cleared when x is freed. The graph does not hold x itself,
    so that happens at the latest when the forward pass fails or its results are dropped.
    """

    x: Any = None
    shared: list[_SharedInput] = []


_last = _Last()


def _is_trained(x: Tensor) -> bool:
    """Return whether x needs a gradient in eager mode, so that the autograd function can be called directly."""
    return x.requires_grad and torch.is_grad_enabled() and ops.is_eager()


def _take(x: Tensor, dtype: torch.dtype, adapter: int) -> _SharedInput:
    """Continue the previous layer's chain if it had the same unmodified x. Otherwise start one, cast to ``dtype``.

    An adapter that has already consumed x also starts a new chain: that is a second forward pass on the same tensor.
    """
    last, _last.shared = _last.shared, []
    # Each checkpointed region has its own saved-tensor hook. Recomputation must save the same tensors, so a layer may
    # use only an H from its own region.
    region = (autograd.saved_tensors_hooks() or [None])[0]
    if _last.x is not None and _last.x() is x:
        for shared in last[:]:  # copied because another thread may clear it
            # Assigning x.data does not bump the version counter.
            is_same = shared.version == x._version and shared.memory.is_set_to(x)  # type: ignore[union-attr]
            if is_same and shared.x.dtype is dtype and adapter not in shared.consumers:
                if shared.region is not region:
                    shared.region, shared.ready = region, {}
                shared.consumers.add(adapter)
                return shared
    return _SharedInput(x if x.dtype is dtype else x.to(dtype), region, consumers={adapter})


def _chain_input(x: Tensor, shared: _SharedInput) -> None:
    shared.version, shared.memory = x._version, shared.x if shared.x.dtype is x.dtype else x.detach()
    last = [shared]
    _last.shared, _last.x = last, weakref.ref(x, lambda _: last.clear())


def _compute_h(layer: nn.Module, A: list[Tensor], shared: _SharedInput, cast: Any) -> Tensor | None:
    """Return this layer's H, precomputed or computed now along with its siblings'. None if it shares x with none."""
    if layer not in shared.ready:
        readers = _readers(layer, A, shared.ready)
        if len(readers) == 1:
            return None
        is_freed: list[bool] = []
        every = [a for own in readers.values() for a in own]
        settings = [*map(len, readers.values())], is_freed
        shared.x, *parts = autograd.shared_shrink(shared.x, settings, *cast(every))
        for (one, own), h in zip(readers.items(), parts, strict=True):
            shared.ready[one] = _PrecomputedH(own, [a._version for a in own], h, is_freed)
    ready = shared.ready.pop(layer)
    return ready.h if ready.matches(A) else None


def _readers(layer: nn.Module, A: list[Tensor], ready: Container[nn.Module]) -> dict[nn.Module, list[Tensor]]:
    """Return A of this layer and of each later sibling that is compatible and has no H yet."""

    def like(A: list[Tensor]) -> set:
        # An offloaded or sharded layer may have no weights until it is called.
        return {(a.dtype, a.device, a.shape[1:]) for a in A}

    def is_trained(A: list[Tensor]) -> bool:
        return any(a.requires_grad for a in A)

    readers, every = {layer: A}, A
    for other in later(layer):
        adapters = read_adapters(other)
        if other in ready or isinstance(adapters, str) or adapters[3] != 0.0 or like(adapters[0]) != like(A):
            continue
        # If no A is trainable, x is not saved and may be overwritten.
        if is_trained(adapters[0]) != is_trained(A):
            continue
        every = every + adapters[0]
        if len(every) > _MOST_ADAPTERS or sum(a.shape[0] for a in every) > _MOST_COLUMNS:  # for one pass over x
            break
        readers[other] = adapters[0]
    return readers


def keeps_float32(x: Tensor, A: list[Tensor]) -> bool:
    """Return whether adapters skip autocast. At a low rank, the casts cost a GPU more than reading float32."""
    is_wide = x.is_cuda and A[0].dtype is torch.float32 and torch.is_autocast_enabled("cuda")
    return is_wide and sum([a.shape[0] for a in A]) <= _MOST_FLOAT32_COLUMNS


def reads_once(x: Tensor, A: list[Tensor]) -> bool:
    """Return whether one matmul with the A of several layers pays off."""
    return x.numel() >= _LARGE and device_type(x) in _READS_ONCE and not keeps_float32(x, A)


def _apply(layer: nn.Module | None, int8: str, base: Tensor | None, x: Tensor, *others: Any) -> Tensor:
    """Apply the layer to x in eager mode, continuing the previous layer's chain if it had the same input."""
    weight, bias, A, B, scaling, dropout_p, rng, row_weights = others
    cast = autocast.caster(device_type(x)) if is_autocast(x) else lambda value: value
    weight, bias = cast(weight), None if bias is None else cast(bias)
    shared = _take(x, x.dtype if weight is None else weight.dtype, id(B[0]))
    chained = x.numel() >= _WORTH_IT and x.requires_grad and torch.is_grad_enabled()
    h, is_plain = None, dropout_p == 0.0 and row_weights is None
    if layer is not None and is_plain and reads_once(x, A) and not in_dispatch_mode():
        h = _compute_h(layer, A, shared, cast)
    if h is not None:
        y, shared.x = autograd.expand(base, shared.x, weight, bias, h, scaling, *cast(B))
    else:
        settings = scaling, dropout_p, len(A), chained, int8
        factors = (*A, *B) if keeps_float32(x, A) else (*cast(A), *cast(B))
        y, _, *x_alias = autograd.differentiable(base, shared.x, weight, bias, rng, row_weights, settings, *factors)
        shared.x = x_alias[0] if chained else shared.x
    if chained:
        _chain_input(x, shared)
    return y


def lora_linear(x: Tensor, *others: Any, layer: nn.Module | None = None, int8: str = "off") -> Tensor:
    """Like ``ops.lora_linear``, but share x. Sharing H too requires ``layer``, which has exactly these adapters."""
    # With or without gradients, the adapters are rounded alike.
    if not (_is_trained(x) or (ops.is_eager() and keeps_float32(x, others[2]))):
        return frozen.lora_linear(x, autograd.matrix_of(others[0]), *others[1:], int8=int8)
    return _apply(layer, int8, None, x, *others)


def lora_delta(base: Tensor, x: Tensor, *others: Any, layer: nn.Module | None = None) -> Tensor:
    """Like ``ops.lora_delta``, but share x with the next layer."""
    if not _is_trained(x) or is_autocast(x):
        return ops.lora_delta(base, x, *others)
    return _apply(layer, "off", base, x, None, None, *others)
