"""Reads the options of ``tsugi-kpool bench``, runs the cases, and prints and writes the results."""

import argparse
import contextlib
import importlib.util
import sys
from collections.abc import Collection, Sequence
from functools import partial

import torch

from ... import ops
from ..._version import version_with_commit
from ...ops.selftest_families import FAMILY_OF
from ..common import CommandError
from ..machine import machine
from . import catalog
from .case import DTYPES
from .catalog import Entry
from .families import verify_families
from .measure import Bench, Row
from .plot import plot_rows
from .results import ResultsFile
from .table import format_table
from .timing import seconds_per_call

REPORT_URL = "https://github.com/tsugiai/tsugi-kpool/issues/new?template=gpu.yml"
DEFAULT_COMPILE_S = 40.0
#: A GPU gets the huge size if it has this much free memory.
_HUGE_BYTES = 8e9
#: A device that needs longer for a small case would need many minutes for the large cases.
_SLOW_S = 0.02


def time_operators(options: argparse.Namespace) -> int:
    """Return 1 if an operator or a self-test failed."""
    if not ops.is_pure_python() and not ops.available():
        raise CommandError(f"{ops.unavailable_reason}. Run `tsugi-kpool doctor`")
    _check_outputs(options)
    _check_operators(options)
    device = _device(options.device)
    if options.threads:
        torch.set_num_threads(options.threads)

    title = f"tsugi-kpool {version_with_commit()} on {machine(str(device))}"
    print(title, flush=True)
    if ops.is_pure_python():
        print("This is the pure Python build. It has no kernels, so these are the times of the references.")

    results = ResultsFile(options.json, device)
    failed_families = _verify(device, results) if options.verify else []
    compile_seconds = DEFAULT_COMPILE_S if options.compile_seconds is None else options.compile_seconds
    bench = Bench(device, compile_seconds, failed_families)
    results.update(matmul_flop_s=bench.matmul_rates, compiler_problem=bench.compiler.problem)

    sizes = options.sizes or default_sizes(device, failed_families)
    dtypes = [options.dtype] if options.dtype else DTYPES
    rows = _measure(bench, catalog.entries(options.operators or [*catalog.OPERATORS], dtypes, sizes), results)

    print("", format_table(rows), "", *_notes(bench, rows), sep="\n")
    if options.plot:
        plot_rows(rows, title, options.plot)
    for path in filter(None, (options.json, options.plot)):
        print(f"Wrote {path}")
    if options.verify and options.json and device.type == "cuda":
        print(f"Please attach {options.json} to a report at {REPORT_URL}")
    return int(bool(failed_families) or any(row.failure for row in rows))


def _verify(device: torch.device, results: ResultsFile) -> list[str]:
    """Return the families that failed."""
    families = []
    for family in verify_families(device):
        print(*family.lines(), sep="\n", flush=True)
        families.append(family)
        results.update(families=families)
    return [family.name for family in families if family.failure]


def _measure(bench: Bench, entries: Sequence[Entry], results: ResultsFile) -> list[Row]:
    rows: dict[Entry, Row] = {}
    for entry in sorted(entries, key=catalog.priority):
        _show_progress(f"case {len(rows) + 1} of {len(entries)}: {entry.operator} in {entry.dtype}")
        rows[entry] = bench.measure(entry)
        results.update(rows=[rows[each] for each in entries if each in rows])
    _show_progress("")
    return [rows[entry] for entry in entries]


def _check_outputs(options: argparse.Namespace) -> None:
    """Fail before the measurements, rather than after them."""
    for flag, path in ("--json", options.json), ("--plot", options.plot):
        if path and (path.is_dir() or not path.parent.is_dir()):
            raise CommandError(f"{flag} is {path}; it must be a file in an existing folder")

    if options.plot and options.plot.suffix.lower() not in (".png", ".svg", ".pdf"):
        raise CommandError(f"--plot is {options.plot}; it must end in .png, .svg or .pdf")
    if options.plot and importlib.util.find_spec("matplotlib") is None:
        raise CommandError("--plot needs matplotlib: pip install matplotlib")


def _device(name: str | None) -> torch.device:
    has_operators = ops.is_pure_python() or ops.native.build_info()["cuda_kernels"]
    gpus = [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    if name is None:
        name = "cuda" if gpus and has_operators else "cpu"
    if name == "cpu":
        return torch.device(name)

    if name == "cuda" and gpus:
        name = gpus[torch.cuda.current_device()]
    if name not in gpus:
        raise CommandError(f"--device is {name!r}; the operators can be timed on {', '.join(['cpu', *gpus])}")
    if not has_operators:
        raise CommandError(f"--device is {name!r}, but this build has no CUDA kernels. {ops.how_to_get_kernels()}")
    return torch.device(name)


def _check_operators(options: argparse.Namespace) -> None:
    for name in options.operators or ():
        if name not in catalog.OPERATORS:
            raise CommandError(f"--operators has {name!r}; the operators are {', '.join(catalog.OPERATORS)}")

    if options.operators and options.dtype:
        if not any(options.dtype in catalog.OPERATORS[name].dtypes for name in options.operators):
            raise CommandError(f"--dtype is {options.dtype}, but {', '.join(options.operators)} has no such case")


def default_sizes(device: torch.device, failed_families: Collection[str] = ()) -> list[str]:
    """Return a small and a large size, or only the tiny one on a very slow device, such as an emulator."""
    if _is_very_slow(device, failed_families):
        return ["tiny"]
    has_room = device.type == "cuda" and torch.cuda.mem_get_info(device)[0] >= _HUGE_BYTES
    return ["small", "huge" if has_room else "large"]


def _is_very_slow(device: torch.device, failed_families: Collection[str]) -> bool:
    """Time the first of two operators that the device can run. Older GPUs lack the LoRA kernels."""
    for name in "lora_shrink", "sideband_stats":
        if FAMILY_OF[name] not in failed_families:
            case = Entry(name, "float32", "small").build(device)
            call = partial(getattr(torch.ops.tsugi, name), *case.arguments)
            with contextlib.suppress(RuntimeError):  # its own row will say why
                return all(seconds_per_call(call, device) > _SLOW_S for _ in range(3))
    return False


def _notes(bench: Bench, rows: Sequence[Row]) -> list[str]:
    rates = " and ".join(f"{rate / 1e9:,.0f} GFLOP/s in {dtype}" for dtype, rate in bench.matmul_rates.items())
    notes = [f"The matmul rate is up to {rates}."]

    if bench.compiler.problem:
        notes.append(f"torch.compile is left out: {bench.compiler.problem}")
    if bench.uncompiled:
        notes.append(f"Cases not compiled within --compile-seconds: {bench.uncompiled}. Raise it to compile all.")
    if not all(row.is_supported for row in rows):
        notes.append("This GPU is too old for some kernels. LoRA layers use torch's matmuls on it.")

    for row in rows:
        label = f"{row.operator} in {row.dtype}, {row.shape or row.size}"
        if "compiled" in row.excluded:
            notes.append(f"The compiled peer of {label} is left out: {row.excluded['compiled']}")
        if row.failure:
            notes.append(f"FAILED: {label}: {row.failure}")
    return notes


def _show_progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r{text:<60}\r", end="", file=sys.stderr, flush=True)
