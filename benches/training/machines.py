"""Local SGD through a coordinator with workers of unequal speed: compute utilization and loss.

Each worker is a process that trains the small GPT and sleeps after each step to emulate its speed. Its traffic passes
through a proxy with a link's bandwidth and latency. All groups train for the same wall-clock time.
With --faults, workers are killed, paused, disconnected and started while they count steps, and the totals must be exact.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import socket
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benches.measure import append_run, run_missing
from benches.training import small_gpt
from benches.training.elastic_schedules import unscaled
from tsugi_kpool import SyncConfig
from tsugi_kpool.sync.coordinator.address import Address
from tsugi_kpool.sync.coordinator.server import Server
from tsugi_kpool.sync.coordinator.worker import CoordinatorSync

KEY = b"of this benchmark"
BASE = Path("target/small_gpt_machines.pt")
GROUPS = {"the fastest alone": (1.0,), "two equal": (1.0, 1.0), "four unequal": (1.0, 0.5, 0.25, 0.125)}


class Link:
    """A proxy in front of the coordinator that limits bandwidth and adds latency.

    Args:
        mbit_s, latency_s: Per connection and direction.
    """

    def __init__(self, port: int, mbit_s: float, latency_s: float):
        self._to, self._second_s, self._latency_s = port, 8e-6 / mbit_s, latency_s
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._server.getsockname()[1]
        self._ends: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            near, _ = self._server.accept()
            far = socket.create_connection(("127.0.0.1", self._to))
            self._ends += near, far
            for a, b in ((near, far), (far, near)):
                a.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._forward, args=(a, b), daemon=True).start()

    def _forward(self, a: socket.socket, b: socket.socket) -> None:
        queue: list[tuple[float, bytes]] = []
        ready = threading.Condition()

        def deliver() -> None:
            while True:
                with ready:
                    ready.wait_for(lambda: queue)
                    due, data = queue.pop(0)
                time.sleep(max(due - time.monotonic(), 0))
                try:
                    b.sendall(data) if data else b.shutdown(socket.SHUT_WR)
                except OSError:
                    return
                if not data:
                    return

        threading.Thread(target=deliver, daemon=True).start()
        free = 0.0  # when the link becomes idle
        data = b"-"
        while data:
            try:
                data = a.recv(1 << 14)
            except OSError:
                data = b""
            free = max(free, time.monotonic()) + len(data) * self._second_s
            time.sleep(max(free - time.monotonic() - 0.05, 0))  # backpressure: queue at most 50 ms
            with ready:
                queue.append((free + self._latency_s, data))
                ready.notify()

    def cut(self) -> None:
        """Drop all connections."""
        stop, self._ends = self._ends, []
        for end in stop:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)  # wakes blocked readers
            end.close()


def train_worker(
    size: small_gpt.Size, speed: float, seed: int, port: int, step_s: float, seconds: float, lr: float, out: Any
) -> None:
    """Train one worker for ``seconds``, then report its steps, compute utilization and held-out loss."""
    torch.set_num_threads(1)
    model, text, held = small_gpt.learner(size, BASE, 0)
    model.activate(tuple(range(size.adapters)))
    adapters = model.adapters()
    trainable = {id(p) for params in adapters for p in params}
    for p in model.parameters():
        p.requires_grad_(id(p) in trainable)
    opt = torch.optim.AdamW([p for params in adapters for p in params], lr=0.0, weight_decay=0.0)
    config = SyncConfig(fragments_per_sync=small_gpt.K, sync_timeout_s=60.0)
    worker = CoordinatorSync(
        small_gpt.to_fragments(adapters), config, Address("127.0.0.1", port, KEY), model=model, optimizer=opt
    )
    generator = torch.Generator().manual_seed(seed)
    steps, computed, started = 0, 0.0, time.monotonic()
    while (elapsed := time.monotonic() - started) < seconds:
        worker.before_step(steps)
        begin = time.monotonic()
        for group in opt.param_groups:
            group["lr"] = lr * min((steps + 1) / 20, 1) * (1 - elapsed / seconds)
        small_gpt.loss_of(model, *small_gpt.batch(text, size.rows, size.length, generator)).backward()
        opt.step()
        opt.zero_grad()
        time.sleep(max(step_s / speed - (time.monotonic() - begin), 0))
        computed += time.monotonic() - begin
        worker.after_step(steps)
        steps += 1
    share = computed / (time.monotonic() - started)
    worker.flush()
    time.sleep(3.0 if speed == 1.0 else 0.0)  # wait for the other workers' final deltas
    worker.flush()
    generator = torch.Generator().manual_seed(99)
    with torch.no_grad():
        losses = [small_gpt.loss_of(model, *small_gpt.batch(held, 64, size.length, generator)).item() for _ in range(8)]
    out.put({"speed": speed, "steps": steps, "computes": share, "loss": sum(losses) / len(losses)})
    worker.close()


def run(
    speeds: Sequence[float], mbit_s: float, latency_s: float, size: small_gpt.Size, step_s: float, lr: float, seed: int
) -> dict:
    """Run one training job. Return each worker's compute utilization and the loss of the global parameters."""
    server = Server("127.0.0.1", 0, KEY)
    link = Link(server.port, mbit_s, latency_s)
    context = multiprocessing.get_context("spawn")
    out = context.Queue()
    given = link.port, step_s, size.steps * step_s, lr, out
    workers = [
        context.Process(target=train_worker, args=(size, speed, 100 * seed + i, *given))
        for i, speed in enumerate(speeds)
    ]
    for process in workers:
        process.start()
    reports = sorted((out.get(timeout=size.steps * step_s + 300) for _ in workers), key=lambda each: -each["speed"])
    for process in workers:
        process.join()
    server.close()
    return {
        "loss": reports[0]["loss"],
        "computes": [round(each["computes"], 4) for each in reports],
        "steps": [each["steps"] for each in reports],
    }


# ---- fault injection -------------------------------------------------------------------------------------------------

WIDTH, FRAGMENTS = 128, 3


def count_steps(number: int, port: int, reports: Any, flushed: Any, stop: Any, all_flushed: Any) -> None:
    """Run a worker that adds 1 to its own element in every step and reports how many steps it has started."""
    torch.set_num_threads(1)
    fragments = [[nn.Parameter(torch.zeros(WIDTH))] for _ in range(FRAGMENTS)]
    config = SyncConfig(fragments_per_sync=1, wire_dtype="float32", sync_timeout_s=120.0)
    model = nn.ParameterList(p for fragment in fragments for p in fragment)
    worker, step = CoordinatorSync(fragments, config, Address("127.0.0.1", port, KEY), model=model), 0
    while not stop.is_set():
        reports[number] = step + 1
        worker.before_step(step)
        with torch.no_grad():
            for (p,) in fragments:
                p[number] += 1
        worker.after_step(step)
        step += 1
        time.sleep(0.01)
    reports[number] = step
    worker.flush()
    flushed[number] = 1
    all_flushed.wait()
    worker.flush()
    seen = torch.stack([p.detach() for (p,) in fragments])
    for i in range(WIDTH):
        reports[(1 + number) * WIDTH + i] = int(seen[:, i].min()) if bool((seen[:, i] == seen[0, i]).all()) else -1
    worker.close()


def faults(count: int, seed: int) -> dict:
    """Inject ``count`` faults. The global parameters must count each surviving worker's steps exactly once."""
    server = Server("127.0.0.1", 0, KEY)
    link, draw = Link(server.port, 1000, 0.0005), random.Random(seed)
    context = multiprocessing.get_context("spawn")
    reports, flushed = context.Array("q", (WIDTH + 1) * WIDTH, lock=False), context.Array("b", WIDTH, lock=False)
    stop, all_flushed = context.Event(), context.Event()
    workers: dict[int, Any] = {}
    happened = {"killed": 0, "paused": 0, "cut": 0, "started": 0}

    def start() -> None:
        number = happened["started"]
        workers[number] = context.Process(
            target=count_steps, args=(number, link.port, reports, flushed, stop, all_flushed)
        )
        workers[number].start()
        happened["started"] += 1

    for _ in range(4):
        start()
    while not all(reports[number] for number in workers):
        time.sleep(0.1)
    while sum(happened.values()) < count + 4:
        time.sleep(draw.uniform(0.5, 2.0))
        running = [number for number in workers if reports[number]]
        what = draw.choice(["killed", "paused", "cut"])
        if what == "cut":
            link.cut()
        elif len(running) > 2:
            victim = draw.choice(running)
            os.kill(workers[victim].pid, signal.SIGKILL if what == "killed" else signal.SIGSTOP)
            if what == "killed":
                workers.pop(victim).join()
                start()
            else:
                time.sleep(draw.uniform(0.1, 2.0))
                os.kill(workers[victim].pid, signal.SIGCONT)
        else:
            continue
        happened[what] += 1
    while not all(reports[number] for number in workers):
        time.sleep(0.1)
    stop.set()
    while not all(flushed[number] for number in workers):
        time.sleep(0.1)
    all_flushed.set()
    for process in workers.values():
        process.join(120)
    wrong = {
        (observer, number): (reports[(1 + observer) * WIDTH + number], reports[number])
        for observer in workers
        for number in workers
        if reports[(1 + observer) * WIDTH + number] != reports[number]
    }
    server.close()
    return happened | {"machines at the end": len(workers), "wrong": len(wrong), "which": repr(wrong)[:300]}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches machines", description=__doc__)
    parser.add_argument("--steps", type=int, default=1500, help="steps of the fastest worker")
    parser.add_argument("--step-s", type=float, default=0.1, help="seconds per step of the fastest worker")
    parser.add_argument("--lr", type=float, default=8e-3)
    parser.add_argument("--links", nargs="+", default=["1000/1", "50/20"], metavar="MBIT/MS")
    parser.add_argument("--groups", nargs="+", default=list(GROUPS), choices=list(GROUPS), metavar="GROUP")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--faults", type=int, metavar="N", help="inject N faults instead of training")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    if options.faults:
        with unscaled():
            result = faults(options.faults, options.seeds[0])
        print(", ".join(f"{name}: {value}" for name, value in result.items() if name != "which"))
        append_run(options.json, ["faults", result])
        return 1 if result["wrong"] else 0
    size = small_gpt.Size(steps=options.steps, adapters=2)
    small_gpt.pretrained(size, BASE)

    def one(name: str, link: str, seed: int) -> dict:
        mbit_s, latency_ms = map(float, link.split("/"))
        return run(GROUPS[name], mbit_s, latency_ms / 1e3, size, options.step_s, options.lr, seed)

    rows = run_missing(options.json, itertools.product(options.groups, options.links, options.seeds), one)
    print("| workers | link | loss | compute utilization |")
    print("| --- | --- | ---: | --- |")
    for name, link, _, result in rows:
        print(
            f"| {name} | {link} | {result['loss']:.4f} | {', '.join(f'{share:.1%}' for share in result['computes'])} |"
        )
    return 0
