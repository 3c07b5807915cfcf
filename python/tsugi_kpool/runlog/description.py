"""The description of an adapter: what must be equal on all workers, and what is needed to save it without a model."""

import json
from collections.abc import Sequence
from typing import Any, cast

import numpy as np
from torch import Tensor, nn

from ..comm.base_model import BaseModel, describe_base, differing_weights
from .objects import Head


def describe(fragments: Sequence[Sequence[nn.Parameter]], model: nn.Module) -> Head:
    """Describe the adapter and the frozen weights."""
    names = {id(p): _plain(name) for name, p in model.named_parameters()}
    trained = {id(p) for params in fragments for p in params}
    scaling = {}
    for prefix, module in ((_plain(name), module) for name, module in model.named_modules()):
        if isinstance(getattr(module, "scaling", None), dict):
            values = [module.scaling.get(adapter) for adapter in getattr(module, "active_adapters", ())]
            scaling[prefix] = [float(value) for value in values if isinstance(value, (int, float))]
    description = {
        "sizes": [sum(p.numel() for p in params) for params in fragments],
        "names": [[names.get(id(p), "?"), list(p.shape)] for params in fragments for p in params],
        "scaling": scaling,
        **describe_base(model, trained),
        "peft": _describe_checkpoint(model, names),
    }
    return json.loads(json.dumps(description, default=lambda v: sorted(v) if isinstance(v, set) else str(v)))


def _plain(name: str) -> str:
    return name.replace("_orig_mod.", "")


def _describe_checkpoint(model: nn.Module, names: dict[int, str]) -> Head | None:
    """Return the adapter's PEFT configuration, and the parameter name or None for each key of its checkpoint."""
    configs: Any = getattr(model, "peft_config", None)
    active: Any = getattr(model, "active_adapters", ()) if isinstance(configs, dict) else ()
    active = active() if callable(active) else active  # a method of transformers' models
    if len(active) != 1 or active[0] not in configs:
        return None
    from peft import get_peft_model_state_dict

    params: dict[str, Tensor] = {_plain(name): p for name, p in model.named_parameters(remove_duplicate=False)}
    params |= {_plain(name): buffer for name, buffer in model.named_buffers()}
    try:
        saved = get_peft_model_state_dict(model, params, active[0], save_embedding_layers=False)
    except Exception:  # the run does not depend on it
        return None
    prefix = "" if any(name.startswith("base_model.") for name in params) else "base_model.model."
    config = configs[active[0]].to_dict() | {"inference_mode": True}
    if config.get("task_type") is None:  # as save_pretrained does, for AutoPeftModel
        base: Any = getattr(model, "get_base_model", lambda: model)()
        config["auto_mapping"] = {"base_model_class": type(base).__name__, "parent_library": type(base).__module__}
    return {"config": config, "keys": {prefix + key: names.get(id(value)) for key, value in saved.items()}}


def difference(run: Head, own: Head) -> str | None:
    """Describe how a worker's adapter or base model differs from the run's, or return None."""
    if run["names"] != own["names"]:
        shapes = [dict(map(tuple, each["names"])) for each in (own, run)]
        name = next((n for n in [*shapes[1], *shapes[0]] if shapes[0].get(n) != shapes[1].get(n)), None)
        if name is None:
            return "the adapter's parameters are in a different order than on the other workers: build it the same way on all"
        here, there = (f"of shape {each[name]}" if name in each else "missing" for each in shapes)
        return f"it trains a different adapter from the others: {name} is {here} here, and {there} there"
    if run["sizes"] != own["sizes"]:
        return f"its adapter has fragments of {own['sizes']} values, and the others' of {run['sizes']}: check num_fragments"
    for name, there in run["scaling"].items():
        here = own["scaling"].get(name, there)
        if len(here) != len(there) or not np.allclose(here, there, rtol=1e-6, atol=0):
            return f"the scaling of {name} is {here} here, and {there} there: check lora_alpha, use_rslora and alpha_pattern"
    if names := differing_weights(cast(BaseModel, run), cast(BaseModel, own)):
        return f"it has a different base model from the others: {names[0]} differs. Load the same model on all"
    return None
