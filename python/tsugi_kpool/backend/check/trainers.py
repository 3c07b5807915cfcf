"""The step of a transformers ``Trainer``, such as one of TRL, for ``check_backend``."""

from __future__ import annotations

import contextlib
import copy
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

from torch import Tensor, nn

from ..core.sharding import is_shard
from .steps import Batch, LossFunction, autocast_dtypes, devices_of

if TYPE_CHECKING:
    from transformers import Trainer

#: The attributes in which trainers collect what their steps have computed.
_LOGS = ("state", "_metrics", "_logs", "_stored_metrics", "accum_loss_components")


def is_trainer(value: object) -> bool:
    """Importing the class would take seconds."""
    return isinstance(value, getattr(sys.modules.get("transformers.trainer"), "Trainer", ()))


@contextlib.contextmanager
def step_of(trainer: Trainer, batch: Batch | None) -> Iterator[tuple[Batch, LossFunction]]:
    """Yield the batch and the loss of a step, under the trainer's autocast and checkpointing. It logs nothing of it."""
    if trainer.is_fsdp_enabled and _awaits_sharding(trainer):
        raise ValueError(
            f"check_backend: model is a Trainer whose weights are not on {trainer.args.device.type} until FSDP shards "
            "them; call it after trainer.train(), for example with max_steps=1"
        )

    trainer = copy.copy(trainer)
    own = vars(trainer)
    own.update({name: copy.deepcopy(own[name]) for name in _LOGS if name in own})
    trainer.current_gradient_accumulation_steps = 1

    def loss(model: nn.Module, inputs: Batch) -> Tensor:
        with trainer.compute_loss_context_manager():
            return trainer.compute_loss(model, dict(inputs))

    has_autocast = autocast_dtypes(devices_of(trainer.model))
    with contextlib.nullcontext() if has_autocast else trainer.accelerator.autocast():
        if batch is None:
            batch = next(iter(trainer.get_train_dataloader()))
        inputs = trainer._prepare_inputs(batch)  # in which GRPO generates its completions
        with _checkpointing(trainer):
            yield inputs, loss


def _awaits_sharding(trainer: Trainer) -> bool:
    device_type = trainer.args.device.type
    return any(not is_shard(each) and each.device.type != device_type for each in trainer.model.parameters())


@contextlib.contextmanager
def _checkpointing(trainer: Trainer) -> Iterator[None]:
    """``Trainer`` turns it on only in ``train()``."""
    model, args = trainer.model, vars(trainer.args)
    name = next((name for name in ("activation_checkpointing", "gradient_checkpointing") if args.get(name)), None)
    if name is None or getattr(model, f"is_{name}", True):
        yield
        return

    options = dict(args.get(f"{name}_kwargs") or {})
    own = {key: options.pop(key) for key in ("every_n_layers", "offload") if key in options}
    hooks = {module: set(module._forward_hooks) for module in model.modules()}
    getattr(model, f"{name}_enable")(options or None, **own)
    added = [(module, key) for module in hooks for key in module._forward_hooks.keys() - hooks[module]]
    try:
        yield
    finally:
        getattr(model, f"{name}_disable")()
        for module, key in added:  # which make the inputs require gradients
            module._forward_hooks.pop(key, None)
