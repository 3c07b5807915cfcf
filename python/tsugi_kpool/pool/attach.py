"""The part of ``attach`` that needs a ``KPoolLoraConfig``.

A manually built pool consists of plain LoRA adapters named ``adapter_0``, ``adapter_1``, …, and is attached with
``attach(model, config=KPoolLoraConfig(...))``. PEFT freezes added adapters, so call ``attach(model,
config=config).close()`` once before you create the optimizer. Such a pool exports ``modules_to_save`` and trained
tokens only with ``"per_adapter"``, and trained biases only with the other modes.

Under ``Trainer``, it needs ``KPoolCallback(config)``, and ``trainer.create_optimizer()`` before a resume. DDP's
``static_graph`` is not supported.
"""

from typing import Any

import torch
from torch import nn

from ..handle.base import Pool
from ..sync.config import SyncConfig
from ..sync.optimizers import parameter_ids
from ..util.warn import warn_user
from ..util.wrappers import check_not_fsdp1, unwrap, unwrap_optimizer
from .config import KPoolLoraConfig
from .freezing import ProtectedFlags, trainable_flags, unfreeze
from .local import LocalPool
from .members import Members, find_members, find_tuner
from .rotating import RotatingPool
from .watch import watch
from .whole import config_of, end_evaluation


def attach_pool(
    wrapped: nn.Module, given: Any, wrapper: Any, group: Any, address: Any, max_grad_norm: float | None
) -> Pool:
    """Attach a pool. The model and the optimizer may still be wrapped."""
    model = unwrap(wrapped)
    config = resolve_config(model, given)
    if not config.all_learn:
        check_wrapping(wrapped)
    end_evaluation(model)
    members = find_members(model, config.n_adapters)
    if members.shows_whole:
        raise RuntimeError("attach: the model is inside `with whole_pool(model):`; attach outside of it")
    optimizer = unwrap_optimizer(wrapper)
    if optimizer is not None:
        _check_holds_all(optimizer, members)
    pool: LocalPool | RotatingPool
    if config.all_learn:
        settings = _checked_sync_config(config, address)
        pool = LocalPool(model, settings, optimizer, group, address, config, members)
    else:
        pool = RotatingPool(model, config, members, optimizer=optimizer, group=group, max_grad_norm=max_grad_norm)
        pool.checks.gradient_state = getattr(wrapper, "gradient_state", None)
        if wrapper is not optimizer and pool.checks.gradient_state is None and pool.checks.steps_itself:
            warn_user(
                f"attach: the pool steps the {type(optimizer).__name__} inside the {type(wrapper).__name__}, so that "
                "wrapper has no effect on the adapters. Set overlap=False to step it yourself"
            )
    unfreeze(members)
    pool.remove_on_close(*watch(members, model))
    if members.is_manual:
        pool.remove_on_close(ProtectedFlags(members))
    members.activate_in(model, pool.select(0))
    return pool


def check_wrapping(model: nn.Module) -> None:
    """Raise TypeError for a model in FSDP1, or in a DDP wrapper that would still average a pool's gradients."""
    check_not_fsdp1(model)
    for module in model.modules():
        if isinstance(module, nn.parallel.DistributedDataParallel) and not getattr(module, "_tsugi_kept_local", False):
            raise TypeError(
                "the model is wrapped in DistributedDataParallel, which would average every gradient itself. Do not wrap "
                "it, or call tsugi_kpool.keep_ddp_local(model) right after wrapping"
            )


def resolve_config(model: nn.Module, given: Any) -> KPoolLoraConfig:
    """Return the given configuration, or else the pool's own. Raises if they describe different pools."""
    tuner = find_tuner(model)
    if isinstance(given, SyncConfig) and tuner is not None:
        raise ValueError(
            "attach: config is a SyncConfig, but the model is a pool, which has its own settings; leave it out"
        )
    own = config_of(model, None if isinstance(given, SyncConfig) else given, "attach")
    config = own if given is None else given
    for name in ("n_adapters", "k_active"):  # evaluation and export depend on them
        here, there = getattr(config, name), getattr(own, name)
        if here != there:
            raise ValueError(f"attach: config.{name} is {here}, the model's pool has {there}")
    if tuner is not None and tuner.whole:
        raise RuntimeError(
            "attach: this pool was loaded for inference; load it with PeftModel.from_pretrained(..., is_trainable=True), "
            "or call model.set_adapter(name) before creating the optimizer"
        )
    return config


def _checked_sync_config(config: KPoolLoraConfig, address: Any) -> SyncConfig:
    """Return :func:`sync_config`, and warn about the fields that have no effect."""
    if names := config.ignored_fields():
        ignored = ", ".join(f"{name}={getattr(config, name)!r}" for name in names)
        warn_user(f"attach: these settings have no effect with all_learn=True: {ignored}. Leave them out")
    if address is not None and config.routing_strategy != "round_robin":
        warn_user(
            f"attach: routing_strategy={config.routing_strategy!r} has no effect with a coordinator. Leave it out"
        )
    return sync_config(config)


def sync_config(config: KPoolLoraConfig) -> SyncConfig:
    """Return the ``SyncConfig`` that corresponds to a configuration with ``all_learn=True``."""
    same = ("overlap", "max_mbit_s", "sync_timeout_s", "nonfinite_limit", "diagnostics_dir")
    fields: dict[str, Any] = {name: getattr(config, name) for name in same}
    fields |= dict(wire_dtype=str(config.wire_dtype or "int4"), lr_scaling=config.lr_scaling or "adam")
    fields |= dict(num_fragments=config.n_adapters, fragments_per_sync=config.k_active)
    return SyncConfig(trigger="round_robin", **fields)


def _check_holds_all(optimizer: torch.optim.Optimizer, members: Members) -> None:
    held = parameter_ids(optimizer)
    missing = [
        name
        for name, own, flags in zip(members.names, members.parameters, trainable_flags(members))
        if any(id(p) not in held for p, is_trained in zip(own, flags) if is_trained)
    ]
    if missing:
        remedy = "Create the optimizer after get_peft_model: torch.optim.AdamW(p for p in model.parameters() if p.requires_grad)"
        if members.is_manual:
            remedy = (
                "Manually added adapters start frozen: attach first, then give the optimizer the parameters that require "
                "gradients, and attach again with it"
            )
        raise ValueError(
            f"attach: the optimizer does not hold all parameters of {len(missing)} of {len(members.names)} adapters "
            f"(first: {missing[0]!r}). {remedy}"
        )
