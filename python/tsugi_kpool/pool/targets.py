"""Resolve a pool's target modules and parameters, and warn about entries that match nothing."""

import copy
import re

from peft import LoraConfig, PeftType
from peft.tuners.lora import LoraLayer
from peft.tuners.lora.layer import ParamWrapper
from peft.tuners.tuners_utils import check_target_module_exists
from peft.utils.other import ModulesToSaveWrapper
from torch import nn

from ..util.warn import warn_user

#: Heads that PEFT adds to modules_to_save for classification and QA tasks. A model has only one or two of them.
_HEADS = {"classifier", "pre_classifier", "qa_outputs", "score"}


def translate_fused_experts(config: LoraConfig, model: nn.Module) -> None:
    """Convert targets that transformers fuses (Mixtral's w1, w2, w3) to ``target_parameters``, as PEFT does for LoRA.

    PEFT raises ValueError if only some of the modules fused into a parameter are targeted.
    """
    fused = _fused_experts(model)
    targets = config.target_modules
    if not fused or not targets:
        return
    everything = isinstance(targets, str) and targets.lower() == "all-linear"
    entries = [targets] if isinstance(targets, str) else targets
    if everything or any(_matches(config, entry, name) for entry in entries for name in fused):
        from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers

        as_lora = copy.copy(config)  # PEFT converts only LORA configs
        as_lora.peft_type = PeftType.LORA
        convert_peft_config_for_transformers(as_lora, model, None)
        for name in ("target_modules", "target_parameters", "rank_pattern", "alpha_pattern"):
            setattr(config, name, getattr(as_lora, name))


def adapted_parameter(name: str, layer: LoraLayer) -> str | None:
    """Return the base-model name of the parameter that the layer adapts, or None if it adapts a module."""
    if not isinstance(layer, ParamWrapper):
        return None
    return f"{re.sub(r'[.]base_layer(?=[.]|$)', '', name)}.{layer.parameter_name}"


def _matches(config: LoraConfig, entry: str, name: str) -> bool:
    single = copy.copy(config)
    single.target_modules = entry if isinstance(config.target_modules, str) else {entry}
    return bool(check_target_module_exists(single, name))


def _fused_experts(model: nn.Module) -> dict[str, str]:
    """Map the original name of each fused expert module to the parameter that now contains it."""
    try:
        from peft.utils import transformers_weight_conversion as conversion
    except ImportError:  # transformers 4 does not fuse experts
        return {}
    model_type = getattr(getattr(model, "config", None), "model_type", None)
    family = getattr(conversion, "_MODEL_TO_CONVERSION_PATTERN", {}).get(model_type)
    # w1 -> gate_up_proj, gate -> gate.weight
    parts = getattr(conversion, "_MOE_TARGET_MODULE_MAPPING", {}).get(family, {})
    linear = {name for name, module in model.named_modules() if isinstance(module, nn.Linear)}
    found = {}
    for name, _ in model.named_parameters():
        for part, parameter in parts.items():
            if f".{name}".endswith(f".{parameter}"):
                container = name.removesuffix(parameter)
                if container + part not in linear:
                    found[container + part] = parameter
    return found


def warn_of_unmatched(requested: LoraConfig, model: nn.Module, pool: str, member: str) -> None:
    """Warn about each entry of ``requested``, the config before PEFT resolved it, that matched nothing.

    ``model`` is the base model after injection, ``pool`` the pool's name, and ``member`` any of its adapters.
    """
    modules = list(model.named_modules())
    adapted = [name for name, module in modules if isinstance(module, LoraLayer) and member in module.scaling]
    parameters = [adapted_parameter(name, module) for name, module in modules if isinstance(module, ParamWrapper)]
    saved = [
        name for name, module in modules if isinstance(module, ModulesToSaveWrapper) and pool in module.modules_to_save
    ]
    targets = requested.target_modules if isinstance(requested.target_modules, (list, set, tuple)) else ()
    heads = _HEADS if requested.task_type in ("SEQ_CLS", "TOKEN_CLS", "QUESTION_ANS") else set()
    layers = requested.layers_to_transform
    layers = [] if layers is None else [layers] if isinstance(layers, int) else layers
    unmatched = {
        "target_modules": [e for e in targets if not any(f".{name}".endswith(f".{e}") for name in adapted)],
        "target_parameters": [
            e for e in requested.target_parameters or () if not any(f".{name}".endswith(f".{e}") for name in parameters)
        ],
        "modules_to_save": [
            e for e in requested.modules_to_save or () if e not in heads and not any(name.endswith(e) for name in saved)
        ],
        "layers_to_transform": [i for i in layers if not any(_has_index(requested, i, name) for name in adapted)],
    }
    for name, entries in unmatched.items():
        if entries:
            what = "parameter" if name == "target_parameters" else "module"
            warn_user(
                f"{name}: {', '.join(map(repr, sorted(entries)))} matched no {what} available for adaptation in this "
                f"{type(model).__name__} and will be ignored. See model.named_{what}s() for valid names"
            )


def _has_index(requested: LoraConfig, index: int, name: str) -> bool:
    only = copy.copy(requested)
    only.layers_to_transform = [index]
    only.target_modules = {name.rpartition(".")[2]}
    return bool(check_target_module_exists(only, name))
