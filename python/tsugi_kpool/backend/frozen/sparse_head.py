"""A frozen output layer whose backward pass reads a sample of its rows (``src/ops/head/head_backward.rs``)."""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ...ops.autograd import eager_apply, must_be_composed, native, overload

#: Computes ``F.linear(x, weight, bias)``.
Dense = Callable[[Tensor, Tensor, Tensor | None], Tensor]
#: A row has up to 8,192 entries, so a smaller layer would often stay dense.
MIN_CLASSES = 2**14


def linear(dense: Dense, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """``dense`` computes the forward pass, and the rows of the backward pass that are not sparse."""
    return _apply(x, weight, bias, dense)


def weights_of(node: object) -> tuple[Tensor, Tensor | None] | None:
    """Return the weight and the bias, if this is an autograd node of :func:`linear`."""
    return node.saved_tensors if isinstance(node, _Linear._backward_cls) else None  # type: ignore[attr-defined]


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, Tensor | None]
    dense: Dense


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, x: Tensor, weight: Tensor, bias: Tensor | None, dense: Dense) -> Tensor:
        ctx.save_for_backward(weight, bias)  # type: ignore[arg-type]
        ctx.dense = dense
        return dense(x, weight, bias)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor, None, None, None]:
        weight, _ = ctx.saved_tensors
        if must_be_composed(grad, None):
            return grad @ weight, None, None, None

        rows = grad.reshape(-1, len(weight))
        dx = native(overload("_head_backward"), rows, weight)
        left = dx[:, 0].isnan().nonzero()[:, 0]
        with torch.autocast("cpu", enabled=False):
            if 8 * len(left) > 7 * len(rows):
                dx = ctx.dense(rows, weight.mT, None)
            elif len(left):
                dx[left] = torch.cat([ctx.dense(rows[part], weight.mT, None) for part in left.split(256)])
        return dx.view(*grad.shape[:-1], weight.shape[1]), None, None, None


_apply = eager_apply(_Linear)
