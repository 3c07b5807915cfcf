"""Learning-rate scaling that makes the average of local Adam updates as large as DDP's update.

Adam divides by the magnitude of its gradients. Under DDP those are averages, which keep a fraction q of one worker's noise
(1 / n for n equal workers). A local Adam divides by more, so at the same learning rate the workers would be slower by

    factor = sqrt((signal + noise) / (signal + q noise))

The factor is 1 for identical gradients and sqrt(n) for pure noise, which is typical of fine-tuning. Each sync measures it:
the signal is the part of a worker's delta that correlates with the others' deltas.
"""

import functools
import math
import weakref
from collections.abc import Callable
from types import MethodType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .optimizers import Group, has_decoupled_decay, is_adam_like

#: Elements of the sketch from which the variance trigger estimates the factor.
SKETCH = 24
#: Steps after which momentum has forgotten a gradient.
_LONGEST_LAG = 500
#: Per optimizer that is inside its step: (group, key, original value, scaled value).
_scaled: weakref.WeakKeyDictionary[torch.optim.Optimizer, list[tuple[dict[str, Any], str, Any, Any]]]
_scaled = weakref.WeakKeyDictionary()


class MixingWeights(NamedTuple):
    """The weights with which the workers' deltas were averaged."""

    own: float  # of this worker
    others: float  # of all others together, over the same number of steps
    noise: float  # q


def estimate_factor(own: Tensor, moved: Tensor, weights: MixingWeights, steps: float) -> float | None:
    """Estimate the factor from one sync, or return None if it carries no information.

    Args:
        own: This worker's delta over ``steps`` steps.
        moved: The change of the global weights in that time, including ``own``.
    """
    if weights.others <= 0:
        return 1.0
    square, product = torch.stack((own.dot(own), own.dot(moved))).tolist()
    if not (0 < square < math.inf and math.isfinite(product)):
        return None
    correlation = min(max((product / square - weights.own) / weights.others, 0.0), 1.0)
    signal, noise = correlation / steps, 1 - correlation  # per step: signal adds up linearly, noise in squares
    return factor_for(signal, noise, weights.noise)


def factor_for(signal: float, noise: float, share_of_noise: float) -> float:
    """Return the factor for an average that keeps this share of one worker's noise."""
    return math.sqrt((signal + noise) / (signal + share_of_noise * noise))


def raised(optimizer: torch.optim.Optimizer, group: Group, factor: float) -> Group:
    """Return the entries of a group that multiply its learning rate by ``factor``, but not the decay of its weights."""
    entries = {"lr": group["lr"] * factor}
    if group.get("weight_decay") and has_decoupled_decay(optimizer, group):
        # A tensor lr indicates a compiled step, which is compiled again for each new value of a float.
        is_compiled = isinstance(group["lr"], Tensor)
        divisor = 2 ** (round(2 * math.log2(factor)) / 2) if is_compiled else factor
        entries["weight_decay"] = group["weight_decay"] / divisor
    return entries


def gradients_in(steps: int, momentum: float) -> float:
    """Return the number of independent gradients whose mean is as noisy as a delta of ``steps`` steps with momentum."""
    covariance = steps + 2 * sum((steps - lag) * momentum**lag for lag in range(1, min(steps, _LONGEST_LAG)))
    return steps**2 / covariance * (1 + momentum) / (1 - momentum)


class LRScaler:
    """Multiplies the learning rate of Adam-like groups by :attr:`factor` during ``optimizer.step()``.

    Schedulers and checkpoints see the user's value, also after a step that raised.

    Args:
        optimizer: None, or an optimizer that is not Adam-like, leaves the factor at 1.
    """

    def __init__(self, optimizer: torch.optim.Optimizer | None):
        self.factor = 1.0
        # A further multiplier, for a batch that has grown beyond the size that the user chose.
        self._boost = 1.0
        self._optimizer = optimizer
        self._uninstall: list[Callable[[], None]] = []

    def update(self, factor: float | None, fraction: float) -> None:
        """Blend in a factor that was measured on this ``fraction`` of all parameters."""
        if factor is None or self._optimizer is None or not _adam_groups(self._optimizer):
            return
        self.factor += fraction * (factor - self.factor)
        if not self._uninstall and self.factor * self._boost != 1.0:
            self._install(self._optimizer)

    def grow(self, growth: float) -> None:
        """Follow a batch that is ``growth`` times the user's. The noise of Adam's step falls by the square root."""
        self._boost = math.sqrt(growth)
        self.update(self.factor, 0.0)

    def close(self) -> None:
        """Leave the optimizer as it was."""
        if self._optimizer is not None:
            _restore(self._optimizer)
        for uninstall in self._uninstall:
            uninstall()
        self.factor, self._boost, self._uninstall = 1.0, 1.0, []

    def _install(self, optimizer: Any) -> None:
        """Wrap ``step``, because a post-hook does not run after an exception."""
        inner, was_patched = optimizer.step, "step" in vars(optimizer)

        @functools.wraps(getattr(inner, "__func__", inner))
        def step(_: Any, *args: Any, **kwargs: Any) -> Any:
            try:
                self._scale(optimizer)
                return inner(*args, **kwargs)
            finally:
                _restore(optimizer)

        def unwrap() -> None:
            if vars(optimizer).get("step") is wrapper:  # else it was wrapped again, and stays with a factor of 1
                setattr(optimizer, "step", inner) if was_patched else delattr(optimizer, "step")  # noqa: B010

        optimizer.step = wrapper = MethodType(step, optimizer)
        self._uninstall = [unwrap]
        # With a GradScaler, accelerate calls the method that it saw before, so hooks are needed too.
        if hasattr(optimizer, "_optimizer_step_pre_hooks"):
            hooks = optimizer.register_step_pre_hook(self._scale), optimizer.register_step_post_hook(_restore)
            self._uninstall += [hook.remove for hook in hooks]

    def _scale(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self.factor * self._boost == 1.0:
            return
        _restore(optimizer)  # the wrapper and the hook both come here, as do two adapters that share the optimizer
        entries = _scaled[optimizer] = []
        for group in _adam_groups(optimizer):
            values = raised(optimizer, group, self.factor)
            values["lr"] = values["lr"] * self._boost
            entries += [(group, name, group[name], value) for name, value in values.items()]
            group.update(values)


def _adam_groups(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    return [group for group in optimizer.param_groups if is_adam_like(optimizer, group)]


def _restore(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for group, name, original, scaled in _scaled.pop(optimizer, []):
        if group[name] is scaled:  # else it was assigned since
            group[name] = original
