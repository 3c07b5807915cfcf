"""Host overhead of a LoRA layer's forward and backward pass on CUDA, in microseconds, versus PEFT.

No GPU is needed: the fake driver in tests/support/stand_in skips the kernels and leaves the host path unchanged. This overhead
dominates small batches and decoding.
"""

from __future__ import annotations

import copy
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch

from benches.measure import adapted, make_parser, print_rows, write
from support import stand_in
from tsugi_kpool import use_backend
from tsugi_kpool.ops import selftest

ROOT = Path(__file__).resolve().parents[2]

CALLS = 20


def microseconds(candidates: dict[str, Callable[[], object]], seconds: float) -> dict[str, float]:
    """Return the CPU time per call, as the minimum over rounds of ``CALLS`` calls."""
    times: dict[str, list[float]] = {name: [] for name in candidates}
    for call in candidates.values():
        for _ in range(5):
            call()
    start = time.perf_counter()
    while time.perf_counter() - start < seconds or len(next(iter(times.values()))) < 3:
        for name, call in candidates.items():
            begin = time.process_time()
            for _ in range(CALLS):
                call()
            times[name].append((time.process_time() - begin) / CALLS * 1e6)
    return {name: min(values) for name, values in times.items()}


def row(k: int, rows: int, features: int, seconds: float) -> dict[str, float]:
    """Time a layer with K adapters of r=16: frozen, PEFT, fused, and the native operators alone."""
    # Skip the self-test, which the fake driver would fail.
    selftest._faults[torch.device("cuda:0")] = None
    model = adapted(torch.nn.Sequential(torch.nn.Linear(features, features, False)), k, 16, ["0"])
    layer = model.to("cuda", torch.bfloat16).base_model.model[0]
    A, B = ([part[str(name)].weight for name in range(k)] for part in (layer.lora_A, layer.lora_B))
    frozen, scaling = layer.base_layer, [1.0] * k
    x = torch.empty(rows, features, device="cuda", dtype=torch.bfloat16, requires_grad=True)
    dy = torch.empty_like(x)

    def native_forward() -> tuple[torch.Tensor, torch.Tensor]:
        return torch.ops.tsugi._lora_apply.default(None, x, frozen.weight, None, A, B, scaling, 0.0, None)

    def native_backward() -> object:
        wanted = (True, True, True)
        return torch.ops.tsugi._lora_backward.default(dy, x, h, frozen.weight, A, B, scaling, 0.0, None, *wanted)

    with torch.no_grad():
        _, h = native_forward()
        found = microseconds({"native forward": native_forward, "native backward": native_backward}, seconds)
    model_on_ops = copy.deepcopy(model)
    report = use_backend(model_on_ops)
    on_ops = model_on_ops.base_model.model[0]
    on_ops(x)
    if report.fast_calls != 1:
        raise AssertionError(str(report))
    candidates: dict[str, Callable[[], object]] = {}
    for name, one in (("frozen", frozen), ("PEFT", layer), ("ours", on_ops)):
        candidates[f"{name} forward"] = partial(one, x)
        candidates[f"{name} step"] = lambda one=one: one(x).backward(dy)
    return found | microseconds(candidates, 3 * seconds)


def main(arguments: list[str] | None = None) -> int | None:
    parser = make_parser("launches", __doc__, seconds=1.0)
    parser.add_argument("--adapters", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--rows", type=int, default=16)
    parser.add_argument("--features", type=int, default=1024)
    options = parser.parse_args(arguments)
    if not stand_in.is_loaded():
        # The fake driver must be preloaded before torch is imported.
        with tempfile.TemporaryDirectory() as folder:
            given = sys.argv[2:] if arguments is None else arguments
            command = [sys.executable, "-m", "benches", "launches", *given]
            environment = stand_in.environment(Path(folder))
            done = subprocess.run(command, env=environment, cwd=ROOT, stdout=subprocess.PIPE, text=True)
            print(done.stdout, end="")
            return done.returncode
    warnings.filterwarnings("ignore", message=".*adapter.*|.*cuBLAS.*")
    found = ({"K": k, **row(k, options.rows, options.features, options.seconds)} for k in options.adapters)
    write(options.json, {"launches": print_rows(found)})  # in microseconds
    return 0
