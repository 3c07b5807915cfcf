"""Gives the recurrent layers of a model on a GPU their kernels from the Hub. The backend has its own for all others."""

import importlib
import inspect

import torch
from torch import nn

from ...backend.rewrites.table import GATED_NORM, is_mixer
from ...util.texts import first_line
from ...util.warn import warn_user


def load_recurrent_kernels(model: nn.Module, device: torch.device, trust_remote_code: bool) -> None:
    """Without these, transformers uses flash-linear-attention and mamba_ssm if installed, and else its slow code."""
    mixers = [*filter(is_mixer, model.modules())]
    functions = [function for mixer in mixers for function in vars(mixer).get("_kernel_funcs", {}).values()]
    if device.type == "cpu" or not functions:
        return
    if not trust_remote_code:
        warn_user(
            "the recurrent layers may be slow without flash-linear-attention or mamba_ssm. To download and run their "
            "compiled kernels from the Hub, pass --trust-remote-code"
        )
        return

    parts = [function for function in functions if not _includes_output_layer(function)]
    parts += filter(GATED_NORM.matches, model.modules())
    try:
        from transformers.integrations.hub_kernels import register_kernel_mapping_transformers

        kernels = importlib.import_module("kernels")
        register_kernel_mapping_transformers()
        fallback = kernels.KernelizeFallback.ALL
        kernels.kernelize(nn.ModuleList(parts), mode=kernels.Mode.TRAINING, device=device, use_fallback=fallback)
    except Exception as error:  # such as without a network
        warn_user(f"the Hub's kernels for the recurrent layers did not load, so those may be slow: {first_line(error)}")


def _includes_output_layer(function: nn.Module) -> bool:
    """Mamba's most fused kernel multiplies by that layer's weight, and would skip its adapter."""
    return not {"outproj_weight", "out_proj_weight"}.isdisjoint(inspect.signature(function.forward).parameters)
