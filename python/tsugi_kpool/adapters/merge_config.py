"""Combine the configs of several adapters into the config of their sum."""

import re
from typing import Any

from peft import LoraConfig

from .checkpoint import SINGLE_EXPERT, Adapter, is_targeted

_FILTERS = ("exclude_modules", "layers_to_transform", "layers_pattern")


def merged_config(adapters: list[Adapter], base: str | None) -> LoraConfig:
    """Return the config of the sum, without rank and alpha. Raise ValueError for fields that conflict."""
    configs = [adapter.config for adapter in adapters]

    def common(field: str, hint: str = "") -> Any:
        return _common(field, {adapter.name: getattr(adapter.config, field) for adapter in adapters}, hint)

    def union(field: str) -> list[str] | None:
        return list(dict.fromkeys(name for each in configs for name in getattr(each, field) or ())) or None

    mappings = {adapter.name: adapter.config.auto_mapping or {} for adapter in adapters}
    _common("auto_mapping", {name: mapping.get("base_model_class") for name, mapping in mappings.items()})
    hint = "; pass base= (--base) if these are the same model"
    revisions = {each.revision for each in configs} - {None}
    config = LoraConfig(
        inference_mode=True,
        task_type=common("task_type"),
        base_model_name_or_path=base or common("base_model_name_or_path", hint),
        revision=None if base and len(revisions) > 1 else common("revision", hint),
        auto_mapping=next(filter(None, mappings.values()), None),
        fan_in_fan_out=any(each.fan_in_fan_out for each in configs),
        bias=min((each.bias for each in configs), key=["all", "lora_only", "none"].index),
        modules_to_save=union("modules_to_save"),
        target_parameters=union("target_parameters"),
        trainable_token_indices=common("trainable_token_indices"),
        ensure_weight_tying=_keeps_tying(adapters),
    )
    _set_targets(config, adapters)
    return config


def _common(field: str, values: dict[str, Any], hint: str = "") -> Any:
    """Return the value shared by all adapters that set this field, or None."""
    (name, value), *others = [(name, value) for name, value in values.items() if value] or [("", None)]
    for other, different in others:
        if different != value:
            raise ValueError(f"merge: {field} is {value!r} in {name} and {different!r} in {other}{hint}")
    return value


def _keeps_tying(adapters: list[Adapter]) -> bool:
    """Return whether the sum is still tied. If not, a tied head becomes an ordinary LoRA layer."""
    involved = [adapter for adapter in adapters if adapter.touches_embeddings] or adapters
    tying = [adapter for adapter in involved if adapter.config.ensure_weight_tying]
    scalings = (
        {each.scaling for layer, each in adapter.layers.items() if each.embedding or layer.module in adapter.tied}
        for adapter in tying
    )
    if len(tying) == len(involved) and all(len(each) <= 1 for each in scalings):
        return True
    for adapter in tying:
        if adapter.touches_embeddings and not adapter.tied:
            raise ValueError(
                f"merge: ensure_weight_tying is True in {adapter.name}, but the sum cannot be tied. If the base model has no tied "
                "weights, set it to false in adapter_config.json; otherwise use merge_and_unload()"
            )
    return False


def _set_targets(config: LoraConfig, adapters: list[Adapter]) -> None:
    """Keep the adapters' targets if they agree. Otherwise name exactly the modules that have LoRA matrices."""
    first, fields = adapters[0].config, ("target_modules", *_FILTERS)
    is_untied = not config.ensure_weight_tying and any(adapter.tied for adapter in adapters)
    agree = all(getattr(adapter.config, name) == getattr(first, name) for adapter in adapters for name in fields)
    is_shared = agree and not is_untied
    for name in fields if is_shared else ():
        setattr(config, name, getattr(first, name))
    targets: set[str] = set()
    for adapter in adapters:
        own = adapter.config
        modules = sorted(layer.module for layer in adapter.layers if not layer.parameters)
        ignored = [name for name in modules if name not in adapter.tied and is_targeted(own, name) is False]
        if ignored and (not is_shared or len(ignored) == len(adapter.layers)):
            raise ValueError(
                f"merge: {adapter.name} has LoRA matrices for {ignored[0]}, which PEFT would ignore: target_modules, "
                f"{', '.join(_FILTERS)} and modules_to_save in its adapter_config.json do not select that module"
            )
        if isinstance(own.target_modules, set) and all(getattr(own, name) in (None, [], set()) for name in _FILTERS):
            targets |= own.target_modules | (adapter.tied if is_untied else set())
        else:
            targets |= {_target_name(name) for name in modules if ".base_layer." not in name}
    if not is_shared:
        config.target_modules = targets


def _target_name(module: str) -> str:
    """Return an entry of ``target_modules`` for one module that still matches after transformers converts the path."""
    if expert := SINGLE_EXPERT.search(module):
        return expert[1]
    if module.endswith(".block_sparse_moe.gate"):
        return "gate"
    return re.sub(r"^(language_model\.)?model\.(?=layers\.)", "", module)
