"""End-to-end tests from an operator to the CUDA driver, using mock devices (tests/support/stand_in)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from support import stand_in
from tsugi_kpool import _native

HERE = Path(__file__).parents[1]
CHECKS = [
    line[10:].partition("(")[0]
    for line in (HERE / "support/driver_checks.py").read_text().splitlines()
    if "def check_" in line
]

pytestmark = [
    pytest.mark.long("builds the mock driver, and starts processes on it"),
    pytest.mark.skipif(not _native.build_info()["cuda_kernels"], reason="built without the cuda feature"),
    pytest.mark.skipif(not torch.version.cuda, reason="a torch without CUDA"),
    pytest.mark.skipif(stand_in.headers() is None, reason="no CUDA headers beside torch"),
]


def run(folder: Path, *arguments: str, driver: str = "", runtime: str = "", **more: str) -> str:
    environment = stand_in.environment(folder, driver, runtime) | more
    done = subprocess.run([sys.executable, *arguments], env=environment, cwd=HERE, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.splitlines()[-1]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    return json.loads(run(tmp_path_factory.mktemp("devices"), "-m", "support.driver_checks"))


@pytest.mark.parametrize("check", CHECKS)
def test_with_a_driver(outcomes, check):
    assert outcomes[check] is None, outcomes[check]


CALL = """
import torch
from tsugi_kpool import ops
x, A = (torch.empty(16, 16, device="cuda") for _ in range(2))
try:
    ops.lora_shrink(x, [A])
except RuntimeError as error:
    print(error)
"""


FAULTY = """
import json, sys, warnings
import torch
from support.peft_models import lora_model
from tsugi_kpool import use_backend
from tsugi_kpool.ops import kinds

tries = []
run = kinds.subprocess.run
kinds.subprocess.run = lambda *args, **kwargs: tries.append(args) or run(*args, **kwargs)
warnings.simplefilter("ignore")
model = lora_model()
report = use_backend(model)
for device in ("cuda:0", "cuda:1"):
    model.to(device)(torch.ones(3, 12, device=device, requires_grad=True)).sum().backward()
    torch.cuda.synchronize(device)
print(json.dumps([len(tries), report.fast_calls, report.layers[0].op, report.layers[0].reason]))
"""


@pytest.mark.sample(1, of="errors of the driver")
def test_kernel_fault_falls_back_to_torch(tmp_path):
    """The fault corrupts the CUDA context of a subprocess only, and the result is cached for later processes."""
    for attempt, faults in enumerate(("lora_x_pass", "none")):
        folder = tmp_path / str(attempt)
        folder.mkdir()
        cache = str(tmp_path / "cache")
        said = run(folder, "-c", FAULTY, STAND_IN_FAULTS=faults, XDG_CACHE_HOME=cache)
        *outcome, reason = json.loads(said)
        assert outcome == [1 - attempt, 4, "addmm"]
        assert reason.startswith("the kernels fail on stand-in (float32 with float32 adapters)"), reason
        assert "an illegal memory access was encountered" in reason
    (kept,) = (tmp_path / "cache" / "tsugi-kpool").glob("stand-in-*.json")
    assert json.loads(kept.read_text())["faults"] == {"LoRA": reason}


@pytest.mark.sample(1)
@pytest.mark.parametrize(("gpu", "capability"), [("A100", 80), ("H100", 90)])
def test_with_estimated_times_the_self_test_keeps_the_kernels(tmp_path, gpu, capability):
    environment = stand_in.environment(tmp_path, runtime=f"-DCAPABILITY={capability} -DSIZES_ONLY", counts=True)
    environment["PYTHONPATH"] = os.pathsep.join(sys.path)
    output = subprocess.check_output(
        [sys.executable, HERE / "benchmarks/modelled_clock.py", gpu], env=environment, text=True
    )

    times, slower, of_int8 = json.loads(output.splitlines()[-1])
    print(times)
    assert len(times) == 13 and not slower
    assert {path.split()[-2] for path in of_int8 if "tiles" in path and "16 bits" in path} == {"256"}
    assert all(2e-5 < ours < by_torch for path, (ours, by_torch) in times.items() if "bfloat16" in path)


ON_A_T4 = """
import json, torch
from tsugi_kpool.ops import selftest_cases
x = torch.empty(8, 64, device="cuda")
torch.ops.tsugi._gated(x, x, 0)
verdict = selftest_cases.run_selftest(x.device)
torch.ops.tsugi.wire_pack(x, x, 4)
print(json.dumps([verdict.lasting, verdict.fault]))
"""


def test_a_t4_refuses_only_the_lora_kernels(tmp_path):
    is_lasting, fault = json.loads(run(tmp_path, "-c", ON_A_T4, runtime="-DCAPABILITY=75"))
    assert is_lasting and "no kernel image is available" in fault and "compute capability 7.5" in fault


@pytest.mark.sample(1, of="errors of the driver")
def test_fault_without_a_subprocess_gives_an_actionable_error(tmp_path):
    call = "import sys; sys.executable = ''\n" + FAULTY.replace("print(", "exit(")
    with pytest.raises(AssertionError, match=r'Restart it with use_backend\(model, "peft"\)'):
        run(tmp_path, "-c", call, STAND_IN_FAULTS="lora_x_pass")


@pytest.mark.sample(1, of="errors of the driver")
def test_toolkit_stub_is_detected(tmp_path):
    said = run(tmp_path, "-c", CALL, driver="-DSTUB")
    assert "libcuda.so resolves to the CUDA toolkit's link-time stub, not to a driver" in said
    assert "remove its directory from LD_LIBRARY_PATH" in said


@pytest.mark.sample(1, of="errors of the driver")
def test_old_driver_is_reported(tmp_path):
    said = run(tmp_path, "-c", CALL, driver="-DOLD_DRIVER")
    words = "the NVIDIA driver is for CUDA 11.4, and 12.1 or later is needed; update the driver"
    assert said == f"lora_shrink: CUDA reported: {words}"
