"""Times calls by the wall clock, back to back and with warm caches. On a GPU, this includes the host's overhead."""

import math
import time
from collections.abc import Callable, Mapping

import torch

Call = Callable[[], object]

#: Short calls are repeated for this long between two readings of the clock.
_BATCH_S = 0.002
_MIN_ROUNDS = 3
_MAX_ROUNDS = 15
#: No round starts after this time, once the minimum is reached.
_BUDGET_S = 0.3


def seconds_per_call(call: Call, device: torch.device, repeats: int = 1) -> float:
    _synchronize(device)
    start = time.perf_counter()
    for _ in range(repeats):
        call()
    _synchronize(device)
    return (time.perf_counter() - start) / repeats


def time_in_turns(calls: Mapping[str, Call], device: torch.device) -> dict[str, float]:
    """Return each call's shortest time, since other processes only add to it. The calls take turns."""
    estimates = {name: seconds_per_call(call, device) for name, call in calls.items()}
    times: dict[str, list[float]] = {name: [] for name in calls}
    deadline = time.perf_counter() + _BUDGET_S

    for rounds in range(1, _MAX_ROUNDS + 1):
        for name, call in calls.items():
            # A long call would gain little from the operands that an untimed call leaves in the cache.
            if estimates[name] < 10 * _BATCH_S:
                call()
            estimates[name] = seconds_per_call(call, device, math.ceil(_BATCH_S / estimates[name]))
            times[name].append(estimates[name])
        if rounds >= _MIN_ROUNDS and time.perf_counter() > deadline:
            break
    return {name: min(each) for name, each in times.items()}


def _synchronize(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.synchronize(device)
