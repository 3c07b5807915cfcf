"""Runs the tests of the int16 and int8 GEMMs on CPUs that have the instructions, but use other kernels by default."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS, KERNELS
from tsugi_kpool.cli.machine import cpu_flags

TESTS = Path(__file__).parents[1]
FILES = ["ops/test_int16.py", "ops/test_int8.py", "backend/test_cpu_step.py", "backend/frozen/test_int8_policy.py"]
FILES += ["backend/frozen/test_int8_forward.py"] * (torch.bfloat16 not in INT8_KERNELS)
IS_DEFAULT = "int16" in KERNELS[torch.float32] and len(INT8_KERNELS) == 3


@pytest.mark.long("runs several test files in a new process")
@pytest.mark.skipif("avx2" not in cpu_flags(), reason="needs AVX2")
@pytest.mark.skipif(IS_DEFAULT, reason="the files themselves run the integer GEMMs on this CPU")
def test_integer_gemms_pass_their_tests_when_selected():
    """The native library reads the variable once, so this needs a new process."""
    command = [sys.executable, "-m", "pytest", "-q", "-rs", "-p", "no:cacheprovider", "-m", "not long", *FILES]
    environment = os.environ | {"TSUGI_CPU_PRODUCT": "own"}

    done = subprocess.run(command, cwd=TESTS, env=environment, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout[-5000:]
    assert "GEMM is not" not in done.stdout, "a test was skipped"
