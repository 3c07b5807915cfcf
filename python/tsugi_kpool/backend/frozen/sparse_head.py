"""A frozen output layer whose backward pass reads a sample of its rows (``src/ops/head/head_backward.rs``)."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ...ops.autograd import eager_apply, must_be_composed, native, overload
from ...ops.quantized import QuantizedWeight

#: Computes ``F.linear(x, weight, bias)``.
Product = Callable[[Tensor, Tensor, Tensor | None], Tensor]
#: A row has up to 8,192 entries, so a smaller layer would often stay dense.
MIN_CLASSES = 2**14


class Dense(NamedTuple):
    """A dense weight with the methods of a quantized one."""

    weight: Tensor
    product: Product

    @property
    def shape(self) -> tuple[int, ...]:
        return self.weight.shape

    @property
    def dtype(self) -> torch.dtype:
        return self.weight.dtype

    @property
    def operands(self) -> tuple[Tensor | None, tuple[object, ...]]:
        return self.weight, ()

    def forward(self, x: Tensor, bias: Tensor | None) -> Tensor:
        return self.product(x, self.weight, bias)

    def backward(self, grad: Tensor) -> Tensor:
        return grad @ self.weight if must_be_composed(grad, None) else self.product(grad, self.weight.mT, None)


Matrix = Dense | QuantizedWeight


def linear(x: Tensor, matrix: Matrix, bias: Tensor | None) -> Tensor:
    """The matrix itself computes the forward pass, and the rows of the backward pass that are not sparse."""
    return _apply(x, matrix, bias)


def weights_of(node: object) -> tuple[Matrix, Tensor | None] | None:
    """Return the matrix and the bias, if this is an autograd node of :func:`linear`."""
    is_linear = isinstance(node, _Linear._backward_cls)
    return _saved(node) if is_linear else None  # type: ignore[arg-type]


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, Tensor | None]
    #: The matrix, or the product of a dense one. Its weight is saved, so that autograd can check and free it.
    rest: QuantizedWeight | Product


def _saved(ctx: _Context) -> tuple[Matrix, Tensor | None]:
    weight, bias = ctx.saved_tensors
    return ctx.rest if isinstance(ctx.rest, QuantizedWeight) else Dense(weight, ctx.rest), bias


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, x: Tensor, matrix: Matrix, bias: Tensor | None) -> Tensor:
        ctx.save_for_backward(matrix.operands[0], bias)  # type: ignore[arg-type]
        ctx.rest = matrix.product if isinstance(matrix, Dense) else matrix
        return matrix.forward(x, bias)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor, None, None]:
        matrix, _ = _saved(ctx)
        if must_be_composed(grad, None):
            return matrix.backward(grad), None, None

        classes, features = matrix.shape
        rows, (weight, codes) = grad.reshape(-1, classes), matrix.operands
        dx = native(overload("_head_backward"), rows, weight, *codes)
        left = dx[:, 0].isnan().nonzero()[:, 0]
        with torch.autocast("cpu", enabled=False):
            if 8 * len(left) > 7 * len(rows):
                dx = matrix.backward(rows)
            elif len(left):
                dx[left] = torch.cat([matrix.backward(rows[part]) for part in left.split(256)])
        return dx.view(*grad.shape[:-1], features), None, None


_apply = eager_apply(_Linear)
