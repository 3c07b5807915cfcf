"""Resume after a rank failed while the ranks were saving.

Ranks save their states independently, so the survivors may have newer states than the failed rank, and the saved model
may be one checkpoint behind. All ranks load the same model and resume from the newest state saved with it, on whichever
rank. Only the buffers differ between ranks; each rank takes them from its own state if they belong to the same window.
"""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ..comm.errors import format_ranks
from ..util.warn import warn_user
from .state import State, checksum, warn_of_repeated_steps

Gather = Callable[[Any], list[Any]]  # all-gather in rank order


class RecoveredStates(NamedTuple):
    """The states that a rank resumes from. ``source`` is identical on all ranks."""

    states: list[State]  # this rank's, or all old ranks' if the world size changed
    source: int  # a rank that had the state
    incomplete: list[Path]  # this rank's files that are from another step


def recover(
    call: str,
    read: Callable[[], dict[Path, list[State]]],
    weights: int | None,
    rank: int,
    gather: Gather,
    repeats_held_steps: bool = False,
) -> RecoveredStates | None:
    """Find the newest state saved with the current model. Returns None on all ranks if there is none.

    Args:
        call: The method to name in a warning.
        read: Returns this rank's candidates by file, newest first.
        weights: Fingerprint of the current adapter weights.
        repeats_held_steps: Whether the other ranks may not have taken the steps that this state holds.
    """
    try:
        files = read()
    except Exception:  # the caller reports a corrupted file; no rank may resume
        files, weights = {}, None
    states = [state for each in files.values() for state in each]
    fitting = [state for state in states if state["weights"] == weights is not None]
    newest = max(fitting, key=lambda state: state["step"], default=None)
    gathered = gather((weights, -1 if newest is None else newest["step"]))
    steps = [step for _, step in gathered]
    if max(steps) < 0 or len({theirs for theirs, _ in gathered}) > 1:
        return None
    source = steps.index(max(steps))  # the lowest rank that has it
    head = gather(None if newest is None or rank != source else _without_buffers(newest))[source]
    incomplete = [file for file, each in files.items() if each[0]["step"] != head["step"]]
    if repeats_held_steps:
        head = _before_held_steps(head)

    size = head["aggregator"]["world_size"]
    mine = [rank] if size == len(gathered) else range(size)
    found = [_rebuild_state(head, old, states) for old in mine]
    lost = gather([old for old, (_, has_lost) in zip(mine, found) if has_lost and old % len(gathered) == rank])
    if ranks := sorted(sum(lost, [])):
        warn_user(
            f"pool.{call}: no file has the gradients that {format_ranks(ranks)} held at step {head['step']}; they were not "
            "saved, or the file is elsewhere. Training resumes without them"
        )
    return RecoveredStates([state for state, _ in found], source, incomplete)


def _before_held_steps(state: State) -> State:
    """Go back to the first step of which the weights may lack a rank's gradients, with empty windows."""
    aggregator = state["aggregator"]
    first = min((entry["first_step"] for entry in aggregator["adapters"] if entry["held"]), default=state["step"])
    if first == state["step"]:
        return state

    warn_of_repeated_steps(state["step"], first)
    adapters = [entry | {"held": 0, "flight": None, "agreed": None} for entry in aggregator["adapters"]]
    return state | {"step": first, "chosen": None, "aggregator": aggregator | {"step": first - 1, "adapters": adapters}}


def _without_buffers(state: State) -> State:
    """Strip the rank-local data from a state, keeping a placeholder for each residual."""
    aggregator = state["aggregator"]
    adapters = [{**entry, "sum": None, "rest": entry["rest"] and [None, 0.0]} for entry in aggregator["adapters"]]
    return {**state, "telemetry": None, "aggregator": {**aggregator, "pending": None, "adapters": adapters}}


def _rebuild_state(head: State, rank: int, states: Sequence[State]) -> tuple[State, bool]:
    """Rebuild ``rank``'s state at ``head``, using the buffers from its own latest state.

    Returns the state, and whether any accumulated gradients were lost.
    """
    size, entries = head["aggregator"]["world_size"], head["aggregator"]["adapters"]
    before = [state for state in states if state["step"] <= head["step"]]
    its = [s for s in before if (s["aggregator"]["world_size"], s["aggregator"]["rank"]) == (size, rank)]
    own = max(its, key=lambda state: state["step"], default=None)
    known = [_EMPTY_WINDOW] * len(entries) if own is None else own["aggregator"]["adapters"]
    adapters = [_with_buffers(entry, mine) for entry, mine in zip(entries, known)]
    rebuilt = {**head, "aggregator": {**head["aggregator"], "rank": rank, "adapters": adapters}}
    if own is not None:
        rebuilt["telemetry"] = own["telemetry"]
        if (own["step"], own["weights"]) == (head["step"], head["weights"]):
            rebuilt["aggregator"]["pending"] = own["aggregator"]["pending"]
    lost_gradients = any(entry["held"] and _window(entry) != _window(mine) for entry, mine in zip(entries, known))
    return rebuilt, lost_gradients


_EMPTY_WINDOW = {"first_step": -1, "held": 0}


def _window(entry: dict[str, Any]) -> tuple[int, int]:
    return entry["first_step"], entry["held"]


def _with_buffers(entry: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
    """Add this rank's buffers to an adapter entry if they belong to the same window, else empty buffers."""
    if own["first_step"] == entry["first_step"] and own["held"] <= entry["held"]:
        buffers = {name: own[name] for name in ("sum", "stats", "loss", "rest")}
    else:
        buffers = {name: torch.zeros_like(entry[name]) for name in ("stats", "loss")} | {"sum": None, "rest": None}
    if entry["rest"] is None:
        buffers["rest"] = None
    elif buffers["rest"] is None:
        buffers["rest"] = [torch.zeros(entry["numel"]), 0.0]
    return {**entry, **buffers}


def copy_optimizer(
    optimizer: torch.optim.Optimizer, adapters: Iterable[Sequence[nn.Parameter]], source: int, rank: int, gather: Gather
) -> None:
    """Broadcast the adapters' optimizer state from ``source``, because a failed rank's saved copy is stale."""
    for parameters in adapters:
        states = [optimizer.state.get(p, {}) for p in parameters]
        if len(set(gather(checksum({"states": states})))) == 1:
            continue
        sendable = [
            {key: _to_sendable(value, p) for key, value in state.items()} for p, state in zip(parameters, states)
        ]
        for p, state in zip(parameters, gather(sendable if rank == source else None)[source]):
            optimizer.state[p] = {key: value.to(p.device) if there else value for key, (value, there) in state.items()}


def _to_sendable(value: Any, parameter: nn.Parameter) -> tuple[Any, bool]:
    """Return ``value`` ready to send, and whether it was a tensor on the parameter's device."""
    on_device = isinstance(value, Tensor) and value.device == parameter.device
    return value.cpu() if on_device else value, on_device
