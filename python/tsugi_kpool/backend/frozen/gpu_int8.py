"""Decides which calls of a LoRA layer on a GPU multiply by their frozen weight in int8.

A call must be part of a pass that ``rewrites/int8_forward.py`` has admitted, and of a size at which the device's
self-test has found int8 faster.
"""

import math

import torch
from torch import Tensor, nn

from ... import ops
from ...ops import int8_matmul, selftest, selftest_int8
from ...ops.frozen import Dense, FrozenWeight
from ...ops.int8 import OnGpu
from ..core.plan import in_dispatch_mode, is_linear, weight_of
from . import balancing
from .base_layer import decoded
from .quantized import HALF, is_gguf, is_quantized


def matmuls_of(layer: nn.Module, weight: FrozenWeight, x: Tensor, dtype: torch.dtype) -> OnGpu | None:
    """Return how this call of a base layer uses int8, or None if it does not."""
    balanced = balancing.current()
    if balanced is None or layer not in balanced.gpu_layers or dtype not in HALF:
        return None
    if in_dispatch_mode():  # which may cache the result that the matmul adds to, as selective checkpointing does
        return None
    method = method_for(x.device, x.shape[:-1].numel(), *sizes_of(layer), not isinstance(weight, Dense))
    if method is None:
        return None

    in_backward = layer not in balanced.sensitive_in_backward
    scales = balanced.column_scales.get(layer)
    if scales is not None and (first_tokens := balanced.first_tokens_on_gpu(x, balancing.running.part)) is not None:
        return OnGpu(method, in_backward, scales, first_tokens)
    return OnGpu(method, True, None, None) if in_backward else None


def method_for(device: torch.device, tokens: int, outputs: int, inputs: int, is_quantized: bool) -> int | None:
    """Return the fastest way to multiply in int8, or None if 16 bits are about as fast."""
    paths = [*selftest_int8.paths_for(device, is_quantized, math.sqrt(outputs * inputs), tokens)]
    if not (paths and int8_matmul.fits(tokens, outputs, inputs) and ops.available()):
        return None
    if selftest.fault(device, selftest_int8.INT8):
        return None
    return next((method for method, path in paths if not selftest.is_slower(device, path)), None)


def is_eligible(layer: nn.Module) -> bool:
    """Return whether a layer multiplies in 16 bits by a frozen weight: dense, in 4 bits, or in blocks of GGUF."""
    weight = layer._parameters.get("weight")
    if is_quantized(layer):
        return vars(layer).get("compute_dtype") in HALF or (is_gguf(layer) and layer.weight.dtype in HALF)
    if weight is None or weight.requires_grad or not is_linear(layer):
        return False
    return weight.dtype in HALF and weight_of(layer).stride(1) == 1  # GPT-2's is transposed


def sizes_of(layer: nn.Module) -> tuple[int, int]:
    """Return the outputs and the inputs of a linear layer."""
    own = vars(layer)
    return (own["out_features"], own["in_features"]) if "in_features" in own else (own["nf"], own["nx"])


def weight_of_layer(layer: nn.Module) -> tuple[FrozenWeight, torch.dtype]:
    """Return the weight of any frozen linear layer of a probe, and the dtype in which it is multiplied."""
    if is_linear(layer) and not is_quantized(layer):
        return Dense(weight := weight_of(layer)), weight.dtype

    own = vars(layer).get("compute_dtype") or layer.get_parameter("weight").dtype
    dtype = own if own in HALF else torch.bfloat16
    if (found := decoded(layer, dtype)) is None:
        raise NotImplementedError(f"a GPU does not decode the weight of {type(layer).__name__}")
    return found, dtype
