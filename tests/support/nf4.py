"""Puts a model that is on a GPU into NF4, without a checkpoint to load."""

import torch
from bitsandbytes.nn import Linear4bit, Params4bit
from torch import nn


def to_nf4(model: nn.Module, compute_dtype: torch.dtype) -> dict[str, Linear4bit]:
    """Replace the linear layers other than the head, and return the new ones by name."""
    layers = {}
    for name, old in [*model.named_modules()]:
        if type(old) is nn.Linear and name != "lm_head":
            new = Linear4bit(old.in_features, old.out_features, False, compute_dtype, quant_type="nf4", device="meta")
            new.weight = Params4bit(old.weight.data, False, quant_type="nf4", module=new).to("cuda")
            new.bias = old.bias
            model.set_submodule(name, new)
            layers[name] = new

    vars(model)["is_loaded_in_4bit"] = True
    return layers
