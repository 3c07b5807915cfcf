"""Unwrapping of models and optimizers."""

from typing import Any

import peft
import torch
from peft.tuners.tuners_utils import BaseTuner
from torch import nn

FSDP1 = (
    "the model is wrapped in FullyShardedDataParallel (FSDP1), which flattens adapters into its own shards; use FSDP2: "
    "torch.distributed.fsdp.fully_shard(module, ignored_params=the adapters' parameters)"
)


def unwrap(model: nn.Module) -> nn.Module:
    """Return the model inside DistributedDataParallel, FSDP, torch.compile and similar wrappers."""
    if not isinstance(model, nn.Module):
        raise TypeError(f"model is a {type(model).__name__}, expected a torch.nn.Module")
    while True:
        inner = model._modules.get("_orig_mod", model._modules.get("module"))
        if inner is None or isinstance(model, (BaseTuner, peft.PeftModel)):
            return model
        model = inner


def unwrap_optimizer(optimizer: Any) -> torch.optim.Optimizer | None:
    """Return the optimizer inside accelerate's wrapper, or inside any other that stores it as ``.optimizer``."""
    while hasattr(optimizer, "param_groups") and hasattr(getattr(optimizer, "optimizer", None), "param_groups"):
        optimizer = optimizer.optimizer
    if optimizer is not None and not (hasattr(optimizer, "param_groups") and hasattr(optimizer, "step")):
        raise TypeError(f"attach: optimizer is a {type(optimizer).__name__}, expected a torch.optim.Optimizer")
    return optimizer


def group_indices(optimizer: torch.optim.Optimizer | None) -> dict[int, int]:
    """Map the ``id`` of each of the optimizer's parameters to the index of its group."""
    groups = [] if optimizer is None else optimizer.param_groups
    return {id(p): index for index, group in enumerate(groups) for p in group["params"]}


def check_not_fsdp1(model: nn.Module) -> None:
    from torch.distributed.fsdp import FullyShardedDataParallel

    if any(isinstance(module, FullyShardedDataParallel) for module in model.modules()):
        raise TypeError(FSDP1)
