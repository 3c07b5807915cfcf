"""Matmuls of 16-bit tensors in float32, for CPUs that emulate their dtype. They save the 16-bit operands."""

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ..ops.autograd import eager_apply

#: With fewer rows, converting the second operand takes longer than emulating its matmul.
MIN_ROWS = 4


def matmul(a: Tensor, b: Tensor) -> Tensor:
    """Both have one dtype, and at least 2 dimensions."""
    return _matmul(a, b, None)


def linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    return _matmul(x, weight.mT, bias)


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, Tensor]
    needs_input_grad: tuple[bool, bool, bool]
    is_matrix: bool


class _Matmul(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, a: Tensor, b: Tensor, bias: Tensor | None) -> Tensor:
        needs_a, needs_b, _ = ctx.needs_input_grad
        ctx.save_for_backward(a if needs_b else None, b if needs_a else None)  # type: ignore[arg-type]
        ctx.is_matrix = b.ndim == 2
        with torch.autocast("cpu", enabled=False):
            product = a.float() @ b.float()
        return (product if bias is None else product.add_(bias)).to(a.dtype)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        """Autograd sums each gradient over the dimensions that were broadcast, and then rounds it."""
        (a, b), (needs_a, needs_b, needs_bias) = ctx.saved_tensors, ctx.needs_input_grad
        grad = grad.float()
        da = db = None
        with torch.autocast("cpu", enabled=False):
            if needs_a:
                da = grad @ b.float().mT
            if needs_b and ctx.is_matrix:
                db = (grad.reshape(-1, grad.shape[-1]).mT @ a.float().flatten(0, -2)).mT
            elif needs_b:
                db = a.float().mT @ grad
        return da, db, grad if needs_bias else None


_matmul = eager_apply(_Matmul)
