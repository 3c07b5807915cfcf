"""Ranks as threads of one process, on an ideal link, for benchmarks of the loss.

The engines are the real ones; only their collectives are replaced. One thread runs at a time and every sync completes
within a step, so results are reproducible and do not depend on the load of the host.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, TypeVar
from unittest import mock

import torch
from torch import Tensor

from tsugi_kpool.comm.ranks import Collective, Ranks
from tsugi_kpool.sync import collective
from tsugi_kpool.sync.variance import VarianceSync

Result = TypeVar("Result")


class World:
    """What the threads share. A thread holds ``turn`` except while it waits."""

    def __init__(self, size: int):
        self.size, self.failed = size, False
        self.turn = threading.Condition()
        self.posted: defaultdict[int, dict[int, tuple[Tensor, Tensor]]] = defaultdict(dict)  # input and output by rank


class ThreadRanks(Ranks):
    def __init__(self, world: World, rank: int):
        self.size, self.rank, self.names = world.size, rank, list(range(world.size))
        self.broken, self._lines, self._world = None, None, world
        self.control_bytes = self.payload_bytes = self._launched = 0
        self.waited_s = 0.0

    def all_gather(self, row: Tensor) -> tuple[Tensor, Collective]:
        return self._post(row.expand(self.size, -1))

    def all_to_all(self, parts: Tensor) -> tuple[Tensor, Collective]:
        return self._post(parts.view(self.size, -1))

    def barrier(self, what: str) -> None:
        self.wait(self.all_gather(torch.empty(0))[1])

    def wait(self, exchange: Collective) -> None:
        self._world.turn.wait_for(lambda: self._world.failed or exchange.number not in self._world.posted)
        if self._world.failed:
            raise RuntimeError("another rank failed")

    def _post(self, rows: Tensor) -> tuple[Tensor, Collective]:
        """Send row i to rank i. The last rank to post delivers all rows."""
        self._launched += 1
        received, posted = rows.new_empty(rows.shape), self._world.posted[self._launched]
        posted[self.rank] = rows, received
        if len(posted) == self.size:
            for to, (_, output) in self._world.posted.pop(self._launched).items():
                torch.stack([posted[sender][0][to] for sender in range(self.size)], out=output)
            self._world.turn.notify_all()
        sent = rows[1:].numel() * rows.element_size()
        self.payload_bytes += sent
        return received, Collective(self._launched, "", SimpleNamespace(is_completed=lambda: True), bytes=sent)


def run_ranks(size: int, function: Callable[[ThreadRanks], Result]) -> list[Result]:
    """Call ``function`` on each rank. An engine that it creates uses that rank's collectives."""
    world, own = World(size), threading.local()

    def main(rank: int) -> Result:
        own.ranks = ThreadRanks(world, rank)
        with world.turn:
            try:
                return function(own.ranks)
            except BaseException:
                world.failed = True
                world.turn.notify_all()
                raise

    def ranks(*_: Any) -> ThreadRanks:
        return own.ranks

    with (
        mock.patch.multiple(collective, Ranks=ranks, check_ranks_match=mock.DEFAULT),
        mock.patch.object(VarianceSync, "_time_barrier", return_value=0.0),
        ThreadPoolExecutor(size) as threads,
    ):
        return list(threads.map(main, range(size)))
