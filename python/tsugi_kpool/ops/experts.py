"""``lora_experts`` on the autograd node of LoRA layers, alone or together with the experts' frozen matmul."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from . import autograd, fakes
from .autograd import (
    are_lists,
    below_autograd,
    native,
    overload,
    refuse_grad,
    transformed,
    wants_grad,
)
from .frozen import FrozenWeight, Precision
from .lora import NO_NEED, Engine, Gradients, Group, Layer, Need, compute


@dataclass(slots=True)
class GroupedWeight(FrozenWeight):
    """The [E, I, O] tensor that ``read`` returns, for the rows of x that end at ``ends``."""

    read: Callable[[], Tensor]
    ends: Tensor

    def multiply(self, x: Tensor, bias: Tensor | None, is_backward: bool, precision: Precision) -> Tensor:
        if is_backward:
            return torch._grouped_mm(x.contiguous(), self.read().mT, offs=self.ends)
        return torch._grouped_mm(x, self.read(), offs=self.ends)


@dataclass
class _Experts(Engine):
    #: Whether the adapters are added to the base output itself.
    is_in_place: bool

    def forward(self, x: Tensor, layer: Layer, need: Need = NO_NEED) -> tuple[Tensor, Tensor, Layer]:
        operands = x, layer.ends, layer.A, layer.B, layer.scaling
        if self.is_in_place:
            # detach() gives the same storage a separate autograd history.
            y = layer.weight.forward(x) if layer.base is None else layer.base.detach()  # type: ignore[union-attr]
            h = below_autograd(overload("_lora_experts_add_"), y, *operands)
            torch.autograd.graph.increment_version(y)
            return y, h, layer

        arguments = layer.base, *operands, layer.dropout_p, layer.rng, layer.row_weights, need.row_weights
        try:
            y, h = below_autograd(overload("_lora_experts_apply"), *arguments)
        except NotImplementedError:  # from a tensor subclass, whose message has only the internal operator's name
            fakes.refusal(overload("_lora_experts_apply"))(*arguments)
        return y, h, layer

    def backward(self, grad: Tensor, x: Tensor, h: Tensor, layer: Layer, need: Need, dx: Tensor | None) -> Gradients:
        operands = x, h, layer.ends, layer.A, layer.B, layer.scaling
        if layer.weight is not None:
            # Adding two gradients of x would take three more passes over the routed rows.
            grad = grad.contiguous()
            dx = layer.weight.backward(grad)
            dA, dB = native(overload("_lora_experts_backward_onto_"), dx, grad, *operands, need.A, need.B)
            return Gradients(dx, dA, dB)

        wanted = need.x, need.A, need.B, layer.row_weights, need.row_weights
        dropout = layer.dropout_p, layer.rng
        dx, dA, dB, dw = native(overload("_lora_experts_backward"), grad, *operands, *dropout, *wanted)
        return Gradients(dx if need.x else None, dA, dB, dw[0] if need.row_weights else None)


_COPYING, _IN_PLACE = _Experts(is_in_place=False), _Experts(is_in_place=True)


def lora_experts(
    base: Tensor,
    x: Tensor,
    ends: Tensor,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    dropout_p: float = 0.0,
    rng: Tensor | None = None,
    row_weights: Tensor | None = None,
) -> Tensor:
    """The autograd kernel of the public operator."""
    if wants_grad(scaling):
        refuse_grad("lora_experts", None, scaling)
    arguments = base, x, ends, A, B, scaling, dropout_p, rng, row_weights
    if transformed():
        return fakes.composed(overload("lora_experts"))(*arguments)

    are_tensors = isinstance(base, Tensor) and isinstance(ends, Tensor)
    if not (wants_grad(base, x, A, B, row_weights) and are_lists(A, B) and are_tensors):
        return below_autograd(overload("lora_experts"), *arguments)
    layer = Layer(A, B, scaling, dropout_p, rng, row_weights, base=base, ends=ends)
    return compute(x, Group(_COPYING, [layer]))[0]


def lora_experts_onto(
    y: Tensor,
    x: Tensor,
    ends: Tensor,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    tokens: Tensor | None = None,
    rows: Tensor | None = None,
) -> Tensor:
    """Compute ``lora_experts`` in place on a fresh, unshared matmul output y. With ``rows``, x is tokens[rows]."""
    if transformed() or autograd.in_dispatch_mode():
        return lora_experts(y, x, ends, A, B, scaling)
    layer = Layer(A, B, scaling, base=y, ends=ends)
    if not wants_grad(y, x, A, B):
        _IN_PLACE.forward(x, layer)
        return y
    return _in_place(x, layer, tokens, rows)


def can_accumulate(x: Tensor, weight: Tensor) -> bool:
    """Return whether :func:`grouped_linear` takes this input and this weight."""
    is_usual = x.is_cuda and x.ndim == 2 and x.dtype is weight.dtype and not weight.requires_grad
    return is_usual and wants_grad(x) and not (transformed() or autograd.in_dispatch_mode())


def grouped_linear(
    x: Tensor,
    weight: Tensor,
    ends: Tensor,
    A: Sequence[Tensor],
    B: Sequence[Tensor],
    scaling: Sequence[float],
    tokens: Tensor,
    rows: Tensor | None,
) -> Tensor:
    """Compute ``torch._grouped_mm`` with a frozen weight and adapters. With ``rows``, x is tokens[rows]."""
    layer = Layer(A, B, scaling, weight=GroupedWeight(lambda: weight, ends), ends=ends)
    return _in_place(x, layer, tokens, rows)


def _in_place(x: Tensor, layer: Layer, tokens: Tensor | None, rows: Tensor | None) -> Tensor:
    """The tokens are saved in place of x, which repeats each of them for each of its experts."""
    source = None if tokens is None or rows is None else (tokens, rows)
    return compute(x, Group(_IN_PLACE, [layer], source=source))[0]
