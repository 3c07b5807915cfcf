"""``torch._grouped_mm`` with a frozen weight and adapters, as one autograd node on a GPU.

With a node for each, autograd would add their two gradients of x, which takes three more passes over the routed rows.
Here the adapters' kernel accumulates onto the frozen gradient.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from . import autograd
from .experts import _LoraExperts


class Factors(NamedTuple):
    """The adapters of ``lora_experts``."""

    A: Sequence[Tensor]
    B: Sequence[Tensor]
    scaling: Sequence[float]


class _Context(FunctionCtx):
    weight: Tensor
    ends: Tensor
    #: The scaling, the dropout rate and the number of adapters.
    settings: tuple[tuple[float, ...], float, int]
    #: Whether x, A, B and the row weights need gradients.
    need: tuple[bool, bool, bool, bool]


class _GroupedLinear(_LoraExperts):
    """Takes the weight in place of ``base``."""

    @staticmethod
    def forward(ctx: _Context, weight: Tensor, x: Tensor, ends: Tensor, *others: object) -> tuple[Tensor, Tensor]:  # type: ignore[override]
        ctx.weight, ctx.ends = weight, ends
        return _LoraExperts.forward(ctx, torch._grouped_mm(x, weight, offs=ends), x, ends, *others)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor | None, grad_of_h: Tensor | None) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        if grad is None:
            return _LoraExperts.backward(ctx, grad, grad_of_h)
        grad = grad.contiguous()
        if autograd.must_be_composed(grad, grad_of_h):
            _, dx, *others = _LoraExperts.backward(ctx, grad, grad_of_h)
            return None, dx + torch._grouped_mm(grad, ctx.weight.mT, offs=ctx.ends), *others

        x, h, ends, _, _, *adapters = _LoraExperts._kept(ctx)
        scaling, _, count = ctx.settings
        dx = torch._grouped_mm(grad, ctx.weight.mT, offs=ends)
        arguments = grad, x, h, ends, adapters[:count], adapters[count:], scaling, *ctx.need[1:3]
        dA, dB = autograd.native(autograd.overload("_lora_experts_backward_onto_"), dx, *arguments)

        none = (None,) * count
        return None, dx, None, None, None, None, None, *(dA or none), *(dB or none)


def can_accumulate(x: Tensor, weight: Tensor) -> bool:
    """Return whether :func:`grouped_linear` takes this input and this weight."""
    is_usual = x.is_cuda and x.ndim == 2 and x.dtype is weight.dtype and not weight.requires_grad
    return is_usual and autograd.wants_grad(x) and not (autograd.transformed() or autograd.in_dispatch_mode())


def grouped_linear(
    x: Tensor, weight: Tensor, ends: Tensor, factors: Factors, tokens: Tensor, rows: Tensor | None
) -> Tensor:
    """Multiply each expert's rows of x by its adapted weight. With ``rows``, x is tokens[rows], and is not saved."""
    settings = factors.scaling, 0.0, len(factors.A), True, rows
    kept = None if rows is None else tokens
    return _GroupedLinear.apply(weight, x, ends, kept, None, None, settings, *factors.A, *factors.B)[0]
