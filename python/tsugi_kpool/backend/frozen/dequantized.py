"""4-bit bitsandbytes layers and GGUF layers on a GPU as dense layers, whose weight exists only during each pass.

bitsandbytes also dequantizes the weight once per pass. But as a dense layer, its matmuls accumulate into the adapters'
results, which saves a pass over the output and two over the input's gradient.
"""

import copy
import functools
import sys
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from ...ops.autograd import LazyWeight
from ..core.plan import compute_dtype, is_hooked
from .gguf_weight import GgufWeight
from .quantized import is_quantized

#: For fewer rows, as in generation, bitsandbytes has kernels that read the codes directly.
MIN_ROWS = 128


def read_weight(layer: Any, x: Tensor) -> tuple[LazyWeight, Tensor | None] | None:
    """Return the weight and the bias of such a layer, or None unless it computes in the dtype of a dense one."""
    if not is_quantized(layer) or is_hooked(layer):
        return None
    weight, bias = layer._parameters["weight"], layer._parameters["bias"]
    if type(weight) is GgufWeight:
        return _read_gguf(weight, bias, x)

    state = getattr(weight, "quant_state", None)
    if state is None or tuple(state.shape) != (layer.out_features, layer.in_features):
        return None

    # The layer casts x as autocast would, such as from float32 after prepare_model_for_kbit_training.
    dtype = compute_dtype(x)
    if dtype is not (layer.compute_dtype or x.dtype) or getattr(state, "packing_format_for_cpu", False):
        return None
    if state.dtype is not dtype:  # such as a bfloat16 checkpoint that computes in float16
        state = copy.copy(state)
        state.dtype = dtype

    dequantize = sys.modules["bitsandbytes.functional"].dequantize_4bit
    with torch._C.DisableTorchFunctionSubclass():  # bitsandbytes' own is slow
        codes = weight.view(-1, 1)
    lazy = LazyWeight(dtype, functools.partial(dequantize, codes, state))
    return lazy, None if bias is None else bias.to(dtype)


def _read_gguf(weight: GgufWeight, bias: Tensor | None, x: Tensor) -> tuple[LazyWeight, Tensor | None] | None:
    """If autocast casts x, the result must not get the dtype of x back, as that of bitsandbytes does."""
    if weight.requires_grad or compute_dtype(x) is not x.dtype:
        return None
    lazy = LazyWeight(x.dtype, functools.partial(weight.dequantize, x.dtype))
    return lazy, None if bias is None else bias.to(x.dtype)


class Linear(torch.autograd.Function):
    """``F.linear`` on rows, with a weight that is dequantized again for the backward pass."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: LazyWeight, bias: Tensor | None) -> Tensor:
        ctx.weight = weight
        return F.linear(rows, weight.make(), bias)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, None, Tensor | None]:
        needs_rows, _, needs_bias = ctx.needs_input_grad
        return grad.mm(ctx.weight.make()) if needs_rows else None, None, grad.sum(0) if needs_bias else None
