"""The int16 GEMM behind lora_linear: when it applies, its error against float64, and unusual values."""

import math
import random

import pytest
import torch

from tsugi_kpool import ops
from tsugi_kpool.backend.frozen.quantized import KERNELS

needs_int16 = pytest.mark.skipif("int16" not in KERNELS[torch.float32], reason="the int16 GEMM is not the default here")
#: Relative error of a row: quantization, and for 16-bit dtypes the rounding of the result.
TOLERANCE = {torch.float32: 3e-4, torch.float16: 8e-4, torch.bfloat16: 5e-3}


def operands(m=40, k=200, n=136, dtype=torch.float32, seed=0):
    generator = torch.Generator().manual_seed(seed)
    shapes = {"x": (m, k), "weight": (n, k), "bias": (n,), "grad": (m, n), "a": (5, k), "b": (n, 5)}
    tensors = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    return {name: t / 10 if name in "ab" else t.to(dtype) for name, t in tensors.items()}


def ours(x, weight, bias, grad, a, b):
    x, a, b = (t.detach().requires_grad_() for t in (x, a, b))
    y = ops.lora_linear(x, weight, bias, [a], [b], [2.0])
    return y.detach(), *torch.autograd.grad(y, (x, a, b), grad)


def exact(**tensors):
    x, weight, bias, grad, a, b = (t.detach().double().requires_grad_() for t in tensors.values())
    y = x @ weight.T + bias + 2.0 * (x @ a.T) @ b.T
    return y.detach(), *torch.autograd.grad(y, (x, a, b), grad)


def assert_same_bits_for_every_thread_count(function, tensors):
    before, results = torch.get_num_threads(), []
    try:
        for threads in (1, 2, 5):
            torch.set_num_threads(threads)
            results.append(function(**tensors)[:2])
    finally:
        torch.set_num_threads(before)
    assert all(torch.equal(a, b) for other in results[1:] for a, b in zip(results[0], other))


def row_error(got, want):
    return float(((got.double() - want).norm(dim=-1) / want.norm(dim=-1).clamp_min(1e-300)).max())


def restrided(tensor, layout):
    if layout == "transposed":
        return tensor.T.contiguous().T
    return torch.stack([tensor, tensor], -1)[..., 0] if layout == "strided" else tensor


@pytest.mark.parametrize("seed", range(24))
def test_random_shapes_and_strides(seed, precision):
    precision("high")
    draw = random.Random(seed)
    dtype = [*TOLERANCE][seed % 3]
    sizes = draw.randint(17, 90), draw.choice([64, 65, 127, 333, 2100]), draw.choice([64, 71, 200, 2070])
    tensors = operands(*sizes, dtype, seed)
    for name in ("x", "weight", "grad"):
        tensors[name] = restrided(tensors[name], draw.choice(["plain", "transposed", "strided"]))
    for got, want in zip(ours(**tensors)[:2], exact(**tensors)):
        assert row_error(got, want) < TOLERANCE[dtype]
    for got, want in zip(ours(**tensors)[2:], exact(**tensors)[2:]):
        assert (got - want).norm() < 1e-5 * want.norm()


@needs_int16
@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize(
    ("setting", "rows", "reduced"),
    [("highest", 40, False), ("high", 40, True), ("medium", 40, True), ("high", 16, False)],
)
def test_float32_follows_the_matmul_precision(setting, rows, reduced, mode, precision):
    t = operands(rows)
    precision(setting)
    with mode():
        y = torch.ops.tsugi.lora_linear(t["x"], t["weight"], t["bias"], [t["a"]], [t["b"]], [2.0])
    assert (row_error(y, exact(**t)[0]) > 1e-5) == reduced


def test_float64_is_never_reduced(precision):
    precision("medium")
    tensors = {name: t.double() for name, t in operands().items()}
    assert row_error(ours(**tensors)[0], exact(**tensors)[0]) < 1e-14


@needs_int16
@pytest.mark.parametrize("dtype", TOLERANCE)
def test_same_bits_for_every_thread_count(dtype, precision):
    precision("high")
    tensors = operands(100, 2200, 330, dtype)
    if dtype == torch.float32:  # The BLAS may compute `x Aᵀ`, and MKL splits that sum among its threads.
        tensors["a"] = torch.eye(5, 2200)
    assert_same_bits_for_every_thread_count(ours, tensors)


@pytest.mark.parametrize("dtype", TOLERANCE)
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("where", ["x", "weight", "grad", "bias", "a", "b"])
def test_nan_and_infinity_propagate_as_in_torch(where, value, dtype, precision):
    precision("high")
    tensors = operands(dtype=dtype)
    tensors[where].view(-1)[-3] = value
    for got, want in zip(ours(**tensors), exact(**tensors)):
        torch.testing.assert_close(got.double(), want, rtol=0.01, atol=0.1, equal_nan=True)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("where", ["x", "weight", "grad"])
@pytest.mark.parametrize("kind", ["zero blocks", "outlier", "largest", "tiny", "subnormal", "huge", "constant"])
def test_unusual_values(kind, where, dtype, precision):
    precision("high")
    tensors = operands(dtype=dtype)
    tensors["bias"].zero_(), tensors["b"].zero_()
    changed = tensors[where]
    if kind == "zero blocks":
        changed[::2, :128] = 0
    elif kind in ("outlier", "largest"):
        changed[3, 7] = 1e8 if kind == "outlier" else 1e37
    elif kind == "constant":
        changed.fill_(-7.0)
    else:
        changed.mul_({"tiny": 1e-28, "subnormal": 2e-39, "huge": 1e25}[kind])
    if kind == "subnormal" and not (changed @ torch.ones_like(changed).T).any():
        pytest.skip("such operands go to torch's matmul, which flushes them to zero with bfloat16 instructions")
    for got, want in zip(ours(**tensors)[:2], exact(**tensors)):
        assert (got - want).norm() < TOLERANCE[dtype] * want.norm()


def test_weight_is_read_on_every_call():
    tensors = operands(dtype=torch.bfloat16)
    ours(**tensors)
    tensors["weight"].data.mul_(-3)
    assert row_error(ours(**tensors)[0], exact(**tensors)[0]) < TOLERANCE[torch.bfloat16]


@pytest.mark.parametrize("rows", [12, 13, 17, 28, 29, 32, 33, 40, 41, 56, 64, 65])
def test_default_float32_is_exact_on_every_path(rows):
    tensors = operands(rows)
    for got, want in zip(ours(**tensors), exact(**tensors)):
        assert (got - want).norm() < 1e-6 * want.norm()
