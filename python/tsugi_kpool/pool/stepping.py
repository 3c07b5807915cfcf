"""Optimizer steps for a single adapter, with learning-rate scaling and rollback."""

import contextlib
import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ..sync.lr_scale import raised


@dataclass(frozen=True)
class Scaled:
    """Scaling for applying a window's mean gradient in one optimizer step."""

    rate: float = 1.0  # learning-rate multiplier
    gradient: float = 1.0  # gradient multiplier
    steps: int = 1  # number of Adam steps that it counts as


#: lr_scaling -> scaling for a window of m steps.
SCALINGS: dict[str, Callable[[int], Scaled]] = {
    "none": lambda m: Scaled(),
    "linear": lambda m: Scaled(rate=float(m)),
    "sqrt": lambda m: Scaled(rate=math.sqrt(m)),
    "adam": lambda m: Scaled(rate=math.sqrt(m), gradient=math.sqrt(m), steps=m),
}


def clip(params: Sequence[nn.Parameter], max_norm: float | None) -> None:
    """Clip the total gradient norm of ``params``, unless ``max_norm`` is None."""
    if max_norm is not None:
        nn.utils.clip_grad_norm_(params, max_norm)


def learning_rates(optimizer: torch.optim.Optimizer) -> list[float | Tensor]:
    """Return a copy of each parameter group's learning rate, unaffected by later scheduler steps."""
    rates = [group["lr"] for group in optimizer.param_groups]
    return [lr.clone() if isinstance(lr, Tensor) else lr for lr in rates]


#: Optimizers that are currently inside :func:`step_optimizer`.
stepped_alone: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()


def step_optimizer(
    optimizer: torch.optim.Optimizer,
    params: Sequence[nn.Parameter],
    rates: Sequence,
    factor: float,
    steps: int = 1,
    keeps_decay: bool = False,
) -> None:
    """Step only ``params``, at ``rates`` times ``factor``, and set their gradients to None.

    With ``steps > 1``, emulate that many Adam steps. The gradient must be scaled by ``factor = sqrt(steps)``.
    With ``keeps_decay``, ``factor`` does not apply to a decoupled weight decay.
    """
    mine = {id(p) for p in params}
    groups, alone = optimizer.param_groups, []
    for group, lr in zip(groups, rates):
        places = [place for place, p in enumerate(group["params"]) if id(p) in mine]
        if places:
            entries = with_own(group, places[0])
            entries |= {"params": [group["params"][place] for place in places], "lr": lr}
            entries |= raised(optimizer, entries, factor) if keeps_decay else {"lr": lr * factor}
            if steps > 1:
                entries["betas"] = tuple(beta**steps for beta in group["betas"])
                entries["weight_decay"] = group["weight_decay"] * factor
            alone.append((group, places[0], entries))
    stepped_alone.add(optimizer)
    try:
        optimizer.param_groups = stepped = [dict(entries) for _, _, entries in alone]
        with _counted_as(steps, optimizer, params), torch.enable_grad():  # as in a normal training loop
            optimizer.step()
    finally:
        optimizer.param_groups = groups
        stepped_alone.discard(optimizer)
    for (group, place, before), after in zip(alone, stepped):
        keep(group, [place], before, after)
    for p in params:
        p.grad = None


@contextlib.contextmanager
def _counted_as(steps: int, optimizer: torch.optim.Optimizer, params: Iterable[nn.Parameter]) -> Iterator[None]:
    """Make Adam count the enclosed step as ``steps`` steps.

    With beta^steps in place of beta, the bias correction 1 - beta^t needs t / steps in place of t.
    """
    if steps == 1:
        yield
        return
    for p in params:
        if optimizer.state.get(p):  # no state before the first step
            t = optimizer.state[p]["step"]
            t += steps
            t /= steps
            t -= 1
    yield
    for p in params:
        if optimizer.state.get(p):  # no state if it has always been frozen
            optimizer.state[p]["step"].mul_(steps).round_()


# Some optimizers keep state in the parameter group: step counts and weights (schedule-free), a learned rate (Prodigy,
# D-Adaptation) or a step count (apex fused optimizers). A pool's adapters share a group but step independently, so the
# entries that a step changes are stored per adapter. They live in the group and are saved with the optimizer. The
# group's top-level entries belong to the non-adapter parameters.


#: Group key for {index of an adapter's first parameter, REST or START: entries}.
OWN = "entries_of_adapters"
REST = -1  # non-adapter parameters
START = -2  # initial values, before any step


def with_own(group: dict[str, Any], place: int) -> dict[str, Any]:
    """Return a copy of ``group`` with the entries of the adapter whose first parameter has index ``place``."""
    own = group.get(OWN)
    if own is None:
        return dict(group)
    changed = set().union(*own.values())
    return {name: value for name, value in group.items() if name not in changed} | own[START] | own.get(place, {})


def keep(group: dict[str, Any], places: list[int], before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Store the entries that a step changed under each of ``places``. Return whether there were any."""
    changed = {name: value for name, value in after.items() if name not in before or not _same(value, before[name])}
    if not changed:
        return False
    own = group.get(OWN, {START: {}})
    known = set().union(*own.values())
    start = {name: before[name] for name in changed if name in before and name not in known}
    steps = {place: own.get(place, {}) | changed for place in places}
    group[OWN] = {**own, START: own[START] | start, **steps}
    return True


def _same(one: Any, other: Any) -> bool:
    # Compare tensors by identity to avoid a device sync; in-place changes go undetected.
    return one is other or (not isinstance(one, Tensor) and not isinstance(other, Tensor) and bool(one == other))
