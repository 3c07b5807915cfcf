"""Estimate a whole training step on four GPUs, against PEFT and Liger-Kernel. No GPU is needed, and none is measured.

The step runs on a stand-in (tests/support/stand_in), where torch chooses and launches its kernels, but none computes. A
roofline turns their bytes and FLOPs into times. The host's time and the memory are measured. The exit status is 1 if a
contender with this package is slower than "hub" anywhere, takes more host time, or needs more memory, or
if the LoRA kernels take longer than their fallback.
"""

import argparse
import gc
import json
import logging
import os
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from benches import measure
from benches.device import trace, workloads
from benches.device.roofline import GPUS
from benches.device.workloads import CONTENDERS, Workload
from support import stand_in
from tsugi_kpool.cli.workload import silence_transformers

ROOT = Path(__file__).resolve().parents[2]
WORKLOADS = [
    *(f"{model},{rows}" for model in ("1B,16", "8B,nf4") for rows in workloads.ROWS),
    "1B,16,2048,dropout",
    "1B,16,2048,rank32",
    "1B,16,2048,rank64",
    "1B,16,8192,rank256",
    "1B,16,8192,rank256,dropout",
    "30B-A3B,16,8192",
    "8B,gguf,2048",
    "8B,nf4,8192,offloading",
    "8B,nf4,8192,checkpointing",
    "8B,kbit,2048,checkpointing",
]
#: An estimate with its workload and its contender, as JSON.
Row = dict[str, Any]


def estimates(names: Sequence[str], contenders: Sequence[str], rounds: int) -> Iterator[Row]:
    """Run in a process on the stand-in."""
    major, minor = torch.cuda.get_device_capability()
    gpus = [name for name, gpu in GPUS.items() if gpu.capability == 10 * major + minor]
    stand_in.pass_self_tests()
    stand_in.pass_int8_probe()
    gc.disable()  # so that no contender pays for another's garbage

    for name in names:
        workload = Workload.parse(name)
        if workload.has_experts and major < 8:  # such a GPU has no grouped matmul
            continue
        # Liger-Kernel's own experts are not modelled, nor is its loss with a GGUF head.
        has_liger = not workload.has_experts and workload.weights != "gguf"
        present = [each for each in contenders if each != "liger" or has_liger]
        for contender, found in zip(present, trace.estimate(workload, present, gpus, rounds), strict=True):
            yield {"workload": name, "contender": contender, **found._asdict()}
        gc.collect()


def on_stand_in(capability: int, names: Sequence[str], contenders: Sequence[str], rounds: int) -> list[Row]:
    return rows_on_stand_in(capability, ["step-cost", *names, "--contenders", *contenders, "--rounds", str(rounds)])


def rows_on_stand_in(capability: int, arguments: Sequence[str]) -> list[Row]:
    """Run a benchmark with ``--inside`` in a process on the stand-in, and return the rows that it prints."""
    with tempfile.TemporaryDirectory() as folder:
        flags = f"-DCAPABILITY={capability} -DSIZES_ONLY"
        environment = stand_in.environment(Path(folder), runtime=flags, counts=True)
        environment["PYTHONPATH"] = os.pathsep.join(sys.path)
        command = [sys.executable, "-m", "benches", *arguments, "--inside"]
        done = subprocess.run(command, env=environment, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True)
    return [*map(json.loads, done.stdout.splitlines())]


def show(rows: Sequence[Row], has_operators: bool) -> None:
    """Print the rows of one workload, with each speedup over the first contender."""
    gpus = rows[0]["step_ms"]
    print(f"\n{rows[0]['workload']}: estimated ms of the kernels (speedup), and of the step")
    print(f"  {'':9} launches     GB  TFLOP    GiB  host ms", *(f"{gpu:>21}" for gpu in gpus))
    for row in rows:
        counts = f"{row['launches']:8} {row['gb']:6.0f} {row['tflop']:6.1f} {row['gib']:6.1f} {row['host_ms']:8.0f}"
        speedups = {gpu: rows[0]["device_ms"][gpu] / row["device_ms"][gpu] for gpu in gpus}
        times = (f"{row['device_ms'][gpu]:7.0f} ({speedups[gpu]:.2f}) {row['step_ms'][gpu]:6.0f}" for gpu in gpus)
        print(f"  {row['contender']:9} {counts}", *times)
        slowest = sorted(row["operators"].items(), key=lambda item: -item[1])[: 16 * has_operators]
        for operator, milliseconds in slowest:
            print(f"{milliseconds:20.1f} ms: {operator}")


def shortfalls(rows: Sequence[Row]) -> Iterator[str]:
    """Compare the rows of one workload with "hub", and the LoRA kernels with their fallback."""

    def figures(row: Row) -> dict[str, float]:
        times = {f"{kind} on {gpu}": ms for kind in ("device_ms", "step_ms") for gpu, ms in row[kind].items()}
        return times | {name: row[name] for name in ("host_ms", "gib")}

    for hub in (row for row in rows if row["contender"] == "hub"):
        for row in (row for row in rows if row["contender"] in workloads.OURS):
            for name, value in figures(row).items():
                if value > figures(hub)[name]:
                    yield f"{row['workload']}, {row['contender']}: {name} is {value / figures(hub)[name]:.2f} of hub's"

    times = {row["contender"]: row["device_ms"] for row in rows}
    for gpu, ms in times.get("train", {}).items():
        if "addmm" in times and ms > times["addmm"][gpu]:
            yield f"{rows[0]['workload']}, train: device_ms on {gpu} is {ms / times['addmm'][gpu]:.3f} of addmm's"


def main(arguments: list[str] | None = None) -> int:
    legend = "; ".join(f"{name}: {meaning}" for name, meaning in CONTENDERS.items())
    parser = argparse.ArgumentParser(prog="python -m benches step-cost", description=__doc__)
    parser.add_argument("workloads", nargs="*", default=WORKLOADS, metavar="WORKLOAD", help=f"such as {WORKLOADS[-2]}")
    parser.add_argument("--contenders", nargs="+", default=list(CONTENDERS), choices=CONTENDERS, help=legend)
    parser.add_argument("--capabilities", type=int, nargs="+", default=[80, 75], choices=[80, 75])
    parser.add_argument("--rounds", type=int, default=7, help="timings of the host for each contender")
    parser.add_argument("--operators", action="store_true", help="also list the slowest operators")
    parser.add_argument("--json", type=Path, help="output file for the results")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    try:
        for name in options.workloads:
            Workload.parse(name)
    except ValueError as error:
        parser.error(str(error))

    if options.inside:
        silence_transformers()
        warnings.simplefilter("ignore")
        logging.getLogger("liger_kernel").setLevel(logging.ERROR)
        for row in estimates(options.workloads, options.contenders, options.rounds):
            print(json.dumps(row))
        return 0

    rows, missed = list[Row](), list[str]()
    for capability in options.capabilities:
        found = on_stand_in(capability, options.workloads, options.contenders, options.rounds)
        for name in dict.fromkeys(row["workload"] for row in found):
            own = [row for row in found if row["workload"] == name]
            show(own, options.operators)
            missed += shortfalls(own)
        rows += [{key: value for key, value in row.items() if key != "operators"} for row in found]
    print("", *missed, sep="\n")
    measure.write(options.json, {"rows": rows})
    return int(bool(missed))
