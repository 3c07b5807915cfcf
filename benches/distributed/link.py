"""Throughput, traffic and loss of DDP, local SGD and pools on emulated slow networks.

Each host is a process in its own network namespace with one TUN device. A separate process forwards the packets and
applies each link's bandwidth and latency. This needs root and /dev/net/tun, and is skipped without them.

Hosts communicate only over these links, so the results are end to end. Runs that are already in --results are skipped, so
an interrupted benchmark resumes. The method "one adapter, in parts" is local SGD.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import multiprocessing
import os
import random
import subprocess
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from multiprocessing import reduction
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tqdm import tqdm

from support.namespaces import open_tun, sent_bytes, unavailable

if TYPE_CHECKING:
    from benches.distributed import small_gpt

ALONE = "one adapter, no communication"
SYNCHRONOUS = {"aggregation_mode": "synchronous"}
#: Share of the link's bandwidth that rate-limited methods use.
BANDWIDTH_SHARE = 0.8
HOSTS = 4  # at most
#: Share of steps in which the straggler pauses, with --pauses-ms.
PAUSES = 0.05


@dataclass(frozen=True)
class Link:
    """A host's symmetric link. "50/20" is 50 Mbit/s with a 20 ms round trip, and "5/100/1" also drops 1% of the packets."""

    mbit: float
    rtt_ms: float
    loss: float = 0.0

    @classmethod
    def parse(cls, text: str) -> Link:
        try:
            link = cls(*map(float, text.split("/")))
        except (TypeError, ValueError):
            link = cls(math.nan, 0.0)
        if not (link.mbit > 0 and 0 <= link.rtt_ms < math.inf and 0 <= link.loss < 100):
            raise argparse.ArgumentTypeError(f"invalid link {text!r}: expected MBIT/MS or MBIT/MS/PERCENT, like 50/20")
        return link

    def __str__(self) -> str:
        lost = f", {self.loss:g}% packet loss" if self.loss else ""
        return f"{self.mbit:g} Mbit/s, {self.rtt_ms:g} ms{lost}"

    @property
    def file(self) -> str:
        return "link-" + "-".join(f"{value:g}" for value in (self.mbit, self.rtt_ms, self.loss) if value) + ".jsonl"


def address_of(rank: int) -> str:
    return f"10.77.0.{rank + 1}"


def methods(mbit: float = 1.0) -> dict[str, Any]:
    """Map method names to the ``fields`` of :func:`small_gpt.run`. ``mbit`` is the bandwidth, for rate-limited methods."""
    from benches.distributed.small_gpt import every, noise_scale
    from benches.distributed.torchft_diloco import diloco

    torchft = partial(diloco, addresses=[address_of(rank) for rank in range(HOSTS)])
    held = {f"noise scale {cost:g}": noise_scale(cost) for cost in (0.5, 1, 2, 4)}
    held |= {f"every {steps}": every(steps) for steps in (2, 4, 8)}
    held |= {f"steps {count}": {"trigger": "steps", "hold_steps": count} for count in (1, 2, 4, 8, 16)}
    held["as the link allows"] = {"trigger": "steps", "hold_steps": 1, "max_mbit_s": BANDWIDTH_SHARE * mbit}
    held |= {f"{name}, local": {**fields, "hold_action": "local"} for name, fields in held.items()}
    return {
        # The usual baseline: a blocking float32 all-reduce of the gradients of one adapter of rank N r.
        "one adapter, DDP": {**SYNCHRONOUS, "wait": True, "together": True},
        "one adapter, in parts": {"all_learn": True},
        "one adapter, automatic trigger": {"all_learn": True, "sync": {"trigger": "auto"}},
        ALONE: {"together": True},
        "no communication": None,
        "synchronous, waited": {**SYNCHRONOUS, "wait": True},
        "synchronous": SYNCHRONOUS,
        "synchronous, int8": {**SYNCHRONOUS, "wire_dtype": "int8"},
        "synchronous, int4": {**SYNCHRONOUS, "wire_dtype": "int4"},
        **held,
        **{f"{name}, int4": {**fields, "wire_dtype": "int4"} for name, fields in held.items()},
        "noise scale 2, stepwise": {**noise_scale(2), "agreement": "stepwise"},
        "torchft DiLoCo": partial(torchft, every=16, momentum=True),
        "torchft DiLoCo, averaging": partial(torchft, every=16, momentum=False),
        "torchft DiLoCo, every 32": partial(torchft, every=32, momentum=True),
        "torchft DiLoCo, every 32, averaging": partial(torchft, every=32, momentum=False),
        "torchft DiLoCo, every 64, averaging": partial(torchft, every=64, momentum=False),
    }


#: Default for --methods.
DEFAULT_METHODS = (
    "one adapter, DDP",
    "one adapter, in parts",
    "one adapter, automatic trigger",
    ALONE,
    "no communication",
    "synchronous, waited",
    "synchronous, int4",
    "as the link allows, int4",
    "as the link allows, local, int4",
)


def start_forwarder(link: Link, tuns: Sequence[int]) -> subprocess.Popen:
    """Start the packet forwarder, compiling it first if it is out of date."""
    source = Path(__file__).with_name("carry.rs")
    program = source.parents[2] / "target" / "carry"
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        program.parent.mkdir(exist_ok=True)
        subprocess.run(["rustc", "--edition=2024", "-O", str(source), "-o", str(program)], check=True)
    numbers = map(str, (link.mbit, link.rtt_ms, link.loss, *tuns))
    return subprocess.Popen([str(program), *numbers], pass_fds=tuns)


@dataclass(frozen=True)
class Training:
    """Settings shared by all runs of a table."""

    hosts: int
    pauses_ms: float  # mean pause of the straggler, in 5% of its steps
    lr: float
    size: small_gpt.Size
    learner: Callable[[int], tuple]  # see small_gpt.run
    settings: dict[str, Any] = field(default_factory=dict)  # stored with the results


def connect(rank: int, pipe: Connection) -> None:
    """Move a process of :func:`linked_hosts` to its namespace."""
    tun = open_tun(address_of(rank))
    pipe.send(("tun", None))
    reduction.send_handle(pipe, tun, os.getppid())
    os.close(tun)
    pipe.recv()  # the links are up
    os.environ |= {"GLOO_SOCKET_IFNAME": "kpool", "TORCH_CPP_LOG_LEVEL": "ERROR"}


def host_main(rank: int, pipe: Connection, mbit: float, training: Training, jobs: list[tuple]) -> None:
    """Train each (method, seed) of ``jobs``. Messages on ``pipe`` are tagged "tun", "ran" or "error"."""
    try:
        connect(rank, pipe)
        import torch
        import torch.distributed as dist

        from benches.distributed import small_gpt

        torch.set_num_threads(1)
        where, limit = f"tcp://{address_of(0)}:29400", timedelta(seconds=300)
        dist.init_process_group("gloo", init_method=where, rank=rank, world_size=training.hosts, timeout=limit)
        rtt_ms = round_trip_ms(rank) if rank < 2 else 0.0
        table, rng = methods(mbit), random.Random(0)

        sent: list[int] = []  # when a job begins, and before its first step

        def before_step(step: int) -> None:
            if step == 0:
                sent.append(sent_bytes())
            if training.pauses_ms and rank == training.hosts - 1 and rng.random() < PAUSES:
                time.sleep(rng.expovariate(1e3 / training.pauses_ms))

        for method, seed in jobs:
            dist.barrier()
            given = training.hosts, training.size, training.learner, table[method], training.lr, seed
            sent[:] = [sent_bytes()]
            result = small_gpt.run(rank, *given, decay=True, before_step=before_step)
            own = {"rtt_ms": rtt_ms} if rank == 0 else {}
            own["start_megabytes"] = (sent[-1] - sent[0]) / 1e6 if len(sent) > 1 else math.nan
            pipe.send(("ran", {**result, **own, "settings": training.settings}))
    except BaseException:
        pipe.send(("error", traceback.format_exc()))
    finally:
        os._exit(0)


def round_trip_ms(rank: int) -> float:
    """Measure the round-trip time of a small packet between the first two hosts."""
    import torch
    import torch.distributed as dist

    packet, best = torch.zeros(1), math.inf
    for _ in range(8):
        start = time.perf_counter()
        for sender in (0, 1):
            (dist.send if rank == sender else dist.recv)(packet, 1 - rank)
        best = min(best, time.perf_counter() - start)
    return 1e3 * best


def receive(pipe: Connection, rank: int, during: str) -> Any:
    """Return the payload of a host's next message. Raise if the host failed."""
    try:
        kind, value = pipe.recv()
    except EOFError:
        raise RuntimeError(f"host {rank} was killed during {during}") from None
    if kind == "error":
        raise RuntimeError(f"{during} on host {rank}: {value}")
    return value


def measure(link: Link, training: Training, jobs: list[tuple]) -> Iterator[list]:
    """Yield [method, seed, [result per host]] for each job."""
    with linked_hosts(link, training.hosts, host_main, link.mbit, training, jobs) as pipes:
        for method, seed in jobs:
            yield [method, seed, [receive(pipe, rank, repr(method)) for rank, pipe in enumerate(pipes)]]


@contextlib.contextmanager
def linked_hosts(link: Link, count: int, main: Callable[..., None], *arguments: object) -> Iterator[list[Connection]]:
    """Run ``main(rank, pipe, *arguments)`` for each host, which must call :func:`connect` first. Yield their pipes."""
    context = multiprocessing.get_context("forkserver")
    processes, tuns, pipes, forwarders = [], [], [], []
    try:
        for rank in range(count):
            ours, theirs = context.Pipe()
            process = context.Process(target=main, args=(rank, theirs, *arguments), daemon=True)
            process.start()
            theirs.close()  # so that the pipe reports EOF if the host is killed
            processes.append(process)
            pipes.append(ours)
        for rank, pipe in enumerate(pipes):
            receive(pipe, rank, "the start")
            tuns.append(reduction.recv_handle(pipe))
        forwarders.append(start_forwarder(link, tuns))
        for pipe in pipes:
            pipe.send("up")
        yield pipes
    finally:
        for program in forwarders:
            program.kill()
            program.wait()
        for process in processes:
            process.kill()
            process.join()
        for tun in tuns:
            os.close(tun)


def mean(rows: Sequence[list], method: str, name: str, hosts: slice = slice(1)) -> float:
    """Average a metric over a method's seeds and the given hosts."""
    values = [result.get(name, math.nan) for m, _, results in rows if m == method for result in results[hosts]]
    return sum(values) / len(values)


def throughput(rows: Sequence[list], method: str) -> float:
    """Return the total tokens per second until the slowest host finishes, averaged over seeds."""
    found = [min(result["tokens_per_second"] for result in results) for m, _, results in rows if m == method]
    return sum(found) / len(found)


def computing(rows: Sequence[list], method: str) -> float:
    """Return the share of time that hosts spend in forward and backward passes.

    This measures the slowdown caused by the link. Unlike throughput, it is insensitive to other load on the host.
    """
    found = [result for m, _, results in rows if m == method for result in results]
    return sum(result["compute_seconds"] for result in found) / sum(result["seconds"] for result in found)


def speed(rows: Sequence[list], method: str) -> float:
    """Return :func:`computing` relative to the same adapters without communication."""
    names = {row[0] for row in rows}
    alone = ALONE if method.startswith(("one adapter", "torchft")) and ALONE in names else "no communication"
    return computing(rows, method) / computing(rows, alone) if alone in names else math.nan


def training_loss(rows: Sequence[list], method: str, seconds: float) -> float:
    """Return the first host's training loss at ``seconds``, interpolated linearly and averaged over seeds."""
    found = []
    for _, _, (first, *_) in (row for row in rows if row[0] == method):
        points = [(at, loss) for at, _, loss in first["curve"]]
        after = next((i for i, (at, _) in enumerate(points) if at >= seconds), len(points) - 1)
        (t0, l0), (t1, l1) = points[max(after - 1, 0)], points[after]
        found.append(l0 + (l1 - l0) * min(max((seconds - t0) / max(t1 - t0, 1e-9), 0.0), 1.0))
    return sum(found) / len(found)


def show(link: Link, rows: Sequence[list], steps: int) -> None:
    """Print the results as a Markdown table."""
    names = [name for name in methods() if any(row[0] == name for row in rows)]
    alone = next((name for name in (ALONE, "no communication") if name in names), names[0])
    print(f"\n{link}; measured round trip: {mean(rows, names[0], 'rtt_ms'):.1f} ms\n")
    print(f"MB sent before the first step of {names[0]!r}: {mean(rows, names[0], 'start_megabytes'):.2f}\n")
    waited = "synchronous, waited"
    if waited in names:
        comm = mean(rows, waited, "megabytes") * 8 / link.mbit / steps + link.rtt_ms / 1e3
        comp = mean(rows, waited, "compute_seconds") / steps
        print(f"T_comm / T_comp of {waited!r}: {comm * 1e3:.0f} ms / {comp * 1e3:.0f} ms = {comm / comp:.2f}\n")
    soonest = min(mean(rows, name, "seconds") for name in names)
    print(
        f"| method | tokens/s | speed | loss | loss after {soonest:.0f} s | MB sent | steps per sync | Mbit/s needed |"
    )
    print("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |")
    for name in names:
        tokens, megabytes, fires = throughput(rows, name), mean(rows, name, "megabytes"), mean(rows, name, "fires")
        held = f"{1 + mean(rows, name, 'holds') / fires:.1f}" if fires else ""
        # Bandwidth that the traffic saturates at 95% of the no-communication throughput.
        full = megabytes * 8 / (mean(rows, alone, "seconds") / 0.95)
        print(
            f"| {name} | {tokens:.0f} | {100 * speed(rows, name):.0f}% | "
            f"{mean(rows, name, 'loss', slice(None)):.3f} | {training_loss(rows, name, soonest):.3f} | {megabytes:.1f} | "
            f"{held} | {f'{full:.1f}' if megabytes else ''} |"
        )


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches link", description=__doc__)
    parser.add_argument(
        "--links", type=Link.parse, nargs="+", default=[Link(50.0, 20.0)], help="MBIT/MS[/PERCENT loss]"
    )
    # Older spellings of --links.
    parser.add_argument("--mbit", type=float, help=argparse.SUPPRESS)
    parser.add_argument("--rtt-ms", type=float, help=argparse.SUPPRESS)
    parser.add_argument("--hosts", type=int, default=2, choices=range(2, HOSTS + 1))
    parser.add_argument("--pauses-ms", type=float, default=0.0, help="mean pause of one straggler, in 1 of 20 steps")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--rows", type=int, default=6, help="batch size per host, in sequences of 128 tokens")
    parser.add_argument("--adapters", type=int, default=8, help="pool size N; 2 are active, round-robin")
    parser.add_argument("--lr", type=float, default=8e-3, help="initial learning rate; decays linearly to 0")
    parser.add_argument("--methods", nargs="+", default=DEFAULT_METHODS, choices=list(methods()), metavar="METHOD")
    parser.add_argument("--model", help="Hugging Face model to train instead of the small GPT")
    parser.add_argument("--results", type=Path, help="output directory, with one JSONL file per link")
    options = parser.parse_args(arguments)
    if options.mbit is not None or options.rtt_ms is not None:
        options.links = [Link.parse(f"{options.mbit or 50}/{20 if options.rtt_ms is None else options.rtt_ms}")]
    if any("torchft" in method for method in options.methods) and find_spec("torchft") is None:
        parser.error(
            "--methods: 'torchft DiLoCo' needs torchft; see benches/distributed/torchft_diloco.py for the versions"
        )
    reason = unavailable()
    if reason:
        print(f"skipped: {reason}.")
        return

    from benches.distributed import small_gpt
    from benches.measure import append_run, load_runs

    sizes = {"width": 128, "layers": 4, "length": 128, "rows": options.rows, "base_steps": 150, "steps": options.steps}
    size = small_gpt.Size(**sizes, adapters=options.adapters, judged=1 if options.model else 16)
    settings = {name: getattr(options, name) for name in ("hosts", "pauses_ms", "steps", "rows", "adapters", "lr")}
    if options.model:
        from benches.distributed import pretrained

        settings["model"] = options.model
        learner = partial(pretrained.learner, pretrained.local(options.model), size.adapters)
    else:
        base = Path(f"target/small_gpt_link_{options.rows}.pt").resolve()
        small_gpt.pretrained(size, base)
        learner = partial(small_gpt.learner, size, base)
    training = Training(options.hosts, options.pauses_ms, options.lr, size, learner, settings)
    jobs = [(method, seed) for seed in options.seeds for method in options.methods]
    with tqdm(total=len(jobs) * len(options.links), unit="run") as progress:
        for link in options.links:
            file = options.results / link.file if options.results else None
            rows = load_runs(file)
            if other := next((r[0]["settings"] for *_, r in rows if r[0]["settings"] != settings), None):
                parser.error(f"--results: {file} has runs with {other}, not {settings}: use another directory")
            done = {(method, seed) for method, seed, _ in rows}
            remaining = [job for job in jobs if job not in done]
            progress.update(len(jobs) - len(remaining))
            for row in measure(link, training, remaining) if remaining else ():
                rows.append(row)
                progress.update()
                append_run(file, row)
            show(link, rows, options.steps)
