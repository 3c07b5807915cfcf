"""Share work between layers with the same input x, such as the q, k and v projections or an MLP's gate and up.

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

from ... import ops
from ...ops import autocast, autograd
from ...ops.int8 import Passes
from ...ops.quantized import QuantizedWeight
from ..core.plan import device_type, is_autocast
from ..frozen import dense as frozen

#: Elements of x below which autograd's sum is cheaper than chaining.
_WORTH_IT = 1 << 14
_MOST_FLOAT32_COLUMNS = 32


@dataclass
class _SharedInput:
    """An input as it is passed from layer to layer."""

    x: Tensor  # the latest alias in the autograd chain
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
    if _last.x is not None and _last.x() is x:
        for shared in last[:]:  # copied because another thread may clear it
            # Assigning x.data does not bump the version counter.
            is_same = shared.version == x._version and shared.memory.is_set_to(x)  # type: ignore[union-attr]
            if is_same and shared.x.dtype is dtype and adapter not in shared.consumers:
                shared.consumers.add(adapter)
                return shared
    return _SharedInput(x if x.dtype is dtype else x.to(dtype), consumers={adapter})


def _chain_input(x: Tensor, shared: _SharedInput) -> None:
    shared.version, shared.memory = x._version, shared.x if shared.x.dtype is x.dtype else x.detach()
    last = [shared]
    _last.shared, _last.x = last, weakref.ref(x, lambda _: last.clear())


def keeps_float32(x: Tensor, A: list[Tensor]) -> bool:
    """Return whether adapters skip autocast. At a low rank, the casts cost a GPU more than reading float32.

    That holds only beside bfloat16. Beside float16, the kernels multiply float32 adapters in TF32, which is slower.
    """
    is_wide = x.is_cuda and A[0].dtype is torch.float32 and torch.is_autocast_enabled("cuda")
    is_split = is_wide and torch.get_autocast_dtype("cuda") is torch.bfloat16
    return is_split and sum([a.shape[-2] for a in A]) <= _MOST_FLOAT32_COLUMNS


def _apply(int8: Passes, base: Tensor | None, x: Tensor, *others: Any) -> Tensor:
    """Apply the layer to x in eager mode, continuing the previous layer's chain if it had the same input."""
    weight, bias, A, B, scaling, dropout_p, rng, row_weights = others
    cast = autocast.caster(device_type(x)) if is_autocast(x) else lambda value: value
    weight, bias = cast(weight), None if bias is None else cast(bias)
    shared = _take(x, x.dtype if weight is None else weight.dtype, id(B[0]))
    chained = x.numel() >= _WORTH_IT and x.requires_grad and torch.is_grad_enabled()

    settings = scaling, dropout_p, len(A), chained, int8
    factors = (*A, *B) if keeps_float32(x, A) else (*cast(A), *cast(B))
    y, _, *x_alias = autograd.differentiable(base, shared.x, weight, bias, rng, row_weights, settings, *factors)
    if chained:
        shared.x = x_alias[0]
        _chain_input(x, shared)
    return y


def lora_linear(x: Tensor, *others: Any, int8: Passes = "off") -> Tensor:
    """Like ``ops.lora_linear``, but share x with the next layer."""
    # With or without gradients, the adapters are rounded alike.
    is_quantized = type(others[0]) is QuantizedWeight  # which the public operator does not take
    if not (is_quantized or _is_trained(x) or (ops.is_eager() and keeps_float32(x, others[2]))):
        return frozen.lora_linear(x, autograd.matrix_of(others[0]), *others[1:], int8=int8)
    return _apply(int8, None, x, *others)


def lora_delta(base: Tensor, x: Tensor, *others: Any) -> Tensor:
    """Like ``ops.lora_delta``, but share x with the next layer."""
    if not _is_trained(x) or is_autocast(x):
        return ops.lora_delta(base, x, *others)
    return _apply("off", base, x, None, None, *others)
