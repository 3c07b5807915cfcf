"""Work whose result every rank needs, and for which none should have to wait for a slow one."""

import timeit
from collections.abc import Callable
from datetime import timedelta
from typing import TypeVar, cast

import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.utils import gather_object

T = TypeVar("T")
#: Among ranks within this factor of the fastest, the lowest is chosen, because rank 0 shows its progress.
_SIMILAR = 1.25
#: On a CPU, the work can take longer than the 30 minutes for which the default group waits.
_TIMEOUT = timedelta(days=1)


def on_fastest_rank(compute: Callable[[], T], sample: Callable[[], object], key: object) -> T:
    """Return the result of ``compute`` on the rank that runs ``sample`` fastest. All ranks must call it.

    Args:
        key: Tells whether the result fits another rank. If it differs between the ranks, each computes its own.
    """
    state = PartialState()
    if state.num_processes == 1:
        return compute()

    own_s = min(timeit.repeat(sample, number=1, repeat=3))
    times, keys = zip(*gather_object([(own_s, key)]))
    if any(other != key for other in keys):
        return compute()

    chosen = next(rank for rank, seconds in enumerate(times) if seconds <= _SIMILAR * min(times))
    group = dist.new_group(timeout=_TIMEOUT)
    dist.all_reduce(torch.zeros(1, device=state.device), group=group)  # connects NCCL while all ranks are here

    results = [compute() if state.process_index == chosen else None]
    dist.broadcast_object_list(results, chosen, group)
    return cast(T, results[0])
