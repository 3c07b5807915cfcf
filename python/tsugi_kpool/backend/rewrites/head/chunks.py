"""Applies an output layer and its loss to chunks of rows, and keeps only the gradients of their hidden states."""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

#: The gradient is computed for the loss times this, so that small probabilities do not underflow in float16.
SCALE = 2**10


class Chunk(NamedTuple):
    """What a function has computed from some rows of hidden states."""

    #: A differentiable result, and its gradient for :data:`SCALE` times the sum of the first value.
    output: Tensor
    grad: Tensor
    #: Values for each row.
    values: Sequence[Tensor]


#: Computes a chunk from rows of hidden states and their targets.
PerRow = Callable[[Tensor, Tensor], Chunk]
#: Maps all hidden states to the values of a :data:`PerRow` function.
Whole = Callable[[Tensor], Sequence[Tensor | None]]


def chunk_rows(vocabulary: int, device: torch.device, copies_logits: bool = True) -> int:
    """Return the tokens whose logits exist at once. Fewer than 256 would slow the matmul down."""
    rows = max(2 ** (24 if device.type == "cpu" else 26) // vocabulary, 256)
    return rows if copies_logits else 2 * rows


class _Context(FunctionCtx):
    saved_tensors: tuple[Tensor, Tensor]
    needs_input_grad: tuple[bool, ...]
    whole: Whole
    autocast: tuple[str, torch.dtype, bool]


class ByChunks(torch.autograd.Function):
    """Applies a :data:`PerRow` function with frozen weights, and at once computes each row's gradient.

    That takes one matmul less than recomputing the logits would. ``whole`` computes the same values from all hidden
    states, and serves for the gradients of the other values and for higher derivatives.
    """

    @staticmethod
    def forward(
        ctx: _Context, hidden: Tensor, targets: Tensor, size: int, function: PerRow, whole: Whole
    ) -> tuple[Tensor, ...]:
        needs_gradient = ctx.needs_input_grad[0]
        count = math.ceil(len(hidden) / size)  # of equal chunks, so that none is too small for the kernels
        values = []
        gradients: list[Tensor] = []

        # The hooks of checkpointing and offloading must not see what is saved here.
        with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor):
            for rows, labels in zip(hidden.detach().tensor_split(count), targets.tensor_split(count)):
                chunk = function(rows.requires_grad_(needs_gradient), labels)
                gradients += torch.autograd.grad(chunk.output, rows, chunk.grad) if needs_gradient else [rows]
                values.append([value.detach() for value in chunk.values])
                del chunk  # before the next logits are allocated

        device = hidden.device.type
        ctx.save_for_backward(hidden, torch.cat(gradients))
        ctx.set_materialize_grads(False)
        ctx.whole = whole
        ctx.autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)
        return tuple(map(torch.cat, zip(*values)))

    @staticmethod
    def backward(ctx: _Context, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        hidden, gradient = ctx.saved_tensors
        whole = ctx.whole
        if not torch._C._autograd._get_current_graph_task_keep_graph():
            del ctx.whole  # it holds the hidden states, and a sum of losses keeps this node

        is_twice = torch.is_grad_enabled()
        if grads[0] is not None and not is_twice and all(grad is None for grad in grads[1:]):
            weights = (grads[0] / SCALE).to(hidden.device)
            return (gradient * weights[:, None]).to(hidden.dtype), None, None, None, None

        with torch.enable_grad(), torch.autocast(*ctx.autocast):
            hidden = hidden.view_as(hidden)
            values = whole(hidden)
        outputs, given = zip(*((value, grad) for value, grad in zip(values, grads) if grad is not None))
        return *torch.autograd.grad(outputs, hidden, given, create_graph=is_twice), None, None, None, None
