"""What the ``Trainer`` callback does in addition for a pool."""

import logging
from typing import Any

import torch
from torch import Tensor, nn

from ..handle.base import Pool
from ..util.wrappers import unwrap
from .config import KPoolLoraConfig
from .freezing import unfreeze
from .holding import hold_action_of
from .members import find_members, find_tuner
from .stepping import learning_rates
from .watch import allow_partial_eval
from .whole import evaluate_active, evaluate_whole

_log = logging.getLogger(__name__)


def prepare_model(model: nn.Module, config: Any, evaluate_whole_pool: bool, for_optimizer: bool) -> None:
    """Choose what ``model.eval()`` activates. ``for_optimizer`` also unfreezes a manually built pool."""
    tuner = find_tuner(unwrap(model))
    config = config if isinstance(config, KPoolLoraConfig) else None
    if config is None and tuner is None:
        return  # attach will report it
    if config is not None and for_optimizer:
        unfreeze(find_members(unwrap(model), config.n_adapters))
    if evaluate_whole_pool:
        evaluate_whole(model, config)
    else:
        evaluate_active(model)
        if tuner is not None:
            allow_partial_eval(tuner)


class Rotation:
    """Takes over clipping and flushing for a K-of-N pool. ``Trainer`` would clip gradients before they are aggregated."""

    def __init__(self, pool: Pool, model: nn.Module, optimizer: torch.optim.Optimizer, args: Any):
        self._pool, self._optimizer, self._args, self._max_grad_norm = pool, optimizer, args, args.max_grad_norm or 0.0
        pooled = {p for own in pool.adapter_params.values() for p in own}
        self._others = [p for p in model.parameters() if p not in pooled]  # some may be unfrozen later
        #: Whether the ranks' weights differ between flushes.
        self.steps_locally = hold_action_of(pool.config, optimizer) == "local"
        self._rates: list[float | Tensor] | None = None
        if self._max_grad_norm > 0:
            _log.info(
                "max_grad_norm = %g clips each adapter's gradient by itself, after aggregation", args.max_grad_norm
            )

    def before_step(self) -> None:
        self._args.max_grad_norm = 0.0

    def before_optimizer_step(self) -> None:
        self.remove()
        if self._others and self._max_grad_norm > 0:  # such as modules_to_save, which DDP has averaged
            nn.utils.clip_grad_norm_(self._others, self._max_grad_norm)
        self._rates = learning_rates(self._optimizer)

    def flush(self) -> None:
        """Flush at the learning rates of the last step, because the scheduler has already advanced."""
        groups = self._optimizer.param_groups
        current = [group["lr"] for group in groups]
        for group, lr in zip(groups, self._rates or current):
            group["lr"] = lr
        try:
            params = self._pool.adapter_params
            left = [p for decision in self._pool.flush() for p in params[decision.adapter_idx] if p.grad is not None]
            if left:  # with overlap=False
                self._optimizer.step()
                for parameter in left:
                    parameter.grad = None
        finally:
            for group, lr in zip(groups, current):
                group["lr"] = lr

    def remove(self) -> None:
        self._args.max_grad_norm = self._max_grad_norm
