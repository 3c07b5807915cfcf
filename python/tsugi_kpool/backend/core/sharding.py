"""Weights that FSDP2 or DeepSpeed's ZeRO stage 3 shard. Hooks gather them for the call of their module.

Ranks differ in their batches, and so in their probes, chunks and routes. None of those may start a collective, except
for the probe of int8, which all ranks run in their first pass.
"""

import sys
from collections.abc import Callable

import torch
from torch import Tensor, nn

from ...util import system
from .calls import DecoderCalls

#: Parts of the qualified names of the hooks that gather and free weights. DeepSpeed hides some in a profiler's wrapper.
_HOOKS = ("FSDPState", "_register_group_forward_hooks", "DeepSpeedZeRoOffload", "instrument_w_nvtx")
#: From so many parameters on, the gaps that gathered weights leave in the heap matter more than the time to map them.
_MANY_PARAMETERS = 2**29
_KINDS = ("_forward_pre_hooks", "_forward_hooks")


def is_gathering_hook(hook: Callable[..., object]) -> bool:
    return any(part in getattr(hook, "__qualname__", "") for part in _HOOKS)


def gathers(module: nn.Module) -> bool:
    """Return whether each call of this module gathers weights."""
    return any(map(is_gathering_hook, module.__dict__["_forward_pre_hooks"].values()))


def remove_hooks(copy: nn.Module) -> None:
    """Let a shallow copy of a module compute with the weights that it has."""
    for kind in _KINDS:
        hooks = vars(copy)[kind]
        vars(copy)[kind] = type(hooks)({key: hook for key, hook in hooks.items() if not is_gathering_hook(hook)})


def shape_of(weight: Tensor) -> torch.Size:
    """Between its calls, ZeRO leaves a parameter empty."""
    return vars(weight).get("ds_shape", weight.shape)


def is_of_zero(part: object) -> bool:
    """Return whether ZeRO stage 3 has numbered this module or parameter."""
    return "ds_id" in getattr(part, "__dict__", ())


def is_under_fsdp(module: nn.Module) -> bool:
    return bool(module.__dict__.get("_is_fsdp_managed_module"))


def is_offloaded(weight: Tensor) -> bool:
    """Return whether FSDP2 keeps this shard on another kind of device than it computes on."""
    mesh = getattr(weight, "device_mesh", None)
    return mesh is not None and mesh.device_type != weight.device.type


def is_shard(weight: Tensor) -> bool:
    """Return whether this is a rank's part of a weight of FSDP2."""
    return hasattr(type(weight), "full_tensor")


def whole(weight: Tensor) -> Tensor:
    """Gather a weight of FSDP2, which every rank must do at the same time. Return any other as it is."""
    if not is_shard(weight):
        return weight
    return nn.Parameter(weight.detach().full_tensor(), requires_grad=False)  # type: ignore[attr-defined]


def prevent_gaps_in_heap(backbone: nn.Module) -> None:
    """On the CPU, the memory of a gathered block would stay with the process after FSDP2 has freed it."""
    if not (is_under_fsdp(backbone) and next(backbone.parameters()).is_cpu):
        return
    if sum(each.numel() for each in backbone.parameters()) >= _MANY_PARAMETERS:
        system.map_large_allocations()


def gather_by_blocks(backbone: nn.Module) -> None:
    """Ask ZeRO stage 3, if transformers is set up for it, to gather each decoder block at once, as FSDP2 does.

    By default it hooks every linear layer and each factor of its adapters, so that none of them could be fused.
    """
    settings = sys.modules.get("transformers.integrations.deepspeed")
    if settings is None or not settings.is_deepspeed_zero3_enabled():
        return
    from deepspeed.utils import set_z3_leaf_module, z3_leaf_module

    names = getattr(backbone, "_no_split_modules", None) or ()
    for block in backbone.modules():
        if type(block).__name__ in names and not (is_of_zero(block) or z3_leaf_module(block)):
            set_z3_leaf_module(block, True)
            block.register_forward_pre_hook(_with_input_gradient, with_kwargs=True)


def is_gathered_in_parts(module: nn.Module) -> bool:
    """Return whether ZeRO hooks the parts of this layer. It expects all ranks to call those in one order."""
    own = vars(module)
    if not is_of_zero(module) or own.get("_z3_leaf") or not own["_modules"]:
        return False
    return not (hasattr(type(module), "base_model_prefix") or isinstance(module, nn.ModuleList))


def warn_if_gathered_in_parts(modules: list[nn.Module], calls: DecoderCalls) -> None:
    """``modules`` begin with their backbone."""
    if is_of_zero(modules[0]) and not any(vars(each).get("_z3_leaf") for each in modules):
        calls.warn(
            "use_backend: ZeRO stage 3 gathers each linear layer by itself, so PEFT computes this model. Create the "
            "TrainingArguments or the HfDeepSpeedConfig before you call use_backend."
        )


def _with_input_gradient(
    block: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
) -> tuple[tuple[object, ...], dict[str, object]]:
    """ZeRO reduces a block's gradients when that of its positional input arrives. Without one, it would lose them."""
    kwargs = dict(kwargs)
    hidden, *others = args or (kwargs.pop("hidden_states"),)
    if isinstance(hidden, Tensor) and torch.is_grad_enabled() and not hidden.requires_grad:
        hidden = hidden.detach().requires_grad_()
    return (hidden, *others), kwargs
