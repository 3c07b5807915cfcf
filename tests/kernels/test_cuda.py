"""Tests the operators on a CUDA device, and the properties of a CUDA build that need no device."""

from __future__ import annotations

import pytest
import torch

from support import cuda_checks
from support.good_arguments import COMPOSED, CPU_ONLY
from tsugi_kpool import _native

OPS = [name.split("::")[1].split(".")[0] for name in torch._C._dispatch_get_all_op_names() if "tsugi::" in name]


def test_a_build_with_kernels_registers_every_op_for_the_device():
    with_kernels = _native.build_info()["cuda_kernels"]
    for name in OPS:
        expected = bool(with_kernels) and name not in (*CPU_ONLY, *COMPOSED)
        assert torch._C._dispatch_has_kernel_for_dispatch_key(f"tsugi::{name}", "CUDA") == expected, name


needs_kernels = pytest.mark.skipif(not _native.build_info()["cuda_kernels"], reason="built without the cuda feature")


@needs_kernels
def test_built_kernels_match_launched_kernels_for_each_architecture():
    built = [(name, architecture) for name, architecture, *_ in _native.kernel_resources()]
    on_hopper = [(name, "sm_90a") for name in _native.kernel_names() if "hopper" in name]
    names = [name for name in _native.kernel_names() if "hopper" not in name]
    on_a_t4 = [(name, "sm_75") for name in names if not name.startswith(("tsugi_lora_", "tsugi_int8_matmul"))]
    on_others = [(name, arch) for name in names for arch in ("sm_80", "sm_90")]
    assert sorted(built) == sorted(on_a_t4 + on_others + on_hopper)


@needs_kernels
def test_no_kernel_spills():
    for name, architecture, registers, spilled, shared in _native.kernel_resources():
        assert spilled == 0, f"{name} for {architecture} spills {spilled} bytes"
        assert 0 < registers <= 255 and shared <= 1024, (name, architecture, registers, shared)


@pytest.mark.cuda
@pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")
@needs_kernels
@pytest.mark.parametrize("check", cuda_checks.CHECKS.values(), ids=cuda_checks.CHECKS)
def test_on_a_device(check):
    check()
