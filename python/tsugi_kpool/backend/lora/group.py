"""One autograd node for LoRA layers with the same input, such as q, k and v.

It takes less host time than a node for each layer, and far less than torch's node for each matmul and cast. It covers
the usual training call, in which each layer has a frozen weight and one trained adapter.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ... import ops
from ...ops import reference
from ...ops.autograd import (
    Weight,
    eager_apply,
    matrix_of,
    must_be_composed,
    native,
    operands_of,
    overload,
    times_weight,
)
from ...ops.int8 import Passes, forward_arguments, in_backward
from ..frozen.widened import product_of


class Member(NamedTuple):
    """One layer of a group: y = x W^T + bias + scaling drop(x) A^T B^T."""

    weight: Weight
    bias: Tensor | None
    a: Tensor
    b: Tensor
    scaling: float
    dropout_p: float
    int8: Passes


#: What the backward pass needs of a member: A and B as they were multiplied, h, and what determines the dropout mask.
Saved = tuple[Tensor, Tensor, Tensor, Tensor | None]
#: The gradients of x, A and B. That of x includes those of the members before.
Gradients = tuple[Tensor | None, Tensor, Tensor]


class Kernels:
    """Computes a member with this package's operators."""

    @staticmethod
    def forward(x: Tensor, member: Member) -> tuple[Tensor, Saved]:
        weight, bias, a, b, scaling, p, int8 = member
        rng = ops.draw_rng(x.device) if p else None
        matrix, codes = operands_of(weight)
        arguments = matrix, bias, [a], [b], [scaling], p, rng, None, False, *forward_arguments(int8), *codes
        y, h = native(overload("_lora_apply"), None, x, *arguments)
        return y, (a, b, h, rng)

    @staticmethod
    def backward(
        grad: Tensor, x: Tensor, weight: "Weight | None", member: Member, saved: Saved, dx: Tensor | None
    ) -> Gradients:
        """``weight`` is None if x needs no gradient."""
        a, b, h, rng = saved
        matrix, codes = operands_of(weight)
        arguments = grad, x, h, matrix, [a], [b], [member.scaling], member.dropout_p, rng
        options = True, True, None, False, in_backward(member.int8), *codes
        if dx is not None:
            (da,), (db,), _ = native(overload("_lora_backward_onto_"), dx, *arguments, *options)
            return dx, da, db
        dx, (da,), (db,), _ = native(overload("_lora_backward"), *arguments, weight is not None, *options)
        return None if weight is None else dx, da, db

    @staticmethod
    def dropped(rows: Tensor, p: float, noise: Tensor | None) -> Tensor:
        count, width = rows.shape
        return rows if noise is None else rows * reference.dropout_factors(noise, count, width, p, rows.dtype)


class Matmuls:
    """Computes a member with torch's matmuls in the dtype of x, as :class:`Kernels` does with the operators."""

    @staticmethod
    def forward(x: Tensor, member: Member) -> tuple[Tensor, Saved]:
        weight, bias, a, b, scaling, p, _ = member
        with torch._C._DisableAutocast(), torch._C._AutoDispatchBelowADInplaceOrView():
            a, b, rows = a.to(x.dtype), b.to(x.dtype), x.flatten(0, -2)
            y = F.linear(x, matrix_of(weight), bias)
            rows, mask = torch.native_dropout(rows, p, True) if p else (rows, None)
            h = F.linear(rows, a)
            y.view(-1, y.shape[-1]).addmm_(h, b.t(), alpha=scaling)
        return y, (a, b, h, mask)

    @staticmethod
    def backward(
        grad: Tensor, x: Tensor, weight: "Weight | None", member: Member, saved: Saved, dx: Tensor | None
    ) -> Gradients:
        a, b, h, mask = saved
        with torch._C._DisableAutocast(), torch._C._AutoDispatchBelowADInplaceOrView():
            grad = grad.flatten(0, -2)
            # With beta=0, the first argument only gives the shape.
            dh = torch.addmm(h, grad, b, beta=0, alpha=member.scaling)
            db = torch.addmm(b, grad.t(), h, beta=0, alpha=member.scaling)
            da = dh.t().mm(Matmuls.dropped(x.flatten(0, -2), member.dropout_p, mask))
            if weight is None:
                return None, da, db

            if mask is None:
                dx = dh.mm(a) if dx is None else dx.addmm_(dh, a)
            else:
                own = Matmuls.dropped(dh.mm(a), member.dropout_p, mask)
                dx = own if dx is None else dx.add_(own)
            if weight.dtype is not grad.dtype:
                return dx.add_(product_of(grad, matrix_of(weight))), da, db
            return dx.addmm_(grad, matrix_of(weight)), da, db

    @staticmethod
    def dropped(rows: Tensor, p: float, noise: Tensor | None) -> Tensor:
        return rows if noise is None else torch.ops.aten.native_dropout_backward.default(rows, noise, 1 / (1 - p))


class Widened(Matmuls):
    """Computes a member with torch's matmuls in float32, where the CPU emulates the dtype of x."""

    @staticmethod
    def forward(x: Tensor, member: Member) -> tuple[Tensor, Saved]:
        weight, bias, a, b, scaling, p, _ = member
        with torch._C._DisableAutocast(), torch._C._AutoDispatchBelowADInplaceOrView():
            a, b, rows = a.float(), b.float(), x.flatten(0, -2).float()
            y = product_of(rows, matrix_of(weight).t())
            if bias is not None:
                y += bias
            rows, mask = torch.native_dropout(rows, p, True) if p else (rows, None)
            h = F.linear(rows, a)
            y.addmm_(h, b.t(), alpha=scaling)
        return y.view(*x.shape[:-1], -1).to(x.dtype), (a, b, h, mask)

    @staticmethod
    def backward(
        grad: Tensor, x: Tensor, weight: "Weight | None", member: Member, saved: Saved, dx: Tensor | None
    ) -> Gradients:
        """Autograd rounds the results."""
        return Matmuls.backward(grad.float(), x.float(), weight, member, saved, dx)


Engine = type[Kernels] | type[Matmuls]


def compute(engine: Engine, x: Tensor, members: Sequence[Member]) -> tuple[Tensor, ...]:
    """Return the output of each member. The call must be eager, and x must have the dtype of the weights."""
    return _apply(x, engine, members, *[factor for member in members for factor in (member.a, member.b)])


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, ...]
    needs_input_grad: tuple[bool, ...]
    engine: Engine
    members: Sequence[Member]


class _Group(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, x: Tensor, engine: Engine, members: Sequence[Member], *_: Tensor) -> tuple[Tensor, ...]:
        outputs, saved = [], list[Tensor | None]()
        for member in members:
            y, own = engine.forward(x, member)
            outputs.append(y)
            saved += (member.weight if ctx.needs_input_grad[0] and isinstance(member.weight, Tensor) else None, *own)

        ctx.save_for_backward(x, *saved)  # type: ignore[arg-type]
        ctx.set_materialize_grads(False)
        ctx.engine, ctx.members = engine, members
        return tuple(outputs)

    @staticmethod
    def backward(ctx: _Context, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        x, *saved = ctx.saved_tensors
        given = [grad for grad in grads if grad is not None]
        is_composed = bool(given) and must_be_composed(given[0], None)

        dx, of_factors = None, list[Tensor | None]()
        for index, (grad, member) in enumerate(zip(grads, ctx.members)):
            if grad is None:
                of_factors += None, None
                continue
            matrix, a, b, h, noise = saved[5 * index : 5 * index + 5]
            weight = member.weight if matrix is None and ctx.needs_input_grad[0] else matrix
            if is_composed:
                dx, da, db = _composed(ctx.engine, grad, x, weight, member, noise, dx)
            else:
                dx, da, db = ctx.engine.backward(grad, x, weight, member, (a, b, h, noise), dx)
            of_factors += da, db
        return None if dx is None else dx.view_as(x), None, None, *of_factors


def _composed(
    engine: Engine,
    grad: Tensor,
    x: Tensor,
    weight: "Weight | None",
    member: Member,
    noise: Tensor | None,
    dx: Tensor | None,
) -> Gradients:
    """Compute a member's gradients from operators that can be differentiated again."""
    a, b, p = member.a, member.b, member.dropout_p
    grad = grad.reshape(-1, grad.shape[-1])
    rows = engine.dropped(x.flatten(0, -2).to(a.dtype), p, noise)
    scaled = member.scaling * grad.to(a.dtype)
    dh = scaled @ b
    if weight is not None:
        own = (times_weight(grad, weight) + engine.dropped(dh @ a, p, noise)).to(x.dtype)
        dx = own if dx is None else dx + own
    return dx, dh.mT @ rows, scaled.mT @ F.linear(rows, a)


_apply = eager_apply(_Group)
