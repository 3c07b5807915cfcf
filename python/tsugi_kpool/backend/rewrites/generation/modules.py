"""Reads the modules of a layer without calling them, or raises :class:`Unfit` if that would change a result."""

from collections.abc import Mapping
from typing import cast

from peft.utils.other import ModulesToSaveWrapper
from torch import nn

from ....ops.frozen import Blocks
from ...core.calls import CALLS, Calls
from ...core.plan import Adapters, is_dense, is_hooked, is_idle, weight_of
from ...core.refusal import Refusal
from ...frozen.quantized import is_quantized, read_layout
from ...lora.linear import LinearPlan, plan_of
from ..probing.provenance import only_captures
from ..probing.twin import LowRankLinear
from .program import Linear

HOOKED = "a layer has a hook or a forward of its own"
NOT_PLAIN = "an adapter is not plain LoRA", "call merge_and_unload()"
UNMERGES = "PEFT is about to unmerge the disabled adapters"
UNKNOWN_WEIGHT = "a weight is sharded, or has an unknown format"
NO_ADAPTERS: Adapters = [], [], [], 0.0


class Unfit(Exception):
    """Its arguments are those of the refusal."""


def check_module(module: nn.Module) -> None:
    """Raise unless this is a module of transformers or torch, whose call runs only its class's code."""
    if not type(module).__module__.startswith(("transformers.", "torch.nn.modules.")):
        raise Unfit(f"a layer has a {type(module).__name__}")
    if is_hooked(module) and not only_captures(module):
        raise Unfit(HOOKED)


def parts_of(module: nn.Module, roles: Mapping[str, str]) -> dict[str, nn.Module]:
    """Return a module's children by their roles, which all must have."""
    check_module(module)
    parts = {}
    for name, child in vars(module)["_modules"].items():
        if name not in roles:
            raise Unfit(f"no fused step for a layer with {name}")
        parts[roles[name]] = _active_copy(child) if type(child) is ModulesToSaveWrapper else child
    return parts


def _active_copy(wrapper: ModulesToSaveWrapper) -> nn.Module:
    """Return the module that PEFT's wrapper for ``modules_to_save`` would call, or else the wrapper."""
    active = wrapper.active_adapters
    if is_hooked(wrapper) or len(active) != 1:
        return wrapper
    is_saved = not wrapper.disable_adapters and active[0] in wrapper.modules_to_save
    return wrapper.modules_to_save[active[0]] if is_saved else wrapper.original_module


def read_linear(linear: nn.Module, counters: list[Calls]) -> Linear:
    """Also append the layer's counter, if it has an active adapter."""
    own = vars(linear)
    if type(linear) is LowRankLinear:  # in a probe
        down, up = own["factors"]
        zeros = down.new_zeros(linear.in_features).expand(linear.out_features, -1)
        return Linear(zeros, own["bias"], ([down], [up], [1.0], 0.0))

    base, adapters = cast(nn.Module, own["_modules"].get("base_layer", linear)), NO_ADAPTERS
    if base is not linear:
        plan = plan_of(linear)
        if type(plan) is LinearPlan and plan.is_plain:
            adapters = plan.groups[0]
            counters.append(own[CALLS])
        elif not is_idle(plan):
            if is_hooked(linear):
                raise Unfit(HOOKED)
            raise Unfit(*NOT_PLAIN)
        elif own["_disable_adapters"] and own["merged_adapters"]:
            raise Unfit(UNMERGES)

    if is_quantized(base) and not is_hooked(base):
        return Linear(_read_quantized(base), base._parameters["bias"], adapters)
    if not is_dense(base, may_train=True):
        raise Unfit(HOOKED if is_hooked(base) else UNKNOWN_WEIGHT)
    return Linear(weight_of(base), base._parameters["bias"], adapters)


def _read_quantized(layer: nn.Module) -> Blocks:
    blocks = read_layout(layer)
    if isinstance(blocks, Refusal):
        raise Unfit(blocks.reason)
    if any(part.data_ptr() % part.itemsize or not part.is_contiguous() for part in blocks.tensors):
        raise Unfit("a quantized weight is not contiguous and aligned")
    return blocks
