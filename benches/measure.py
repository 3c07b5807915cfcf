"""Timing and result helpers. Candidates are interleaved and compared per round, which tolerates noisy hosts."""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import peft
import torch
from torch import Tensor, nn

from tsugi_kpool.backend.frozen.quantized import BUILD_INFO
from tsugi_kpool.cli.machine import processor
from tsugi_kpool.cli.peak_memory import resident_bytes


def make_parser(name: str, about: str | None, seconds: float = 6.0) -> argparse.ArgumentParser:
    """Create a parser with the options that all timing benchmarks share."""
    parser = argparse.ArgumentParser(prog=f"python -m benches {name}", description=about)
    parser.add_argument("--seconds", type=float, default=seconds, help=f"time budget per row (default: {seconds:g})")
    parser.add_argument("--json", type=Path, help="output file for the results")
    return parser


def adapted(base: nn.Module, k: int, r: int, targets: list[str] | str, **fields: Any) -> Any:
    """Create a PEFT model with ``k`` active, nonzero adapters named "0" to ``k - 1``."""
    config = peft.LoraConfig(r=r, target_modules=targets, init_lora_weights=False, **fields)
    model: Any = peft.get_peft_model(base, config, adapter_name="0")
    for name in range(1, k):
        model.add_adapter(str(name), config)
    model.base_model.set_adapter([str(name) for name in range(k)])
    return model


def relative_error(found: Tensor, wanted: Tensor) -> float:
    return float((found.double() - wanted.double()).norm() / wanted.double().norm())


def check(who: str, found: Mapping[str, Tensor], wanted: Mapping[str, Tensor], limit: float) -> None:
    """Raise if the relative error of any tensor exceeds ``limit``."""
    assert found.keys() == wanted.keys()
    for name, value in wanted.items():
        error = relative_error(found[name], value)
        if not error <= limit:
            raise AssertionError(f"{who}: {name} has relative error {error:.1e}, above the limit of {limit:.0e}")


def format_row(row: Mapping[str, Any]) -> str:
    """Format a result row for the terminal."""
    shown = {name: f"{value:.4g}" if isinstance(value, float) else value for name, value in row.items()}
    return ", ".join(f"{name} {value}" for name, value in shown.items() if not isinstance(value, dict))


def time_interleaved(
    candidates: dict[str, Callable[[], object]], seconds: float, most: int = 50
) -> dict[str, list[float]]:
    """Time the candidates round-robin for ``seconds`` (at least 3 rounds, at most ``most``). Return seconds per call.

    An untimed call precedes each timed one, since a training step follows a step of the same model.
    Following another candidate slows whole models by up to 10%, and not all of them equally.
    """
    times: dict[str, list[float]] = {name: [] for name in candidates}
    start = time.perf_counter()
    for round_index in range(most):
        if round_index >= 3 and time.perf_counter() - start > seconds:
            break
        for name, call in candidates.items():
            call()
            begin = time.perf_counter()
            call()
            times[name].append(time.perf_counter() - begin)
    return times


def ratio(numerator: list[float], denominator: list[float]) -> float:
    """Return the median of the per-round ratios, in which a temporary slowdown of the host cancels."""
    return statistics.median(a / b for a, b in zip(numerator, denominator))


def median_ms(times: list[float]) -> float:
    return statistics.median(times) * 1e3


def peak_mb(pid: int) -> float:
    """Return the peak of a process's resident memory. Needs Linux."""
    return resident_bytes("VmHWM", pid) / 1e6


def commit() -> str:
    """Return the checkout's commit, with "-dirty" if a tracked file has changed."""
    command = ["git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty", "--exclude=*"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def machine() -> dict[str, Any]:
    """Describe the commit, CPU, thread count and library versions."""
    return {
        "commit": commit(),
        "processor": processor(),
        "threads": torch.get_num_threads(),
        "torch": torch.__version__,
        "peft": peft.__version__,
        **{key: str(value) for key, value in BUILD_INFO.items()},
    }


def print_machine() -> None:
    print(", ".join(f"{key} {value}" for key, value in machine().items()))


def print_rows(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Print the hardware, then each row as it completes. Return the rows."""
    print_machine()
    found = []
    for row in rows:
        found.append(row)
        print(format_row(row), flush=True)
    return found


def load_runs(path: Path | None) -> list[list[Any]]:
    """Load the runs that :func:`append_run` wrote."""
    return [json.loads(line) for line in path.read_text().splitlines()] if path and path.exists() else []


def append_run(path: Path | None, run: list[Any]) -> None:
    """Append a run as one JSON line, so that an interrupted benchmark can resume. Do nothing if ``path`` is None.

    A run ends with its result, or with a list of one result per host. The result gets the commit and the CPU.
    """
    if path is not None:
        (run[-1][0] if isinstance(run[-1], list) else run[-1]).update(commit=commit(), processor=processor())
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(json.dumps(run) + "\n")


def run_missing(path: Path | None, jobs: Iterable[Sequence[Any]], run: Callable[..., object]) -> list[list[Any]]:
    """Call ``run(*job)`` for each job that the file lacks. Return all runs as ``[*job, result]``."""
    rows = load_runs(path)
    done = {tuple(row[:-1]) for row in rows}
    for job in jobs:
        if tuple(job) not in done:
            rows.append([*job, run(*job)])
            append_run(path, rows[-1])
            print(*rows[-1], flush=True)
    return rows


def as_json(results: dict[str, Any]) -> str:
    """Write each entry on one line, except that a table gets a line for each row."""
    entries = []
    for key, value in results.items():
        is_table = isinstance(value, list) and value and isinstance(value[0], dict)
        if is_table:
            rows = ",\n".join(f"  {json.dumps(row)}" for row in value)
            entries.append(f" {json.dumps(key)}: [\n{rows}\n ]")
        else:
            entries.append(f" {json.dumps(key)}: {json.dumps(value)}")

    return "{\n" + ",\n".join(entries) + "\n}\n"


def write(path: Path | None, results: dict[str, Any], quiet: bool = False) -> None:
    """Write the results and the hardware as JSON. Do nothing if ``path`` is None."""
    if path is None:
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(as_json({"machine": machine(), **results}))
    if not quiet:
        print(f"written to {path}")
