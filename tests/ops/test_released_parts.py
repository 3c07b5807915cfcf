"""The released operators for parts of a LoRA layer give the output and the gradients of the whole."""

import pytest
import torch

import tsugi_kpool  # noqa: F401  (registers the operators)


@pytest.mark.parametrize("adds", [False, True])
def test_parts_equal_autograd(adds):
    shapes = (2, 5, 8), (3, 8), (2, 8), (6, 3), (6, 2)
    x, *factors = leaves = [torch.randn(shape, requires_grad=True) for shape in shapes]
    A, B, scaling = factors[:2], factors[2:], [0.5, 2.0]
    bias, grad = torch.randn(6), torch.randn(2, 5, 6)
    want = adds * bias + sum(s * x @ a.T @ b.T for a, b, s in zip(A, B, scaling))

    with torch.no_grad():
        y, dx, h = torch.ones_like(want), torch.ones_like(x), x @ torch.cat(A).T
        torch.ops.tsugi._lora_expand_over_(y, bias if adds else None, h, B, scaling)
        dh, dB = torch.ops.tsugi._lora_expand_backward(grad, h, B, scaling, True)
        dA = torch.ops.tsugi._lora_shrink_backward_(dx, adds, dh, x, A)

    got = [y, dx - int(adds), *dA, *dB]
    torch.testing.assert_close(got, [want, *torch.autograd.grad(want, leaves, grad)], rtol=1e-4, atol=1e-4)
