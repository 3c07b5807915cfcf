"""The cost of an elastic run with a large adapter: the coordinator's memory, CPU time and disk, and the workers' waiting.

load:     light clients send prepared int4 deltas to `tsugi-kpool coordinator` and download every entry. They end with a flush.
link:     real workers, whose steps are sleeps, train over limited links.
requests: real workers train on SeaweedFS, and count their requests and bytes.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import nn

from benches.measure import append_run, peak_mb
from support.ports import free_ports
from support.processes import KEY, coordinator_arguments, fork, kill, preload
from support.proxy import Link
from support.seaweed import SeaweedFS
from tsugi_kpool import SyncConfig
from tsugi_kpool.runlog.address import Address, BucketAddress
from tsugi_kpool.runlog.bucket import BucketStore
from tsugi_kpool.runlog.clock import Clock
from tsugi_kpool.runlog.codec import Part, encode
from tsugi_kpool.runlog.ledger import Ledger, WorkerRecord
from tsugi_kpool.runlog.log import Index, RunLog, RunState
from tsugi_kpool.runlog.objects import Contents, Objects
from tsugi_kpool.sync.coordinator.worker import CoordinatorSync

FRAGMENTS, PER_SYNC = SyncConfig.num_fragments, SyncConfig.fragments_per_sync
FLUSHES = 10


@contextlib.contextmanager
def coordinator() -> Iterator[tuple[Address, int, Path]]:
    """Yield a new coordinator's address, process ID and folder. It is not forked, so that its memory is its own."""
    with tempfile.TemporaryDirectory() as name:
        folder, (port,) = Path(name), free_ports(1)
        command = [
            sys.executable,
            "-m",
            "tsugi_kpool",
            *coordinator_arguments(folder, "--port", port, "--state", folder),
        ]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"OMP_NUM_THREADS": "1"}) as process:
            try:
                assert process.stdout.readline(), "the coordinator did not start"
                yield Address("127.0.0.1", port, KEY), process.pid, folder
            finally:
                process.kill()


def _connect(address: Address) -> Objects:
    return Objects(address.open(), KEY, Clock(), print)


def _cpu_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _queued_s() -> float:
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def _disk_mb(folder: Path) -> float:
    total = 0
    for file in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += file.stat().st_size
    return total / 1e6


class LightClient:
    """Exchanges a worker's objects, but holds no weights. ``ledgers`` lets all clients share the decryption of an entry."""

    def __init__(self, number: int, address: Address, run_id: str, ledgers: dict[int, Ledger], step_s: float):
        self._id, self._objects, self._run, self._ledgers = f"{number:012x}", _connect(address), run_id, ledgers
        self._step_s, self._number, self._version = step_s, 0, 0

    def sync(self, parts: list[Part], status: str = "training") -> None:
        self._number += 1
        head = {"status": status, "host": "client", "index": None, "run_step": self._number, "held": [1] * len(parts)}
        head |= {"steps": 1, "samples": 1, "step_s": self._step_s, "period_s": self._step_s}
        self._objects.write(f"{self._run}/inbox/{self._id}.{self._number}.steps", Contents(head, parts))
        deadline = time.monotonic() + 300
        while self._ledgers[self._version].workers.get(self._id, WorkerRecord()).number < self._number:
            assert time.monotonic() < deadline, "a delta was not committed"
            name = f"{self._run}/log/{self._version + 1:012d}"
            if self._version + 1 in self._ledgers:
                self._objects.store.get(name, 1 << 40)
            elif (entry := self._objects.read(name, wait_s=1.0)) is not None:
                self._ledgers[self._version + 1] = self._ledgers[self._version].updated(entry.head["ledger"])
            else:
                continue
            self._version += 1


def load(numel: int, workers: int, syncs: int, step_s: float = 10.0) -> dict[str, Any]:
    """Measure a coordinator during ``syncs`` syncs, for which each worker sends its next delta as soon as it can."""
    size, rounds = numel // FRAGMENTS, syncs // workers
    delta = torch.randn(size) * 1e-3
    prepared = {encoding: encode(0, delta.clone(), encoding)[0] for encoding in ("int4", "int8")}
    with coordinator() as (address, pid, folder), ThreadPoolExecutor(workers) as pool:
        origin = RunState(Ledger("origin"), (torch.zeros(size),) * FRAGMENTS)
        log = RunLog.create(objects := _connect(address), 1, {"sizes": [size] * FRAGMENTS}, origin)
        ledgers, disk = {0: log.state.ledger}, []
        clients = [LightClient(i, address, log.id, ledgers, step_s) for i in range(workers)]

        def sync(fragments: range, encoding: str) -> None:
            parts = [prepared[encoding]._replace(fragment=i % FRAGMENTS) for i in fragments]
            list(pool.map(lambda client: client.sync(parts), clients))
            disk.append(_disk_mb(folder))

        idle_mb = peak_mb(pid)
        for i in range(-1, rounds):
            if i == 0:  # the coordinator has loaded the run
                started, first = _cpu_s(pid), len(ledgers)
            sync(range(i * PER_SYNC, (i + 1) * PER_SYNC), "int4")
        cpu_s, entries, half = _cpu_s(pid) - started, len(ledgers) - first, len(disk) // 2
        result = {"syncs_per_cpu_s": rounds * workers / cpu_s, "syncs_per_entry": rounds * workers / entries}
        result |= {"disk_mb_by_half": [max(disk[:half]), max(disk[half:])], "training_peak_mb": peak_mb(pid)}
        # All flush at once. The last one repeats that until a snapshot is written at the same time, and ends the run.
        sync(range(FRAGMENTS), "int8")
        list(pool.map(lambda client: client.sync([], "finished"), clients[1:]))
        del clients[1:]
        for _ in range(FLUSHES):
            sync(range(FRAGMENTS), "int8")
        clients[0].sync([], "finished")
        deadline = time.monotonic() + 300
        while max((index := Index.read(objects)).snapshots[log.id]) < max(ledgers):
            assert time.monotonic() < deadline, "the final snapshot was not written"
            time.sleep(0.2)
        final = RunLog.open(objects, index, version=max(ledgers)).state
        result |= {"idle_mb": idle_mb, "peak_mb": peak_mb(pid), "entries": entries}
    assert final.ledger.samples == (rounds + 3) * workers + FLUSHES
    # Equal deltas average to one. The first entries count more, because they precede the other workers' joining.
    steps = sum(float(weights.dot(delta) / delta.dot(delta)) for weights in final.weights)
    assert 0.98 <= steps / ((rounds + 1) * PER_SYNC + (1 + FLUSHES) * FRAGMENTS) <= 1.5, steps
    return result


def _train(result: Path, address: Address | BucketAddress, numel: int, step_s: float, steps: int) -> None:
    """Run a worker, and write its measurements of ``steps`` steps after a warmup."""
    params = nn.ParameterList(nn.Parameter(torch.zeros(numel // FRAGMENTS)) for _ in range(FRAGMENTS))
    optimizer = torch.optim.AdamW(params)  # never steps, but makes the engine extrapolate as it does in training
    engine = CoordinatorSync([[p] for p in params], SyncConfig(), address, model=params, optimizer=optimizer)
    direction, counts = torch.randn(numel // FRAGMENTS) * 1e-4, Counter()

    def step() -> float:
        """Return the seconds in the engine, without those in which other processes had the CPU."""
        started = time.monotonic() - _queued_s()
        engine.before_step(engine.step + 1)
        engine.after_step(engine.step + 1)
        sync_s, due = time.monotonic() - _queued_s() - started, time.monotonic() + step_s
        for p in params:
            p.detach().add_(direction)
        time.sleep(max(due - time.monotonic(), 0))
        return sync_s

    def counted(call: str) -> Any:
        original = getattr(BucketStore, call)

        def count(store: BucketStore, name: str, *arguments: Any) -> Any:
            reply = original(store, name, *arguments)
            counts[call] += 1
            counts["uploaded_mb"] += len(arguments[0]) / 1e6 if call == "put" else 0
            counts["downloaded_mb"] += len(reply or b"") / 1e6 if call == "get" else 0
            return reply

        return count

    while len(engine.ledger.active()) < 2 or engine.step < 2:
        step()
    with mock.patch.multiple(BucketStore, **{call: counted(call) for call in ("put", "get", "list", "delete")}):
        started, syncs = time.monotonic(), engine._syncs
        sync_s = sum(step() for _ in range(steps)) / steps
        measured = {
            "computes": step_s / (step_s + sync_s),
            "computes_by_wall_clock": steps * step_s / (time.monotonic() - started),
            "syncs": engine._syncs - syncs,
        }
    result.write_text(json.dumps(measured | {"counts": counts}))
    engine.close()


def train(addresses: list[Any], *arguments: Any, **environment: str) -> list[dict[str, Any]]:
    """Run :func:`_train` once per address."""
    with tempfile.TemporaryDirectory() as name:
        results, output = [Path(name, str(i)) for i in range(len(addresses))], Path(name, "out")
        workers = [fork(output, _train, *each, *arguments, **environment) for each in zip(results, addresses)]
        try:
            for worker in workers:
                worker.join(1800)
        finally:
            kill(*workers)
        assert all(result.exists() for result in results), output.read_text()
        return [json.loads(result.read_text()) for result in results]


def link(numel: int, workers: int, step_s: float, steps: int, mbit_s: float = 50.0) -> dict[str, Any]:
    """Return the share of time that each worker computes, over a link of its own with 20 ms of latency each way."""
    with coordinator() as (address, _, _), contextlib.closing(Link(address.port, mbit_s, 0.02)) as proxy:
        results = train([address._replace(port=proxy.port)] * workers, numel, step_s, steps)
    return {name: [each[name] for each in results] for name in ("computes", "computes_by_wall_clock", "syncs")}


def requests(numel: int, workers: int, step_s: float, steps: int) -> dict[str, Any]:
    """Return the requests and megabytes of all workers, divided by their syncs. Each request is delayed by 100 ms."""
    with tempfile.TemporaryDirectory() as folder, SeaweedFS(Path(folder)) as server:
        with contextlib.closing(Link(server.ports["s3.port"], latency_s=0.05)) as proxy:
            environment = server.environment | {"AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{proxy.port}"}
            results = train([BucketAddress(server.url("run"), KEY)] * workers, numel, step_s, steps, **environment)
    syncs, total = sum(each["syncs"] for each in results), sum((Counter(each["counts"]) for each in results), Counter())
    return {name: count / syncs for name, count in sorted(total.items())} | {"steps_per_sync": workers * steps / syncs}


#: Per part, its function and the arguments of each run.
PARTS: dict[str, tuple[Any, list[dict[str, Any]]]] = {
    "load": (load, [{"numel": 40_000_000, "workers": workers, "syncs": 128} for workers in (2, 8, 32)]),
    "disk": (load, [{"numel": 400_000, "workers": 2, "syncs": 2000}]),
    "link": (link, [{"numel": 40_000_000, "workers": 2, "step_s": 5.0, "steps": 12}]),
    "requests": (requests, [{"numel": 1_000_000, "workers": 8, "step_s": 2.0, "steps": 25}]),
}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benches elastic-scale",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--json", type=Path, help="JSONL results file")
    options = parser.parse_args(arguments)
    preload(__name__)
    for part in options.parts:
        function, runs = PARTS[part]
        for settings in runs:
            result = json.loads(json.dumps(function(**settings)), parse_float=lambda text: round(float(text), 3))
            print(part, settings, result, flush=True)
            append_run(options.json, [part, settings, result])
    return 0
