"""Seeded fault schedules of an elastic run on real processes and stores: every delta must be counted exactly once.

The workers count steps as in elastic-schedules, on `tsugi-kpool coordinator --state` or on SeaweedFS. Processes, including the
store, get SIGKILL and SIGSTOP. A proxy loses requests and replies. A full disk is a file size limit on the coordinator, and
HTTP 507 from the proxy on SeaweedFS. A seed fixes the faults and their delays, but not how the processes interleave.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import random
import resource
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from support.elastic_schedules import FRAGMENTS, WIDTH, CountingWorker, unscaled
from support.ports import free_ports
from support.processes import KEY, coordinator_arguments, fork, kill
from support.proxy import Link
from support.seaweed import SeaweedFS
from tsugi_kpool import __main__ as cli
from tsugi_kpool.runlog.address import Address, BucketAddress
from tsugi_kpool.runlog.clock import Clock
from tsugi_kpool.runlog.codec import decode
from tsugi_kpool.runlog.log import Index, RunLog
from tsugi_kpool.runlog.objects import Contents, Objects

STORES = "coordinator", "seaweedfs"
FAULTS = (
    "kill worker",
    "kill store",
    "kill all",
    "pause worker",
    "pause store",
    "full disk",
    "lost reply",
    "start worker",
    "restart aggregator",  # on SeaweedFS, `tsugi-kpool coordinator s3://...`, which competes with the workers
)
#: A stage that takes longer counts as a hang.
HANG_S = 180.0


# ---- The processes ---------------------------------------------------------------------------------------------------


def _note(journal: Path, event: str, *values: Any) -> None:
    with journal.open("a") as stream:
        stream.write(json.dumps([event, *values]) + "\n")


def _work(journal: Path, number: int, address: Address | BucketAddress, step_s: float) -> None:
    """Count steps until the file ``flush`` exists, and take the result once ``read`` does."""
    write, folder = Objects.write, journal.parent

    def noted_write(objects: Objects, name: str, contents: Contents, exclusive: bool = False) -> bool:
        if "/inbox/" not in name:
            return write(objects, name, contents, exclusive)
        worker, message = name.rpartition("/")[2].split(".")[:2]
        delta = [(part.fragment, decode(part, WIDTH).tolist()) for part in contents.parts]
        _note(journal, "sending", worker, int(message), delta)
        write(objects, name, contents)
        _note(journal, "sent", worker, int(message))
        return True

    with unscaled(), mock.patch.object(Objects, "write", noted_write):
        worker = CountingWorker(number, address, trigger="round_robin")
        while not (folder / "flush").exists():
            worker.step()
            ledger, weights, _ = worker.engine.client.view.state
            _note(journal, "saw", ledger.version, _bits(weights))
            time.sleep(step_s)
        while not worker.engine.flush():
            time.sleep(1.0)
        _note(journal, "flushed", worker.steps)
        while not (folder / "read").exists():
            time.sleep(0.2)
        worker.engine.flush()
        _note(journal, "result", _bits([worker.counts]))
        signal.pause()


def _read(journal: Path, address: Address | BucketAddress) -> None:
    objects = Objects(address.open(), KEY, Clock(), print)
    ledger, weights, _ = RunLog.open(objects, Index.read(objects)).state
    _note(journal, "result", _bits(weights), {worker: record.number for worker, record in ledger.workers.items()})


def _coordinate(folder: Path, *arguments: object) -> None:
    with unscaled():
        cli.main(coordinator_arguments(folder, *arguments))


def _bits(weights: Sequence[torch.Tensor]) -> str:
    return torch.cat(list(weights)).numpy().tobytes().hex()


# ---- A schedule ------------------------------------------------------------------------------------------------------


class Schedule:
    """The processes of one run, with their journals and output in ``folder``. Without ``seaweed``, it has a coordinator."""

    def __init__(self, seed: int, folder: Path, seaweed: SeaweedFS | None):
        self.draw, self.folder, self.seaweed = random.Random(seed), folder, seaweed
        self.port = free_ports(1)[0] if seaweed is None else seaweed.ports["s3.port"]
        self.link = Link(self.port, seed=seed)
        if seaweed is None:
            self.address, self.environment = Address("127.0.0.1", self.link.port, KEY), {}
        else:
            self.address = BucketAddress(seaweed.url(f"{folder.name}-{seed}"), KEY)
            self.environment = seaweed.environment | {"AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{self.link.port}"}
        self.workers: dict[int, BaseProcess] = {}  # those that were not killed
        self.coordinator: BaseProcess | None = None
        #: For each worker, the newest version that had been seen when it was started.
        self.first_versions: list[int] = []
        self._timers: list[threading.Timer] = []

    def run(self, count: int = 6) -> dict[str, Any]:
        """Inject ``count`` faults and return statistics. Raises AssertionError."""
        faults = self.draw.choices(FAULTS, k=count)
        try:
            self._start_store()
            for _ in range(3):
                self._start_worker()
            self._wait_for("saw", self.workers)
            self.link.loss = loss = self.draw.choice([0.0, 0.01, 0.05])
            for fault in faults:
                time.sleep(self.draw.uniform(0.5, 3))
                self._inject(fault)
                while len(self.workers) < 2:
                    self._start_worker()
            for timer in self._timers:
                timer.join()
            self._wait_for("saw", self.workers)
            time.sleep(self.draw.uniform(1, 3))
            self.link.loss, self.link.swallows = 0.0, 0
            for stage, event in (("flush", "flushed"), ("read", "result")):
                (self.folder / stage).touch()
                self._wait_for(event, self.workers)
            kill(*self.workers.values())
            self._wait_for("result", {"reader": self._fork("reader", _read, self.address)})
        finally:
            for timer in self._timers:
                timer.join()
            kill(*self.workers.values(), self.coordinator)
            self.link.close()
        return {"faults": faults, "loss": loss, **self._check()}

    def _inject(self, fault: str) -> None:
        draw, number = self.draw, self.draw.choice(list(self.workers))
        # A long fault outlasts the timeouts of workers and the compaction of the log.
        seconds = draw.uniform(0.1, 3) * draw.choice([1, 1, 6])
        store = self.coordinator if self.seaweed is None else self.seaweed.process
        if fault == "start worker":
            self._start_worker()
        elif fault == "kill worker":
            kill(self.workers.pop(number))
        elif fault in ("kill store", "kill all"):
            if fault == "kill all":
                kill(*self.workers.values(), self.coordinator)
                self.workers.clear()
            kill(self.coordinator) if self.seaweed is None else self.seaweed.kill()
            time.sleep(seconds / 2)
            self._start_store()
        elif fault == "restart aggregator":
            kill(self.coordinator)
            self._start_coordinator()
        elif fault in ("pause worker", "pause store"):
            process = store if fault == "pause store" else self.workers[number]
            os.kill(process.pid, signal.SIGSTOP)
            self._undo_after(seconds, process, lambda pid: os.kill(pid, signal.SIGCONT))
        elif fault == "lost reply":
            self.link.swallows += 1
        elif fault == "full disk" and self.seaweed is not None:
            self.link.full_until = time.monotonic() + seconds
            self._undo_after(seconds, store, lambda pid: None)
        else:  # a full disk; the larger limits let some objects through, but no snapshot
            limits = resource.getrlimit(resource.RLIMIT_FSIZE)
            resource.prlimit(store.pid, resource.RLIMIT_FSIZE, (draw.choice([100, 600, 1200]), limits[1]))
            self._undo_after(seconds, store, lambda pid: resource.prlimit(pid, resource.RLIMIT_FSIZE, limits))

    def _undo_after(self, seconds: float, process: Any, undo: Callable[[int], object]) -> None:
        def undo_if_alive() -> None:
            with contextlib.suppress(ProcessLookupError):
                if process in (*self.workers.values(), self.coordinator, self.seaweed and self.seaweed.process):
                    undo(process.pid)

        self._timers.append(threading.Timer(seconds, undo_if_alive))
        self._timers[-1].start()

    def _start_store(self) -> None:
        self._start_coordinator() if self.seaweed is None else self.seaweed.start()

    def _start_coordinator(self) -> None:
        arguments, environment = ("--port", self.port, "--state", self.folder / "state"), {}
        if self.seaweed is not None:
            arguments, environment = (self.address,), self.seaweed.environment
        self.coordinator = fork(self.folder / "coordinator.out", _coordinate, self.folder, *arguments, **environment)

    def _start_worker(self) -> None:
        number = len(self.first_versions)
        self.first_versions.append(max((v for i in range(number) for v, _ in self._events(i, "saw")), default=0))
        self.workers[number] = self._fork(number, _work, number, self.address, self.draw.choice([0.25, 0.5, 1.0]))

    def _fork(self, name: object, function: Callable[..., None], *arguments: Any) -> BaseProcess:
        journal = self.folder / f"{name}.jsonl"
        journal.touch()
        return fork(journal.with_suffix(".out"), function, journal, *arguments, **self.environment)

    def _events(self, name: object, event: str) -> list[list[Any]]:
        lines = (self.folder / f"{name}.jsonl").read_text().split("\n")[:-1]  # the rest is still being written
        return [json.loads(line)[1:] for line in lines if line.startswith(f'["{event}"')]

    def _wait_for(self, event: str, processes: dict[Any, BaseProcess]) -> None:
        deadline = time.monotonic() + HANG_S
        for name, process in processes.items():
            while True:
                is_alive = process.is_alive()  # first, because it may exit right after the event
                if self._events(name, event):
                    break
                assert is_alive, f"worker {name} failed: {(self.folder / f'{name}.out').read_text()[-2000:]}"
                assert time.monotonic() < deadline, f"worker {name} hangs before {event!r}"
                time.sleep(0.2)

    def _check(self) -> dict[str, int]:
        ((bits, committed),) = self._events("reader", "result")
        final = torch.frombuffer(bytearray.fromhex(bits), dtype=torch.float32).view(FRAGMENTS, WIDTH)
        total, seen, deltas = torch.zeros_like(final), {}, 0
        for number, previous in enumerate(self.first_versions):
            for version, weights in self._events(number, "saw"):
                assert version >= previous, f"worker {number} went back from version {previous} to {version}"
                assert seen.setdefault(previous := version, weights) == weights, f"version {version} differs"
            for worker, message in self._events(number, "sent"):
                assert message <= committed.get(worker, 0), f"message {message} of worker {number} was lost"
            messages = {(worker, message): delta for worker, message, delta in self._events(number, "sending")}
            for (worker, message), delta in messages.items():
                for fragment, values in delta if message <= committed.get(worker, 0) else ():
                    total[fragment] += torch.tensor(values)
                    deltas += 1
        assert torch.equal(final, total), "the result is not the sum of the committed deltas"
        for number in self.workers:
            assert final[:, number].tolist() == self._events(number, "flushed")[0] * FRAGMENTS, (
                f"worker {number} lost steps"
            )
            assert self._events(number, "result") == [[bits]], f"worker {number} has different weights"
        for output in self.folder.glob("*.out"):
            assert "Traceback" not in (text := output.read_text()), f"{output.name}: {text[-2000:]}"
        return {"workers": len(self.first_versions), "versions": max(seen), "deltas": deltas}


def run_schedules(store: str, seeds: Sequence[int], jobs: int) -> Iterator[tuple[int, dict[str, Any]]]:
    """Run ``jobs`` schedules at a time, each on a server of its own. The folder of a failed one is kept."""
    idle: queue.SimpleQueue[SeaweedFS | None] = queue.SimpleQueue()

    def run(seed: int) -> tuple[int, dict[str, Any]]:
        seaweed, folder = idle.get(), Path(tempfile.mkdtemp(prefix="elastic-faults-"))
        try:
            result = Schedule(seed, folder, seaweed).run()
        except Exception as error:
            return seed, {"error": f"{error!r}; see {folder}"}
        finally:
            idle.put(seaweed)
        shutil.rmtree(folder)
        return seed, result

    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        for job in range(min(jobs, len(seeds))):
            idle.put(seaweed := SeaweedFS(Path(root, str(job))) if store == "seaweedfs" else None)
            if seaweed is not None:
                stack.callback(seaweed.kill)
        yield from stack.enter_context(ThreadPoolExecutor(jobs)).map(run, seeds)
