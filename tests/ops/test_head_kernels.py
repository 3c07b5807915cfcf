"""The sampled output layer against float64, on peaked, flat and nearly learned rows and on hostile weights."""

import math

import pytest
import torch
import torch.nn.functional as F

from support.gguf_models import random_blocks
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.backend.frozen.quantized import INT8_KERNELS

backward, head_loss = torch.ops.tsugi._head_backward, torch.ops.tsugi._head_loss
needs_int8 = pytest.mark.skipif(not INT8_KERNELS, reason="this CPU has no int8 GEMM")
DTYPES = [torch.float32, torch.bfloat16, torch.float16]
ROWS, CLASSES, FEATURES = 21, 40_003, 70


def layer(spread=3.0, dtype=torch.float32):
    """As in pretrained models, all hidden states share a large feature."""
    hidden, weight = spread * torch.randn(ROWS, FEATURES), torch.randn(CLASSES, FEATURES) / FEATURES**0.5
    hidden[:, 3] += 30 * spread
    weight[:, 3] = 0.25
    return (
        hidden.to(dtype),
        weight.to(dtype),
        (spread / 3 * torch.randn(CLASSES)).to(dtype),
        torch.randint(CLASSES, (ROWS,)),
    )


def exact(hidden, weight, bias, targets):
    """Return the gradient of the logits, and the statistics."""
    log_probs = F.linear(hidden.double(), weight.double(), bias.double()).log_softmax(1)
    loss, entropy = F.nll_loss(log_probs, targets, reduction="none"), torch.special.entr(log_probs.exp()).sum(1)
    return log_probs.exp() - F.one_hot(targets, CLASSES), torch.stack(
        [loss, entropy, log_probs.argmax(1) == targets], 1
    )


def worst_row(got, want):
    return ((got - want).norm(dim=1) / want.norm(dim=1)).max()


def screened_rows(arguments):
    """Check the rows that the operator has not left to its caller, and return their number."""
    (gradient, statistics), (grad, want) = head_loss(*arguments, -2.0), exact(*arguments)
    kept = ~statistics[:, 0].isnan()
    if kept.any():
        assert worst_row(gradient[kept], -2 * grad[kept] @ arguments[1].double()) < 0.02
        torch.testing.assert_close(statistics[kept, 0].double(), want[kept, 0], rtol=5e-3, atol=0)
        torch.testing.assert_close(statistics[kept].double(), want[kept], rtol=0, atol=0.05)
    return int(kept.sum())


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize(("spread", "limit"), [(0.0, 0.015), (1.0, 0.015), (4.0, 0.005)])
def test_backward_is_close_in_every_row(dtype, spread, limit):
    _, weight, _, _ = arguments = layer(spread, dtype)
    grad = (exact(*arguments)[0] * 1000 * torch.randn(ROWS, 1).sign()).to(dtype)
    assert worst_row(backward(grad, weight), grad.double() @ weight.double()) < limit


@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e25])
def test_backward_loses_no_mass_at_any_scale(scale):
    grad = (scale * exact(*layer())[0]).float()
    assert backward(grad, torch.ones(CLASSES, 1)).abs().max() < 2e-5 * scale


def test_errors_of_equal_rows_cancel():
    _, weight, _, _ = arguments = layer(0.0)
    grad = exact(*arguments)[0][:1].float()
    assert worst_row(backward(grad.expand(100, -1), weight).mean(0, keepdim=True), grad @ weight) < 0.002


def test_backward_leaves_dense_and_non_finite_rows():
    _, weight, _, _ = arguments = layer()
    grad = exact(*arguments)[0].float()
    before = backward(grad, weight)
    grad[0], grad[1], grad[2, -1], grad[3, 9] = 0, torch.randn(CLASSES), math.nan, -math.inf
    after = backward(grad, weight)
    assert not after[0].any() and after[1:4].isnan().all() and torch.equal(after[4:], before[4:])


@needs_int8
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("spread", [0.0, 1.0, 4.0])
def test_loss_is_close_in_every_row(dtype, spread):
    assert screened_rows(layer(spread, dtype)) == ROWS


@needs_int8
def test_nearly_learned_rows_stay_accurate():
    hidden, weight, bias, targets = arguments = layer(1.0)
    bias[7], targets[:] = 27, 7
    grad, statistics = exact(*arguments)
    assert statistics[:, 0].max() < 1e-4 and screened_rows(arguments) == ROWS
    assert worst_row(backward(grad.float(), weight), grad @ weight.double()) < 0.015


@needs_int8
def test_masked_classes_are_skipped():
    _, _, bias, targets = arguments = layer()
    bias[::2] = -math.inf
    targets[:] = 1
    targets[0] = 2
    assert screened_rows(arguments) == ROWS - 1


@needs_int8
@pytest.mark.parametrize("size", [3, 30, 300, 3e6])
@pytest.mark.parametrize("classes", [slice(None), slice(5, 6)])
def test_a_coarse_screen_hides_nothing(size, classes):
    """Two large weights cancel, which the screen cannot see."""
    hidden, weight, bias, _ = arguments = layer()
    hidden[:, 1] = hidden[:, 0]
    weight[classes, :2] = size * torch.tensor([1, -1])
    bias[5] = 14
    kept = screened_rows(arguments)
    assert kept < ROWS if size >= 300 else kept > 0 or size > 3


@pytest.mark.parametrize("value", [math.nan, math.inf])
@pytest.mark.parametrize("index", range(3))
def test_loss_leaves_non_finite_rows(index, value):
    arguments = layer()
    arguments[index].view(-1)[-1] = value
    assert head_loss(*arguments, 1.0)[1][-1, 0].isnan()


def test_results_depend_neither_on_threads_nor_on_strides():
    hidden, weight, bias, targets = arguments = layer()
    grad, before = exact(*arguments)[0].float(), torch.get_num_threads()
    want = backward(grad, weight), head_loss(*arguments, 1.0)
    try:
        torch.set_num_threads(before + 2)
        grad, hidden, weight = (each.mT.contiguous().mT for each in (grad, hidden, weight))
        got = backward(grad, weight), head_loss(hidden, weight, bias, targets, 1.0)
    finally:
        torch.set_num_threads(before)
    torch.testing.assert_close(got, want, rtol=0, atol=0, equal_nan=True)


def test_no_rows():
    assert backward(torch.ones(0, 5), torch.ones(5, 3)).shape == (0, 3)
    assert head_loss(torch.ones(0, 3), torch.ones(5, 3), None, torch.arange(0), 1.0)[0].shape == (0, 3)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("hidden", each) for each in (torch.ones(2, 4), torch.ones(3), torch.ones(()), torch.ones(2, 3).half())),
        *(("weight", each) for each in (torch.ones(5), torch.ones(0, 3), torch.ones(5, 0), torch.ones(5, 3).double())),
        *(("bias", each) for each in (torch.ones(4), torch.ones(5).half())),
        *(("targets", torch.tensor(each)) for each in ([0], [0, 5], [-100, 0], [0.0, 1.0])),
        *(("grad", each) for each in (torch.ones(2, 4), torch.ones(1, 2, 5), torch.ones(2, 5).int())),
    ],
)
def test_bad_argument_is_named(name, value):
    good = dict(hidden=torch.ones(2, 3), weight=torch.ones(5, 3), bias=None, targets=torch.arange(2), scale=1.0)
    with pytest.raises(RuntimeError, match=f"^_head_[a-z]+: {name}"):
        backward(value, good["weight"]) if name == "grad" else head_loss(**good | {name: value})


@needs_int8
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("format", ["Q4_K", "Q6_K", "Q8_0"])
def test_a_quantized_weight_gives_the_results_of_its_values(format, dtype):
    """It has five panels, of which the last is shorter."""
    weight = GgufWeight(random_blocks(format, CLASSES, 256, scale=2e-4), format, 256, dtype)
    values, codes = weight.dequantize(), ([weight.blocks], weight.sizes)
    hidden = (2 / values.float().norm(dim=1).mean() * torch.randn(ROWS, 256)).to(dtype)
    bias, targets = torch.randn(CLASSES).to(dtype), torch.randint(CLASSES, (ROWS,))
    targets[:2] = torch.tensor([0, CLASSES - 1])
    grad, want = exact(hidden, values, bias, targets)

    gradient, statistics = head_loss(hidden, None, bias, targets, 1.0, *codes)
    assert worst_row(gradient, grad @ values.double()) < 0.02
    torch.testing.assert_close(statistics[:, 0].double(), want[:, 0], rtol=0, atol=0.01)

    grad = (1000 * grad).to(dtype)
    assert worst_row(backward(grad, None, *codes), backward(grad, values).double()) < 2 * torch.finfo(dtype).eps + 1e-5


@pytest.mark.parametrize(
    ("has_weight", "parts", "sizes", "message"),
    [
        (True, 1, (64, 32, 34), "exactly one of weight and quantized"),
        (False, 0, (), "exactly one of weight and quantized"),
        (False, 1, (64, 32), r"sizes is \[64, 32\]"),
        (False, 1, (65, 32, 34), r"weight\[0\] is \[64, 34\]"),
    ],
)
def test_a_wrong_quantized_weight_is_named(has_weight, parts, sizes, message):
    weight = torch.ones(64, 32) if has_weight else None
    with pytest.raises(RuntimeError, match=message):
        backward(torch.ones(2, 64), weight, [random_blocks("Q8_0", 64, 32)] * parts, sizes)
