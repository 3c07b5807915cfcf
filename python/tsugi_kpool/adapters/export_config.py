"""Build the config of an exported adapter, and decide which ``LoraConfig`` fields are plain LoRA.

PEFT matches layers by name suffix. The entries written here match the adapted layers and no others. All layers share one r
and ``lora_alpha``, so engines that ignore ``rank_pattern`` and ``alpha_pattern`` compute the same result.
"""

import copy
import dataclasses
import re
from typing import Any

from peft import LoraConfig
from peft.tuners.tuners_utils import check_target_module_exists
from torch import nn

#: Fields that are copied to the exported adapter.
KEPT = """task_type base_model_name_or_path revision auto_mapping fan_in_fan_out bias modules_to_save
trainable_token_indices ensure_weight_tying""".split()
#: Fields that :func:`plain_config` derives from the tensors.
WRITTEN = "peft_type inference_mode r lora_alpha target_modules target_parameters rank_pattern alpha_pattern".split()
#: Fields that are reset to their defaults, and why that is safe. Any other field is rejected if it is set.
DROPPED = {
    "peft_version": "PEFT fills it in",
    "use_rslora": "folded into lora_alpha",
    "exclude_modules layers_to_transform layers_pattern": "folded into target_modules",
    "lora_dropout": "training only",
    "init_lora_weights loftq_config eva_config corda_config lora_ga_config astra_config": "initialization only",
    "qalora_group_size": "used only with use_qalora, which is rejected",
    "megatron_core": "used only with megatron_config, which is rejected",
    "runtime_config": "never saved",
}
#: Initializations that leave the base weights unchanged, unlike PiSSA, OLoRA, CorDA, LoftQ, LoRA-GA and Astra.
_SAFE_INITS = ("gaussian", "eva", "orthogonal", "mica", "nora")


def check_initialization(config: LoraConfig, caller: str = "export") -> None:
    """Raise ValueError unless the adapter applies to the original base weights."""
    init = config.init_lora_weights
    if isinstance(init, str) and init.lower() not in _SAFE_INITS:
        raise ValueError(
            f"{caller}: init_lora_weights is {init!r}, which may change the base weights. Convert the adapter to plain LoRA "
            "with save_pretrained(path_initial_model_for_weight_conversion=...)"
        )


def check_fields(config: LoraConfig, caller: str = "export") -> None:
    """Raise ValueError if a field is set that is not known to be plain LoRA, including fields of future PEFT versions."""
    for f in dataclasses.fields(LoraConfig):
        if f.name in KEPT or f.name in WRITTEN or any(f.name in names.split() for names in DROPPED):
            continue
        default = f.default if f.default_factory is dataclasses.MISSING else f.default_factory()
        value = getattr(config, f.name, default)
        if value != default and (value or default):
            raise ValueError(
                f"{caller}: {f.name} is {value!r}, which is not plain LoRA; keep it with save_pretrained(), or "
                "merge it into the base model with merge_and_unload()"
            )


def plain_config(
    source: LoraConfig,
    layers: set[str],
    r: int,
    lora_alpha: int,
    model: nn.Module,
    names: set[str],
    parameters: dict[str, str],
) -> LoraConfig:
    """Build the config of an adapter with exactly these ``layers`` of the base model, from the pool's config ``source``.

    Args:
        names: The names of all modules of ``model``, which contains the pool.
        parameters: For each layer that adapts a parameter, that parameter's name in the base model.
    """
    config = LoraConfig(**{name: copy.deepcopy(getattr(source, name)) for name in KEPT if name != "auto_mapping"})
    config.inference_mode = True
    config.auto_mapping = source.auto_mapping or _auto_mapping(source, model)
    if config.modules_to_save is not None:
        config.modules_to_save = list(dict.fromkeys(config.modules_to_save))  # PEFT appends heads on every load
    # A tied head has its own A and B in the checkpoint, so it is exported as an ordinary layer.
    if getattr(source, "target_modules_to_tie", None):
        config.ensure_weight_tying = False

    targets = {path for path in layers if path not in parameters and not _is_inside(path, parameters)}
    adapted = {parameters[path] for path in layers if path in parameters}
    config.target_modules = _exact_targets(config, targets, {_unwrapped(name) for name in names}) if targets else []
    if adapted:
        config.target_parameters = _exact_parameters(adapted, {name for name, _ in model.named_parameters()})
    config.r, config.lora_alpha = r, lora_alpha
    return config


def _is_inside(path: str, parameters: dict[str, str]) -> bool:
    """Return whether PEFT adapts this layer as part of another one, as it does for ``MultiheadAttention.out_proj``."""
    if ".base_layer." not in path:
        return False
    outer = path.partition(".base_layer.")[0]
    if outer in parameters:
        raise ValueError(f"export: {path} is inside {outer}, which adapts a parameter; no LoraConfig can target both")
    return True


def _exact_parameters(adapted: set[str], names: set[str]) -> list[str]:
    """Return the shortest name suffixes that match these parameters and no others."""
    plain = {_unwrapped(name.removeprefix("base_model.model.")) for name in names if ".lora_" not in name}
    for parts in (2, 3):
        ends = {".".join(name.split(".")[-parts:]) for name in adapted}
        if {name for name in plain if any(f".{name}".endswith(f".{end}") for end in ends)} == adapted:
            return sorted(ends)
    return sorted(adapted)


def _auto_mapping(source: LoraConfig, model: Any) -> dict[str, str] | None:
    """Return the ``auto_mapping`` that AutoPeftModel needs to find the base class when there is no ``task_type``."""
    if source.task_type is not None or not hasattr(model, "get_base_model"):
        return None
    base = type(model.get_base_model())
    return {"base_model_class": base.__name__, "parent_library": base.__module__}


def _unwrapped(name: str) -> str:
    """Remove PEFT's wrappers from a module name."""
    return re.sub(r"\.(base_layer|original_module|token_adapter)(?=\.|$)", "", name)


def _exact_targets(config: LoraConfig, paths: set[str], names: set[str]) -> list[str] | str:
    """Return a ``target_modules`` that matches ``paths`` and no other module in ``names``.

    Inference engines expect leaf names, so those are tried first, then full names. One full name can be a suffix of another,
    so the last resort is a regular expression.
    """
    candidate = copy.copy(config)
    for targets in ({path.rpartition(".")[2] for path in paths}, paths):
        candidate.target_modules = targets
        if {name for name in names | paths if name and check_target_module_exists(candidate, name)} == paths:
            return sorted(targets)
    return "|".join(re.escape(path) for path in sorted(paths))
