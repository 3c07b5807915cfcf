"""``attach``: checks its arguments and chooses the training mode. The pool package is imported only for pools."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from peft import LoraConfig
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import nn

from . import ops
from .comm.ddp import keep_local
from .handle.base import Pool, is_number
from .handle.registry import find_pool
from .runlog import COORDINATOR_VARIABLE
from .sync.config import SyncConfig
from .sync.handle import Sync
from .util.launchers import size_variable
from .util.warn import warn_user
from .util.wrappers import check_not_fsdp1, unwrap, unwrap_optimizer

if TYPE_CHECKING:
    from .runlog.joining import Intent


class Coordinator(NamedTuple):
    """The address of an elastic run, and the argument or variable that gave it."""

    source: str
    text: str


def attach(
    model: nn.Module,
    *,
    optimizer: torch.optim.Optimizer | None = None,
    group: Any = None,
    max_grad_norm: float | None = None,
    config: SyncConfig | LoraConfig | None = None,
    coordinator: str | None = None,
) -> Pool:
    """Set up distributed training of a PEFT adapter, in place of DistributedDataParallel.

    An ordinary adapter is trained with local SGD: each process steps its own optimizer, and fragments of the adapter are
    averaged in the background. On one process the result is bitwise equal to plain PEFT. A model that was built with
    ``KPoolLoraConfig`` is trained as a K-of-N pool.

    Args:
        model: A PEFT model, which may be compiled. An ordinary adapter may already be wrapped in DDP.
        optimizer: The adapter's optimizer. Local SGD scales its learning rate to match DDP. A pool steps it for each
            adapter whose gradients have arrived, which lets communication overlap with the next steps.
        group: The process group; the default group if None.
        max_grad_norm: For pools only: clip each adapter's aggregated gradient to this norm.
        config: A :class:`SyncConfig` for an ordinary adapter, or the ``KPoolLoraConfig`` of a manually built pool.
        coordinator: The address of an elastic run, which workers can join and leave at any time: ``host:port#key`` as
            printed by ``tsugi-kpool coordinator``, ``host:port/run#key`` or ``s3://bucket/run#key``. Defaults to
            ``TSUGI_KPOOL_COORDINATOR``; without either, ``torch.distributed`` is used.

    Returns:
        The handle. Call its ``close()`` after training, or use it as a context manager.

    Raises:
        RuntimeError: If the model is already attached, or is a K-of-N pool and the native library is missing.
        TypeError: If an argument has the wrong type, or the model is wrapped in FSDP1.
        ValueError: If the model has no adapter, the arguments do not match it, or they differ between ranks.

    Examples:
        >>> sync = tsugi_kpool.attach(model, optimizer=opt)
        >>> for batch in loader:
        ...     with sync.step():
        ...         model(**batch).loss.backward()
        ...     opt.step()
        ...     opt.zero_grad()
        >>> sync.close()
    """
    return attach_with(model, optimizer, group, max_grad_norm, config, find_coordinator(coordinator), None)


def attach_with(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | None,
    group: Any,
    max_grad_norm: float | None,
    config: SyncConfig | LoraConfig | None,
    coordinator: Coordinator | None,
    intent: Intent | None,
) -> Pool:
    """Do what :func:`attach` does, for a worker that may know its experiment."""
    if not isinstance(model, nn.Module):
        raise TypeError(f"attach: model is a {type(model).__name__}, expected the model from get_peft_model")
    if not is_config(config):
        raise TypeError(
            f"attach: config is a {type(config).__name__}, expected a SyncConfig, a KPoolLoraConfig or None"
        )
    if max_grad_norm is not None and not (is_number(max_grad_norm) and max_grad_norm > 0):
        raise ValueError(f"attach: max_grad_norm is {max_grad_norm!r}, expected a number above 0")
    inner = unwrap(model)
    if find_pool(inner) is not None:
        raise RuntimeError(
            "attach: this model has a pool attached already; call its close() first, for example "
            "tsugi_kpool.get_runtime(model).close(). close(flush=False) drops unsynchronized steps"
        )
    check_not_fsdp1(model)
    is_local_sgd = uses_local_sgd(inner, config)
    if not is_local_sgd:
        ops.require_native("attach: a K-of-N pool")
    if is_local_sgd and max_grad_norm is not None:
        raise ValueError(
            f"attach: max_grad_norm is {max_grad_norm}, but local SGD does not touch gradients: clip them before opt.step()"
        )
    address = None
    if coordinator is not None:
        from .runlog.joining import Intent

        address = _coordinator_address(coordinator, is_local_sgd, group), intent or Intent()
    if is_ordinary(inner, config):
        assert not isinstance(config, LoraConfig)
        handle: Pool = Sync(inner, config or SyncConfig(), unwrap_optimizer(optimizer), group, address)
    else:
        from .pool.attach import attach_pool

        handle = attach_pool(model, config, optimizer, group, address, max_grad_norm)
    _warn_if_not_training(handle, address)
    return handle


def keep_ddp_local(ddp: nn.parallel.DistributedDataParallel, pooled: Iterable[nn.Parameter] | None = None) -> None:
    """Stop a DDP wrapper from averaging the adapters' gradients. ``attach`` does this for the wrappers that it finds.

    Call it before you pass a wrapped pool to ``attach``. DDP still averages a pool's ``modules_to_save``.

    Args:
        ddp: The wrapper. For a pool, it needs ``find_unused_parameters=True`` and no static graph.
        pooled: The parameters to exclude; by default the pool's, or all of them if the model has no pool.

    Examples:
        >>> ddp = DistributedDataParallel(model, find_unused_parameters=True)
        >>> tsugi_kpool.keep_ddp_local(ddp)
    """
    model = unwrap(ddp)
    if pooled is None and _has_pool_tuner(model):
        from .pool.members import find_members

        pooled = [p for own in find_members(model, 0).parameters for p in own]
    keep_local(ddp, model.parameters() if pooled is None else pooled, not is_ordinary(model, None)).is_permanent = True


def is_config(config: Any) -> bool:
    return config is None or isinstance(config, SyncConfig) or getattr(config, "peft_type", None) == "KPOOL"


def is_ordinary(model: nn.Module, config: Any) -> bool:
    """Return whether ``attach`` treats the unwrapped ``model`` as one ordinary adapter."""
    layers = [module for module in model.modules() if isinstance(module, BaseTunerLayer)]
    if not layers or _has_pool_tuner(model):
        return False
    if isinstance(config, SyncConfig):
        return True
    is_manual_pool = any("adapter_0" in layer._get_available_adapters() for layer in layers)
    if not is_manual_pool and config is not None and config.all_learn:
        raise ValueError(
            "attach: config is a KPoolLoraConfig with all_learn=True, but the model has one ordinary adapter. Pass a "
            "SyncConfig instead, with num_fragments for n_adapters and fragments_per_sync for k_active"
        )
    return not is_manual_pool and config is None


def uses_local_sgd(model: nn.Module, config: Any) -> bool:
    """Return whether the unwrapped ``model`` is an ordinary adapter, or a pool with ``all_learn=True``."""
    if is_ordinary(model, config):
        return True
    from .pool.attach import resolve_config

    return resolve_config(model, config).all_learn


def _has_pool_tuner(model: nn.Module) -> bool:
    return any(hasattr(type(module), "active_pool") for module in model.modules())


def find_coordinator(coordinator: str | None) -> Coordinator | None:
    if coordinator is not None:
        return Coordinator("attach: coordinator", coordinator)
    text = os.environ.get(COORDINATOR_VARIABLE)
    return Coordinator(COORDINATOR_VARIABLE, text) if text else None


def _coordinator_address(coordinator: Coordinator, is_local_sgd: bool, group: Any) -> Any:
    name, text = coordinator
    if not is_local_sgd:
        raise ValueError(f"{name} is set, but a K-of-N pool cannot use a coordinator; build it with all_learn=True")
    if group is not None:
        raise ValueError(f"{name} is set, and so is group; a coordinator's workers are in no process group")
    from .runlog.address import parse_address

    return parse_address(text, name)


def _warn_if_not_training(handle: Pool, address: Any) -> None:
    variable = size_variable()
    if address is None and variable and not (dist.is_available() and dist.is_initialized()):
        warn_user(
            f"attach: {os.environ[variable]} processes were started ({variable}), but torch.distributed is not "
            "initialized, so each trains alone. Call torch.distributed.init_process_group() before attach"
        )
    if not any(p.requires_grad for own in handle.adapter_params.values() for p in own):
        warn_user(
            "attach: all adapters are frozen. Unfreeze them with model.set_adapter(name) or requires_grad_(True), or "
            "load them with PeftModel.from_pretrained(..., is_trainable=True)"
        )
