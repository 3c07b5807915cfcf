"""What a worker reports about its training: speed, batch size, loss and a hash of its data."""

import hashlib
import math
import statistics
from collections import deque
from typing import Any

import torch
from torch import Tensor, nn

from ...handle.base import loss_in
from ...handle.registry import loss_modules
from ...runlog.clock import Clock
from ...runlog.objects import Head
from ..batch_sizer import Pace

_HISTORY = 5  # measurements whose median counts, so that an evaluation does not


class Activity:
    """Measures the steps of ``model``. :meth:`close` removes its hooks."""

    def __init__(self, model: nn.Module, clock: Clock):
        #: A hash of the first training batch.
        self.data = ""
        #: Steps since the last report.
        self.steps = 0
        self._clock, self._samples, self._last_samples, self._weight = clock, 0.0, 1.0, 0.0
        self._paces: deque[Pace] = deque(maxlen=_HISTORY)
        self._periods: deque[float] = deque(maxlen=_HISTORY)
        self._began_at = self._reported_at = math.nan
        self._has_trained = self._is_in_step = False
        self._loss: float | Tensor | None = None
        observer = _Observer(self)
        self._hooks = [module.register_forward_hook(observer, with_kwargs=True) for module in loss_modules(model)]

    @property
    def step_s(self) -> float:
        """Seconds per step, without the time spent on syncs; 0 if unknown. It is smooth when batch sizes vary."""
        return statistics.median_low([p.seconds / p.samples for p in self._paces] or [0.0]) * self.batch_size

    @property
    def batch_size(self) -> float:
        return statistics.fmean(p.samples for p in self._paces) if self._paces else self._last_samples

    @property
    def last_step_s(self) -> float:
        """The duration of the step before the open one, or 0."""
        return self._paces[-1].seconds if self._paces else 0.0

    def pause(self) -> None:
        """End the time of a step, after its optimizer step."""
        if self._has_trained:
            self._paces.append(Pace(self._last_samples, max(self._clock.now() - self._began_at, 1e-6)))
        self._has_trained = False

    def begin_step(self) -> None:
        self._began_at, self._is_in_step = self._clock.now(), True

    def end_step(self, weight: float, samples: float, loss: float | Tensor | None) -> None:
        self._is_in_step, self._has_trained = False, weight > 0 and not math.isnan(self._began_at)
        self._loss = self._loss if loss is None else loss
        if weight > 0:
            self._last_samples = samples or 1.0
            self.steps, self._samples, self._weight = self.steps + 1, self._samples + samples, self._weight + weight

    def report(self, is_normalized: bool) -> Head:
        """Return the fields of a message about the steps since the last one.

        Args:
            is_normalized: Whether the optimizer normalizes its steps, as Adam does. The signal in a step then grows with the
                square root of its data, and so does the best weight.
        """
        if not self.steps:
            return {}
        now, steps, loss = self._clock.now(), self.steps, math.nan if self._loss is None else float(self._loss)
        if not math.isnan(self._reported_at):
            self._periods.append(now - self._reported_at)
        fields = {
            "steps": steps,
            "samples": self._samples,
            "batch_size": self.batch_size,
            "weight": (self._weight / steps) ** (0.5 if is_normalized else 1.0),
            "step_s": self.step_s,
            "period_s": max(self.step_s, statistics.median_low(self._periods or [0.0])),
            "loss": loss if math.isfinite(loss) else None,
            "data": self.data,
        }
        self.steps, self._samples, self._weight, self._reported_at = 0, 0.0, 0.0, now
        return fields

    def observe(self, inputs: list[Any], output: Any) -> None:
        if not self._is_in_step or not torch.is_grad_enabled():
            return
        if (loss := loss_in(output)) is not None:
            self._loss = loss
        if (
            not self.data
            and (first := next((x for x in inputs if type(x) is Tensor and x.numel() > 1), None)) is not None
        ):
            self.data = hashlib.sha256(repr(first.flatten()[:1024].tolist()).encode()).hexdigest()[:12]

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()


class _Observer:
    """A forward hook that does nothing in a compiled graph, or on a copy of the model."""

    def __init__(self, activity: Activity | None = None):
        self._activity = activity

    def __call__(self, module: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
        if not torch.compiler.is_compiling() and self._activity is not None:
            self._activity.observe([*args, *kwargs.values()], output)

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return _Observer, ()
