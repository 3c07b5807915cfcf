"""Work whose result every rank needs, and for which none should have to wait for a slow one."""

import timeit
from collections.abc import Callable
from typing import TypeVar

from ...comm.job import all_ranks

T = TypeVar("T")
#: Among ranks within this factor of the fastest, the lowest is chosen, because rank 0 shows its progress.
_SIMILAR = 1.25


def on_fastest_rank(what: str, compute: Callable[[], T], sample: Callable[[], object], key: object) -> T:
    """Return the result of ``compute`` on the rank that runs ``sample`` fastest. All ranks must call it.

    Args:
        what: Describes the work to a rank that waits for it.
        key: Tells whether the result fits another rank. If it differs between the ranks, each computes its own.
    """
    ranks = all_ranks()
    if ranks.size == 1:
        return compute()

    own_s = min(timeit.repeat(sample, number=1, repeat=3))
    times, keys = zip(*ranks.gather_objects("find the fastest rank", (own_s, key)))
    if any(other != key for other in keys):
        return compute()

    chosen = next(rank for rank, seconds in enumerate(times) if seconds <= _SIMILAR * min(times))
    result = compute() if ranks.rank == chosen else None
    with ranks.patiently():
        return ranks.broadcast_object(what, result, chosen)
