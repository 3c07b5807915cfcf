"""A frozen output layer whose backward pass reads a sample of its rows (``src/ops/head/head_backward.rs``)."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ...ops.autograd import eager_apply, must_be_composed, native, overload
from ...ops.frozen import EXACT, FrozenWeight, Precision

#: A row has up to 8,192 entries, so a smaller layer would often stay dense.
MIN_CLASSES = 2**14


class Matmul(NamedTuple):
    """The matmul of an output layer."""

    weight: FrozenWeight
    #: The number of classes and of features.
    shape: tuple[int, ...]
    dtype: torch.dtype
    precision: Precision = EXACT


def linear(x: Tensor, matmul: Matmul, bias: Tensor | None) -> Tensor:
    """The weight itself computes the forward pass, and the rows of the backward pass that are not sparse."""
    return _apply(x, matmul, bias)


def weights_of(node: object) -> tuple[Matmul, Tensor | None] | None:
    """Return the matmul and the bias, if this is an autograd node of :func:`linear`."""
    is_linear = isinstance(node, _Linear._backward_cls)
    return _saved(node) if is_linear else None  # type: ignore[arg-type]


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, Tensor | None]
    restore_weight: Callable[[Tensor | None], FrozenWeight]
    #: The other fields of the matmul.
    settings: tuple[tuple[int, ...], torch.dtype, Precision]


def _saved(ctx: _Context) -> tuple[Matmul, Tensor | None]:
    weight, bias = ctx.saved_tensors
    return Matmul(ctx.restore_weight(weight), *ctx.settings), bias


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, x: Tensor, matmul: Matmul, bias: Tensor | None) -> Tensor:
        weight, ctx.restore_weight = matmul.weight.saved()
        ctx.settings = matmul[1:]
        ctx.save_for_backward(weight, bias)  # type: ignore[arg-type]
        return matmul.weight.forward(x, bias, matmul.precision)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor, None, None]:
        (weight, (classes, features), _, precision), _ = _saved(ctx)
        if must_be_composed(grad, None):
            return weight.backward(grad, precision), None, None

        rows = grad.reshape(-1, classes)
        matrix, decoding = weight.operands()
        dx = native(overload("_head_backward"), rows, matrix, **decoding)
        left = dx[:, 0].isnan().nonzero()[:, 0]
        with torch.autocast("cpu", enabled=False):
            if 8 * len(left) > 7 * len(rows):
                dx = weight.backward(rows, precision)
            elif len(left):
                dx[left] = torch.cat([weight.backward(rows[part], precision) for part in left.split(256)])
        return dx.view(*grad.shape[:-1], features), None, None


_apply = eager_apply(_Linear)
