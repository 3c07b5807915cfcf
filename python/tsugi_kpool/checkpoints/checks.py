"""Checks that states fit the model and each other. Nothing is loaded unless they pass on all ranks."""

from collections.abc import Callable
from typing import Any

from ..comm.ranks import Ranks
from . import state as state_
from .state import State

#: Adapter fields that are rank-local or need special handling on load.
_SPECIAL_FIELDS = {"numel", "sum", "stats", "loss", "anchor", "flight", "rest"}
#: The remaining fields are attributes that are identical on all ranks.
REPLICATED_FIELDS = tuple(name for name in state_.ADAPTER_FIELDS if name not in _SPECIAL_FIELDS)


def validate_across_ranks(ranks: Ranks, read: Callable[[], State]) -> State:
    """Return ``read()`` after checking that all ranks have states from the same point in training.

    Raises:
        ValueError: If ``read`` rejects the state on any rank, or the states are inconsistent.
        SyncError: If the ranks could not compare their states.
    """
    what = "compare the states to load"
    try:
        state = read()
        verdict = "", state["step"] + 1, replicated_checksum(state), state["pending"] is not None
    except Exception as error:
        ranks.gather_objects(what, (str(error), None, None, False))
        raise
    problems, next_steps, checksums, have_pending = zip(*ranks.gather_objects(what, verdict))
    for rank, problem, step in zip(ranks.names, problems, next_steps):
        if step is None:
            raise ValueError(f"rank {rank} rejected its state, so no rank loaded one: {problem}")
    state_.check_same_step(dict(zip(ranks.names, next_steps)))
    if len(set(checksums)) > 1:
        raise ValueError(
            f"the ranks' states are all at step {state['step'] + 1} but inconsistent: only some ranks had applied a "
            "sync. Nothing was loaded: use an earlier checkpoint"
        )
    return state if all(have_pending) else {**state, "pending": None}  # use the record on all ranks or on none


def replicated_checksum(state: dict[str, Any]) -> str:
    """Return a checksum of the fields that must be identical on all ranks."""
    common = {name: state[name] for name in ("world_size", "hold_action", "agreement", "epoch", "agreed_losses")}
    adapters = [
        {"rests": entry["rest"] is not None, **{name: entry[name] for name in ("numel", "flight", *REPLICATED_FIELDS)}}
        for entry in state["adapters"]
    ]
    return state_.checksum({**common, "adapters": adapters})


def check_same_pool(state: dict[str, Any], router: dict[str, Any], parameters: list[list[list[Any]]]) -> None:
    """Raise ValueError unless ``state`` matches the ``router`` settings and each adapter's [name, shape] list."""
    for key in ("strategy", "n", "k", "seed"):
        if router[key] != state["router"][key]:
            there = state["router"][key]
            raise ValueError(
                f"state: the router's {key} is {there!r} in the state, {router[key]!r} here: {state_.OTHER_POOL}"
            )
    for i, (here, there) in enumerate(zip(parameters, state["parameters"] or ())):
        if len(here) != len(there):
            raise ValueError(
                f"state: adapter {i} has {len(there)} parameters in the state, {len(here)} here: {state_.OTHER_POOL}"
            )
        for (name, shape), (other_name, other_shape) in zip(here, there):
            if (name, shape) != (other_name, list(other_shape)):
                raise ValueError(
                    f"state: a parameter of adapter {i} is {other_name} of shape {list(other_shape)} in the state, {name} "
                    f"of shape {shape} here: {state_.OTHER_POOL}"
                )
