"""Seeded passes of a user's model, and the differences between their results."""

import contextlib
import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from ..rewrites.probing.probe import noise
from .ranks import Ranks

Batch = Mapping[str, object] | Tensor
#: Takes the model and the batch.
LossFunction = Callable[..., Tensor]
#: By the names of the trainable parameters, in float32.
Gradients = dict[str, Tensor]
#: The first loss scale under float16 autocast, and the factor by which it shrinks after an overflow.
_LOSS_SCALE, _BACKOFF = 2**12, 2**4


@dataclass(frozen=True)
class Step:
    loss: float
    #: The distance from the loss to the next number of its dtype, or of the logits that it may be the difference of.
    resolution: float
    gradients: Gradients
    seconds: float
    #: The state of torch's generators after the forward pass, or nothing if that drew no random number.
    draws: bytes
    seed: int


class Runner:
    """Runs one batch, under the caller's autocast."""

    def __init__(self, model: nn.Module, batch: object, loss: LossFunction):
        self.model, self._batch, self._loss = model, batch, loss
        self.trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
        self.devices = devices_of(model)
        self.ranks = Ranks(model)

    def loss(self, seed: int = 0) -> float:
        self._seed(seed)
        with torch.no_grad():
            loss = self._forward()
        self.ranks.reshard()
        return self.ranks.mean(loss.item())

    def step(self, seed: int = 0) -> Step:
        """Run a forward and a backward pass. Like ``GradScaler``, scale the loss so that float16 does not underflow."""
        scale = _LOSS_SCALE if torch.float16 in autocast_dtypes(self.devices) else 1
        step = self._scaled_step(seed, scale)
        while scale > 1 and not math.isfinite(norm(step.gradients.values())):
            scale //= _BACKOFF
            step = self._scaled_step(seed, scale)
        return step

    def random_state(self) -> bytes:
        return b"".join(state.numpy().tobytes() for state in generator_states(self.devices).values())

    def _scaled_step(self, seed: int, scale: int) -> Step:
        self.model.zero_grad()
        self._seed(seed)
        before = self.random_state()

        start = self._time()
        with torch.enable_grad():
            loss = self._forward()
        after = self.random_state()
        if not loss.requires_grad:
            raise ValueError("check_backend: model has no trainable parameter; load the adapter with is_trainable=True")
        with contextlib.ExitStack() as stack:
            for device in self.devices:
                stack.enter_context(torch.autocast(device.type, enabled=False))
            loss.backward(torch.full_like(loss, scale))
        seconds = self._time() - start

        gradients = {name: self.ranks.gradient_of(each) / scale for name, each in self.trained.items()}
        mean = self.ranks.mean(loss.item())
        resolution = max(torch.finfo(loss.dtype).eps * abs(mean), torch.finfo(torch.float32).eps)
        return Step(mean, resolution, gradients, seconds, b"" if after == before else after, seed)

    def _forward(self) -> Tensor:
        torch.clear_autocast_cache()  # whose casts know neither of changed weights nor of grad mode
        loss = self._loss(self.model, self._batch)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            found = f"the shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
            raise TypeError(f"check_backend: loss returned {found}, expected a tensor with one value")
        return loss

    def _seed(self, seed: int) -> None:
        """Some models draw from NumPy or Python, for example to mask audio."""
        random.seed(seed)
        np.random.seed(seed)
        states = {device: torch.Generator(device).manual_seed(seed).get_state() for device in self.devices}
        set_generator_states(states)

    def _time(self) -> float:
        for device in self.devices[1:]:
            torch.accelerator.synchronize(device)
        return time.perf_counter()


def devices_of(model: nn.Module) -> list[torch.device]:
    """Return the CPU, and then the model's other devices."""
    others = {each.device for each in model.parameters() if not (each.is_cpu or each.is_meta)}
    return [torch.device("cpu"), *sorted(others, key=str)]


def autocast_dtypes(devices: Iterable[torch.device]) -> set[torch.dtype]:
    return {torch.get_autocast_dtype(each.type) for each in devices if torch.is_autocast_enabled(each.type)}


def generator_states(devices: Iterable[torch.device]) -> dict[torch.device, Tensor]:
    return {
        device: torch.get_rng_state() if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)
        for device in devices
    }


def set_generator_states(states: Mapping[torch.device, Tensor]) -> None:
    for device, state in states.items():
        if device.type == "cpu":
            torch.set_rng_state(state)
        else:
            torch.get_device_module(device).set_rng_state(state, device)


def own_loss(model: nn.Module, batch: Batch) -> Tensor:
    if isinstance(batch, Tensor):
        return _loss_of(model(batch), None)
    return _loss_of(model(**batch), batch.get("attention_mask"))


def _loss_of(output: object, mask: object) -> Tensor:
    if isinstance(output, Mapping):
        output = output["loss"] if output.get("loss") is not None else [*output.values()]
    first = output[0] if isinstance(output, tuple | list) and output else output
    if not isinstance(first, Tensor):
        raise TypeError(f"check_backend: model returned a {type(first).__name__}, expected a loss or a tensor")
    if first.ndim == 0:
        return first

    if isinstance(mask, Tensor) and first.ndim > 2 and mask.shape == first.shape[:2]:
        first = first[mask.bool().to(first.device)]
    return (first.float() - noise(first.shape[-1]).to(first.device)).square().mean()


def norm(tensors: Iterable[Tensor]) -> float:
    return math.hypot(*(float(each.float().norm()) for each in tensors))


def subtract(first: Gradients, second: Gradients) -> Gradients:
    return {name: first[name] - second[name] for name in first}


def loss_difference(loss: float, reference: Step) -> float:
    return abs(loss - reference.loss) / (abs(reference.loss) or 1)


def gradient_difference(step: Step, reference: Step, names: Collection[str] = ()) -> float:
    """Return the relative difference of the gradients of these parameters, or by default of all."""
    wanted = {name: reference.gradients[name] for name in names or reference.gradients}
    return norm(subtract(wanted, step.gradients).values()) / (norm(wanted.values()) or 1)


def scale_difference(step: Step, reference: Step) -> float:
    """Return the relative difference along the reference's gradient, in which rounding errors mostly cancel."""
    along = sum(float((step.gradients[name].double() * each).sum()) for name, each in reference.gradients.items())
    return abs(along / norm(reference.gradients.values()) ** 2 - 1)


def worst_difference(step: Step, reference: Step, names: list[str]) -> float:
    """Return the largest relative difference of these parameters' gradients.

    A small gradient is mostly rounding, so it is measured against a typical one.
    """
    sizes = np.array([norm([reference.gradients[name]]) for name in names])
    errors = np.array([norm([step.gradients[name] - reference.gradients[name]]) for name in names])
    typical = math.sqrt(np.mean(sizes**2))
    return float(np.max(errors / np.maximum(sizes, typical)))
