"""The int8 GEMM behind the internal operators: when it applies, its error against float64, and unusual values."""

import math
import random

import pytest
import torch

from test_int16 import assert_same_bits_for_every_thread_count, exact, operands, restrided, row_error
from tsugi_kpool import ops
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
pytestmark = pytest.mark.skipif(len(INT8_KERNELS) < len(DTYPES), reason="the int8 GEMM is not the default here")
#: Bounds on the largest relative error of a row. No other kernel reaches the lower one.
COARSE, TOLERANCE = 6e-3, 2.5e-2


@pytest.fixture(autouse=True)
def medium(precision):
    precision("medium")


def ours(x, weight, bias, grad, a, b, int8="all"):
    x, a, b = (t.detach().requires_grad_() for t in (x, a, b))
    y = torch.ops.tsugi._lora_linear(x, weight, bias, [a], [b], [2.0], int8=int8)
    return y.detach(), *torch.autograd.grad(y, (x, a, b), grad)


def in_int8(tensors, **settings):
    """Returns whether the output and the input gradient were computed in int8."""
    return [row_error(got, want) > COARSE for got, want in zip(ours(**tensors, **settings)[:2], exact(**tensors))]


@pytest.mark.parametrize("seed", range(18))
def test_random_shapes_and_strides(seed):
    draw = random.Random(seed)
    sizes = draw.randint(64, 100), draw.choice([128, 129, 191, 333, 4200]), draw.choice([128, 135, 200, 4170])
    tensors = operands(*sizes, DTYPES[seed % 3], seed)
    for name in ("x", "weight", "grad"):
        tensors[name] = restrided(tensors[name], draw.choice(["plain", "transposed", "strided"]))
    for got, want in zip(ours(**tensors)[:2], exact(**tensors)):
        assert COARSE < row_error(got, want) < TOLERANCE


@pytest.mark.parametrize("dtype", DTYPES)
def test_only_the_requested_passes_change(dtype):
    tensors = operands(70, dtype=dtype)
    assert in_int8(tensors, int8="off") == [False, False] and in_int8(tensors, int8="backward") == [False, True]
    y = ops.lora_linear(tensors["x"], tensors["weight"], tensors["bias"], [tensors["a"]], [tensors["b"]], [2.0])
    assert torch.equal(y, ours(**tensors, int8="backward")[0])


@pytest.mark.parametrize("setting", ["highest", "high"])
def test_float32_needs_medium_precision(setting, precision):
    precision(setting)
    assert in_int8(operands(70)) == [False, False]


@pytest.mark.parametrize("sizes", [(63, 200, 136), (70, 127, 136), (70, 200, 127)])
def test_small_matmuls_stay_precise(sizes):
    assert in_int8(operands(*sizes)) == [False, False]


def test_no_rows():
    assert [tuple(t.shape) for t in ours(**operands(0))[:2]] == [(0, 136), (0, 200)]


@pytest.mark.parametrize("dtype", DTYPES)
def test_same_bits_for_every_thread_count(dtype):
    assert_same_bits_for_every_thread_count(ours, operands(100, 4200, 330, dtype))


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("where", ["x", "weight", "grad", "bias", "a", "b"])
def test_nan_and_infinity_propagate_as_in_torch(where, value, dtype):
    tensors = operands(70, dtype=dtype)
    tensors[where].view(-1)[-3] = value
    for got, want in zip(ours(**tensors), exact(**tensors)):
        torch.testing.assert_close(got.double(), want, rtol=0.01, atol=1.2, equal_nan=True)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("where", ["x", "weight", "grad"])
@pytest.mark.parametrize("kind", ["zero blocks", "zero rows", "outlier", "largest", "tiny", "huge", "constant"])
def test_unusual_values(kind, where, dtype):
    tensors = operands(140, dtype=dtype)
    tensors["bias"].zero_(), tensors["b"].zero_()
    changed = tensors[where]
    if kind in ("zero blocks", "zero rows"):
        changed[::2, : 128 if kind == "zero blocks" else None] = 0
    elif kind in ("outlier", "largest"):
        changed[3, 7] = 1e8 if kind == "outlier" else 1e37
    elif kind == "constant":
        changed.fill_(-7.0)
    else:
        changed.mul_({"tiny": 1e-28, "huge": 1e25}[kind])
    for got, want in zip(ours(**tensors)[:2], exact(**tensors)):
        assert (got - want).norm() < TOLERANCE * want.norm() and not got[want == 0].any()


@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize("ranks", [[1], [16], [4, 8]])
def test_medium_precision_keeps_narrow_float32_layers_right(is_transposed, ranks, precision):
    """On Intel's AVX-512 without AMX, they then bypass torch's choice of a library."""
    weight = torch.randn(40, 50).mT if is_transposed else torch.randn(50, 40)
    A, B = [torch.randn(r, 40) for r in ranks], [torch.randn(50, r) for r in ranks]
    x, bias, grad = torch.randn(70, 44)[:, :40], torch.randn(50), torch.randn(70, 50)
    inputs = [each.requires_grad_() for each in (x, *A, *B)]

    results = []
    for setting in ("highest", "medium"):
        precision(setting)
        y = torch.ops.tsugi.lora_linear(x, weight, bias, A, B, [0.5] * len(ranks))
        results.append([y, *torch.autograd.grad(y, inputs, grad)])
    assert all((got - want).norm() < 0.02 * want.norm() for want, got in zip(*results))


@pytest.mark.parametrize(
    ("scales", "rows", "message"),
    [
        (torch.ones(4), None, "only one of column_scales and exact_rows"),
        (torch.ones(3), [0], "column_scales has 3 scales, but x has 4 columns"),
        (torch.zeros(4), [0], "column_scales has the scale 0"),
        (torch.ones(4).double(), [0], "column_scales is float64"),
        (torch.ones(4), [1, 1], r"exact_rows is \[1, 1\]"),
        (torch.ones(4), [2], "ascending indexes of the 2 rows of x"),
    ],
)
def test_a_bad_balance_is_refused(scales, rows, message):
    x, weight = torch.ones(2, 4), torch.ones(4, 4)
    balance = {"column_scales": scales, "exact_rows": rows and torch.tensor(rows)}
    with pytest.raises(RuntimeError, match=message):
        torch.ops.tsugi._lora_apply(None, x, weight, None, [weight], [weight], [1.0], 0.0, None, **balance)
