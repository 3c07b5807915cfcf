"""Runs the kernels under compute-sanitizer's four tools and profiles them with ncu."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from benches.device.results import Results
from tsugi_kpool import _native, ops
from tsugi_kpool.ops import selftest_families

ROOT = Path(__file__).resolve().parents[2]
OURS = ["--kernel-name", "kernel_substring=tsugi_"]  # checking PyTorch's kernels too would take minutes
#: The first tool covers what the simulators cover least well. memcheck needs one allocation per tensor to detect
#: overruns, and initcheck must also see the PyTorch kernels that write our kernels' inputs.
TOOLS: dict[str, list[str]] = {
    "racecheck": OURS,
    "memcheck": [*OURS, "--check-device-heap", "no", "--report-api-errors", "no", "--padding", "512"],
    "synccheck": OURS,
    "initcheck": [],
}
MOST_S = 240.0  # per tool


def small_calls(device: str) -> None:
    """Run every operation forward and backward, with and without dropout, with partial tiles in each dimension.

    Launches are planned for a single SM, so that the kernels' main loops iterate. Inputs are created on CPU.
    """
    from support import cuda_checks
    from support.cases import Case, ExpertCase, arguments, expert_arguments
    from support.good_arguments import typical

    on_cuda = torch.device(device).type == "cuda"
    if on_cuda:
        _native.plan_for(1)
    # Run backward in this thread, since the SM override is thread-local.
    with torch.autograd.set_multithreading_enabled(False):
        for adapter_dtype in (torch.bfloat16, torch.float32):
            for dropout_p in (0.0, 0.1):
                layer = Case((330,), 328, 136, (16, 8), dropout_p)
                cuda_checks.run(ops, arguments(layer, torch.bfloat16, adapter_dtype, device=device), True)
                experts = ExpertCase((300, 0, 20), 10, 328, 136, (4,), dropout_p)
                cuda_checks.run_experts(ops, expert_arguments(experts, torch.bfloat16, adapter_dtype, device=device))
    for op in ops.OPERATIONS:
        getattr(ops, op)(**{name: cuda_checks.moved(value, device) for name, value in typical(op).items()})
    for family in ("gated", "rope", "loss"):
        for case in selftest_families.CASES[family](torch.device(device)):
            case.ours(*(x.to(device) for x in case.inputs))
    if on_cuda:
        _native.plan_for(0)
        torch.cuda.synchronize()


def run(command: list[str], seconds: float, **environment: str) -> tuple[int | None, str]:
    """Return the exit status and output. On timeout, kill the process group and return the status None."""
    process = subprocess.Popen(
        command,
        cwd=ROOT,
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=seconds)
        return process.returncode, output
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        return None, process.communicate()[0]


def sanitize(results: Results, device: str) -> Iterator[dict[str, Any]]:
    """Run :func:`small_calls` under each sanitizer tool."""
    sanitizer = shutil.which("compute-sanitizer")
    if sanitizer is None:
        raise FileNotFoundError("compute-sanitizer is not on the PATH")
    calls = [sys.executable, "-m", "benches", "gpu", "--only-small-calls", "--device", device]
    for tool, options in TOOLS.items():
        seconds = min(MOST_S, results.seconds_left)
        if seconds <= 0:
            results.fail(tool, "skipped: the time limit was reached")
            continue
        command = [sanitizer, "--tool", tool, *options, "--error-exitcode", "9", *calls]
        alone = {"PYTORCH_NO_CUDA_MEMORY_CACHING": "1"} if tool == "memcheck" else {}
        status, output = run(command, seconds, **alone)
        if status != 0:
            results.fail(tool, f"not finished in {seconds:.0f} s" if status is None else output[-3000:])
        yield {"tool": tool, "result": {0: "clean", None: "no answer"}.get(status, "errors")}


def profile(results: Results, device: str) -> str:
    """Save ncu's report of each kernel's bandwidth, occupancy and stalls in one layer step next to the results."""
    ncu = shutil.which("ncu")
    if ncu is None:
        raise FileNotFoundError("ncu is not on the PATH")
    command = [ncu, "--clock-control", "none", "--set", "full", "-k", "regex:tsugi_lora", "-c", "12"]
    step = [sys.executable, "-m", "benches", "gpu", "--only-one-step", "--device", device]
    status, output = run([*command, *step], min(MOST_S, results.seconds_left))
    file = results.path.with_suffix(".ncu.txt")
    file.write_text(output)
    if status != 0:
        raise RuntimeError(f"ncu exited with status {status}: {output[-1000:]}")
    return file.name
