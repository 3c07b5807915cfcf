"""Runs the elastic protocol in simulated time, on a store in memory. A schedule depends only on its seed.

Every thread of every simulated process is a real thread, but only one runs at a time, until it waits or calls the store.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from unittest import mock

from tsugi_kpool.runlog.clock import Clock
from tsugi_kpool.runlog.objects import Objects
from tsugi_kpool.runlog.reader import Run
from tsugi_kpool.runlog.service import AggregationService
from tsugi_kpool.runlog.store import Buffer, Store, check_size

KEY = b"of a simulation."


class Killed(BaseException):
    """Unwinds a thread of a killed process."""


@dataclass(eq=False)
class Task:
    process: Process
    wake_at: float
    order: int
    is_waiting: bool = False  # whether a notification wakes it
    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))


class World:
    """The scheduler and the stored objects. The thread that enters it belongs to the process :attr:`main`.

    Args:
        embedded: Run a coordinator, instead of having the workers aggregate as on a bucket.
    """

    def __init__(self, seed: int, embedded: bool, latency_s: float = 0.002, mbit_s: float = math.inf):
        self.random, self.embedded, self.latency_s, self.mbit_s = random.Random(seed), embedded, latency_s, mbit_s
        self.now, self.objects = 0.0, {}
        #: The probability that a request is lost, and that its reply is.
        self.loss = 0.0
        #: Until these times, all calls fail and all writes fail.
        self.down_until = self.full_until = 0.0
        #: Uncaught exceptions of threads.
        self.errors: list[BaseException] = []
        self.bytes = {"put": 0, "get": 0}
        self.order = itertools.count()
        self.main = Process(self)
        self.current = Task(self.main, 0.0, next(self.order))
        self.tasks = [self.current]
        self.coordinator: Process | None = None
        self.service: AggregationService | None = None
        self.announced: list[str] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[World]:
        def token_hex(count: int) -> str:
            return self.random.randbytes(count).hex()

        with mock.patch("secrets.token_hex", token_hex):
            try:
                if self.embedded:
                    self.start_coordinator()
                yield self
            finally:
                for task in self.tasks[1:]:
                    task.process.kill()
                while len(self.tasks) > 1:
                    self.switch(self.now)
        if self.errors:
            raise self.errors[0]

    def start_coordinator(self) -> None:
        self.coordinator = process = Process(self)
        store = MemoryStore(process, is_local=self.embedded)
        self.service = AggregationService(store, KEY, process, self.announced.append)

    def foreground(self, process: Process) -> Process:
        """Return a clock for a worker whose steps the main thread takes, while its background threads are in ``process``."""
        clock = Process(self)
        clock.spawn = process.spawn
        clock.notify = lambda: (process.notify(), self.main.notify())
        return clock

    def sleep(self, seconds: float) -> None:
        self.switch(self.now + seconds)

    def switch(self, wake_at: float, is_waiting: bool = False) -> None:
        """Run other threads until ``wake_at``."""
        task = self.current
        if task.process.is_dead:
            raise Killed
        task.wake_at, task.order, task.is_waiting = wake_at, next(self.order), is_waiting
        self.run_next()
        task.turn.acquire()
        if task.process.is_dead:
            raise Killed

    def run_next(self) -> None:
        def due(task: Task) -> tuple[float, int]:
            return (self.now if task.process.is_dead else max(task.wake_at, task.process.paused_until)), task.order

        self.current = min(self.tasks, key=due)
        self.now = max(self.now, due(self.current)[0])
        self.current.turn.release()


class Process(Clock):
    """A process that can be paused and killed, and the clock of its threads."""

    def __init__(self, world: World):
        self.world, self.paused_until, self.is_dead = world, 0.0, False
        self.skew = world.random.uniform(-30, 30)

    @property
    def address(self) -> Any:
        return MemoryAddress(self)

    def kill(self) -> None:
        self.is_dead = True

    def now(self) -> float:
        return self.world.now

    def unix_time(self) -> float:
        return self.world.now + self.skew

    def wait(self, is_ready: Callable[[], object], seconds: float) -> bool:
        deadline = self.world.now + seconds
        while not is_ready():
            if self.world.now >= deadline and seconds <= 0:
                return False
            self.world.switch(max(deadline, self.world.now + 1e-9), is_waiting=True)
            seconds = deadline - self.world.now
        return True

    def notify(self) -> None:
        for task in self.world.tasks:
            if task.process is self and task.is_waiting:
                task.wake_at = min(task.wake_at, self.world.now)

    def spawn(self, function: Callable[[], None]) -> None:
        world, task = self.world, Task(self, self.world.now, next(self.world.order))

        def run() -> None:
            task.turn.acquire()
            try:
                if not self.is_dead:
                    function()
            except Killed:
                pass
            except BaseException as error:
                world.errors.append(error)
            finally:
                world.tasks.remove(task)
                world.run_next()

        world.tasks.append(task)
        threading.Thread(target=run, daemon=True).start()


class MemoryAddress(NamedTuple):
    process: Process
    key: bytes = KEY
    advice: str = ""

    def __str__(self) -> str:
        return "memory"

    def open(self) -> Store:
        return MemoryStore(self.process)


class MemoryStore(Store):
    """One process's connection to the world's objects. ``is_local`` is for the embedded coordinator's own."""

    def __init__(self, process: Process, is_local: bool = False):
        self._process, self._world, self._is_local = process, process.world, is_local
        self.aggregates = process.world.embedded

    def __str__(self) -> str:
        return "memory"

    def _transfer(self, size: int = 0) -> None:
        world = self._world
        if self._is_local:
            return world.sleep(1e-5)
        world.sleep(world.latency_s * world.random.uniform(0.5, 1.5) + 8e-6 * size / world.mbit_s)
        is_down = world.embedded and (world.coordinator.is_dead or world.now < world.coordinator.paused_until)
        if is_down or world.now < world.down_until or world.random.random() < world.loss:
            raise ConnectionError("connection lost")

    def put(self, name: str, data: Buffer, exclusive: bool = False) -> bool:
        world = self._world
        self._transfer(len(data))
        if world.now < world.full_until:
            raise OSError("no space left on device")
        if is_written := not (exclusive and name in world.objects):
            world.objects[name] = bytes(data)
            world.bytes["put"] += len(data) * (not self._is_local)
        if world.embedded:
            world.service.wake()
            for process in {task.process: None for task in world.tasks} if self._is_local else ():
                process.notify()
        self._transfer()
        return is_written

    def get(self, name: str, max_bytes: int) -> Buffer | None:
        return self.wait(name, max_bytes, 0.0)

    def wait(self, name: str, max_bytes: int, seconds: float) -> Buffer | None:
        if not self.aggregates:
            self._world.sleep(seconds)
        self._transfer()
        if self.aggregates:
            self._process.wait(lambda: name in self._world.objects, seconds)
        data = self._world.objects.get(name)
        check_size(size := len(data or b""), max_bytes)
        self._world.bytes["get"] += size * (not self._is_local)
        self._transfer(size)
        return data

    def list(self, folder: str) -> list[str]:
        self._transfer()
        names = [name.removeprefix(f"{folder}/") for name in self._world.objects if name.startswith(f"{folder}/")]
        self._transfer()
        return names

    def delete(self, name: str) -> None:
        self._transfer()
        self._world.objects.pop(name, None)
        self._transfer()


def status(world):
    """Return the status of the run, as a reader sees it."""
    return Run(Objects(MemoryStore(world.main), KEY, world.main, print, retries=False)).status()
