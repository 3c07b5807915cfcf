"""Skipping the zero rows of dY changes no result. Tests in src/ops/lora/zero_rows.rs check that they are skipped."""

import math

import pytest
import torch

from tsugi_kpool import ops
from tsugi_kpool.ops import reference

M, K, N = 80, 72, 96


def operands(dtype, zero):
    torch.manual_seed(0)
    x, weight, grad = torch.randn(M, K), torch.randn(N, K), torch.randn(M, N)
    grad[zero] *= 0  # zeros of both signs
    return {
        "x": x.to(dtype),
        "weight": weight.to(dtype),
        "grad": grad.to(dtype),
        "a": torch.randn(4, K),
        "b": torch.randn(N, 4),
    }


def gradients(function, dtype, x, weight, grad, a, b, **options):
    leaves = [t.to(dtype or t.dtype, copy=True).requires_grad_() for t in (x, a, b)]
    y = function(leaves[0], weight.to(dtype or weight.dtype), None, leaves[1:2], leaves[2:], [0.5], **options)
    return torch.autograd.grad(y, leaves, grad.to(y.dtype))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("zero", [slice(30, None), slice(1, None), slice(None), slice(None, None, 3), slice(0, 2)])
@pytest.mark.parametrize("variant", ["plain", "dropout", "row weights"])
def test_gradients_equal_the_reference(variant, zero, dtype):
    tensors = operands(dtype, zero)
    options = {
        "plain": {},
        "dropout": {"dropout_p": 0.25, "rng": torch.tensor([1, 2])},
        "row weights": {"row_weights": torch.rand(M, 1).round()},
    }[variant]
    got = gradients(ops.lora_linear, None, **tensors, **options)
    want = gradients(reference.lora_linear, torch.float64, **tensors, **options)
    assert not got[0][zero].any()
    for a, b in zip(got, want):
        assert (a - b).norm() <= (1e-6 if a.dtype is torch.float32 else 5e-3) * b.norm()


@pytest.mark.parametrize("where", ["x", "weight", "a", "b", "grad"])
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_zero_times_nonfinite_is_still_nan(where, value):
    tensors = operands(torch.float32, slice(30, None))
    tensors[where][-1, -1] = value
    got, want = gradients(ops.lora_linear, None, **tensors), gradients(reference.lora_linear, torch.float64, **tensors)
    assert not all(each.isfinite().all() for each in want)
    for a, b in zip(got, want):
        assert torch.equal(a.isfinite(), b.isfinite())


@pytest.mark.parametrize("poisoned", [False, True])
def test_accumulation_keeps_the_skipped_rows(poisoned):
    x, weight, grad, a, b = operands(torch.float32, slice(30, None)).values()
    weight[0, 0] = math.inf if poisoned else 1.0
    before = torch.randn(M, K)
    dx = before.clone()
    torch.ops.tsugi._lora_backward_onto_(dx, grad, x, x @ a.T, weight, [a], [b], [0.5], 0.0, None, True, True)
    torch.testing.assert_close(dx, before + grad @ weight + 0.5 * grad @ b @ a, rtol=1e-4, atol=1e-4, equal_nan=True)
