"""``tsugi-kpool simulate``: estimate the goodput of a pool or of local SGD on many nodes, for several synchronization methods.

The simulator is native code. This module builds its arguments from the options and from a run's diagnostics.
"""

import argparse
import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .. import ops
from ..sync.config import SyncConfig
from ..sync.lead import lead_steps
from .common import CommandError
from .report.runs import Run, read

#: Histogram of window lengths (steps per FIRE), from "noise scale 2" in `benches ablation --lrs 8e-3 --seeds 0 --beta1 0.9
#: --wires float32`.
WINDOWS = {1: 5, 2: 8, 3: 63, 4: 59, 5: 14, 6: 13}


@dataclass(frozen=True)
class Job:
    """The simulated workload: a K-of-N pool with round-robin routing."""

    step_s: float = 1.0
    spread: float = 0.05
    adapters: int = 8
    active: int = 2
    megabytes: float = 20.0
    quantized: bool = False
    windows: Sequence[int] = tuple(length for length, times in WINDOWS.items() for _ in range(times))


def main(options: argparse.Namespace) -> int:
    if not ops.available():
        raise CommandError(ops.unavailable_reason)
    job = Job() if options.run is None else measured(options.run)
    given = {name: value for name in vars(job) if (value := getattr(options, name, None)) is not None}
    job = Job(**{**vars(job), **given})
    if job.active > job.adapters:
        raise CommandError(f"--active is {job.active}, expected at most --adapters, which is {job.adapters}")
    fleet = {
        "step_s": job.step_s,
        "spread": job.spread,
        "slow_steps": options.slow_steps,
        "slowdown": options.slowdown,
        "bytes_per_s": options.mbit * 1e6 / 8,
        "latency_s": options.latency_ms / 1e3,
        "lifetime_s": options.lifetime_days * 86400 or float("inf"),
        "repair_s": options.repair_h * 3600,
        "restart_s": options.restart_s,
        "checkpoint_s": options.checkpoint_s,
    }
    pool = {"adapters": job.adapters, "active": job.active, "bytes": job.megabytes * 1e6, "quantized": job.quantized}
    table = methods(job, options.every, options.quorum, options.grace_s, options.steps)
    if not options.json:
        print("Goodput in % of the throughput without waiting, stragglers or failures\n")
        print(f"{'nodes':>9}  " + "  ".join(f"{name:>{_width(name)}}" for name in table))
    rows = []
    speeds = options.speeds or [1.0]
    # With equal numbers of steps, a method runs at the speed of the slowest node.
    slowest = min(speeds) * len(speeds) / sum(speeds)
    for nodes in [len(speeds)] if options.speeds else options.nodes:
        outcomes = {}
        for name, method in table.items():
            try:
                found = ops.native.simulate({"nodes": nodes, **fleet}, pool, method, options.seed)
            except ValueError as error:
                raise CommandError(str(error)) from None
            if "share" not in method:
                found = found._replace(goodput=found.goodput * slowest, pace=found.pace * slowest)
            outcomes[name] = found
            rows.append({"method": name, "nodes": nodes, **found._asdict()})
        if not options.json:
            cells = (f"{100 * found.goodput:{_width(name)}.1f}" for name, found in outcomes.items())
            print(f"{nodes:>9,}  " + "  ".join(cells), flush=True)
    if options.json:
        settings = {**fleet, **pool, "every": options.every, "steps": options.steps, "seed": options.seed}
        finite = {name: value if value != float("inf") else None for name, value in settings.items()}
        print(json.dumps({"settings": finite, "simulated": rows}))
        return 0
    sent = (f"{row['bytes'] / 1e6:{_width(row['method'])}.2f}" for row in rows[-len(table) :])
    print(f"\n{'MB/step':>9}  " + "  ".join(sent))
    return 0


def _width(name: str) -> int:
    return max(len(name), 6)


def methods(job: Job, every: int, quorum: float, grace_s: float, steps: int) -> dict[str, dict[str, Any]]:
    """Return the simulator's arguments for each method, by its name in the output. "hidden" means overlapped."""
    period = job.adapters / job.active  # steps between two activations of an adapter
    return {
        "synchronous": {"windows": [1], "hidden": False},
        "hidden": {"windows": [1], "hidden": True},
        f"every {every}": {"windows": [every], "hidden": True},
        "trigger": {"windows": list(job.windows), "hidden": True},
        "local SGD": {"lead": lead_steps(job.step_s, SyncConfig.sync_timeout_s), "steps": steps},
        "quorum": {"every": math.ceil(every * period), "share": quorum, "grace_s": grace_s},
    }


def measured(folder: Path) -> Job:
    """Estimate the workload from a run's diagnostics, with :class:`Job`'s defaults for missing values."""
    runs = [run for run in read(folder) if isinstance(run, Run)]
    if len(runs) != 1:
        raise CommandError(f"--run is {folder}, which contains {len(runs)} runs; pass the folder of exactly one")
    (run,) = runs
    known: dict[str, Any] = {}
    if windows := [decision.held for decision in run.decisions if decision.fired and decision.held]:
        known["windows"] = windows
    pairs = zip(run.steps, run.steps[1:])
    times = sorted((b.seconds - a.seconds - (b.waited_s - a.waited_s)) / (b.step - a.step) for a, b in pairs)
    typical = times[: len(times) - len(times) // 50]  # drop outliers such as evaluations
    if times := [seconds for seconds in typical if seconds > 0]:
        known["step_s"] = statistics.fmean(times)
        known["spread"] = 1 - times[len(times) // 50] / known["step_s"]
    ranks, sent = run.settings.get("world_size"), [decision.bytes for decision in run.decisions if decision.bytes]
    if isinstance(ranks, int) and ranks > 1 and sent:
        # Quantized gradients are all-gathered instead of all-reduced.
        known["quantized"] = quantized = str(run.settings.get("wire_dtype")).startswith("int")
        known["megabytes"] = statistics.median(sent) / 1e6 / (ranks - 1 if quantized else 2 * (ranks - 1) / ranks)
    for name, setting in (("adapters", "n_adapters"), ("active", "k_active")):
        if isinstance(value := run.settings.get(setting), int) and value > 0:
            known[name] = value
    return Job(**known)
