"""The self-tests of a GPU's kernel families, run on the CPU's kernels of the same operators."""

import dataclasses
import itertools

import pytest
import torch

from support.varlen import emulated_kernels  # noqa: F401
from tsugi_kpool.ops import selftest_families, varlen
from tsugi_kpool.ops.selftest_cases import Verdict

CPU = torch.device("cpu")
pytestmark = pytest.mark.usefixtures("emulated_kernels")


@pytest.mark.parametrize("family", selftest_families.CASES)
def test_right_kernels_pass(family):
    assert [*selftest_families.CASES[family](CPU)]
    assert selftest_families.run_family(CPU, family) == Verdict(None, lasting=True)


@pytest.mark.parametrize("family", selftest_families.CASES)
def test_each_result_is_checked(family, monkeypatch):
    case = next(selftest_families.CASES[family](CPU))
    for wrong in range(len(case.ours(*map(torch.clone, case.inputs)))):

        def ours(*inputs):
            return [x.double() * (1.1 if index == wrong else 1) for index, x in enumerate(case.ours(*inputs))]

        monkeypatch.setitem(selftest_families.CASES, family, lambda _: [dataclasses.replace(case, ours=ours)])
        verdict = selftest_families.run_family(CPU, family)
        assert verdict.lasting and verdict.fault.startswith(f"the {family} kernels give wrong results on cpu")


@pytest.mark.parametrize("has_prefix", [False, True])
def test_uneven_segments_attend_in_groups_with_little_padding(emulated_kernels, has_prefix):  # noqa: F811
    lengths = [3] * 10 + [90] + [2] * 20 + [70, 1, 1]
    parents = [-1] * (len(lengths) - 2) + [10 if has_prefix else -1] * 2
    segments = varlen.Segments.of([*itertools.accumulate(lengths)], parents, torch.device("cpu"))
    padded = [(len(group.key_starts) - 1) * group.most_keys for group in segments.groups]
    assert len(padded) > 1 and max(padded) <= 3 * sum(segments.group_keys)

    states = [torch.randn(1, heads, sum(lengths), 8) for heads in (4, 2, 2)]
    both = (
        varlen.attend(kernel, states, segments, varlen.Options(0.3)) for kernel in (varlen._efficient, varlen._flash)
    )
    torch.testing.assert_close(*both)
