"""Times long steps in processes that take short turns on the same cores. Needs Linux.

The speed of a shared host changes within a second, by up to half. Steps of several seconds that run one after another
therefore meet different hosts. Here the steps of a round advance together, so each change slows all of them alike.
"""

import contextlib
import gc
import multiprocessing
import os
import signal
import time
import warnings
from collections.abc import Callable, Iterator, Mapping
from multiprocessing.connection import Connection

import torch

from tsugi_kpool.cli.workload import silence_transformers

#: A function that can be pickled, and that returns the step to time.
Loader = Callable[[], Callable[[], object]]
#: The turn of the fastest step, in seconds. Each turn begins with cold caches, so it must not be much shorter.
_TURN = 0.05
_MIN_ROUNDS, _MAX_ROUNDS = 2, 15


def _serve(connection: Connection, threads: int) -> None:
    """Receive a loader or None, run the latest step, and reply with its CPU time."""
    torch.set_num_threads(threads)
    silence_transformers()
    warnings.simplefilter("ignore")  # the process that has checked the results shows them

    step = None
    while True:
        if (load := connection.recv()) is not None:
            step = None
            gc.collect()
            step = load()
        assert step is not None
        start = time.process_time()
        step()
        connection.send(time.process_time() - start)


class _Worker:
    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self.connection, theirs = context.Pipe()
        # Not a daemon, because torch.compile starts processes.
        self._process = context.Process(target=_serve, args=(theirs, torch.get_num_threads()))
        self._process.start()
        theirs.close()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def run_on(self, cores: set[int]) -> None:
        for thread in os.listdir(f"/proc/{self.pid}/task"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), cores)

    def take_turn(self, seconds: float) -> tuple[float, bool]:
        """Return the time that the process has run, and whether its step has ended."""
        start = time.perf_counter()
        os.kill(self.pid, signal.SIGCONT)
        has_ended = self.connection.poll(seconds)
        if not has_ended:
            os.kill(self.pid, signal.SIGSTOP)
        return time.perf_counter() - start, has_ended

    def wait(self) -> float:
        try:
            return self.connection.recv()
        except EOFError:
            raise RuntimeError(f"the process {self.pid} of a contender has failed; see its error above") from None

    def close(self) -> None:
        self._process.kill()
        self._process.join()


class Turns:
    """Processes for the contenders of a benchmark. They are reused, because importing takes longer than most steps."""

    def __init__(self) -> None:
        self._workers: list[_Worker] = []

    def __enter__(self) -> "Turns":
        return self

    def __exit__(self, *error: object) -> None:
        for worker in self._workers:
            worker.close()

    def add_worker(self) -> None:
        """Start the process of the next contender, with the present ``sys.path``."""
        self._workers.append(_Worker())

    def time(
        self, loaders: Mapping[str, Loader], seconds: float, check: Callable[[], None] = lambda: None
    ) -> dict[str, list[float]]:
        """Time rounds of one step each for about ``seconds``. Return the seconds of each contender's steps.

        ``check`` runs after the first step of each, which is not timed.
        """
        while len(self._workers) < len(loaders):
            self.add_worker()
        workers, cores = dict(zip(loaders, self._workers)), os.sched_getaffinity(0)
        for name, worker in workers.items():
            worker.run_on(cores)
            worker.connection.send(loaders[name])
        warm_up = {name: worker.wait() for name, worker in workers.items()}
        check()
        for worker in workers.values():
            worker.run_on(set(sorted(cores)[: torch.get_num_threads()]))

        rounds = [*_rounds(workers, warm_up, seconds)]
        return {name: [each[name] for each in rounds] for name in workers}


def _rounds(workers: Mapping[str, _Worker], times: dict[str, float], seconds: float) -> Iterator[dict[str, float]]:
    """Give each step turns in proportion to its last time, so that all end together."""
    start = time.perf_counter()
    for index in range(_MAX_ROUNDS):
        if index >= _MIN_ROUNDS and time.perf_counter() - start > seconds:
            return
        turns = {name: _TURN * own / min(times.values()) for name, own in times.items()}
        times = _round(workers, turns)
        yield times


def _round(workers: Mapping[str, _Worker], turns: Mapping[str, float]) -> dict[str, float]:
    for worker in workers.values():
        os.kill(worker.pid, signal.SIGSTOP)
        worker.connection.send(None)

    times, running = dict.fromkeys(workers, 0.0), dict(workers)
    while running:
        for name, worker in [*running.items()]:
            took, has_ended = worker.take_turn(turns[name])
            times[name] += took
            if has_ended:
                running.pop(name).wait()
    return times
