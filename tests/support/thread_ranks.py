"""Ranks as threads of one process, on an ideal link, for benchmarks of the loss.

The engines are the real ones; only their collectives are replaced. One thread runs at a time, so results are
reproducible and do not depend on the load of the host. Time is simulated, and passes only in :meth:`ThreadRanks.spend`.
A sync completes when the last rank has started it. Without any time, that is always before the next step.
"""

from __future__ import annotations

import math
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, TypeVar
from unittest import mock

import torch
from torch import Tensor

from tsugi_kpool.comm import bandwidth
from tsugi_kpool.comm.background import BackgroundRanks, Phased
from tsugi_kpool.comm.ranks import Collective
from tsugi_kpool.sync import ahead, collective, stand_in
from tsugi_kpool.sync.variance import VarianceSync

Result = TypeVar("Result")


class World:
    """What the threads share. A thread holds ``turn`` except while it waits."""

    def __init__(self, size: int):
        self.size, self.failed = size, False
        self.turn = threading.Condition()
        self.posted: defaultdict[int, dict[int, tuple[Tensor, Tensor]]] = defaultdict(dict)  # input and output by rank
        self.objects: dict[int, Any] = {}  # by rank
        self.transfers: list[ThreadTransfer] = []  # of the sync that not all ranks have started
        self.now = 0.0
        #: Per rank, when it may continue.
        self.ready_at: list[Callable[[], float]] = [lambda: 0.0] * size

    def run_when(self, rank: int, ready_at: Callable[[], float]) -> None:
        """Let the other threads run until ``rank`` is the first that may continue."""
        self.ready_at[rank] = ready_at
        self.turn.notify_all()
        self.turn.wait_for(lambda: self.failed or self._next() in (rank, None))
        if self.failed:
            raise RuntimeError("another rank failed")
        if ready_at() == math.inf:
            raise RuntimeError("all ranks wait for each other")
        self.now = max(self.now, ready_at())

    def _next(self) -> int | None:
        time, rank = min((ready_at(), rank) for rank, ready_at in enumerate(self.ready_at))
        return None if time == math.inf else rank


class ThreadRanks(BackgroundRanks):
    def __init__(self, world: World, rank: int):
        self.size, self.rank, self.names = world.size, rank, list(range(world.size))
        self.broken, self._lines, self.world = None, None, world
        self.control_bytes = self.payload_bytes = self._launched = 0
        self.waited_s, self.waited_for, self._hosts = 0.0, {}, {}
        self.stand_in: stand_in.StandIn | None = None

    def spend(self, seconds: float, is_frozen: bool = False) -> None:
        """Let simulated time pass, in place of a computation. In a frozen process, the stand-in does not run either."""
        end = self.world.now + seconds
        while self.stand_in is not None and not is_frozen and (poll := self.world.now + self.stand_in.poll_s) < end:
            self.world.run_when(self.rank, lambda: poll)
            self.stand_in.poll()
        self.world.run_when(self.rank, lambda: end)

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        began = self.world.now
        if not is_done():
            self.world.run_when(self.rank, lambda: began if is_done() else math.inf)
        self.waited_s += self.world.now - began

    def all_gather(self, row: Tensor) -> tuple[Tensor, Collective]:
        return self._post(self.staged(row).expand(self.size, -1))

    def all_to_all(self, parts: Tensor) -> tuple[Tensor, Collective]:
        return self._post(self.staged(parts).view(self.size, -1))

    def barrier(self, what: str) -> None:
        self.wait(self.all_gather(torch.empty(0))[1])

    def wait(self, exchange: Collective, overdue_s: float = 0.0) -> None:
        self.wait_until(lambda: exchange.number not in self.world.posted)

    def transfer(self, payloads: Sequence[Phased]) -> Any:
        return ThreadTransfer(self, payloads)

    @property
    def reaches_all(self) -> bool:
        """These ranks send no messages, so they would vote in collectives."""
        return False

    def gather_objects(self, what: str, value: Any) -> list[Any]:
        self.world.objects[self.rank] = value
        self.barrier(what)
        values = [self.world.objects[rank] for rank in range(self.size)]
        self.barrier(what)  # before any rank replaces its value
        return values

    def on_message(self, receive: Callable[[int, list[int]], None]) -> None:
        pass

    def check_failed_before(self, step: int) -> None:
        pass

    def count_steps(self, steps: int) -> None:
        pass

    def ended_after(self, step: int) -> list[int]:
        return []

    def others_train_on(self) -> bool:
        return False

    def _post(self, rows: Tensor) -> tuple[Tensor, Collective]:
        """Send row i to rank i. The last rank to post delivers all rows."""
        self._launched += 1
        received, posted = rows.new_empty(rows.shape), self.world.posted[self._launched]
        posted[self.rank] = rows, received
        if len(posted) == self.size:
            for to, (_, output) in self.world.posted.pop(self._launched).items():
                torch.stack([posted[sender][0][to] for sender in range(self.size)], out=output)
        sent = rows[1:].numel() * rows.element_size()
        self.payload_bytes += sent
        return received, Collective(self._launched, "", None, bytes=sent)


class ThreadTransfer:
    """The last rank to start a sync launches the second phase for all."""

    def __init__(self, ranks: ThreadRanks, payloads: Sequence[Phased]):
        self._ranks, self._payloads, self._world = ranks, payloads, ranks.world
        self.seconds: float | None = None
        self._world.transfers.append(self)
        if len(self._world.transfers) == ranks.size:
            transfers, self._world.transfers = self._world.transfers, []
            for transfer in transfers:
                transfer._complete()

    def _complete(self) -> None:
        for payload in self._payloads:
            payload.start_second_phase(self._ranks)
        self.seconds = 1e-9

    def follow(self) -> None:
        pass

    def has_ended(self) -> bool:
        return self.seconds is not None or self._world.now == 0

    def late_ranks(self) -> list[int]:
        return sorted(set(self._ranks.names) - {transfer._ranks.rank for transfer in self._world.transfers})

    def wait(self, overdue_s: float = 0.0) -> None:
        self._ranks.wait_until(lambda: self.seconds is not None)


def run_ranks(size: int, function: Callable[[ThreadRanks], Result]) -> list[Result]:
    """Call ``function`` on each rank. An engine that it creates uses that rank's collectives."""
    world, own = World(size), threading.local()

    def main(rank: int) -> Result:
        own.ranks = ThreadRanks(world, rank)
        with world.turn:
            try:
                world.run_when(rank, lambda: 0.0)
                return function(own.ranks)
            except BaseException:
                world.failed = True
                raise
            finally:
                world.ready_at[rank] = lambda: math.inf
                world.turn.notify_all()

    def ranks(*_: Any) -> ThreadRanks:
        return own.ranks

    def now() -> float:
        return world.now

    clock = SimpleNamespace(perf_counter=now, monotonic=now, sleep=lambda seconds: own.ranks.spend(seconds))
    with (
        mock.patch.object(stand_in.StandIn, "start", lambda self: setattr(own.ranks, "stand_in", self)),
        mock.patch.object(stand_in, "time", clock),
        mock.patch.object(ahead, "time", clock),
        mock.patch.multiple(collective, Ranks=ranks, BackgroundRanks=ranks, check_ranks_match=mock.DEFAULT),
        mock.patch.object(VarianceSync, "_measure_latency", return_value=0.0),
        mock.patch.object(bandwidth, "time", clock),
        ThreadPoolExecutor(size) as threads,
    ):
        futures = [threads.submit(main, rank) for rank in range(size)]
        errors = [error for future in futures if (error := future.exception())]
        if errors:
            raise min(errors, key=lambda error: str(error) == "another rank failed")
        return [future.result() for future in futures]
