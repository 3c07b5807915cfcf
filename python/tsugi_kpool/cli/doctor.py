"""``tsugi-kpool doctor``: describe the installation, and run a LoRA layer on each device and dtype."""

import argparse
import json
import platform
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model

from .. import ops
from .._version import version_with_commit
from ..backend.core.plan import DEVICE_TYPES
from ..backend.frozen.dense import SLOW_DTYPES
from ..backend.swap import use_backend
from ..ops import selftest
from ..ops.selftest import dtype_name
from ..ops.selftest_cases import NO_CODE
from ..util import system
from .bench import checkout
from .common import CommandError, colored
from .companions import conflicts
from .machine import cpu_flags, gpus, processor, threads, version
from .outline import outline

PACKAGES = (("peft", "0.20"), ("transformers", None), ("accelerate", None), ("numpy", None))
FLAGS = "avx2 f16c avx512f avx512_bf16 avx512_fp16 avx512_vnni amx_tile amx_bf16 amx_fp16 asimd bf16 sve".split()
#: The GPUs on which each hash of the kernels has passed. tools/tables.py writes it from the results of `make gpu`.
GPU_RUNS = Path(__file__).with_name("gpu_runs.json")
TIME_LIMIT_S = 300  # per device; the first call on a GPU can take a minute


def main(options: argparse.Namespace) -> int:
    if options.model is not None:
        return report_model(options)
    found = {} if options.device else dict(facts())
    checks = check_in_subprocess(options.device) if options.device else check_all_devices()
    if options.json:
        results = list(checks)
        print(json.dumps({"facts": found, "trials": [asdict(each) for each in results]}, indent=1))
    else:
        for name, value in found.items():
            print(f"{name:<13} {value}")
        print(end="\n" if found else "", flush=True)
        results = []
        for each in checks:
            results.append(each)
            color = "green" if each.accelerated else "yellow" if each.good else "red"
            name = f"{each.device}, {each.dtype} with {each.adapter_dtype} adapters"
            print(f"{name:<37} {colored(each.says, color)}", flush=True)
    return 0 if results and all(each.good for each in results) else 1


def report_model(options: argparse.Namespace) -> int:
    """Print which layers of a model would be accelerated."""
    what, report, dtype = outline(options.model)
    if options.json:
        layers = [{**asdict(layer), "accelerated": layer.accelerated} for layer in report.layers]
        print(json.dumps({"model": options.model, "lora": what, "layers": layers}, indent=1))
    else:
        print(f"{options.model}, {what}; no weights were loaded\n{report}")
        if dtype in SLOW_DTYPES and not torch.cuda.is_available():
            print(f"torch has no fast matmul for its {dtype} on this CPU; without use_backend, load it in float32")
    return 0


def facts() -> Iterator[tuple[str, str]]:
    yield "tsugi-kpool", f"{version_with_commit()} in {Path(__file__).parent.parent}"
    if ops.available():
        info = ops.native.build_info()
        yield "native", f"loaded, version {info['version']}, using {info['instruction_set']}"
        fix = "; run `make setup` to build them" if checkout() else ""
        missing = f"not in this build, so GPU layers fall back to PEFT{fix}"
        yield "CUDA kernels", "in this build" if info["cuda_kernels"] else missing
        if info["cuda_kernels"]:
            yield "GPU runs", gpu_runs(info["kernels_hash"])
    elif ops.is_pure_python():
        fix = "; run `make setup` to build it" if checkout() else f". {ops.how_to_get_kernels()}"
        yield "native", f"not included: {ops.unavailable_reason}{fix}"
        yield "available", "packing, float32 for emulated matmuls, local SGD, the coordinator, train, merge and export"
        yield "unavailable", "the kernels, K-of-N pools and the sideband"
    else:
        yield "native", f"NOT LOADED, so all layers fall back to PEFT: {ops.unavailable_reason}"
    yield "python", f"{platform.python_version()} on {platform.platform()}"
    yield "torch", torch.__version__
    for package, minimum in PACKAGES:
        yield package, version(package) + (f" ({minimum} or later required)" if minimum else "")
    yield from conflicts().items()
    yield "processor", processor()
    if flags := cpu_flags():  # known on Linux only
        yield "features", " ".join(flag for flag in FLAGS if flag in flags) or "no relevant extensions"
    if ops.available():
        yield "CPU class", f"{info['cpu_class']}; int8: {info['int8']}"
        yield "int16 GEMM", int16_gemm(info["kernels"])
        yield from ops.native.check_matmuls()
    yield "threads", threads()
    yield "GPU", gpus()


def gpu_runs(kernels_hash: str) -> str:
    """Say on which GPUs the kernels with this hash have passed the checks of ``make gpu``."""
    if devices := json.loads(GPU_RUNS.read_text()).get(kernels_hash):
        return f"these kernels ({kernels_hash}) have passed the tests and the sanitizers on {', '.join(devices)}"
    return f"none is stored for these kernels ({kernels_hash}); a self-test checks them on your GPU"


def int16_gemm(kernels: dict[str, str]) -> str:
    """Describe where the int16 GEMM is used, given the name of each dtype's kernel."""
    dtypes = [dtype for dtype, kernel in kernels.items() if kernel.startswith("int16")]
    if not dtypes:
        return "not used: floating-point matmuls are at least as fast on this CPU, or it lacks the instructions"

    where = ", ".join(dtypes).replace("float32", 'float32 with matmul precision "high"')
    return f"{kernels[dtypes[0]]}; runs the frozen matmuls for {where}"


@dataclass(frozen=True)
class CheckResult:
    """The result of running a LoRA layer on a device. The field names are keys of ``--json``."""

    device: str
    dtype: str
    adapter_dtype: str
    accelerated: bool
    good: bool  # False if the output is wrong or missing
    says: str


#: (activation dtype, adapter dtype). PEFT keeps adapters in float32 by default.
DTYPE_PAIRS = (
    (torch.float32, torch.float32),
    (torch.bfloat16, torch.float32),
    (torch.bfloat16, torch.bfloat16),
    (torch.float16, torch.float32),
    (torch.float64, torch.float64),
)


def run_checks(device: str) -> Iterator[CheckResult]:
    """Yield a placeholder before each check and its result after it, so that a crash can be attributed."""
    for dtype, adapter_dtype in DTYPE_PAIRS:
        names = device, dtype_name(dtype), dtype_name(adapter_dtype)
        yield CheckResult(*names, accelerated=False, good=False, says="")
        yield CheckResult(*names, *check_layer(device, dtype, adapter_dtype))


def check_layer(device: str, dtype: torch.dtype, adapter_dtype: torch.dtype) -> tuple[bool, bool, str]:
    if reason := fallback_reason(device, dtype, adapter_dtype):
        good = ops.is_pure_python() or (ops.available() and not fails_self_test(device))
        return False, good, f"falls back to PEFT: {reason}"
    model, x = small_model(device, dtype, adapter_dtype)
    with use_backend(model, "peft"):  # our backend may be enabled process-wide
        expected = model(x)
    with use_backend(model):
        result = model(x)
    error = ((result.double() - expected.double()).norm() / expected.double().norm()).item()
    if error > 4 * torch.finfo(dtype).eps:
        return False, False, f"WRONG: differs from PEFT's result by {error:.1e}"
    if fails_self_test(device):
        fault = str(selftest.fault(torch.device(device)))
        return True, NO_CODE in fault, f"computed with torch's matmuls: {fault}"
    return True, True, f"accelerated; {f'within {error:.1e} of' if error else 'the same as'} PEFT's result"


def fails_self_test(device: str) -> bool:
    """Return whether the kernels failed the self-test on this device."""
    where = torch.device(device)
    return where.type in DEVICE_TYPES and selftest.fault("cpu" if where.type == "cpu" else where) is not None


def fallback_reason(device: str, dtype: torch.dtype, adapter_dtype: torch.dtype) -> str:
    """Run a LoRA layer and return why it fell back to PEFT, or an empty string if it was accelerated."""
    if not ops.available():
        return str(ops.unavailable_reason)
    model, x = small_model(device, dtype, adapter_dtype)
    with warnings.catch_warnings(), use_backend(model) as report:
        warnings.simplefilter("ignore")  # the reason is returned instead
        model(x)
        return "; ".join(dict.fromkeys([*(layer.reason for layer in report.left_to_peft), *report.fallback_calls]))


def small_model(device: str, dtype: torch.dtype, adapter_dtype: torch.dtype) -> tuple[torch.nn.Module, torch.Tensor]:
    """Return a linear layer with two active adapters, and an input for it."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        base = torch.nn.Sequential(torch.nn.Linear(64, 48)).to(dtype)
        config = LoraConfig(r=8, target_modules=["0"], init_lora_weights=False)
        model = get_peft_model(base, config, adapter_name="first")
        model.add_adapter("second", config)
        model.base_model.set_adapter(["first", "second"])
        x = torch.randn(16, 64).to(device, dtype)
    for name, parameter in model.named_parameters():
        if "lora_" in name:
            parameter.data = parameter.data.to(adapter_dtype)
    return model.to(device), x


def check_all_devices() -> Iterator[CheckResult]:
    for device in ("cpu", *(f"cuda:{i}" for i in range(torch.cuda.device_count()))):
        yield from (each for each in run_checks(device) if each.says)


def check_in_subprocess(device: str) -> Iterator[CheckResult]:
    """Check one device in a subprocess, and report a crash or hang as a result."""
    print(f"checking {device} in a subprocess ...", file=sys.stderr, flush=True)
    command = [sys.executable, "-m", __name__, device]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=TIME_LIMIT_S)
        status, out, stderr = done.returncode, done.stdout, done.stderr
    except subprocess.TimeoutExpired as error:
        status, out, stderr = None, (error.stdout or b"").decode(), ""
    results = [CheckResult(**json.loads(line)) for line in out.splitlines()]
    yield from (each for each in results if each.says)
    if status == 0:
        return
    crash = status and system.crash_of(status)
    if not results or results[-1].says or (status is not None and status > 0 and not crash):
        last_line = (stderr.strip().splitlines() or ["no error message"])[-1].strip()
        raise CommandError(f"--device {device} cannot be used: {last_line.removeprefix('RuntimeError: ')}")
    end = f"hung for {TIME_LIMIT_S} s" if status is None else f"was killed by {crash or signal.Signals(-status).name}"
    yield replace(results[-1], says=f"WRONG: the process {end}; use PEFT's backend on this device")


if __name__ == "__main__":  # entry point of check_in_subprocess
    for each in run_checks(sys.argv[1]):
        print(json.dumps(asdict(each)), flush=True)
