"""Reads the base layer of a LoRA layer, so that its matmuls can be fused with the adapters'.

On a GPU, a 4-bit or GGUF weight is decoded for each pass, as bitsandbytes does too. But as a dense weight, its matmuls
accumulate into the adapters' results, which saves a pass over the output and two over the input's gradient.
"""

import copy
import functools
import sys
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ... import ops
from ...ops.frozen import Blocks, Decoded, Dense, FrozenWeight, Gguf, Stored
from ...ops.gguf_blocks import TORCH_FORMATS
from ..core.calls import CALLS
from ..core.plan import compute_dtype, device_type, is_hooked, weight_of
from ..core.refusal import Refusal
from .dense import is_widened
from .quantized import computes_in_half, is_gguf, is_quantized, matmul_dtype, quant_state_of, read_4bit, read_layout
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
    return _for_launches(layer, x) if is_launched(x) else _in_blocks(layer, x)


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


def _for_launches(layer: nn.Module, x: Tensor) -> Base | None:
    """Return None unless the layer computes in the dtype in which a dense one would."""
    dtype = compute_dtype(x)
    if x.shape[:-1].numel() < MIN_ROWS:
        return None

    # bitsandbytes' layer casts x as autocast would, such as from float32 after prepare_model_for_kbit_training.
    # That of GGUF must not give its result the dtype of x back, as bitsandbytes' does.
    if dtype is not (layer.__dict__.get("compute_dtype") or x.dtype):
        return None
    weight = decoded(layer, dtype)
    return None if weight is None else Base(weight, _bias(layer, dtype), dtype)


def decoded(layer: nn.Module, dtype: torch.dtype) -> Decoded | None:
    """Return the frozen weight of a layer in 4 bits or in blocks of GGUF, for matmuls in this dtype."""
    weight = layer.__dict__["_parameters"]["weight"]
    if is_gguf(layer):
        if weight.requires_grad:
            return None
        decode = functools.partial(weight.dequantize, dtype)
        is_known = weight.format in TORCH_FORMATS
        return Gguf(decode, weight.blocks, weight.format, weight.shape[1]) if is_known else Decoded(decode)

    state = quant_state_of(layer)
    shape = layer.__dict__["out_features"], layer.__dict__["in_features"]
    if state is None or tuple(state.shape) != shape or getattr(state, "packing_format_for_cpu", False):
        return None
    if state.dtype is not dtype:  # such as a bfloat16 checkpoint that computes in float16
        state = copy.copy(state)
        state.dtype = dtype

    dequantize = sys.modules["bitsandbytes.functional"].dequantize_4bit
    with torch._C.DisableTorchFunctionSubclass():  # bitsandbytes' own is slow
        codes = weight.view(-1, 1)
    return _FourBits(functools.partial(dequantize, codes, state), codes, state, shape)


@dataclass(slots=True)
class _FourBits(Decoded):
    codes: Tensor
    #: bitsandbytes' ``QuantState``.
    state: object
    shape: tuple[int, ...]

    def stored(self) -> Stored:
        blocks = read_4bit(self.state, self.codes, *self.shape)
        if isinstance(blocks, Refusal) or self.codes.data_ptr() % 4 or not all(each.is_cuda for each in blocks.tensors):
            return Stored.dense(self.decode())
        return Stored(blocks.tensors, self.shape)

    def multiply_few(self, rows: Tensor) -> Tensor:
        return sys.modules["bitsandbytes"].matmul_4bit(rows, self.codes.t(), self.state)


def _bias(layer: nn.Module, dtype: torch.dtype) -> Tensor | None:
    bias = layer._parameters["bias"]
    return None if bias is None else bias.to(dtype)
