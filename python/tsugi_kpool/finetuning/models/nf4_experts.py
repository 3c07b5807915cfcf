"""Quantize a model's experts to NF4 while it is loaded on the CPU. bitsandbytes replaces only linear layers."""

import contextlib
import threading
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from ...backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from ...backend.frozen.gguf_weight import GgufWeight
from ...backend.frozen.quantizer import NF4_BLOCK, nf4_blocks
from ...util.warn import warn_user

_PROJECTIONS = ("gate_up_proj", "up_proj", "down_proj")


@contextlib.contextmanager
def quantizing_experts() -> Iterator[None]:
    """Quantize each projection as soon as ``from_pretrained`` assigns it, so that only one is in 16 bits at a time."""
    thread = threading.get_ident()

    def replace(module: nn.Module, name: str, parameter: Tensor) -> nn.Parameter | None:
        # transformers marks the values of the checkpoint. It would write into any others.
        is_loaded = getattr(parameter, "_is_hf_initialized", False) and threading.get_ident() == thread
        if is_loaded and _is_projection(module, name, parameter):
            return _quantized(module, name, parameter)
        return None

    with register_module_parameter_registration_hook(replace):  # type: ignore[arg-type]
        yield


def quantize_remaining_experts(model: nn.Module, name_of_model: str) -> None:
    """Quantize the projections that are not quantized yet, and warn of those that cannot be."""
    left = []
    for path, module in model.named_modules():
        for name, parameter in [*module.named_parameters(recurse=False)]:
            if _is_projection(module, name, parameter):
                setattr(module, name, _quantized(module, name, parameter))
            elif type(parameter) is nn.Parameter and parameter.ndim == 3 and "experts" in path:
                left.append(f"{path}.{name}")
    if left:
        warn_user(
            f"--load-in-4bit does not quantize {left[0]} of {name_of_model} and the like. It needs transformers' "
            f"usual experts, with widths that are multiples of {NF4_BLOCK}"
        )


def _is_projection(module: nn.Module, name: str, parameter: Tensor) -> bool:
    if not (hasattr(module, "_apply_gate") and name in _PROJECTIONS and type(parameter) is nn.Parameter):
        return False
    has_values = parameter.is_cpu and parameter.is_floating_point() and parameter.itemsize > 1
    return has_values and parameter.ndim == 3 and parameter.shape[1 if _is_transposed(module) else 2] % NF4_BLOCK == 0


def _is_transposed(experts: nn.Module) -> bool:
    return bool(getattr(experts, "is_transposed", False))


def _quantized(experts: nn.Module, name: str, parameter: Tensor) -> nn.Parameter:
    """The gate and up projections become two parts, as in a GGUF file."""
    is_fused = name == "gate_up_proj"
    is_interleaved = is_fused and not getattr(experts, "is_concatenated", True)
    layout = ExpertLayout(len(parameter), is_interleaved, _is_transposed(experts))

    values = parameter.detach().mT if layout.is_transposed else parameter.detach()
    parts = values.unflatten(1, (-1, 2)).unbind(2) if is_interleaved else values.chunk(2 if is_fused else 1, 1)
    quantized = nn.Parameter(ExpertWeight([*map(_stacked_blocks, parts)], layout), requires_grad=False)
    vars(quantized)["_is_hf_initialized"] = True
    return quantized


def _stacked_blocks(matrices: Tensor) -> GgufWeight:
    blocks = torch.cat([nf4_blocks(matrix.contiguous()) for matrix in matrices])
    return GgufWeight(blocks, "NF4", matrices.shape[2], matrices.dtype)
