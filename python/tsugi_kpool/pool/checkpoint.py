"""Saving, cross-rank validation and loading of an aggregator's state.

comm/state.py validates individual states. This module checks them against each other and against the aggregator that loads
them. Nothing is modified until all ranks have accepted their states.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..checkpoints import state as state_
from ..checkpoints.checks import REPLICATED_FIELDS, replicated_checksum
from ..checkpoints.state import State
from .buffers import AdapterBuffer, LandedLoss, PendingFire, Residual, Trend, WindowStats

_TUPLES = {"trend": Trend, "agreed": WindowStats, "landed": LandedLoss}


@dataclass(frozen=True)
class PoolKind:
    """Pool properties that a state must match. ``groups`` is the optimizer's number of parameter groups, if any."""

    world_size: int
    rank: int
    hold_actions: tuple[str, ...]  # the pool's own, and those that it converts
    agreement: str
    groups: int | None


def saved_adapter(a: AdapterBuffer, with_flight: bool) -> dict[str, Any]:
    """Return an adapter's state on the CPU. Pass ``with_flight`` only if an in-flight FIRE can be resent."""
    return {
        "numel": a.numel,
        "sum": a.flat.cpu().clone() if a.held else None,
        "stats": a.stats.cpu().clone(),
        "loss": a.loss.cpu().clone(),
        "anchor": None if a.anchor is None else a.anchor.cpu().clone(),
        "flight": _saved_flight(a.flight) if with_flight and a.flight is not None else None,
        "rest": None if a.rest is None else [a.rest.flat.cpu().clone(), a.rest.weight],
        **{name: _plain(getattr(a, name)) for name in REPLICATED_FIELDS},
    }


def _saved_flight(flight: PendingFire) -> dict[str, Any]:
    return {
        "step": flight.moment.step,
        "active": list(flight.moment.active),
        "decision": list(flight.decision),
        "rates": [lr.detach().cpu().clone() if isinstance(lr, Tensor) else lr for lr in flight.rates],
    }


def _plain(value: Any) -> Any:
    """Convert a named tuple to a plain tuple, because state files must not contain classes."""
    return tuple(value) if isinstance(value, tuple) else value


def fitting(states: list[State], kind: PoolKind, adapters: Sequence[AdapterBuffer]) -> State:
    """Validate ``states``, and return one with the sums of the buffers assigned to this rank. Raises ValueError on a mismatch."""
    head, size = states[0], states[0]["world_size"]
    _check_complete(states, kind)
    state_.check_same_step({s["rank"]: s["step"] + 1 for s in states})
    _check_fit(head, kind, adapters)
    if len({replicated_checksum(state) for state in states}) > 1:
        raise ValueError(
            "state is inconsistent: the ranks saved at different points in training. Use an earlier checkpoint"
        )
    # A single state is this rank's own. From a full list, ranks beyond the old world size get none.
    mine = states if len(states) == 1 < size else states[kind.rank :: kind.world_size]
    pending = head["pending"] if size == kind.world_size and all(s["pending"] is not None for s in states) else None
    entries = [_with_sums(a, head["adapters"][a.index], [s["adapters"][a.index] for s in mine]) for a in adapters]
    return {**head, "pending": pending, "adapters": entries}


def _check_complete(states: list[dict[str, Any]], kind: PoolKind) -> None:
    head, size = states[0], states[0]["world_size"]
    ranks = [s["rank"] for s in states]
    if len(states) == 1 < size and (size, head["rank"]) != (kind.world_size, kind.rank):
        raise ValueError(
            f"state was saved by rank {head['rank']} of {size}, but this is rank {kind.rank} of {kind.world_size} (got "
            f"ranks {ranks}, expected 0 to {size - 1}): pass a list of all ranks' states, or their directory to "
            "pool.load. To write one file for all ranks, save pool.state_dict(all_ranks=True)"
        )
    if len(states) > 1 and ranks != list(range(size)):
        raise ValueError(f"state has ranks {ranks}, expected 0 to {size - 1} in order")


def _check_fit(head: dict[str, Any], kind: PoolKind, adapters: Sequence[AdapterBuffer]) -> None:
    numels, own = [e["numel"] for e in head["adapters"]], [a.numel for a in adapters]
    if numels != own:
        raise ValueError(f"state has adapters of {numels} elements, but this pool's have {own}: {state_.OTHER_POOL}")
    for name, (here, *converted) in (("hold_action", kind.hold_actions), ("agreement", [kind.agreement])):
        if head[name] not in (None, here, *converted):
            raise ValueError(
                f"state was saved with {name}={head[name]!r}, but this pool uses {here!r}: {state_.OTHER_POOL}"
            )
    for a, entry in zip(adapters, head["adapters"]):
        _check_adapter_fits(a, entry, kind, head)


def _check_adapter_fits(a: AdapterBuffer, entry: dict[str, Any], kind: PoolKind, head: State) -> None:
    name = f"state's adapters[{a.index}]"
    if kind.agreement == "planned" and not entry["planned"]:
        raise ValueError(f"{name}.planned is 0, but this pool uses planned windows: {state_.OTHER_POOL}")
    if entry["flight"] is not None and kind.groups is not None:
        rates = len(entry["flight"]["rates"])
        if rates != kind.groups:
            raise ValueError(
                f"{name}.flight has the learning rates of {rates} parameter groups, but this optimizer has {kind.groups}: "
                f"{state_.OTHER_POOL}"
            )
    is_resized = head["world_size"] != kind.world_size
    if is_resized and head["hold_action"] == "local" and (entry["held"] or entry["rest"] is not None):
        what = f"{entry['held']} local steps" if entry["held"] else "a quantization residual"
        raise ValueError(
            f"state holds {what} of adapter {a.index}, so the world size cannot change: flush before saving"
        )


def _with_sums(a: AdapterBuffer, head: State, entries: list[State]) -> State:
    """Return ``head`` with the sums of the buffers in ``entries``, which all have a residual if ``head`` has one."""
    sums = {"sum": torch.zeros_like(a.flat), "stats": torch.zeros_like(a.stats), "loss": torch.zeros_like(a.loss)}
    # A rank without entries gets a zero residual, to flush with the other ranks.
    rest = None if head["rest"] is None else Residual(torch.zeros_like(a.flat), 0.0)
    for entry in entries:
        for name, total in sums.items():
            if entry[name] is not None:
                total += entry[name].to(a.device)
        if rest is not None:
            flat, weight = entry["rest"]
            rest = Residual(rest.flat + flat.to(a.device), rest.weight + weight)
    return {**head, **sums, "rest": rest}


def load_adapter(a: AdapterBuffer, entry: State, capacity: int) -> None:
    """Restore an adapter from its entry in the result of :func:`fitting`, except for an in-flight FIRE."""
    ranks = len(a.rows_without_finite)
    a.end_window(capacity)
    a.flat.copy_(entry["sum"])
    a.stats.copy_(entry["stats"])
    a.loss.copy_(entry["loss"])
    a.rest = entry["rest"]
    for name in REPLICATED_FIELDS:
        value = entry[name]
        setattr(a, name, value if value is None or name not in _TUPLES else _TUPLES[name](*value))
    a.bound, a.planned, a.wanted = (min(length, capacity) for length in (a.bound, a.planned, a.wanted))
    rows = entry["rows_without_finite"]
    fits = rows is not None and len(rows) == ranks  # false if not saved, or saved with another world size
    a.rows_without_finite = list(rows) if fits else [0] * ranks
    if a.anchor is not None:
        a.anchor.copy_(entry["anchor"])


def rates_on(rates: Sequence[float | Tensor], now: Sequence[float | Tensor]) -> list[float | Tensor]:
    """Move saved tensor learning rates to the device of the optimizer's current ones."""
    return [
        lr.to(here.device) if isinstance(lr, Tensor) and isinstance(here, Tensor) else lr
        for lr, here in zip(rates, now)
    ]
