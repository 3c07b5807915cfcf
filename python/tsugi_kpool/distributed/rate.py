"""The learning rate of an Adam that steps on each process, raised so that the mean of their steps is as long as DDP's step.

Adam divides by the size of the gradients that it sees. Under DDP those are a mean, with a part q of one process's noise: 1 / n for n
equal ones. An Adam that sees one process's gradients divides by more, and at the same rate all together learn more slowly, by

    factor = sqrt((signal + noise) / (signal + q noise))

So it is 1 where processes have the same gradients, and sqrt(n) where these are nearly all noise, as in most fine-tuning. Each trip
measures it: the signal is what a process's change has in common with that of the others.
"""

from __future__ import annotations

import math
import weakref
from typing import Any, NamedTuple

import torch
from torch import Tensor

#: Of each optimizer that is in a step: a group, the name of an entry, its own value, and the one that it has meanwhile.
_raised: weakref.WeakKeyDictionary[torch.optim.Optimizer, list[tuple[dict[str, Any], str, Any, Any]]]
_raised = weakref.WeakKeyDictionary()


class Shares(NamedTuple):
    """How the changes of all processes were mixed."""

    own: float  # what this one's was multiplied by
    others: float  # the same of all others together, for as many steps as this one took
    noise: float  # q


def factor_of(own: Tensor, moved: Tensor, shares: Shares, steps: int) -> float | None:
    """The factor by one trip; None where the trip does not tell.

    Args:
        own: this process's change in so many ``steps``, float32 [numel].
        moved: by how much the common parameters have moved meanwhile, ``own`` included.
    """
    if shares.others <= 0:
        return 1.0
    square, product = torch.stack((own.dot(own), own.dot(moved))).tolist()
    if not (0 < square < math.inf and math.isfinite(product)):
        return None
    common = min(max((product / square - shares.own) / shares.others, 0.0), 1.0)
    signal, noise = common / steps, 1 - common  # of one step: signals add up, and of noise only its square does
    return math.sqrt((signal + noise) / (signal + shares.noise * noise))


class Rate:
    """Multiplies the rates of an optimizer's Adam groups by :attr:`factor` while it steps; schedules and checkpoints see their own.

    Args:
        optimizer: None, or one without ``betas``, leaves the factor at 1.
    """

    def __init__(self, optimizer: torch.optim.Optimizer | None):
        self.factor = 1.0
        self._optimizer = optimizer if optimizer is not None and _adam_groups(optimizer) else None
        self._handles: list[Any] = []

    def follow(self, factor: float | None, part: float) -> None:
        """Take in a factor that was found for this part of all parameters, so that one round of trips makes the mean."""
        if factor is None or self._optimizer is None:
            return
        self.factor += part * (factor - self.factor)
        if not self._handles and self.factor != 1.0:
            self._handles = [
                self._optimizer.register_step_pre_hook(self._raise),
                self._optimizer.register_step_post_hook(_lower),
            ]

    def close(self) -> None:
        """Leave the optimizer as it was."""
        if self._optimizer is not None:
            _lower(self._optimizer)
        for handle in self._handles:
            handle.remove()
        self.factor, self._handles = 1.0, []

    def _raise(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        _lower(optimizer)  # after a step that failed, or where two adapters have one optimizer
        entries = _raised[optimizer] = []
        for group in _adam_groups(optimizer):
            values = {"lr": group["lr"] * self.factor}
            if group.get("weight_decay") and group.get("decoupled_weight_decay", True):
                values["weight_decay"] = group["weight_decay"] / self.factor  # which the rate multiplies
            entries += [(group, name, group[name], value) for name, value in values.items()]
            group.update(values)


def _adam_groups(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    return [group for group in optimizer.param_groups if "betas" in group]


def _lower(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for group, name, own, raised in _raised.pop(optimizer, []):
        if group[name] is raised:  # else a schedule has set another since
            group[name] = own
