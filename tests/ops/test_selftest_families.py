"""The self-tests of a GPU's kernel families, run on the CPU's kernels of the same operators."""

import dataclasses

import pytest
import torch

from tsugi_kpool.ops import selftest_families
from tsugi_kpool.ops.selftest_cases import Verdict

CPU = torch.device("cpu")
FAMILIES = [
    family for family in selftest_families.CASES if family not in ("attention", "GGUF", "int8")
]  # see tests/gpu


@pytest.mark.parametrize("family", FAMILIES)
def test_right_kernels_pass(family):
    assert [*selftest_families.CASES[family](CPU)]
    assert selftest_families.run_family(CPU, family) == Verdict(None, lasting=True)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_result_is_checked(family, monkeypatch):
    case = next(selftest_families.CASES[family](CPU))
    for wrong in range(len(case.ours(*map(torch.clone, case.inputs)))):

        def ours(*inputs):
            return [x.double() * (1.1 if index == wrong else 1) for index, x in enumerate(case.ours(*inputs))]

        monkeypatch.setitem(selftest_families.CASES, family, lambda _: [dataclasses.replace(case, ours=ours)])
        verdict = selftest_families.run_family(CPU, family)
        assert verdict.lasting and verdict.fault.startswith(f"the {family} kernels give wrong results on cpu")


def test_the_timed_lora_kernels_and_matmuls_do_the_same_work():
    inputs = [torch.randn(shape) for shape in ((9, 24), (9, 32), (9, 24), (4, 32), (24, 4))]
    found = selftest_families.lora(*inputs)
    torch.testing.assert_close(found, selftest_families.lora_by_torch(*inputs), atol=1e-3, rtol=1e-4)
