"""The time that a pool with the sideband and default settings recovers from stalls, and the fall in loss that it keeps.

Each host is a process on loopback, with the stalls of ``stragglers``. It computes a step, and sleeps for the rest of
that step's time. The loss is compared with a synchronous pool's at equal steps.
"""

import argparse
import itertools
import json
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from peft import PeftModel, get_peft_model
from torch import Tensor
from torch.multiprocessing.spawn import start_processes

import tsugi_kpool
from benches.distributed import stragglers, users
from benches.measure import run_missing
from support import stalls
from tsugi_kpool.cli.workload import silence_transformers

HOSTS = 4
#: The pattern of the synchronous pool, whose loss does not depend on stalls. It runs without sleeping.
SYNCHRONOUS = "synchronous"
DEFAULTS = {"aggregation_mode": "buffer_convergence", "sideband_enabled": True}
Batch = dict[str, Tensor]
Learner = tuple[PeftModel, users.Draw, list[Batch]]


def regression(configure: users.Configure) -> Learner:
    base = stragglers.Regression()

    def draw(generator: torch.Generator) -> Batch:
        return base.draw(stragglers.ROWS, seed=int(torch.randint(1, 2**31, (), generator=generator)))

    return get_peft_model(base, configure(target_modules=["layer"])), draw, [base.draw(512, seed=0)]


class Task(NamedTuple):
    build: Callable[[users.Configure], Learner]
    lr: float
    #: The factor by which steps and stalls are longer than in ``stragglers``, so that a step's computation fits.
    slowdown: float


TASKS = {"regression": Task(regression, stragglers.RATE, 1.0), "SmolLM2-135M": Task(users.text, 5e-4, 22.0)}


def held_out_loss(model: PeftModel, batches: Sequence[Batch]) -> float:
    """The hosts share the batches, because their weights are equal."""
    with tsugi_kpool.whole_pool(model.eval()), torch.no_grad():
        loss = torch.tensor(statistics.fmean(model(**batch)["loss"].item() for batch in _own_share(batches)))
    dist.all_reduce(loss)
    model.train()
    return loss.item() / HOSTS


def _own_share(batches: Sequence[Batch]) -> Sequence[Batch]:
    return batches[dist.get_rank() :: HOSTS] or batches


def host_main(
    rank: int, task: Task, fields: dict[str, Any], durations: stalls.Durations, seed: int, folder: str
) -> None:
    stragglers.join_as_host(rank, HOSTS, folder)
    silence_transformers()

    torch.manual_seed(seed)
    configure = partial(tsugi_kpool.KPoolLoraConfig, r=4, lora_alpha=8, sideband_addr="tcp://127.0.0.1:0", **fields)
    model, draw, held_out = task.build(configure)
    tsugi_kpool.use_backend(model)
    generator = torch.Generator().manual_seed(1000 * seed + rank)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], task.lr, fused=True)
    first_loss = held_out_loss(model, held_out)
    model(**draw(generator))["loss"].backward()  # the backend's first step is slow
    optimizer.zero_grad()

    with tsugi_kpool.attach(model, optimizer=optimizer) as pool:
        began = time.perf_counter()
        for seconds in durations[rank]:
            with pool.step():
                end = time.perf_counter() + seconds
                model(**draw(generator))["loss"].backward()
                time.sleep(max(end - time.perf_counter(), 0.0))
    seconds = time.perf_counter() - began

    result = {"seconds": round(seconds, 2), "first_loss": first_loss, "loss": held_out_loss(model, held_out)}
    if rank == 0:
        Path(folder, "result.json").write_text(json.dumps(result | {"fires": pool.counts["fire"]}))
    dist.destroy_process_group()


def run(name: str, steps: int, seed: int, pattern: str) -> dict[str, float]:
    task = TASKS[name]
    is_synchronous = pattern == SYNCHRONOUS
    durations = stalls.PATTERNS["none" if is_synchronous else pattern].durations(HOSTS, steps, seed)
    durations *= 0.0 if is_synchronous else task.slowdown

    with tempfile.TemporaryDirectory() as folder:
        arguments = task, {} if is_synchronous else DEFAULTS, durations, seed, folder
        start_processes(host_main, arguments, HOSTS, start_method="forkserver")
        result = json.loads(Path(folder, "result.json").read_text())
    return result | {"in_step": round(stalls.in_step(durations), 2), "limit": round(stalls.alone(durations), 2)}


def table(rows: Sequence[list[Any]]) -> str:
    synchronous = {tuple(row[:3]): row[4] for row in rows if row[3] == SYNCHRONOUS}
    lines = ["| Pool's task | Stalls | Seed | Lost time recovered | Fall in loss kept | FIREs |"]
    lines += ["| --- | --- | ---: | ---: | ---: | ---: |"]
    for name, steps, seed, pattern, result in (row for row in rows if row[3] != SYNCHRONOUS):
        wanted = synchronous[name, steps, seed]
        lost = result["in_step"] - result["limit"]
        recovered = f"{(result['in_step'] - result['seconds']) / lost:.0%}" if lost > 0.01 else ""
        kept = (result["first_loss"] - result["loss"]) / (wanted["first_loss"] - wanted["loss"])
        fires = result["fires"] / wanted["fires"]
        lines += [f"| {name} | {pattern} | {seed} | {recovered} | {kept:.1%} | {fires:.0%} |"]
    return "\n".join(lines) + "\n"


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches pool-stalls", description=__doc__)
    parser.add_argument("--tasks", nargs="+", default=list(TASKS), choices=list(TASKS))
    patterns = [name for name, pattern in stalls.PATTERNS.items() if not pattern.is_frozen]
    parser.add_argument("--stalls", nargs="+", default=["rare", "frequent", "pause"], choices=patterns)
    parser.add_argument("--steps", type=int, default=160)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)

    multiprocessing.set_forkserver_preload([__name__])
    jobs = itertools.product(options.tasks, [options.steps], options.seeds, [SYNCHRONOUS, *options.stalls])
    print(table(run_missing(options.json, jobs, run)), end="")
