"""Attention with 16-bit matmuls against the float32 kernel, in this CPU's format for each dtype."""

import math

import pytest
import torch

from tsugi_kpool import ops
from tsugi_kpool.backend.frozen.quantized import BUILD_INFO
from tsugi_kpool.backend.rewrites.layers.cpu_attention import KERNELS

native = torch.ops.tsugi
pytestmark = pytest.mark.skipif(KERNELS[torch.bfloat16] == "float32", reason="this CPU attends in float32")
dtypes = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
#: The relative error of a result. Its own rounding to the dtype makes about half of that.
TOLERANCE = {torch.bfloat16: 6e-3, torch.float16: 1.5e-3, torch.float32: 1.5e-3}
#: A prefix of odd length with two continuations, a short sequence and a long one.
FOREST = dict(ends=[67, 200, 291, 296, 560], parents=[-1, 0, 0, -1, -1], window=0)
ROWS = dict(ends=[280, 560], parents=[-1, -1], window=0)


def inputs(dtype, tokens=560, keys=None, heads=6, kv_heads=2, width=40):
    """Return the output's gradient, q, k and v."""
    generator = torch.Generator().manual_seed(0)
    shapes = [(tokens, heads, width)] * 2 + [(keys or tokens, kv_heads, width)] * 2
    return [torch.randn(shape, generator=generator).to(dtype) for shape in shapes]


def attend(grad, q, k, v, allow_16_bit=True, scale=0.3, **options):
    options |= {"scale": scale, "allow_16_bit": allow_16_bit}
    out, logsumexp = native._attention(q, k, v, **options)
    return out, *native._attention_backward(grad, q, k, v, out, logsumexp, **options)


def error(got, want):
    return float((got.double() - want.double()).norm() / want.double().norm())


def assert_close_but_rounded(tensors, **options):
    for got, want in zip(attend(*tensors, **options), attend(*tensors, False, **options)):
        assert 0 < error(got, want) < TOLERANCE[want.dtype]


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


@dtypes
@pytest.mark.parametrize(("heads", "kv_heads", "width"), [(2, 2, 64), (6, 2, 41), (8, 1, 128), (1, 1, 512)])
@pytest.mark.parametrize("window", [0, 45])
def test_shared_prefixes_and_windows(dtype, heads, kv_heads, width, window):
    tensors = inputs(dtype, heads=heads, kv_heads=kv_heads, width=width)
    assert_close_but_rounded(tensors, **FOREST | {"window": window}, scale=-(width**-0.5))


@dtypes
@pytest.mark.parametrize("key_ends", [(), (131, 400)], ids=["causal", "cross"])
def test_a_bias_and_dropout(dtype, key_ends):
    keys = key_ends[-1] if key_ends else 560
    bias = torch.randn(2, 6, 280, 269 if key_ends else 280)
    bias[:, :, :, 7] = bias[0, 1, 20] = -math.inf
    options = {"key_ends": key_ends, "bias": bias, "dropout_p": 0.2, "rng": ops.draw_rng()}
    assert_close_but_rounded(inputs(dtype, keys=keys), **ROWS, **options)


@pytest.mark.parametrize("setting", ["highest", "high"])
def test_float32_follows_the_precision_setting(setting, precision):
    precision(setting)
    tensors = inputs(torch.float32)
    if setting == "highest" or KERNELS[torch.float32] == "float32":
        assert_equal(attend(*tensors, **FOREST), attend(*tensors, False, **FOREST))
    else:
        assert_close_but_rounded(tensors, **FOREST)


def test_short_sequences_stay_in_float32():
    length = BUILD_INFO["attention_min_length"] - 1
    tensors, options = inputs(torch.bfloat16, 2 * length), ROWS | {"ends": [length, 2 * length]}
    assert_equal(attend(*tensors, **options), attend(*tensors, False, **options))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(("of_grad", "of_q", "of_v"), [(1e-22, 1, 1), (1e22, 1, 1), (1, 1e20, 1), (1e20, 1, 1e-20)])
def test_any_magnitude(dtype, of_grad, of_q, of_v, precision):
    precision("high")
    if KERNELS[dtype] == "float32":
        pytest.skip("this CPU attends in float32")
    grad, q, k, v = inputs(dtype)
    assert_close_but_rounded([of_grad * grad, of_q * q, k / of_q, of_v * v], **FOREST)


@dtypes
@pytest.mark.parametrize("is_flat", [False, True])
def test_the_largest_sums_do_not_overflow(dtype, is_flat):
    """All tokens of a sequence point the same way, with all of their norm in one value or spread over all."""
    direction = torch.ones(64) if is_flat else torch.eye(64)[0]
    signs = torch.tensor([1, -1]).repeat_interleave(280)  # a head with a common offset would run in float32
    tensors = [(signs[:, None, None] * direction).to(dtype)] * 4
    out, _, _, dv = attend(*tensors, **ROWS)
    wanted, _, _, wanted_dv = attend(*tensors, False, **ROWS)
    assert error(out, wanted) < TOLERANCE[dtype] and error(dv, wanted_dv) < TOLERANCE[dtype]


@dtypes
def test_keys_with_a_common_offset_cost_little_accuracy(dtype):
    """The errors include that of rounding the inputs to the dtype, which a model does with either kernel."""
    exact = inputs(torch.float32, width=64)
    exact[2][..., :4] += 100
    wanted = attend(*exact, False, **FOREST)
    grad, q, k, v = (each.to(dtype) for each in exact)
    coarse, fine = attend(grad, q, k, v, **FOREST), attend(grad, q, k, v, False, **FOREST)
    for got, rounded, want in zip(coarse, fine, wanted):
        assert error(got, want) < 1.5 * error(rounded, want)


@pytest.fixture
def in_int16(precision):
    precision("high")
    if not KERNELS[torch.float32].startswith("int16"):
        pytest.skip("this CPU does not attend in int16")


@pytest.mark.parametrize(("of_q", "of_k"), [(0, 600), (20, 3000), (0, 72)])
@pytest.mark.parametrize("width", [41, 64])
def test_keys_with_a_common_offset_are_centered(in_int16, of_q, of_k, width):
    """The reference gets the keys without their offset, which changes no probability."""
    grad, q, k, v = inputs(torch.float32, width=width)
    q[..., 1] += of_q
    offset = of_k * torch.eye(width)[0]
    found, wanted = attend(grad, q, k + offset, v, **FOREST), attend(grad, q, k, v, False, **FOREST)
    exact = attend(grad, q, k + offset, v, False, **FOREST)
    for got, want, in_float32 in zip(found, wanted, exact):
        assert error(got, want) < TOLERANCE[torch.float32] and not got.equal(in_float32)

    got, want = (
        native._attention(q, k + offset, v, **FOREST, scale=0.3, allow_16_bit=each)[1] for each in (True, False)
    )
    torch.testing.assert_close(got, want, rtol=0, atol=0.01)


@pytest.mark.parametrize("excess", ["one query", "one key", "offset of queries", "offset of values", "sinks"])
def test_only_the_head_beyond_the_bound_runs_in_float32(in_int16, excess):
    grad, q, k, v = tensors = inputs(torch.float32)
    entries = {
        "one query": q[300, 5],
        "one key": k[300, 1],
        "offset of queries": q[:, 3:],
        "offset of values": v[:, 1],
        "sinks": k[:, 1],
    }
    entries[excess][..., 0] += 400
    options = FOREST | {"has_sinks": excess == "sinks"}
    for got, want in zip(attend(*tensors, **options), attend(*tensors, False, **options)):
        (first, second), (wanted_first, wanted_second) = got.chunk(2, 1), want.chunk(2, 1)
        assert 0 < error(first, wanted_first) < TOLERANCE[torch.float32]
        assert_equal(second, wanted_second)


@dtypes
@pytest.mark.parametrize("length", [100, 280], ids=["short", "long"])
@pytest.mark.parametrize("dropout_p", [0.0, 0.2])
def test_large_operands_do_not_amplify_the_rounding_of_the_output(dtype, length, dropout_p):
    """The reference has the same operands in float32, so its saved output is not rounded."""
    _, q, k, v = tensors = inputs(dtype, 2 * length)
    q[..., 0] += 100
    k[..., 1] += 200
    v[..., 2] += 30
    options = ROWS | {"ends": [length, 2 * length], "dropout_p": dropout_p, "rng": ops.draw_rng()}
    for got, want in zip(attend(*tensors, **options), attend(*(each.float() for each in tensors), False, **options)):
        assert error(got, want) < TOLERANCE[dtype]


@dtypes
def test_no_result_depends_on_later_tokens_or_other_sequences(dtype):
    grad, q, k, v = tensors = inputs(dtype)
    options = ROWS | {"ends": [151, 560]}
    out, *gradients = attend(*tensors, **options)

    alone = attend(*(each[151:] for each in tensors), ends=[409], parents=[-1], window=0)
    assert_equal(alone[:2], (out[151:], gradients[0][151:]))

    k[101:151] *= 3  # which stays within the bound of 16 bits
    v[101:151] *= 300
    changed, *of_changed = attend(grad, q, k, v, **options)
    assert_equal((changed[:101], changed[151:]), (out[:101], out[151:]))
    assert_equal([each[151:] for each in of_changed], [each[151:] for each in gradients])


@dtypes
@pytest.mark.parametrize("value", [math.nan, math.inf])
@pytest.mark.parametrize("index", range(4), ids=["grad", "q", "k", "v"])
def test_a_value_that_is_not_finite_shows_in_its_sequence_only(dtype, value, index):
    tensors = inputs(dtype)
    tensors[index][279, 1, 5] = value
    for got, want in zip(attend(*tensors, **ROWS), attend(*tensors, False, **ROWS)):
        assert not got[~want.isfinite()][-1:].isfinite().any()
        assert error(got[280:], want[280:]) < TOLERANCE[dtype]


@dtypes
def test_the_thread_count_changes_no_bit(dtype):
    tensors, before, results = inputs(dtype), torch.get_num_threads(), []
    try:
        for threads in (1, 3):
            torch.set_num_threads(threads)
            results.append(attend(*tensors, **FOREST))
    finally:
        torch.set_num_threads(before)
    assert_equal(*results)
