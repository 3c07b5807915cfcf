"""How much of the time that stalling hosts cost DDP each mode recovers, and what it has learned by then.

Each host is a process on loopback. It trains a small regression, and sleeps in place of a real model's computation.
The limit is the time of the slowest host alone. ``straggler-loss`` measures the loss of a pretrained model instead.
"""

import argparse
import contextlib
import io
import itertools
import json
import logging
import math
import multiprocessing
import os
import secrets
import socket
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor, nn
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

import tsugi_kpool
from benches.measure import run_missing
from support import stalls
from tsugi_kpool.__main__ import main as command
from tsugi_kpool.runlog.server import Server
from tsugi_kpool.util.figures import styled_figure

WIDTH, ROWS, RATE, NOISE = 32, 16, 4e-3, 0.1
#: The share of the first held-out loss that counts as learned.
TARGET = 0.25
_POINTS = 40  # of a curve
Result = dict[str, Any]
Curve = list[tuple[float, float]]  # seconds, and the held-out loss of host 0


class Mode(NamedTuple):
    #: The arguments of ``SyncConfig`` or of ``KPoolLoraConfig``, or neither for DDP.
    sync: dict[str, Any] | None = None
    pool: dict[str, Any] | None = None
    is_trainer: bool = False
    has_coordinator: bool = False
    #: The method of ``tsugi-kpool simulate`` that predicts it.
    simulated: str | None = "local SGD"


RECIPE = dict(aggregation_mode="buffer_convergence", trigger="steps", hold_steps=1, hold_action="local")
MODES = {
    "DDP": Mode(simulated="synchronous"),
    "local SGD": Mode(sync={}),
    "variance trigger": Mode(sync={"trigger": "variance"}),
    "Trainer, local SGD": Mode(sync={}, is_trainer=True),
    "Trainer, variance trigger": Mode(sync={"trigger": "variance"}, is_trainer=True),
    "coordinator": Mode(sync={}, has_coordinator=True),
    "pool with sideband": Mode(pool=RECIPE | {"buffer_capacity": 256, "sideband_enabled": True}),
    "pool without sideband": Mode(pool=RECIPE | {"buffer_capacity": 256}, simulated="hidden"),
}


class Regression(nn.Module):
    """A linear layer whose target differs from it by a matrix of rank 4."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH, bias=False)
        self._target = self.layer.weight.detach().T + torch.randn(WIDTH, 4) @ torch.randn(4, WIDTH) / 10

    def draw(self, rows: int, seed: int) -> dict[str, Tensor]:
        x, noise = torch.randn(2, rows, WIDTH, generator=torch.Generator().manual_seed(seed))
        return {"x": x, "labels": x @ self._target + NOISE * noise}

    def forward(self, x: Tensor, labels: Tensor, **kwargs: Tensor) -> dict[str, Tensor]:
        """``Trainer`` passes the number of labels on all ranks, as it does to a language model."""
        return {"loss": (self.layer(x) - labels).square().sum() / kwargs.get("num_items_in_batch", labels.numel())}


class Host(TrainerCallback):
    """Sleeps through each step, and measures the time and the loss."""

    def __init__(self, model: PeftModel, durations: Sequence[float], is_pool: bool):
        self._model, self._durations, self._is_pool = model, durations, is_pool
        self._held_out = model.draw(512, seed=0)
        self._step = 0
        self.curve: Curve = []

    def on_train_begin(self, *_: object, **__: object) -> None:
        dist.barrier()
        self._began = time.perf_counter()
        self._note_loss()

    def on_step_begin(self, *_: object, **__: object) -> None:
        time.sleep(self._durations[self._step])

    def on_step_end(self, *_: object, **__: object) -> None:
        self._step += 1
        if dist.get_rank() == 0 and self._step % max(len(self._durations) // _POINTS, 1) == 0:
            self._note_loss()

    def on_train_end(self, *_: object, **__: object) -> None:
        dist.barrier()
        self._note_loss()

    def _note_loss(self) -> None:
        seconds = time.perf_counter() - self._began
        whole = tsugi_kpool.whole_pool(self._model.eval()) if self._is_pool else contextlib.nullcontext()
        with whole, torch.no_grad():
            self.curve.append((round(seconds, 2), round(self._model(**self._held_out)["loss"].item(), 4)))
        self._model.train()


def in_loop(model: PeftModel, mode: Mode, host: Host, steps: int, coordinator: str | None) -> None:
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=RATE, weight_decay=0.0)
    config = None if mode.sync is None else tsugi_kpool.SyncConfig(**mode.sync)
    handle, trained = None, model
    if config or mode.pool:
        handle = tsugi_kpool.attach(model, optimizer=optimizer, config=config, coordinator=coordinator)
    else:
        trained = DistributedDataParallel(model)

    host.on_train_begin()
    for step in range(steps):
        with handle.step() if handle else contextlib.nullcontext():
            host.on_step_begin()
            trained(**model.draw(ROWS, seed=1 + step + steps * dist.get_rank()))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        host.on_step_end()
    if handle:
        handle.close()
    host.on_train_end()


def in_trainer(model: PeftModel, mode: Mode, host: Host, steps: int, folder: str) -> None:
    """Train for four epochs, and log and count tokens in every step."""
    data = model.draw(ROWS * dist.get_world_size() * math.ceil(steps / 4), seed=1)
    rows = [{"x": x, "labels": labels} for x, labels in zip(data["x"], data["labels"])]
    options = dict(learning_rate=RATE, lr_scheduler_type="constant", per_device_train_batch_size=ROWS, max_steps=steps)
    options |= dict(logging_steps=1, save_strategy="no", disable_tqdm=True, remove_unused_columns=False)
    args = TrainingArguments(folder, use_cpu=True, report_to=[], **options)

    sync = tsugi_kpool.SyncCallback(tsugi_kpool.SyncConfig(**mode.sync or {}))
    trainer = Trainer(model, args, train_dataset=rows, callbacks=[sync, host])
    trainer.remove_callback(PrinterCallback)
    with contextlib.redirect_stdout(io.StringIO()):
        trainer.train()


def join_as_host(rank: int, hosts: int, folder: str) -> None:
    """Make this process a host of its own, on loopback and with one thread."""
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    socket.gethostname = lambda: f"host{rank}"  # the sideband runs once per host
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(hosts), "LOCAL_RANK": "0", "GLOO_SOCKET_IFNAME": "lo"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    dist.init_process_group("gloo", f"file://{folder}/store", timedelta(minutes=10), hosts, rank)


def host_main(rank: int, name: str, durations: stalls.Durations, folder: str, coordinator: str | None) -> None:
    hosts, steps = durations.shape
    join_as_host(rank, hosts, folder)

    mode = MODES[name]
    config = LoraConfig(r=8, target_modules=["layer"])
    if mode.pool:
        config = tsugi_kpool.KPoolLoraConfig(
            r=4, target_modules=["layer"], sideband_addr="tcp://127.0.0.1:0", **mode.pool
        )
    torch.manual_seed(0)
    model = get_peft_model(Regression(), config).train()

    host = Host(model, durations[rank].tolist(), is_pool=bool(mode.pool))
    if mode.is_trainer:
        in_trainer(model, mode, host, steps, folder)
    else:
        in_loop(model, mode, host, steps, coordinator)

    weights = nn.utils.parameters_to_vector(p for name, p in model.named_parameters() if "lora_" in name)
    of_hosts = [torch.empty_like(weights) for _ in range(hosts)]
    dist.all_gather(of_hosts, weights.detach())
    if not (mode.has_coordinator or all(torch.equal(weights, other) for other in of_hosts)):
        raise AssertionError(f"{name}: the hosts have ended with different weights")
    if rank == 0:
        Path(folder, "curve.json").write_text(json.dumps(host.curve))
    dist.destroy_process_group()


@contextlib.contextmanager
def serving_coordinator(folder: str) -> Iterator[str]:
    key = secrets.token_bytes(16)
    with contextlib.closing(Server("127.0.0.1", 0, key, state=Path(folder, "runs"))) as server:
        yield f"127.0.0.1:{server.port}#{key.hex()}"


def run(pattern: str, hosts: int, steps: int, seed: int, name: str) -> Result:
    durations = stalls.PATTERNS[pattern].durations(hosts, steps, seed)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        coordinator = stack.enter_context(serving_coordinator(folder)) if MODES[name].has_coordinator else None
        start_processes(host_main, (name, durations, folder, coordinator), hosts, start_method="forkserver")
        curve = json.loads(Path(folder, "curve.json").read_text())

    if not curve[-1][1] < curve[0][1]:
        raise AssertionError(f"{name}: the held-out loss has gone from {curve[0][1]} to {curve[-1][1]}")
    return {"seconds": curve[-1][0], "limit": round(stalls.alone(durations), 2), "curve": curve}


def simulated_seconds(pattern: str, hosts: int, steps: int) -> dict[str, float]:
    """Return the time of each method by ``tsugi-kpool simulate``, which knows only the rate and length of stalls."""
    given = stalls.PATTERNS[pattern]
    if given.pause_s or given.slowdown != 1:
        return {}
    options = {"nodes": hosts, "steps": steps, "step-s": stalls.STEP_S, "spread": 0, "slow-steps": given.share}
    options |= {"slowdown": 1 + given.seconds / stalls.STEP_S, "megabytes": 0, "latency-ms": 0.1, "lifetime-days": 0}
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        command(["simulate", "--json", "--quantized", *(f"--{name}={value}" for name, value in options.items())])
    rows = json.loads(printed.getvalue())["simulated"]
    return {row["method"]: steps * stalls.STEP_S / row["goodput"] for row in rows}


def seconds_to_target(curve: Curve) -> float:
    """Return when the loss has first fallen to ``TARGET`` of its start, or infinity."""
    target = TARGET * curve[0][1]
    for (before_s, before), (seconds, loss) in itertools.pairwise(curve):
        if loss <= target:
            return before_s + (seconds - before_s) * (before - target) / (before - loss)
    return math.inf


def by_setting(rows: Sequence[list[Any]]) -> dict[tuple[Any, ...], dict[str, Result]]:
    """Return each mode's result by pattern, hosts, steps and seed."""
    settings: dict[tuple[Any, ...], dict[str, Result]] = {}
    for *setting, name, result in rows:
        settings.setdefault(tuple(setting), {})[name] = result
    return settings


def recovered(results: dict[str, Result], name: str) -> float:
    ddp = results["DDP"]
    return (ddp["seconds"] - results[name]["seconds"]) / (ddp["seconds"] - ddp["limit"])


def show(rows: Sequence[list[Any]]) -> None:
    for (pattern, hosts, steps, seed), results in by_setting(rows).items():
        predicted = simulated_seconds(pattern, hosts, steps)
        print(f"\n{pattern} stalls, {hosts} hosts, {steps} steps, seed {seed}\n")
        print(f"| mode | seconds | limit | recovered | simulated | seconds to {TARGET:.0%} of the loss | last loss |")
        print("| --- | ---: | ---: | ---: | ---: | ---: | ---: |")
        for name, result in results.items():
            simulated = predicted.get(MODES[name].simulated or "")
            cells = [name, f"{result['seconds']:.1f}", f"{result['limit']:.1f}", f"{recovered(results, name):.0%}"]
            cells += [f"{simulated:.1f}" if simulated else "", f"{seconds_to_target(result['curve']):.1f}"]
            print(f"| {' | '.join(cells)} | {result['curve'][-1][1]:.3f} |")


def plot(rows: Sequence[list[Any]], path: Path, keeps: Callable[[str], bool] = lambda name: True) -> None:
    settings = by_setting(rows)
    patterns, sizes = (list(dict.fromkeys(setting[index] for setting in settings)) for index in (0, 1))
    with styled_figure(figsize=(4 * len(patterns), 0.6 + 2.7 * len(sizes)), layout="constrained") as figure:
        grid = figure.subplots(len(sizes), len(patterns), sharey=True, squeeze=False)
        for (pattern, hosts, *_), results in settings.items():
            axes = grid[sizes.index(hosts), patterns.index(pattern)]
            for index, name in enumerate(name for name in MODES if keeps(name)):
                if name in results:
                    axes.plot(*zip(*results[name]["curve"]), color=f"C{index}", lw=1.3, label=name)
            axes.axvline(results["DDP"]["limit"], color="gray", ls="--", lw=1, label="slowest host alone")
            axes.set(title=f"{pattern}, {hosts} hosts", xlabel="seconds", yscale="log")
        for axes in grid[:, 0]:
            axes.set_ylabel("held-out loss")
        figure.legend(*grid[0, 0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
        figure.savefig(path)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches stragglers", description=__doc__)
    parser.add_argument("--modes", nargs="+", default=list(MODES), choices=list(MODES), metavar="MODE")
    patterns = [name for name, pattern in stalls.PATTERNS.items() if not pattern.is_frozen]
    parser.add_argument("--stalls", nargs="+", default=["rare", "frequent", "pause"], choices=patterns)
    parser.add_argument("--hosts", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--steps", type=int, default=160)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    parser.add_argument("--plot", type=Path, help="image file for the loss over time")
    options = parser.parse_args(arguments)

    multiprocessing.set_forkserver_preload([__name__])
    modes = dict.fromkeys(["DDP", *options.modes])
    jobs = itertools.product(options.stalls, options.hosts, [options.steps], [options.seed], modes)
    rows = run_missing(options.json, jobs, run)
    show(rows)
    if options.plot:
        plot(rows, options.plot, keeps=lambda name: not MODES[name].is_trainer)
