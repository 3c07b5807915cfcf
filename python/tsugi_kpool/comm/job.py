"""The blocking collectives of ``train``. Unlike those of torch, they obey Ctrl-C and name a late or failed rank."""

import contextlib
import pickle
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from .ranks import Ranks

T = TypeVar("T")
#: How long a rank waits for another, which is torch's default too, and how long in :meth:`RankGroup.patiently`.
TIMEOUT_S = 30 * 60.0
LONGEST_TIMEOUT_S = 24 * 3600.0


class RankGroup(Ranks):
    """The ranks of the job, or some of them. All members must make the same calls in the same order.

    The argument ``what`` of a collective completes "rank 0 could not ...".
    """

    def __init__(self, members: Sequence[int], device: torch.device):
        super().__init__(None, LONGEST_TIMEOUT_S, device, members)
        self.device = device
        self._timeout_s = TIMEOUT_S
        self._parts: dict[tuple[int, ...], RankGroup] = {}

    def _data_group(self, create: Callable[[], "dist.ProcessGroup"]) -> "dist.ProcessGroup | None":
        """A second NCCL communicator among all ranks would only take memory."""
        return dist.group.WORLD if self.size == dist.get_world_size() else create()

    def own_part(self, parts: Sequence[tuple[int, ...]]) -> "RankGroup | None":
        """Return the group of the part that has this rank, unless it is alone there or in none."""
        members = next((part for part in parts if self.me in part), ())
        if len(members) < 2:
            return None
        if len(members) == self.size:
            return self

        if members not in self._parts:
            self._parts[members] = RankGroup(members, self.device)
        return self._parts[members]

    def sum_(self, what: str, tensor: Tensor) -> None:
        self.wait(self._launch(what, dist.all_reduce, tensor, group=self._data))

    def time_all_reduce(self, values: int) -> float:
        """Return the seconds of an all-reduce, without the delay with which :meth:`wait` notices its end."""
        buffer = torch.zeros(values, device=self.device)

        def measure() -> float:
            start = time.perf_counter()
            dist.all_reduce(buffer, group=self._data)
            buffer[0].item()  # waits for a GPU
            return time.perf_counter() - start

        return self._background("time the link", measure)

    def broadcast_object(self, what: str, value: T | None, source: int = 0) -> T:
        """Return the ``value`` of the member with the index ``source``."""
        data = bytearray(pickle.dumps(value if self.rank == source else None))
        if self.size > 1:
            lengths, exchange = self.gather(torch.tensor([len(data)], dtype=torch.float64), what)
            self.wait(exchange)

            if self.rank != source:
                data = bytearray(int(lengths[source]))
            buffer = torch.frombuffer(data, dtype=torch.uint8)
            self.wait(self._launch(what, dist.broadcast, buffer, src=self.names[source], group=self._control))
        return pickle.loads(data)

    @contextlib.contextmanager
    def patiently(self) -> Iterator[None]:
        """Wait for up to a day in this block, because one rank works for all."""
        self._timeout_s = LONGEST_TIMEOUT_S
        try:
            yield
        finally:
            self._timeout_s = TIMEOUT_S

    def close(self, error: BaseException | None = None) -> None:
        for part in self._parts.values():
            part.close(error)
        super().close(error)


_open_jobs: list[RankGroup] = []


@contextlib.contextmanager
def open_job(device: torch.device) -> Iterator[RankGroup]:
    """Make the ranks of the default process group those of :func:`all_ranks`. They learn of any error in the block."""
    ranks = RankGroup(range(dist.get_world_size()), device)
    _open_jobs.append(ranks)
    try:
        yield ranks
    except BaseException as error:
        ranks.close(error)
        raise
    finally:
        _open_jobs.pop().close()


def all_ranks() -> RankGroup:
    """Return the ranks of the open job, or else this process alone."""
    return _open_jobs[-1] if _open_jobs else RankGroup([0], torch.device("cpu"))


def from_all_ranks(what: str, value: T, world_size: int = 1) -> list[T]:
    """Gather a value in the open job. Without one, use the default process group if ``world_size`` exceeds 1."""
    if _open_jobs:
        return all_ranks().gather_objects(what, value)

    values = [value] * world_size
    if world_size > 1:
        dist.all_gather_object(values, value)
    return values
