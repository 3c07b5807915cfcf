"""Autograd for ``_quantized_linear``, the CPU matmul with a frozen weight of bitsandbytes or GGUF."""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .autograd import native
from .int8 import Passes, forward_arguments, in_backward

#: (out_features, in_features, block_size)
Sizes = tuple[int, int, int]


def quantized_linear(
    x: Tensor,
    weight: list[Tensor],
    bias: Tensor | None,
    sizes: Sizes,
    allows: tuple[bool, Passes],
    backward: bool = False,
) -> Tensor:
    """Compute ``x W^T + bias``, or ``x W`` if ``backward``. Differentiable any number of times in ``x`` and ``bias``.

    ``src/ops/lora/quantized_linear.rs`` describes ``weight``. ``allows`` is its ``allow_int16``, and the int8 passes.
    """
    if torch.is_grad_enabled() and (x.requires_grad or (bias is not None and bias.requires_grad)):
        return _QuantizedLinear.apply(x, bias, sizes, allows, backward, *weight)
    int16, passes = allows
    int8 = (in_backward(passes),) if backward else forward_arguments(passes)
    return native(
        torch.ops.tsugi._quantized_linear.default, x, weight, bias, *sizes, backward, int16, [], [], [], *int8
    )


@dataclass(frozen=True)
class QuantizedWeight:
    """A weight that the CPU's operators take in place of a dense one of this dtype."""

    tensors: list[Tensor]
    sizes: Sizes
    dtype: torch.dtype
    allow_int16: bool = False

    @property
    def shape(self) -> tuple[int, ...]:
        return self.sizes[:2]

    @property
    def operands(self) -> tuple[Tensor | None, tuple[object, ...]]:
        """An operator's argument ``weight``, and ``quantized`` and ``sizes``, which follow all others."""
        return None, (self.tensors, self.sizes)

    def forward(self, x: Tensor, bias: Tensor | None) -> Tensor:
        return quantized_linear(x, self.tensors, bias, self.sizes, (self.allow_int16, "off"))

    def backward(self, grad: Tensor) -> Tensor:
        return quantized_linear(grad, self.tensors, None, self.sizes, (self.allow_int16, "off"), backward=True)


class _QuantizedLinear(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, x: Tensor, bias: Tensor | None, sizes: Sizes, allows: tuple, backward: bool, *weight: Tensor
    ) -> Tensor:
        # A merge under inference_mode leaves tensors that save_for_backward refuses.
        ctx.weight, ctx.settings = list(weight), (sizes, allows, not backward)
        return quantized_linear(x, list(weight), bias, sizes, allows, backward)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        dx = quantized_linear(grad, ctx.weight, None, *ctx.settings) if ctx.needs_input_grad[0] else None
        dbias = grad.sum_to_size(grad.shape[-1:]) if ctx.needs_input_grad[1] else None
        return dx, dbias, *(None,) * (3 + len(ctx.weight))
