"""The stages of ``make gpu``. A stage runs its groups of jobs in turn, and the jobs of a group side by side."""

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from benches.gpu import step_table, workloads
from benches.gpu.jobs import Job
from tsugi_kpool.cli.bench.catalog import OPERATORS

ROOT = Path(__file__).resolve().parents[2]
UNSLOTH = ROOT / "build" / "unsloth"

_OUR_KERNELS = ["--kernel-name", "kernel_substring=tsugi_"]  # checking torch's kernels too would take minutes
#: initcheck must also see torch's kernels, which write the inputs of ours.
_SANITIZERS = {
    "racecheck": _OUR_KERNELS,
    "memcheck": [*_OUR_KERNELS, "--report-api-errors", "no", "--padding", "512"],
    "synccheck": _OUR_KERNELS,
    "initcheck": [],
}
Groups = Iterator[list[Job]]


class Setting(NamedTuple):
    #: A temporary folder, in which the jobs run.
    folder: Path
    is_tiny: bool
    #: The number of jobs that this machine can run side by side.
    at_once: int

    def python(self, name: str, *arguments: str) -> Job:
        """Return a job that runs Python on one GPU. With several, Trainer would use DataParallel."""
        environment = {
            "PYTHONPATH": os.pathsep.join([*map(os.path.abspath, sys.path), str(ROOT / "tests")]),
            "PYTHONUNBUFFERED": "1",
            "CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0],
            # The other jobs have the other cores.
            "OMP_NUM_THREADS": "1",
            "TORCHINDUCTOR_COMPILE_THREADS": "1",
        }
        return Job(name, [sys.executable, *arguments], environment)

    def module(self, name: str, module: str, *arguments: str) -> Job:
        """Return a job that runs a module of this package."""
        return self.python(name, "-m", f"benches.gpu.{module}", *arguments, *["--tiny"] * self.is_tiny)


def _verdict(setting: Setting) -> Groups:
    """The self-test also times the kernels, so it runs alone. Later stages read its cached verdicts."""
    yield [setting.module("self-test", "verdict")]
    yield [setting.python("doctor", "-m", "tsugi_kpool", "doctor")]


def _steps(setting: Setting) -> Groups:
    """The contenders rehearse side by side, and then take the GPU in turns; see ``step_turns.py``."""
    yield [setting.module("short checkpoints", "checkpoints", "--short")]

    ignored = shutil.ignore_patterns("_native*.so")
    shutil.copytree(ROOT / "python" / "tsugi_kpool", setting.folder / "pure" / "tsugi_kpool", ignore=ignored)

    jobs = [setting.module("checkpoints", "checkpoints")]
    for contender in workloads.CONTENDERS:
        # Compiling takes about a minute for each base model, so those contenders get a process for each.
        bases = workloads.BASES if contender in workloads.COMPILING else ["all"]
        jobs += [_contender(setting, contender, base) for base in bases]
    yield jobs


def _contender(setting: Setting, contender: str, base: str) -> Job:
    """Its compilers start with empty caches."""
    job = setting.module(f"{contender} on {base}", "step_turns", contender, base)
    cache = str(setting.folder / "caches" / job.name.replace(" ", "-"))
    job = job.with_variables(TORCHINDUCTOR_CACHE_DIR=cache, TRITON_CACHE_DIR=cache, UNSLOTH_COMPILE_LOCATION=cache)

    if contender == workloads.PURE_PYTHON:
        return job.with_folder("PYTHONPATH", setting.folder / "pure")
    if contender == workloads.UNSLOTH:
        for_xformers = UNSLOTH / "nvidia" / "cuda_runtime" / "lib"
        return job.with_folder("PYTHONPATH", UNSLOTH).with_folder("LD_LIBRARY_PATH", for_xformers)
    return job


def _sanitizers(setting: Setting) -> Groups:
    """memcheck needs an allocation for each tensor to notice overruns, and initcheck to notice stale values."""
    jobs = []
    for tool, options in _SANITIZERS.items():
        job = setting.module(tool, "small_calls").with_variables(PYTORCH_NO_CUDA_MEMORY_CACHING="1")
        sanitizer = ["compute-sanitizer", "--tool", tool, *options, "--error-exitcode", "9"]
        jobs.append(Job(tool, [*sanitizer, *job.command], job.environment))
    yield jobs


def _tests(setting: Setting) -> Groups:
    pytest = ["-m", "pytest", "-q", "--tb=short", "-p", "benches.gpu.pytest_rows", "-p", "no:cacheprovider"]
    files = [str(ROOT / "tests" / "gpu"), str(ROOT / "tests" / "kernels" / "test_cuda.py")]
    if setting.is_tiny:
        yield [setting.python("pytest", *pytest, files[0], "-k", "test_self_test_says")]
    else:
        workers = ["-n", str(setting.at_once), "--dist", "loadgroup"]
        yield [setting.python("pytest", *pytest, *files, *workers).with_variables(TSUGI_TEST_ALL="1")]


def _pretrained(setting: Setting) -> Groups:
    names = "readme", "train-16-bits", "train-nf4", "train-gguf", "paired", "demo"
    yield [setting.module(name, "pretrained", name) for name in names]


def _operators(setting: Setting) -> Groups:
    compiling = [setting.module(f"compile for {name}", "operators", "--compile", name) for name in OPERATORS]
    for jobs in compiling, [setting.module("operators", "operators")]:
        yield [job.with_variables(TORCHINDUCTOR_CACHE_DIR=str(setting.folder / "cache")) for job in jobs]
    yield [setting.module("layers", "layers")]


def _thresholds(setting: Setting) -> Groups:
    yield [setting.module("thresholds", "thresholds")]


class Stage(NamedTuple):
    summary: str
    groups: Callable[[Setting], Groups]
    seconds: float = 480.0
    #: Reads the stage's results when its jobs have ended, and may add rows.
    conclude: Callable[[Path], None] | None = None


STAGES = {
    "verdict": Stage("the self-test of every family of kernels, and doctor", _verdict, seconds=120.0),
    "steps": Stage("whole steps under SFTTrainer, beside Unsloth and PEFT", _steps, conclude=step_table.conclude),
    "sanitizers": Stage("every kernel under the four tools of compute-sanitizer", _sanitizers),
    "tests": Stage("tests/gpu and the tests of the operators, with every case", _tests),
    "pretrained": Stage("README's script, train, the demo and a paired training on SmolLM2-135M", _pretrained),
    "operators": Stage("each operator and LoRA layer, beside plain torch and PEFT", _operators),
    "thresholds": Stage("both sides of each threshold at which the backend changes its path", _thresholds),
}
