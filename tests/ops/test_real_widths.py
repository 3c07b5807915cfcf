"""The LoRA operators at the widths and ranks of real adapters, where the narrow and the shallow GEMM run."""

import math

import pytest
import torch

from support.cases import DTYPES, Case, ExpertCase, arguments, expert_arguments
from test_experts_op import experts
from test_experts_op import gradients as expert_gradients
from test_ops import assert_same_with_any_threads, check, delta, gradients, layer
from tsugi_kpool import ops

dtypes = pytest.mark.parametrize("dtype, adapter_dtype", DTYPES, ids=lambda d: str(d).removeprefix("torch."))

CASES = [
    Case((2, 35), 576, 1536, (8,)),
    Case((101,), 1536, 576, (16,), 0.1),
    Case((67,), 1400, 1100, (64,)),
    Case((50,), 770, 2310, (6, 2, 16)),
]
EXPERT_CASES = [
    ExpertCase((2, 0, 230, 31), 3, 704, 1100, (8,)),
    ExpertCase((2, 0, 230, 31), 3, 704, 1100, (16, 4), peft=False),
]


@pytest.mark.pairwise
@dtypes
@pytest.mark.parametrize("case", CASES, ids=str)
@pytest.mark.parametrize("compute", [layer, delta])
def test_values_and_gradients(compute, case, dtype, adapter_dtype):
    args = arguments(case, dtype, adapter_dtype)
    check(case, args, args.to(torch.float64), compute, gradients)


@dtypes
@pytest.mark.parametrize("case", EXPERT_CASES, ids=str)
def test_values_and_gradients_of_experts(case, dtype, adapter_dtype):
    args = expert_arguments(case, dtype, adapter_dtype)
    check(case, args, args.exact(), experts, expert_gradients)


@pytest.mark.parametrize("case", EXPERT_CASES, ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_experts_do_not_depend_on_the_thread_count(case, dtype):
    args = expert_arguments(case, dtype, dtype)
    assert_same_with_any_threads(lambda: [experts(ops, args)])


@pytest.mark.parametrize("case", CASES, ids=str)
def test_adapters_do_not_depend_on_the_thread_count(case):
    """With bfloat16 activations and float32 adapters, no CPU leaves these matmuls to torch."""
    args = arguments(case, torch.bfloat16, torch.float32)
    assert_same_with_any_threads(lambda: [y := delta(ops, args), *gradients(y, args)])


@dtypes
def test_nan_and_infinity_stay_in_their_rows(dtype, adapter_dtype):
    """A vector at the end of a row must not read the start of the next one."""
    args = arguments(Case((20,), 770, 300, (8,)), dtype, adapter_dtype)
    with torch.no_grad():
        args.x[7, 0] = math.nan
        args.x[19, -1] = math.inf
    is_finite = delta(ops, args).isfinite()
    assert not is_finite[[7, 19]].any()
    assert is_finite.all(dim=1).sum() == 18
