"""Decides which calls of a linear layer on a GPU multiply by their frozen weight in int8.

A call must be part of a pass that ``rewrites/int8_forward.py`` has admitted, and of a size at which the device's
self-test has found int8 faster.

No int8 copy of a weight is kept, because it could not follow an edit through ``.data``. The first tokens are multiplied
by the stored weight, because the int8 weight moves the predictions several times as far.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn

from ... import ops
from ...ops import int8_matmul, selftest, selftest_int8
from ...ops.frozen import Dense, FrozenWeight
from ...ops.int8 import OnGpu
from ..core.calls import CALLS
from ..core.plan import (
    BY_TORCH,
    DEVICE_TYPES,
    Plan,
    compute_dtype,
    in_dispatch_mode,
    is_autocast,
    is_dense,
    is_linear,
    refuse_call,
    refuse_hooks,
    weight_of,
)
from ..core.refusal import Refusal
from . import balancing
from .base_layer import Base, decoded, read_dense, read_quantized
from .dense import FrozenPlan
from .quantized import HALF, QuantizedPlan, is_gguf, is_quantized


def matmuls_of(layer: nn.Module, x: Tensor, dtype: torch.dtype) -> OnGpu | None:
    """Return how this call of a base layer uses int8, or None if it does not."""
    balanced = balancing.current()
    if balanced is None or layer not in balanced.gpu_layers or dtype not in HALF:
        return None
    if in_dispatch_mode():  # which may cache the result that the matmul adds to, as selective checkpointing does
        return None
    method = method_for(x.device, x.shape[:-1].numel(), *sizes_of(layer), is_quantized(layer))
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


@dataclass(slots=True)
class UnadaptedPlan(Plan):
    """A call of a frozen layer without adapters. Outside of a GPU's pass in int8, it has the plan of a CPU."""

    op = "linear with int8"
    # refuse() sets these.
    base: Base | None = None
    how: OnGpu | None = None

    @classmethod
    def read(cls, layer: nn.Module, args: tuple, kwargs: dict) -> Plan | Refusal:
        balanced = None if args or kwargs or torch.compiler.is_compiling() else balancing.current()
        if balanced is not None and layer in balanced.gpu_layers:
            return cls()
        return (FrozenPlan if is_linear(layer) else QuantizedPlan).read(layer, args, kwargs)

    def refuse(self, layer: nn.Module, x: Tensor) -> Refusal | None:
        if refuse_hooks() or refuse_call(x) or x.ndim < 2:
            return BY_TORCH
        self.base = read_dense(layer) if is_dense(layer, is_called=True) else read_quantized(layer, x)
        if self.base is not None and (is_autocast(x) or x.dtype is self.base.dtype):
            self.how = matmuls_of(layer, x, compute_dtype(x))
        return BY_TORCH if self.how is None else None

    def compute(self, layer: nn.Module, x: Tensor) -> Tensor:
        assert self.base is not None
        dtype = compute_dtype(x)
        y = int8_matmul.linear(x.to(dtype), self.base.bias, self.base.weight.to(dtype), self.how, sizes_of(layer)[0])
        return y.to(x.dtype) if is_quantized(layer) else y  # as bitsandbytes does, even under autocast


def unadapted_layers(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the layers without adapters that may gain from int8. A trainer may move them to a GPU only later."""
    if "cuda" not in DEVICE_TYPES or not torch.cuda.device_count():  # which, unlike is_available(), allows a later fork
        return
    for child in module.children():
        if is_eligible(child) and math.sqrt(math.prod(sizes_of(child))) >= selftest_int8.WIDTHS[0]:
            yield child
        elif not isinstance(child, BaseTunerLayer):
            yield from unadapted_layers(child)


def frozen_part(layer: nn.Module) -> nn.Module:
    """Return the base layer of a layer with adapters, and any other layer itself."""
    return layer._modules.get("base_layer") or layer


def layers_that_gain(modules: list[nn.Module], device: torch.device, tokens: int) -> list[nn.Module]:
    """Return the frozen layers whose calls ask :func:`matmuls_of`, or none if int8 pays for none of them."""
    swapped = (each for each in modules if CALLS in each.__dict__ and not each.__dict__[CALLS].is_head)
    layers = [*filter(is_eligible, dict.fromkeys(map(frozen_part, swapped)))]
    kinds = {(*sizes_of(layer), is_quantized(layer)) for layer in layers}
    return layers if any(method_for(device, tokens, *kind) is not None for kind in kinds) else []


def is_eligible(layer: nn.Module) -> bool:
    """Return whether a layer multiplies in 16 bits by a frozen weight: dense, in 4 bits, or in blocks of GGUF."""
    weight = layer._parameters.get("weight")
    if is_quantized(layer):
        return vars(layer).get("compute_dtype") in HALF or (is_gguf(layer) and layer.weight.dtype in HALF)
    if weight is None or weight.requires_grad or not is_linear(layer):
        return False
    return weight.dtype in HALF and isinstance(layer, nn.Linear) and weight.is_contiguous()  # GPT-2's is transposed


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
