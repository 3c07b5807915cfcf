"""Validate and benchmark this build on a CUDA device, in three calls of at most 8 minutes each (default: all).

``verify``: the self-test, tests/support/cuda_checks.py, peak throughput, each kernel against the performance model, and a
training run against PEFT. ``speed``: whole steps beside their estimates, layers, eager and compiled models (with Liger-Kernel, if installed), and the
cases of ``tsugi-kpool bench``. ``sanitize``: compute-sanitizer and ncu.

Each call rewrites its JSON file after every row, so an interrupted run keeps its results. A failure is recorded, the
run continues, and the exit status is 1.

Requires only torch, PEFT, transformers and this package. ``--device cpu --tiny`` runs everything on small shapes
without a GPU.
"""

from __future__ import annotations

import argparse
import dataclasses
import faulthandler
import re
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from benches.device import models, sanitizer, steps
from benches.device.clock import Clock
from benches.device.kernels import ceilings, clocks, kernel_table, products
from benches.device.layers import LLAMA, TINY, Layer, layer_table, variant_table
from benches.device.results import OutOfTime, Results
from tsugi_kpool import _native
from tsugi_kpool.cli.bench import catalog
from tsugi_kpool.cli.bench.case import DTYPES
from tsugi_kpool.cli.bench.command import default_sizes
from tsugi_kpool.cli.bench.families import verify_families
from tsugi_kpool.cli.bench.measure import Bench
from tsugi_kpool.ops import selftest, selftest_cases

ROOT = Path(__file__).resolve().parents[2]


def self_test(device: str) -> dict[str, Any]:
    """Report whether the device passes the self-test, and its duration in a subprocess and in this process."""
    seconds = []
    for find in (
        selftest.fault,
        lambda where: selftest_cases.run_selftest(where).fault,
        lambda where: selftest_cases.run_selftest(where).fault,
    ):
        begin = time.perf_counter()
        fault = find(torch.device(device, 0) if device == "cuda" else torch.device(device))
        seconds.append(time.perf_counter() - begin)
        if fault:
            raise AssertionError(fault)
    return dict(zip(("first_s", "here_s", "again_s"), seconds, strict=True))


def families(results: Results) -> Iterator[dict[str, Any]]:
    """Test all families of kernels, and time those that compete with torch's."""
    for family in verify_families(torch.device("cuda", 0)):
        if family.failure:
            results.fail(f"the {family.name} kernels", family.failure)
        for path, (ours, by_torch) in family.seconds.items():
            yield {"path": path, "ours_us": ours * 1e6, "torch_us": by_torch * 1e6}


def checks(device: str, results: Results) -> dict[str, str]:
    """Run every check of tests/support/cuda_checks.py, continuing after failures."""
    from support import cuda_checks

    found = {}
    for label, check in cuda_checks.CHECKS.items():
        begin = time.perf_counter()
        try:
            check(device)
            found[label] = f"passed in {time.perf_counter() - begin:.1f} s"
            print(f"{label}: {found[label]}", flush=True)
        except Exception as error:
            found[label] = "failed"
            results.fail(label, f"{type(error).__name__}: {error}")
    return found


def operators(device: torch.device, tiny: bool, results: Results) -> Iterator[dict[str, Any]]:
    """Check and time every public operator beside eager torch."""
    bench = Bench(device, compile_seconds=0)
    for entry in catalog.entries([*catalog.OPERATORS], DTYPES, ["tiny"] if tiny else default_sizes(device)):
        row = bench.measure(entry)
        if row.failure:
            results.fail(f"{row.operator} in {row.dtype}, {row.shape}", row.failure)
        yield dataclasses.asdict(row)


def verify(clock: Clock, results: Results, options: argparse.Namespace) -> None:
    device, (shapes, tokens) = options.device, sizes(options)
    results.part("self_test", lambda: self_test(device))
    results.part("small_calls", lambda: sanitizer.small_calls(device))
    results.part("ceilings", lambda: ceilings(clock, options.tiny))
    results.part("kernels", lambda: kernel_table(clock, shapes, tokens, results.found["device"]["name"]))
    results.part("products", lambda: products(clock, shapes, tokens))
    if clock.cuda:
        results.part("kernel_families", lambda: families(results))
        results.part("checks", lambda: checks(device, results))
    results.part("curves", lambda: models.curves(clock, options.tiny))


def speed(clock: Clock, results: Results, options: argparse.Namespace) -> None:
    shapes, tokens = sizes(options)
    if clock.cuda:
        results.part("steps", lambda: steps.step_table(options.tiny))
    results.part("models", lambda: models.whole_models(clock, options.tiny))
    results.part("layer", lambda: layer_table(clock, shapes, tokens, options.adapters))
    results.part("variants", lambda: variant_table(clock, options.tiny))
    results.part("families", lambda: models.families(clock, options.tiny))
    results.part("operators", lambda: operators(clock.device, options.tiny, results))


def sanitize(clock: Clock, results: Results, options: argparse.Namespace) -> None:
    results.part("sanitizer", lambda: sanitizer.sanitize(results, options.device))
    results.part("profile", lambda: sanitizer.profile(results, options.device))


CALLS: dict[str, Callable[[Clock, Results, argparse.Namespace], None]] = {
    "verify": verify,
    "speed": speed,
    "sanitize": sanitize,
}


def sizes(options: argparse.Namespace) -> tuple[list, int]:
    return (TINY, 32) if options.tiny else (LLAMA, 8192)


def one_step(device: str) -> None:
    """Run the workload that ncu profiles."""
    layer = Layer(8192, 4096, 4096, 2, 0.0, torch.bfloat16, device)
    layer.step(layer.ours)


def out_of_time(*_: object) -> None:
    raise OutOfTime("the time limit was reached")


def call(name: str, options: argparse.Namespace) -> Results:
    """Run one call, with a time limit that also covers a hung kernel."""
    on_gpu = torch.device(options.device).type == "cuda"
    device = torch.cuda.get_device_name() if on_gpu else "cpu"
    info = {"name": device, "torch": torch.__version__, "clocks": clocks() if on_gpu else ""}
    stem = re.sub(r"[^A-Za-z0-9]+", "-", device).strip("-").lower()
    results = Results(options.results / f"{stem}-{name}.json", info | {"build": _native.build_info()}, options.seconds)
    print(f"{name}: {', '.join(f'{key} {value}' for key, value in info.items())}", flush=True)
    before = signal.signal(signal.SIGALRM, out_of_time)
    signal.setitimer(signal.ITIMER_REAL, options.seconds)
    faulthandler.dump_traceback_later(options.seconds + 20, exit=True)
    try:
        CALLS[name](Clock(options.device, 3 if options.tiny else 20, results), results, options)
    except OutOfTime as error:  # between two parts
        results.fail(name, str(error))
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        faulthandler.cancel_dump_traceback_later()
    results.write()
    failed = f"; failed: {', '.join(results.failed)}" if results.failed else ""
    print(f"{name}: written to {results.path}{failed}", flush=True)
    return results


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benches gpu", description=__doc__)
    parser.add_argument("calls", nargs="*", metavar="CALL", help=f"any of {', '.join(CALLS)} (default: all)")
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--tiny", action="store_true", help="use small shapes, as a smoke test")
    parser.add_argument("--adapters", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--results", type=Path, default=ROOT / "benches" / "results", help="output directory")
    parser.add_argument("--seconds", type=float, default=480.0, help="time limit of each call (default: %(default)g)")
    parser.add_argument("--only-small-calls", action="store_true", help="run only the workload for compute-sanitizer")
    parser.add_argument("--only-one-step", action="store_true", help="run only the workload for ncu")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.calls if name not in CALLS]:
        parser.error(f"CALL is {unknown[0]!r}, expected one of {', '.join(CALLS)}")
    on_gpu = torch.device(options.device).type == "cuda"
    if on_gpu and not torch.cuda.is_available():
        raise SystemExit("no CUDA device found; use --device cpu --tiny for a smoke test without one")
    if on_gpu and not _native.build_info()["cuda_kernels"]:
        raise SystemExit("this build has no CUDA kernels; build it with the cuda feature")
    if options.only_small_calls or options.only_one_step:
        (sanitizer.small_calls if options.only_small_calls else one_step)(options.device)
        return 0
    found = [call(name, options) for name in options.calls or CALLS]
    return 1 if any(results.failed for results in found) else 0
