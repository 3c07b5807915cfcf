"""Build a pool on a model that already has adapters, for example when a notebook cell runs twice.

PEFT modifies the model in place. An existing pool of the same name is replaced as if the base model were fresh.
LoRA adapters that an earlier ``get_peft_model`` left in a base model are deactivated; other adapters are rejected.
"""

import contextlib
from collections.abc import Iterator

from peft import PeftModel
from peft.tuners.lora import LoraLayer
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils.other import AuxiliaryTrainingWrapper
from torch import nn

from ..util.warn import warn_user
from .members import PoolTuner
from .watch import LookForUnattached


def unwrap_base_model(model: nn.Module) -> nn.Module:
    """Return the base model of a pool's PeftModel, or any other model unchanged."""
    tuner = model.base_model if isinstance(model, PeftModel) else None
    return tuner.model if isinstance(tuner, PoolTuner) else model


@contextlib.contextmanager
def replacing_pool(model: nn.Module, name: str) -> Iterator[None]:
    """Remove an existing pool ``name`` while its replacement is built. A model's only pool is restored on failure."""
    previous = LookForUnattached.tuner_of(model)
    _check_other_adapters(model, previous)
    if previous is None or previous.pools != [name]:  # keep any other pools
        if previous is not None and name in previous.pools:
            previous.delete_adapter(name)
        LookForUnattached.remove(model)
        yield
        return
    LookForUnattached.remove(model)
    configs = model.__dict__.pop("peft_config", None)
    before = [(module, dict(module._modules)) for module in model.modules()]
    _remove_wrappers(model)
    try:
        yield
    except BaseException:
        for module, children in before:
            module._modules.update(children)
        model.__dict__["peft_config"] = configs
        LookForUnattached.install(previous)
        raise


def _remove_wrappers(parent: nn.Module) -> None:
    for name, child in list(parent.named_children()):
        while isinstance(child, (LoraLayer, AuxiliaryTrainingWrapper)):
            if isinstance(child, LoraLayer) and child.merged:
                child.unmerge()
            child = child.base_layer if isinstance(child, LoraLayer) else child.original_module
            setattr(parent, name, child)
        _remove_wrappers(child)  # nested wrappers, such as an attention layer's output projection


def _check_other_adapters(model: nn.Module, previous: PoolTuner | None) -> None:
    layers = [module for module in model.modules() if isinstance(module, BaseTunerLayer)]
    others = {name for layer in layers for name in layer._get_available_adapters()}
    if previous is not None:
        others -= {name for pool in previous.pools for name in (pool, *previous.members(pool))}
    is_wrapped = isinstance(model, PeftModel) or getattr(model, "_hf_peft_config_loaded", False)
    if others and not is_wrapped and all(isinstance(layer, LoraLayer) for layer in layers):
        warn_user(
            f"this base model already has the LoRA adapter {', '.join(map(repr, sorted(others)))} from an earlier "
            "get_peft_model. It is deactivated, and is not saved or exported with the pool. To train on top of it, call "
            "merge_and_unload() first"
        )
        configs = vars(model).pop("peft_config", {})  # the earlier PeftModel keeps them
        if previous is not None:
            previous.peft_config = vars(model)["peft_config"] = {pool: configs[pool] for pool in previous.pools}
    elif others:
        raise ValueError(
            f"the model already has non-pool adapters: {', '.join(map(repr, sorted(others)))}. Merge them with "
            "model = model.merge_and_unload() or remove them with model.unload(). If they came from transformers' "
            "add_adapter, save them, load them with PeftModel.from_pretrained(base, folder), and merge that model"
        )
