"""Reads the base layer of a LoRA layer, so that its matmuls can be fused with the adapters'.

On a GPU, a 4-bit or GGUF weight is decoded for each pass, as bitsandbytes does too. But as a dense weight, its matmuls
accumulate into the adapters' results, which saves a pass over the output and two over the input's gradient.
"""

import copy
import functools
import sys
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ... import ops
from ...ops.frozen import Blocks, Decoded, Dense, FrozenWeight
from ..core.calls import CALLS
from ..core.plan import compute_dtype, device_type, is_hooked, weight_of
from ..core.refusal import Refusal
from .dense import is_widened
from .quantized import computes_in_half, is_gguf, is_quantized, matmul_dtype, read_layout
from .widened import Widened

#: Device types that launch kernels. Small layers are bound by that, and large ones by their passes over memory.
LAUNCHED = frozenset({"cuda", "mps", "xpu"})
#: For fewer rows on a GPU, as in generation, bitsandbytes has kernels that read the codes directly.
MIN_ROWS = 128
#: For fewer rows on the CPU, so has this package.
_MIN_CPU_ROWS = 9


class Base(NamedTuple):
    """A base layer that need not be called.

    Attributes:
        dtype: That of a dense weight, or else the one that the weight is decoded to.
        blocks: The weight again, if only :meth:`Blocks.multiply_adapted` computes this call as the layer would.
    """

    weight: FrozenWeight
    bias: Tensor | None
    dtype: torch.dtype
    blocks: Blocks | None = None


def is_launched(x: Tensor) -> bool:
    return device_type(x) in LAUNCHED


def read_dense(layer: nn.Module) -> Base:
    """Read a layer for which ``is_dense`` holds."""
    weight = weight_of(layer)
    return Base(Widened(weight) if is_widened(layer) else Dense(weight), layer._parameters["bias"], weight.dtype)


def read_quantized(layer: nn.Module, x: Tensor) -> Base | None:
    """Read any other layer for this input. Return None if it must be called."""
    if not (ops.is_eager() and is_quantized(layer)) or is_hooked(layer):
        return None
    return _decoded(layer, x) if is_launched(x) else _in_blocks(layer, x)


def _in_blocks(layer: nn.Module, x: Tensor) -> Base | None:
    if CALLS not in layer.__dict__ or not x.is_cpu or x.dtype is torch.float64:
        return None
    blocks = read_layout(layer)
    if isinstance(blocks, Refusal):
        return None

    dtype = layer.__dict__["compute_dtype"] if computes_in_half(layer) else x.dtype
    if dtype is compute_dtype(x) and x.shape[:-1].numel() >= _MIN_CPU_ROWS:
        return Base(blocks, _bias(layer, dtype), dtype)
    if torch.is_grad_enabled() or torch.is_autocast_enabled("cpu") or matmul_dtype(layer, x.dtype) is not x.dtype:
        return None
    return Base(blocks, _bias(layer, x.dtype), x.dtype, blocks)


def _decoded(layer: nn.Module, x: Tensor) -> Base | None:
    """Return None unless the layer computes in the dtype in which a dense one would."""
    weight, dtype = layer.__dict__["_parameters"]["weight"], compute_dtype(x)
    if x.shape[:-1].numel() < MIN_ROWS:
        return None
    if is_gguf(layer):
        # If autocast casts x, the result must not get the dtype of x back, as that of bitsandbytes does.
        if weight.requires_grad or dtype is not x.dtype:
            return None
        return Base(Decoded(functools.partial(weight.dequantize, dtype)), _bias(layer, dtype), dtype)

    state = getattr(weight, "quant_state", None)
    if state is None or tuple(state.shape) != (layer.out_features, layer.in_features):
        return None
    # The layer casts x as autocast would, such as from float32 after prepare_model_for_kbit_training.
    if dtype is not (layer.__dict__["compute_dtype"] or x.dtype) or getattr(state, "packing_format_for_cpu", False):
        return None
    if state.dtype is not dtype:  # such as a bfloat16 checkpoint that computes in float16
        state = copy.copy(state)
        state.dtype = dtype

    dequantize = sys.modules["bitsandbytes.functional"].dequantize_4bit
    with torch._C.DisableTorchFunctionSubclass():  # bitsandbytes' own is slow
        codes = weight.view(-1, 1)
    return Base(Decoded(functools.partial(dequantize, codes, state)), _bias(layer, dtype), dtype)


def _bias(layer: nn.Module, dtype: torch.dtype) -> Tensor | None:
    bias = layer._parameters["bias"]
    return None if bias is None else bias.to(dtype)
