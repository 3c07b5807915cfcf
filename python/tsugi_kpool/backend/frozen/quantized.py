"""Quantized layers on the CPU: bitsandbytes' and GGUF's weights are decoded inside the matmul and never materialized.

The layer is read on every call, so its weight may be replaced or requantized at any time. A layout that is not known here falls
back to bitsandbytes. Unlike ``Linear8bitLt`` in evaluation mode, the forward pass does not quantize activations by default.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ... import ops
from ...ops.autograd import wants_grad
from ...ops.frozen import Blocks, Precision
from ...ops.gguf_blocks import FORMATS
from ...ops.int8 import Passes
from ..core.calls import CALLS, Calls
from ..core.plan import (
    BY_TORCH,
    Plan,
    class_name,
    is_autocast,
    is_linear,
    refuse_context,
    refuse_hooks,
)
from ..core.refusal import Refusal
from ..core.sharding import is_under_fsdp
from . import sparse_head
from .balancing import passes_of
from .gguf_weight import GgufWeight
from .stored_weight import is_stored

_MODULE = "bitsandbytes.nn.modules."
#: The layer classes, by name.
QUANTIZED = tuple(_MODULE + name for name in ("Linear4bit", "LinearNF4", "LinearFP4", "Linear8bitLt"))
HALF = (torch.bfloat16, torch.float16)
BUILD_INFO: dict[str, Any] = ops.native.build_info() if ops.available() else {}
#: This CPU's row of the table in ``src/cpu/choice.rs``: the kernel for a frozen matmul, without and with int8.
KERNELS = {getattr(torch, dtype): name for dtype, name in BUILD_INFO.get("kernels", {}).items()}
INT8_KERNELS = {getattr(torch, dtype): name for dtype, name in BUILD_INFO.get("int8_kernels", {}).items()}
#: The entry of a CPU with AMX for bfloat16.
AMX = "bfloat16 GEMM (AMX)"
INT8: str = BUILD_INFO.get("int8", "off")


def has_instructions(dtype: torch.dtype) -> bool:
    """Return whether this CPU multiplies in a 16-bit dtype, which torch otherwise emulates."""
    return KERNELS[dtype] in ("torch", AMX)


def int8_setting(calls: Calls | None) -> str:
    return (calls.options.int8 if calls is not None else None) or INT8


def int8_passes(base: nn.Module, x: Tensor) -> Passes:
    """Return how this call of a base layer uses int8."""
    setting = setting_of_layer(base, x) if x.is_cpu else "off"
    if setting == "off" or torch.compiler.is_compiling():
        return setting
    return passes_of(base, x, setting)


def setting_of_layer(base: nn.Module, x: Tensor) -> str:
    """Return the passes in which a base layer may multiply in int8. With "auto", ``precision.py`` decides later."""
    calls = base.__dict__.get(CALLS)  # a layer that was not swapped may be a new head
    setting = int8_setting(calls) if x.is_cpu and calls is not None and not calls.is_head else "off"
    return "off" if setting == "auto" and torch.compiler.is_compiling() else setting  # a graph serves any loss


def is_head(layer: nn.Module) -> bool:
    return CALLS in layer.__dict__ and layer.__dict__[CALLS].is_head


def may_sample(shape: Sequence[int], dtype: torch.dtype, layer: nn.Module | None) -> bool:
    """Return whether an output layer is large enough to sample its gradient, and int8 is allowed in this dtype."""
    setting = int8_setting(None if layer is None else layer.__dict__.get(CALLS))
    is_large = shape[0] >= sparse_head.MIN_CLASSES and shape[1] >= BUILD_INFO.get("int8_min_width", 0)
    return setting != "off" and dtype in INT8_KERNELS and is_large and ops.is_eager()


def is_gguf(layer: nn.Module) -> bool:
    return is_stored(layer._parameters.get("weight")) and is_linear(layer)


def is_quantized(layer: nn.Module) -> bool:
    return class_name(type(layer)) in QUANTIZED or is_gguf(layer)


@dataclass(slots=True)
class QuantizedPlan(Plan):
    """A call of a quantized layer."""

    weight: Blocks
    op = "quantized_linear"

    @classmethod
    def read(cls, layer: Any, args: tuple, kwargs: dict) -> "QuantizedPlan | Refusal":
        weight = BY_TORCH if args or kwargs else read_layout(layer)
        return BY_TORCH if isinstance(weight, Refusal) else cls(weight)

    def refuse(self, layer: nn.Module, x: Any) -> Refusal | None:
        if refuse_hooks() or refuse_context(x) or not x.is_cpu or x.shape[-1:] != (self.weight.sizes[1],):
            return BY_TORCH
        return None if x.dtype is torch.float32 or x.dtype in HALF else BY_TORCH

    def compute(self, layer: Any, x: Tensor) -> Tensor:
        precision = Precision(int8_passes(layer, x), allows_int16=computes_in_half(layer) or is_autocast(x))
        # bitsandbytes changes the dtype only when it trains in int8.
        if is_autocast(x) and (is_gguf(layer) or (self.weight.format == "int8" and layer.training)):
            x = x.to(torch.get_autocast_dtype("cpu"))
        bias, dtype = layer._parameters["bias"], matmul_dtype(layer, x.dtype)
        bias = None if bias is None else bias.to(dtype)
        if is_head(layer):
            return quantized_logits(x.to(dtype), self.weight, bias, layer, precision.allows_int16).to(x.dtype)
        return self.weight.forward(x.to(dtype), bias, precision).to(x.dtype)


def quantized_logits(
    x: Tensor, weight: Blocks, bias: Tensor | None, layer: nn.Module | None, allows_int16: bool = False
) -> Tensor:
    """Compute an output layer. ``layer`` is any module that has the model's setting of int8."""
    precision = Precision(allows_int16=allows_int16)
    if may_sample(weight.sizes, x.dtype, layer) and wants_grad(x) and not wants_grad(bias):
        return sparse_head.linear(x, sparse_head.Matmul(weight, weight.sizes[:2], x.dtype, precision), bias)
    return weight.forward(x, bias, precision)


def matmul_dtype(layer: nn.Module, of_input: torch.dtype) -> torch.dtype:
    """Follow ``bnb_4bit_compute_dtype`` where the CPU has instructions for it. Elsewhere the int16 GEMM is faster."""
    return dtype if (dtype := layer.__dict__.get("compute_dtype")) in HALF and has_instructions(dtype) else of_input


def computes_in_half(layer: nn.Module) -> bool:
    """Return whether bitsandbytes would round the operands to 16 bits, which is less precise than the int16 GEMM."""
    return layer.__dict__.get("compute_dtype") in HALF


def read_layout(layer: Any) -> Blocks | Refusal:
    """Return the weight of a quantized layer, or the reason why its own code must compute it."""
    weight = layer._parameters.get("weight")
    if (blocks := read_gguf(weight)) is not None:
        return blocks
    # Every attribute of bitsandbytes' parameter classes goes through a Python __torch_function__; those of .data do not.
    if weight is None or not (data := weight.data).is_cpu:
        return Refusal("the weight is not on the CPU")
    if "state" in layer.__dict__:
        return _read_int8(layer, weight)
    return read_4bit(quant_state_of(layer), data, layer.out_features, layer.in_features)


def quant_state_of(layer: nn.Module) -> Any:
    """Return how a layer of bitsandbytes stores its 4 bits. A weight that FSDP2 has gathered leaves that to the layer."""
    weight = layer.__dict__["_parameters"]["weight"]
    is_gathered = type(weight) is nn.Parameter and is_under_fsdp(layer)
    return layer.__dict__.get("quant_state") if is_gathered else getattr(weight, "quant_state", None)


def read_gguf(weight: Tensor | None) -> Blocks | Refusal | None:
    """Return None for any weight that is not a matrix of GGUF."""
    if type(weight) is not GgufWeight:
        return None
    if not weight.blocks.is_cpu:
        return Refusal("the weight is not on the CPU")
    if weight.format not in FORMATS:
        return Refusal(f"there is no kernel for {weight.format}")
    if weight.requires_grad:
        return Refusal("the weight is trained")
    return Blocks([weight.blocks], weight.sizes, weight.format)


def read_4bit(state: Any, data: Tensor, outputs: int, inputs: int) -> Blocks | Refusal:
    if state is None:
        return Refusal("the weight has no quant_state (it is not quantized yet, or sharded)")
    if state.quant_type not in ("nf4", "fp4"):
        return Refusal(f"quant_type is {state.quant_type!r}")
    if getattr(state, "packing_format_for_cpu", False):
        return Refusal("bitsandbytes has repacked the weight for its AVX-512 kernel")
    if tuple(state.shape) != (outputs, inputs) or data.numel() * data.element_size() != (outputs * inputs + 1) // 2:
        return Refusal(f"the weight was not quantized from a whole [{outputs}, {inputs}] matrix")
    tensors = [_bytes(data), state.absmax, state.code]
    floats = tensors[1:]
    if state.nested:
        if state.state2.blocksize != 256 or not isinstance(state.offset, Tensor):
            return Refusal(f"double quantization has an unknown layout (block size {state.state2.blocksize})")
        tensors += [state.state2.code, state.state2.absmax, state.offset]
        floats = tensors[2:]
    for tensor in floats:
        if tensor.dtype is not torch.float32:
            return Refusal(f"the quantization scales are {tensor.dtype}")
    return Blocks(tensors, (outputs, inputs, state.blocksize), state.quant_type.upper())


def _read_int8(layer: Any, weight: Any) -> Blocks | Refusal:
    # The first call of bitsandbytes' own forward moves the codes and scales from the weight to the layer's state.
    holder = weight if getattr(weight, "CB", None) is not None else layer.state
    codes, scales = holder.CB, holder.SCB
    if layer.state.has_fp16_weights or codes is None or scales is None:
        return Refusal("the weight is not stored in int8 (has_fp16_weights, or not quantized yet)")
    outputs, inputs = layer.out_features, layer.in_features
    if codes.dtype is not torch.int8 or codes.shape != (outputs, inputs) or not codes.is_contiguous():
        return Refusal(f"the weight is not a contiguous int8 matrix of [{outputs}, {inputs}]")
    if scales.dtype is not torch.float32:
        return Refusal(f"the quantization scales are {scales.dtype}")
    return Blocks([_bytes(codes), scales], (outputs, inputs, inputs), "int8")


def _bytes(codes: Tensor) -> Tensor:
    return codes if codes.dtype is torch.uint8 else codes.reshape(-1).view(torch.uint8)
