"""Whether added machines make ``train`` under torchrun faster than its best host alone.

First, the chosen plans of a seeded grid of jobs are simulated, with uneven rows and with errors of up to 5% in what the
ranks have measured. Then real processes train at six points, on the emulated links of ``python -m benches link``. They
have a small random Llama, and sleep for the time of each row. This also counts the bytes before the first step.
"""

import argparse
import ctypes
import dataclasses
import functools
import os
import random
import signal
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from torch import Tensor
from transformers import TrainerCallback

from benches import measure
from benches.distributed import link
from support import forked
from support.causal_models import save_model
from support.namespaces import sent_bytes, unavailable
from tsugi_kpool import FinetuneConfig, finetune
from tsugi_kpool.data.tokens.encoder import Tokens
from tsugi_kpool.finetuning.models.batches import Collator
from tsugi_kpool.finetuning.training.parallel.sync_plan import Job, Link, Worker, choose_plan, throughput_of
from tsugi_kpool.finetuning.training.parallel.throughput import Speed, divide

_LOOPBACK_MBIT = 20_000

# ---- the grid --------------------------------------------------------------------------------------------------------


def job_of(seed: int) -> Job:
    """Return 2 to 8 ranks with speeds from 1 to 1/8, on links from 10 Mbit/s to loopback."""
    draw = random.Random(seed)
    per_host = draw.choice([1, 1, 2, 4])
    hosts = [tuple(range(n * per_host, (n + 1) * per_host)) for n in range(draw.randint(2, 8 // per_host))]
    fastest = Speed(row_s := draw.choice([0.05, 0.3]), row_s * draw.choice([0, 1, 4]))
    speeds = [speed for _ in hosts for speed in [fastest.slower(draw.choice([1, 1, 1.5, 2, 4, 8]))] * per_host]

    megabits, rows = 8 * draw.choice([3, 20]), draw.choice([8, 32])
    of_job = 2 * (1 - 1 / len(speeds)) * megabits / draw.choice([10, 50, 200, 1000, _LOOPBACK_MBIT])
    of_host = 2 * (1 - 1 / per_host) * megabits / _LOOPBACK_MBIT
    return Job(speeds, hosts, Link(of_job, of_host), rows, rows // 2, unevenness=0.35)


def simulated_seconds(job: Job, workers: Sequence[Worker], is_ddp: bool) -> float:
    """Return the mean time of 30 steps. Workers of local SGD wait for each other only at the end."""
    draw, totals = random.Random(0), [0.0] * len(workers)
    by_workers = divide([1.0] * job.rows, [Speed(1 / throughput_of(job, worker)) for worker in workers])
    for _ in range(30):
        sizes = [draw.uniform(0.4, 1.6) for _ in range(job.rows)]
        for index, (worker, rows) in enumerate(zip(workers, by_workers)):
            own, speeds = [sizes[row] for row in rows or [0]], [job.speeds[rank] for rank in worker]
            loads = (sum(own[row] for row in part) for part in divide(own, speeds))
            link_s = job.link.of_host if worker in job.hosts else job.link.of_job
            totals[index] += max(map(Speed.seconds, speeds, loads)) + link_s * (1 if is_ddp else 1.5)
    return max(totals) / 30


def simulated_speedup(seed: int) -> float:
    job, draw = job_of(seed), random.Random(seed)
    errors = [error for host in job.hosts for error in [draw.uniform(0.95, 1.05)] * len(host)]
    plan = choose_plan(dataclasses.replace(job, speeds=[*map(Speed.slower, job.speeds, errors)]))
    alone_s = min(simulated_seconds(job, [host], True) for host in job.hosts)
    return alone_s / simulated_seconds(job, plan.workers, plan.is_ddp)


# ---- real processes --------------------------------------------------------------------------------------------------


class Point(NamedTuple):
    #: How many times as long each host takes as the fastest.
    slowdowns: tuple[float, ...]
    ranks_per_host: int
    link: str


POINTS = {
    "speeds 1 and 1/4, 1 Gbit/s": Point((1, 4), 1, "1000/1"),
    "speeds 1/8 and 1, 10 Mbit/s": Point((8, 1), 1, "10/50"),
    "2 equal hosts, 10 Mbit/s": Point((1, 1), 1, "10/50"),
    "speeds 1, 1, 1/2 and 1/8, 200 Mbit/s": Point((1, 1, 2, 8), 1, "200/5"),
    "2 hosts of 2 ranks, 50 Mbit/s": Point((1, 1), 2, "50/20"),
    "2 hosts of 2 ranks, speeds 1 and 1/4, 10 Mbit/s": Point((1, 4), 2, "10/50"),
}
_TOKEN_S, _STEPS, _UNTIMED_STEPS = 0.01, 22, 2
_PR_SET_PDEATHSIG = 1


class _Watch(TrainerCallback):
    def __init__(self) -> None:
        self.starts: list[tuple[float, int]] = []

    def on_step_begin(self, *_: object, **__: object) -> None:
        self.starts.append((time.perf_counter(), sent_bytes()))


def _train(folder: Path, slowdown: float) -> dict[str, float]:
    draw, watch, losses = random.Random(0), _Watch(), Collator.losses
    rows = [{"text": "".join(draw.choices("abc", k=draw.randint(10, 40)))} for _ in range(8 * _STEPS + 40)]

    def slow_losses(collator: Collator, examples: Sequence[Tokens]) -> Iterator[Tensor]:
        end = time.perf_counter() + slowdown * _TOKEN_S * sum(len(example.ids) for example in examples)
        yield from losses(collator, examples)
        time.sleep(max(end - time.perf_counter(), 0))

    config = FinetuneConfig(
        str(folder / "model"), rows, str(folder / "out"), max_steps=_STEPS + 1, lora_r=64, eval_fraction=0.1
    )
    with mock.patch.object(Collator, "losses", slow_losses):
        result = finetune(
            dataclasses.replace(config, use_cpu=True), callbacks=[watch], verbose=os.environ["RANK"] == "0"
        )
    seconds = (watch.starts[-1][0] - watch.starts[_UNTIMED_STEPS][0]) / (_STEPS - _UNTIMED_STEPS)
    return {
        "step_s": seconds,
        "start_megabytes": watch.starts[0][1] / 1e6,
        "loss": result.held_out_loss.get(_STEPS + 1, 0.0),
    }


def _host_main(host: int, pipe: Connection, point: Point, folder: Path) -> None:
    try:
        link.connect(host, pipe)
        count = point.ranks_per_host
        local = next((rank for rank in range(1, count) if os.fork() == 0), 0)
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        numbers = dict(RANK=host * count + local, WORLD_SIZE=count * len(point.slowdowns), MASTER_PORT=29400)
        numbers |= dict(LOCAL_RANK=local, LOCAL_WORLD_SIZE=count)
        os.environ.update({name: str(value) for name, value in numbers.items()}, MASTER_ADDR=link.address_of(0))

        result = _train(folder, point.slowdowns[host])
        if local == 0:
            pipe.send(("ran", result))
    except BaseException:
        pipe.send(("error", traceback.format_exc()))
    finally:
        sys.stdout.flush()
        os._exit(0)


@functools.cache
def _run_point(point: Point) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        save_model(Path(folder, "model"), hidden_size=128, intermediate_size=512, head_dim=32, initializer_range=0.02)
        hosts = link.linked_hosts(link.Link.parse(point.link), len(point.slowdowns), _host_main, point, Path(folder))
        with hosts as pipes:
            results = [link.receive(pipe, host, "training") for host, pipe in enumerate(pipes)]
    fastest = (result for result, slowdown in zip(results, point.slowdowns) if slowdown == 1)
    return results[0] | {"step_s": max(result["step_s"] for result in fastest)}


def compare(name: str) -> dict[str, float]:
    found, alone = _run_point(POINTS[name]), _run_point(Point((1,), POINTS[name].ranks_per_host, "1000/1"))
    assert abs(found["loss"] / alone["loss"] - 1) < 0.05, f"the loss is {found['loss']}, but {alone['loss']} alone"
    return {key: round(value, 3) for key, value in (found | {"speedup": alone["step_s"] / found["step_s"]}).items()}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches plans", description=__doc__)
    parser.add_argument("--jobs", type=int, default=2000, help="the size of the grid")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)

    speedups = [*map(simulated_speedup, range(options.jobs))]
    print(f"simulated speedup: least {min(speedups):.3f}, median {statistics.median(speedups):.2f}", flush=True)
    if reason := unavailable():
        print(f"the real processes are skipped: {reason}.")
        return

    forked.CONTEXT.set_forkserver_preload(forked.PRELOADED)
    for name, result in measure.run_missing(options.json, zip(POINTS), compare):
        print(f"{name}: {result['speedup']:.2f}x, {result['start_megabytes']:.1f} MB before the first step")
