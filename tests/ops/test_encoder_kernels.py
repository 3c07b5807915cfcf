"""Masked attention, GELU and dropout on the CPU's kernels against torch, on seeded random shapes and values."""

import math
import random

import pytest
import torch
import torch.nn.functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from tsugi_kpool import ops, reference
from tsugi_kpool.backend.rewrites.layers import cpu_attention

native = torch.ops.tsugi
TOLERANCE = {torch.float32: 2e-5, torch.bfloat16: 2e-2, torch.float16: 2e-3}
dtypes = pytest.mark.parametrize("dtype", TOLERANCE, ids=str)
WIDTHS = [1, 7, 16, 31, 64, 80]


def assert_close(found, expected, dtype):
    assert (found.dtype, found.shape) == (dtype, expected.shape)
    largest = float(expected.detach().nan_to_num(0, 0, 0).abs().max()) if expected.numel() else 0
    limit = TOLERANCE[dtype] * max(largest, 1)
    torch.testing.assert_close(found.double(), expected.double(), rtol=0, atol=limit, equal_nan=True)


def with_gradients(function, states, dtype=None):
    leaves = [each.to(dtype or each.dtype).requires_grad_() for each in map(torch.Tensor.detach, states)]
    output = function(*leaves)
    grad = torch.randn(output.shape, generator=torch.Generator().manual_seed(1)).to(states[0].dtype)
    return [output, *torch.autograd.grad(output, leaves, grad.to(output.dtype))]


def random_states(rng, dtype):
    rows, kv_heads, group, width = rng.randint(1, 3), rng.randint(1, 3), rng.randint(1, 3), rng.choice(WIDTHS)
    queries, keys = (rng.choice([1, 5, 33, 97, 200]) for _ in range(2))
    shapes = [(queries, kv_heads * group), (keys, kv_heads), (keys, kv_heads)]
    return [torch.randn(rows, *shape, width).to(dtype).transpose(1, 2) for shape in shapes]


def random_mask(rng, query, key):
    """Return no mask, or one that is broadcast in some dimensions and hides all keys from some queries."""
    sizes = [rng.choice([1, size]) for size in query.shape[:3]]
    keeps = (torch.rand(*sizes, key.shape[2]) < 0.7) & (torch.rand(*sizes, 1) < 0.8)
    return rng.choice([None, keeps, torch.randn(keeps.shape).to(query.dtype).masked_fill(~keeps, -math.inf)])


def by_torch(mask):
    def attend(*states):
        wide = mask if mask is None or mask.dtype is torch.bool else mask.to(states[0].dtype)
        with sdpa_kernel(SDPBackend.MATH):
            return F.scaled_dot_product_attention(*states, wide, enable_gqa=True)

    return attend


def by_kernel(mask, **options):
    return lambda *states: cpu_attention.scaled_dot_product_attention(*states, mask, enable_gqa=True, **options)


@dtypes
@pytest.mark.parametrize("seed", range(20))
def test_masked_cross_attention_matches_torch(seed, dtype):
    rng = random.Random(torch.manual_seed(seed).initial_seed())
    states = random_states(rng, dtype)
    mask = random_mask(rng, *states[:2])
    expected = with_gradients(by_torch(mask), states, torch.float64)
    for found, wanted in zip(with_gradients(by_kernel(mask), states), expected):
        assert_close(found, wanted, dtype)


@pytest.mark.parametrize("diagonal", [0, 1])
def test_a_mask_that_is_causal_or_nearly_so(diagonal):
    torch.manual_seed(0)
    states, mask = [*torch.randn(3, 2, 2, 130, 7)], (torch.rand(2, 1, 130, 130) < 0.5).tril(diagonal)
    expected = with_gradients(by_torch(mask), states, torch.float64)
    for found, wanted in zip(with_gradients(by_kernel(mask), states), expected):
        assert_close(found, wanted, torch.float32)


@pytest.mark.parametrize("window", [1, 2, 33, 100, 500])
@pytest.mark.parametrize("heads", [1, 3])
def test_a_bidirectional_window_reaches_as_far_ahead_as_back(window, heads):
    torch.manual_seed(window)
    states, ends = [torch.randn(1, count, 260, 7) for count in (heads, 1, 1)], [1, 40, 260]
    problem = cpu_attention.Problem(ends, [-1] * 3, 7**-0.5, window, ends)
    tokens = torch.arange(260)
    segments = torch.bucketize(tokens, torch.tensor(ends), right=True)
    mask = (segments == segments[:, None]) & ((tokens - tokens[:, None]).abs() < window)

    expected = with_gradients(by_torch(mask), states, torch.float64)
    for found, wanted in zip(
        with_gradients(lambda *x: cpu_attention.attend(x, problem).transpose(1, 2), states), expected
    ):
        assert_close(found, wanted, torch.float32)
    composed = cpu_attention.composed([each[0].transpose(0, 1) for each in states], problem, None, None)
    assert_close(composed.transpose(0, 1)[None], expected[0], torch.float32)


@pytest.mark.parametrize("operand", range(3))
@pytest.mark.parametrize("token", [3, 30])
def test_a_nan_reaches_what_it_does_in_torch_even_behind_the_mask(operand, token):
    torch.manual_seed(0)
    states, mask = [torch.randn(2, 2, 40, 7) for _ in range(3)], (torch.arange(40) < 20).view(1, 1, 1, 40)
    states[operand][0, 1, token, 2] = math.nan
    assert_close(by_kernel(mask)(*states), by_torch(mask)(*states), torch.float32)


@pytest.mark.parametrize("case", ["no keys", "no rows", "row of finite minima", "trained mask", "float64"])
def test_what_the_kernel_does_not_cover_is_left_to_torch(case):
    rows, keys = int(case != "no rows"), 20 * (case != "no keys")
    states = [torch.randn(rows, 2, length, 8) for length in (20, keys, keys)]
    states = [each.double() for each in states] if case == "float64" else states
    mask = torch.zeros(1, 1, 20, keys, dtype=states[0].dtype)
    mask[:, :, 0] = torch.finfo(torch.float32).min * (case == "row of finite minima")
    assert by_kernel(mask.requires_grad_(case == "trained mask"))(*states) is None


@pytest.mark.parametrize("seed", range(12))
def test_attention_drops_probabilities_by_the_documented_mask(seed):
    rng = random.Random(torch.manual_seed(seed).initial_seed())
    states, is_causal = random_states(rng, torch.float32), seed % 2 == 1
    states[0] = torch.randn(*states[0].shape[:2], *states[1].shape[2:]) if is_causal else states[0]
    rows, heads, queries, width = states[0].shape
    keys = states[1].shape[2]

    torch.manual_seed(seed)
    factors = reference.dropout_factors(ops.draw_rng(), rows * queries * heads, keys, 0.3, torch.float64)
    hidden = torch.ones(queries, keys, dtype=torch.bool).triu(1) & is_causal

    def dropped(query, key, value):
        key, value = (each.repeat_interleave(heads // each.shape[1], 1) for each in (key, value))
        probabilities = (query @ key.mT / width**0.5).masked_fill(hidden, -math.inf).softmax(-1)
        return (probabilities * factors.view(rows, queries, heads, keys).transpose(1, 2)) @ value

    def ours(*states):
        torch.manual_seed(seed)
        return by_kernel(None, dropout_p=0.3, is_causal=is_causal)(*states)

    for found, wanted in zip(with_gradients(ours, states), with_gradients(dropped, states, torch.float64)):
        assert_close(found, wanted, torch.float32)

    def second_order(function, dtype):
        query, key, value = (each.to(dtype).detach().requires_grad_() for each in states)
        (first,) = torch.autograd.grad(function(query, key, value).square().sum(), value, create_graph=True)
        return torch.autograd.grad(first.square().sum(), query)[0]

    torch.testing.assert_close(
        second_order(ours, torch.float32).double(), second_order(dropped, torch.float64), rtol=1e-3, atol=0.05
    )


@dtypes
@pytest.mark.parametrize(("kind", "function"), enumerate([F.silu, lambda x: F.gelu(x, approximate="tanh"), F.gelu]))
@pytest.mark.parametrize("width", [0, *WIDTHS])
def test_activations_match_float64(kind, function, width, dtype):
    x = (3 * torch.randn(2, width, 5, generator=torch.Generator().manual_seed(width))).to(dtype).mT
    x[0, 0, :1] = math.nan
    output, gradient = with_gradients(function, [x], torch.float64)
    grad = torch.randn(x.shape, generator=torch.Generator().manual_seed(1)).to(dtype)
    assert_close(native._activation(x, kind), output, dtype)
    assert_close(native._activation_backward(grad, x, kind), gradient, dtype)


@dtypes
@pytest.mark.parametrize("width", [0, *WIDTHS, 300])
def test_dropout_multiplies_by_the_documented_mask_and_keeps_nan(width, dtype):
    x, rng = torch.randn(3, 11, width).to(dtype), ops.draw_rng()
    x[0] = math.nan
    factors = reference.dropout_factors(rng, 33, width, 0.4, torch.float32).view(x.shape)
    torch.testing.assert_close(native._dropout(x, 0.4, rng), (x * factors).to(dtype), rtol=0, atol=0, equal_nan=True)


def test_attention_with_dropout_does_not_depend_on_the_thread_count():
    states, before, results = [torch.randn(2, 3, 150, 16) for _ in range(3)], torch.get_num_threads(), []
    for threads in (1, 2, 5):
        torch.set_num_threads(threads)
        torch.manual_seed(0)
        results.append(with_gradients(by_kernel(torch.randn(1, 3, 150, 150), dropout_p=0.1), states))
    torch.set_num_threads(before)
    torch.testing.assert_close(results[1:], [results[0]] * 2, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"key_ends": [3]}, r"key_ends is \[3\]; it must have one entry per segment, and cover all 6"),
        ({"key_ends": [0, 6]}, r"key_ends\[0\] is 0"),
        ({"key_ends": [7, 6]}, r"key_ends\[0\] is 7"),
        ({"parents": [-1, 0]}, "segment 1 has a parent"),
        ({"window": 2}, "window is 2; with key_ends"),
        ({"bias": torch.zeros(2, 2, 2, 2)}, r"bias is \[2, 2, 2, 2\]; it must be \[2, 2, 2, 3\]"),
        ({"dropout_p": 0.5}, "dropout_p is 0.5 but rng is None"),
    ],
)
def test_a_bad_argument_of_attention_is_named(changes, message):
    states = torch.zeros(4, 2, 8), torch.zeros(6, 2, 8), torch.zeros(6, 2, 8)
    arguments = dict(ends=[2, 4], parents=[-1, -1], scale=1.0, window=0, key_ends=[3, 6])
    with pytest.raises(RuntimeError, match=message):
        native._attention(*states, **arguments | changes)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda x: native._activation(x.double(), 2), "_activation: x is float64"),
        (lambda x: native._activation(x, 3), "_activation: kind is 3"),
        (lambda x: native._dropout(x[0, 0], 0.5, ops.draw_rng()), r"_dropout: x is \[\]"),
        (lambda x: native._dropout(x, 1.0, ops.draw_rng()), "_dropout: dropout_p is 1"),
        (lambda x: native._dropout(x, 0.5, x), "_dropout: rng is float32"),
    ],
)
def test_a_bad_argument_of_an_elementwise_operator_is_named(call, message):
    with pytest.raises(RuntimeError, match=message):
        call(torch.ones(2, 3))


@pytest.mark.parametrize("kind", range(3))
def test_activations_give_no_subnormal_numbers(kind):
    """They would slow down the matmuls that read them, on Intel's CPUs."""
    x = torch.linspace(-110, 0, 20_000)[None]
    value = torch.ops.tsugi._activation(x, kind)
    gradient = torch.ops.tsugi._activation_backward(torch.full_like(x, 1e-12), x, kind)
    for result in value, gradient:
        assert result[result != 0].abs().min() >= torch.finfo(torch.float32).tiny
