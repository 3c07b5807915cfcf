"""The frozen experts of a layer, and their adapters, as one operator in each pass (``src/ops/experts/``)."""

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import FunctionCtx

from ...ops.autograd import below_autograd, eager_apply, must_be_composed, overload, wants_grad
from ...ops.gguf_blocks import FORMATS
from ...ops.int8 import Passes, forward_arguments, in_backward
from . import read_ahead
from .stored_weight import block_formats, storages_of

#: The kinds of the operator: SiLU, and GELU with the tanh approximation.
ACTIVATIONS = (F.silu, functools.partial(F.gelu, approximate="tanh"))


class Gate(NamedTuple):
    """``activation(alpha * gate) / alpha * (up + offset)``. The gate is at most ``limit``, and so is ``abs(up)``."""

    kind: int
    alpha: float = 1.0
    limit: float = math.inf
    offset: float = 0.0
    #: Whether the outputs of the first projection alternate between the gate and the up projection.
    is_interleaved: bool = False

    def apply(self, projected: Tensor) -> Tensor:
        gate, up = (projected[:, ::2], projected[:, 1::2]) if self.is_interleaved else projected.chunk(2, 1)
        gate = gate.clamp(max=self.limit)
        up = up.clamp(-self.limit, self.limit)
        return ACTIVATIONS[self.kind](self.alpha * gate) / self.alpha * (up + self.offset)


class Routing(NamedTuple):
    """Each token's experts and their weights, as [tokens, choices]. The index after the last expert skips a choice."""

    indices: Tensor
    weights: Tensor


@dataclass(frozen=True)
class Experts:
    """The operands of the operator that do not depend on the tokens.

    Attributes:
        matrices: ``gate_up`` and ``down``, or ``gate``, ``up`` and ``down``. Each is [count, outputs, inputs], or a
            :class:`GgufWeight` of [count * outputs, inputs].
        biases: Nothing, or those of ``gate_up`` and ``down``.
        factors: Nothing, or A and B of ``gate_up`` and then of ``down``, in float32. B includes the scaling.
        allows_int16: Whether float32 may be multiplied with the precision of TF32.
        mapped: The layer's weights that may have to be read from a disk.
    """

    count: int
    matrices: Sequence[Tensor]
    gate: Gate
    biases: Sequence[Tensor] = ()
    factors: Sequence[Tensor] = ()
    allows_int16: bool = False
    mapped: Sequence[Tensor] = ()

    @property
    def is_quantized(self) -> bool:
        return bool(block_formats(self.matrices[-1]))

    def compute(self, x: Tensor, routing: Routing, int8: Passes = "off") -> Tensor:
        """Return the weighted sum of each token's experts. It is differentiable in x, the weights and the factors."""
        routing = Routing(routing.indices.long().contiguous(), routing.weights.float().contiguous())
        if wants_grad(x, routing.weights, self.factors):
            return _apply(self, int8, x, *routing, *self.factors)
        return self.forward(x, routing, int8)[0]

    def forward(self, x: Tensor, routing: Routing, int8: Passes) -> tuple[Tensor, Tensor]:
        """Return the result, and what :meth:`backward` needs as ``projected``."""
        self._read_ahead(routing, is_backward=False)
        return below_autograd(overload("_experts"), x, *routing, *self._arguments(), *forward_arguments(int8))

    def backward(self, grad: Tensor, projected: Tensor, x: Tensor, routing: Routing, int8: Passes) -> list[Tensor]:
        """Return the gradients of x, the weights and the factors."""
        self._read_ahead(routing, is_backward=True)
        arguments = grad, projected, x, *routing, *self._arguments(), in_backward(int8)
        return below_autograd(overload("_experts_backward"), *arguments)

    def _read_ahead(self, routing: Routing, is_backward: bool) -> None:
        if self.mapped:
            read_ahead.note_use(self.mapped, routing.indices.numel(), is_backward)

    def _arguments(self) -> tuple[object, ...]:
        matrices, block_sizes = [], []
        for matrix in self.matrices:
            ((tensor, format),) = storages_of(matrix)
            matrices.append(tensor.unflatten(0, (self.count, -1)) if format else tensor)
            block_sizes.append(FORMATS[format].nbytes if format else 0)

        kind, *constants, is_interleaved = self.gate
        gate = kind, constants, is_interleaved
        return matrices, block_sizes, [*self.biases], [*self.factors], *gate, self.allows_int16

    def by_torch(self, x: Tensor, routing: Routing) -> Tensor:
        """The definition of the operator, which can be differentiated any number of times."""
        total = torch.zeros(x.shape, dtype=torch.promote_types(x.dtype, routing.weights.dtype))
        for expert in range(self.count):
            tokens, choices = torch.where(routing.indices == expert)
            projected = self._project(x[tokens], expert, 0)
            output = self._project(self.gate.apply(projected), expert, 1)
            total = total.index_add(0, tokens, output * routing.weights[tokens, choices, None])
        return total.to(x.dtype)

    def _project(self, x: Tensor, expert: int, projection: int) -> Tensor:
        """``projection`` is 0 for ``gate_up``, and 1 for ``down``."""
        parts = self.matrices[-1:] if projection else self.matrices[:-1]
        matrices = (part.chunk(self.count)[expert] if part.ndim == 2 else part[expert] for part in parts)
        y = torch.cat([F.linear(x, matrix) for matrix in matrices], 1)
        if self.biases:
            y = y + self.biases[projection][expert]
        if self.factors:
            a, b = self.factors[2 * projection : 2 * projection + 2]
            y = y + (x.to(a.dtype) @ a[expert].T @ b[expert].T).to(y.dtype)
        return y


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, ...]
    #: Without the tensors that are saved.
    experts: Experts
    int8: Passes


class _Experts(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: _Context, experts: Experts, int8: Passes, x: Tensor, indices: Tensor, weights: Tensor, *factors: Tensor
    ) -> Tensor:
        output, projected = experts.forward(x, Routing(indices, weights), int8)

        # Blocks never change, and hooks that offload saved tensors would copy them.
        is_saved = not any(map(block_formats, experts.matrices))
        saved, kept = (experts.matrices, ()) if is_saved else ((), experts.matrices)
        ctx.save_for_backward(projected, x, indices, weights, *factors, *saved)
        ctx.experts = replace(experts, matrices=kept, factors=())
        ctx.int8 = int8
        return output

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        projected, x, indices, weights, *others = ctx.saved_tensors
        count = 4 if len(others) >= 4 else 0  # there are at most 3 matrices
        experts = replace(ctx.experts, factors=others[:count], matrices=others[count:] or ctx.experts.matrices)

        routing = Routing(indices, weights)
        if must_be_composed(grad, None):
            gradients: Sequence[Tensor | None] = _gradients_by_torch(experts, grad, x, routing)
        else:
            gradients = experts.backward(grad, projected, x, routing, ctx.int8)
        return None, None, gradients[0], None, *gradients[1:]


_apply = eager_apply(_Experts)


def _gradients_by_torch(experts: Experts, grad: Tensor, x: Tensor, routing: Routing) -> list[Tensor | None]:
    is_twice = torch.is_grad_enabled()
    with torch.enable_grad(), torch.autocast("cpu", enabled=False):
        # Differentiation must stop here, although the weights are made from x.
        inputs = [each.view_as(each) for each in (x, routing.weights, *experts.factors)]
        output = replace(experts, factors=inputs[2:]).by_torch(inputs[0], Routing(routing.indices, inputs[1]))

    wanted = [each for each in inputs if each.requires_grad]
    gradients = iter(torch.autograd.grad(output, wanted, grad, create_graph=is_twice))
    return [next(gradients) if each.requires_grad else None for each in inputs]
