"""The CPU kernels of a decoder layer against torch in float64, on seeded random shapes, layouts and values."""

from __future__ import annotations

import itertools
import math
import random
import re
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from transformers.models.gemma.modeling_gemma import GemmaRMSNorm
from transformers.models.llama.modeling_llama import LlamaRMSNorm, rotate_half

import tsugi_kpool.ops  # noqa: F401 (registers the operators)
from support.good_arguments import OF_DECODER, OF_HEAD, RECURRENT, misaligned

native = torch.ops.tsugi
dtypes = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
non_finite = pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
#: The largest error, relative to the largest element.
TOLERANCE = {torch.float32: 4e-6, torch.bfloat16: 1.2e-2, torch.float16: 1.5e-3}
WIDTHS = [1, 2, 7, 16, 31, 64, 80, 129, 256, 512]
ACTIVATIONS = [F.silu, lambda x: F.gelu(x, approximate="tanh")]


def cases(count):
    """Yield a generator for each seed, and seed torch alike."""
    for seed in range(count):
        print(f"seed {seed}")
        torch.manual_seed(seed)
        yield random.Random(seed)


def randn(rng, dtype, *sizes):
    """Return normal values in a random layout: permuted, padded, strided or unaligned."""
    order = list(range(len(sizes)))
    if rng.random() < 0.7:
        order[:-1] = rng.sample(order[:-1], len(order) - 1)
    else:
        rng.shuffle(order)
    steps = [rng.choice([1, 1, 1, 2]) for _ in sizes]
    stored = torch.randn([sizes[dim] * steps[dim] + rng.choice([0, 0, 3]) for dim in order]).to(dtype)
    if stored.numel() and rng.random() < 0.1:
        stored = misaligned(stored)
    view = stored.permute([order.index(dim) for dim in range(len(sizes))])
    return view[tuple(slice(0, size * step, step) for size, step in zip(sizes, steps))]


def exact(*tensors):
    return [tensor.double().requires_grad_() for tensor in tensors]


def assert_close(found, expected, dtype, factor=1.0, floor=1e-3):
    assert (found.dtype, found.shape) == (dtype, expected.shape)
    finite = expected.detach().nan_to_num(0, 0, 0)
    largest = max(floor, float(finite.abs().max())) if finite.numel() else floor
    limit = factor * TOLERANCE[dtype] * largest
    torch.testing.assert_close(found.double(), expected.detach().double(), rtol=0, atol=limit, equal_nan=True)


def assert_same_finite(found, expected):
    assert torch.equal(found.isfinite(), expected.isfinite())


@pytest.fixture
def set_threads():
    before = torch.get_num_threads()
    yield torch.set_num_threads
    torch.set_num_threads(before)


# ---- attention ----


def random_forest(rng):
    lengths = [rng.choice([0, 1, 2, rng.randint(3, 40), rng.randint(3, 130)]) for _ in range(rng.randint(1, 7))]
    return list(itertools.accumulate(lengths)), [rng.randint(-1, index - 1) for index in range(len(lengths))]


def visible(ends, parents, window):
    """Return the mask [queries, keys]."""
    mask, paths = torch.zeros(ends[-1], ends[-1], dtype=torch.bool), []
    for start, end, parent in zip([0, *ends], ends, parents):
        path = list(paths[parent]) if parent >= 0 else []
        for token in range(start, end):
            path.append(token)
            mask[token, path[-window:]] = True
        paths.append(path)
    return mask


def attention(grad, q, k, v, *options):
    out, logsumexp = native._attention(q, k, v, *options)
    return out, logsumexp, *native._attention_backward(grad, q, k, v, out, logsumexp, *options)


def exact_attention(grad, q, k, v, ends, parents, scale, window):
    q, k, v = exact(q, k, v)
    keys, values = (x.repeat_interleave(q.shape[1] // k.shape[1], 1) for x in (k, v))
    scores = (torch.einsum("qhd,khd->hqk", q, keys) * scale).masked_fill(~visible(ends, parents, window), -math.inf)
    out = torch.einsum("hqk,khd->qhd", scores.softmax(-1), values)
    return out, scores.logsumexp(-1).T, *torch.autograd.grad(out, (q, k, v), grad.double())


def attention_inputs(rng, dtype, tokens, heads=6, kv_heads=2, width=24):
    return [randn(rng, dtype, tokens, count, width) for count in (heads, heads, kv_heads, kv_heads)]


@dtypes
def test_attention_matches_float64_on_random_forests(dtype):
    for rng in cases(40):
        ends, parents = random_forest(rng)
        kv_heads, group, width = rng.randint(1, 2), rng.choice([1, 2, 3, 4, 7]), rng.choice(WIDTHS)
        tensors = attention_inputs(rng, dtype, ends[-1], kv_heads * group, kv_heads, width)
        options = ends, parents, rng.choice([1, 0.5, -1]) * width**-0.5, rng.choice([0, 0, 1, 2, 17, 100, 2**62])
        for index, (found, expected) in enumerate(
            zip(attention(*tensors, *options), exact_attention(*tensors, *options))
        ):
            assert found.is_contiguous()
            assert_close(found, expected, torch.float32 if index == 1 else dtype, factor=2, floor=2)


def test_attention_with_more_query_heads_than_a_tile_has_rows():
    for rng in cases(1):
        arguments = *attention_inputs(rng, torch.float32, 9, heads=71, kv_heads=1), [4, 9], [-1, 0], 0.2, 3
        for found, expected in zip(attention(*arguments), exact_attention(*arguments)):
            assert_close(found, expected, torch.float32)


@pytest.mark.parametrize("outlier", range(4), ids=["grad", "q", "k", "v"])
def test_attention_with_one_huge_outlier(outlier):
    for rng in cases(3):
        tensors = attention_inputs(rng, torch.float32, 150)
        tensors[outlier][rng.randrange(150), 1, 5] = 3e4
        arguments = *tensors, [50, 150], [-1, 0], 0.2, 0
        # Rounding errors are proportional to the largest operand.
        for found, expected, floor in zip(attention(*arguments), exact_attention(*arguments), [1e2, 1, 3e4, 3e4, 1e2]):
            assert_close(found, expected, torch.float32, factor=4, floor=floor)


@non_finite
@pytest.mark.parametrize("window", [0, 20])
@pytest.mark.parametrize("operand", [1, 2, 3], ids=["q", "k", "v"])
def test_a_non_finite_value_reaches_only_the_tokens_that_attend_to_it(operand, window, value):
    ends, parents = [30, 75, 110, 112, 150], [-1, 0, 0, 1, -1]
    mask = visible(ends, parents, window)
    for rng in cases(4):
        tensors, token = attention_inputs(rng, torch.float32, 150), rng.randrange(150)
        clean = attention(*tensors, ends, parents, 0.2, window)
        tensors[operand][token] = value
        out, _, dq, dk, dv = attention(*tensors, ends, parents, 0.2, window)
        reached = torch.arange(150) == token if operand == 1 else mask[:, token]
        assert not out[reached].isfinite().any() and not dq[reached].isfinite().any()
        assert_close(out[~reached], clean[0][~reached], torch.float32)
        assert_close(dq[~reached], clean[2][~reached], torch.float32)
        other_tree = slice(112, 150) if token < 112 else slice(0, 112)
        assert torch.equal(dk[other_tree], clean[3][other_tree]) and torch.equal(dv[other_tree], clean[4][other_tree])


def test_a_row_whose_scores_are_all_minus_infinity_is_zero_as_in_torch():
    q, k, v = torch.ones(3, 1, 4), torch.ones(3, 1, 4), torch.randn(3, 1, 4)
    k[0] = -math.inf
    expected = F.scaled_dot_product_attention(*(x.transpose(0, 1) for x in (q, k, v)), is_causal=True)
    out, _ = native._attention(q, k, v, [3], [-1], 0.5, 0)
    assert not out[0].any()
    assert_close(out, expected.transpose(0, 1), torch.float32)


@pytest.mark.parametrize("tokens, heads, ends", [(0, 2, []), (0, 2, [0, 0]), (5, 0, [5])])
def test_attention_of_nothing(tokens, heads, ends):
    x = torch.empty(tokens, heads, 8)
    shapes = [result.shape for result in attention(x, x, x, x, ends, [-1] * len(ends), 1.0, 0)]
    assert shapes == [x.shape, x.shape[:2], x.shape, x.shape, x.shape]


# ---- RMSNorm, RoPE, the gated activation and the loss ----


def random_sizes(rng):
    return [*(rng.choice([0, 1, 2, 3, 5, 5]) for _ in range(rng.randint(0, 3))), rng.choice([0, *WIDTHS, 576, 2049])]


def exact_rms_norm(grad, x, weight, add_one):
    (x,) = exact(x)
    rstd = (x.square().mean(-1, keepdim=True) + 1e-5).rsqrt()
    y = x * rstd * (weight.double() + add_one)
    return y, rstd, *torch.autograd.grad(y, x, grad.double())


def rms_norm(grad, x, weight, add_one):
    y, rstd = native._rms_norm(x, weight, 1e-5, add_one)
    return y, rstd, native._rms_norm_backward(grad, x, weight, rstd, add_one)


@dtypes
def test_rms_norm_matches_float64(dtype):
    for rng in cases(60):
        sizes = random_sizes(rng)
        grad, x = randn(rng, dtype, *sizes), randn(rng, dtype, *sizes)
        if x.numel() and rng.random() < 0.3:
            x[..., 0] = 3e4
        arguments = grad, x, randn(rng, dtype, sizes[-1]), rng.random() < 0.5
        (y, rstd, dx), expected = rms_norm(*arguments), exact_rms_norm(*arguments)
        assert_close(y, expected[0], dtype)
        assert_close(rstd, expected[1], torch.float32)
        assert_close(dx, expected[2], dtype, floor=float(rstd.max()) if x.numel() else 1)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("module, add_one", [(LlamaRMSNorm, False), (GemmaRMSNorm, True)])
def test_rms_norm_rounds_as_transformers_does(module, add_one, dtype):
    torch.manual_seed(0)
    norm, x = module(576, eps=1e-5).to(dtype).requires_grad_(False), torch.randn(64, 576).to(dtype)
    y, _ = native._rms_norm(x, norm.weight.normal_(), 1e-5, add_one)
    # The last bit of rstd depends on the order of the sum. The other way to round would change a quarter of the elements.
    assert (y != norm(x)).float().mean() < 1e-3


@dtypes
def test_rope_and_its_gradient_are_bitwise_those_of_transformers(dtype):
    for rng in cases(60):
        batch, heads, length = (rng.choice([0, 1, 2, 3, 3, 9]) for _ in range(3))
        sizes = batch, heads, length, rng.choice([0, *WIDTHS])
        x, grad = randn(rng, dtype, *sizes), randn(rng, dtype, *sizes)
        rows = rng.choice([1, batch])
        cos, sin = (randn(rng, dtype, rows, *sizes[2:]) for _ in range(2))
        leaf = x.clone().requires_grad_()
        expected = leaf * cos[:, None] + rotate_half(leaf) * sin[:, None]
        out = native._rope(x, cos, sin, False)
        assert out.dtype == dtype and torch.equal(out, expected) and out.transpose(1, 2).is_contiguous()
        assert torch.equal(native._rope(grad, cos, sin, True), torch.autograd.grad(expected, leaf, grad)[0])


def gated(grad, gate, up, kind):
    return native._gated(gate, up, kind), *native._gated_backward(grad, gate, up, kind)


def exact_gated(grad, gate, up, kind):
    gate, up = exact(gate, up)
    out = ACTIVATIONS[kind](gate) * up
    return out, *torch.autograd.grad(out, (gate, up), grad.double())


@dtypes
@pytest.mark.parametrize("kind", [0, 1])
def test_gated_matches_float64(kind, dtype):
    for rng in cases(40):
        sizes = random_sizes(rng)
        grad, gate, up = (randn(rng, dtype, *sizes) for _ in range(3))
        arguments = grad, gate * rng.choice([5, 100, 1000]) if rng.random() < 0.5 else gate, up, kind
        for found, expected in zip(gated(*arguments), exact_gated(*arguments)):
            assert_close(found, expected, dtype, floor=0.1)


@pytest.mark.parametrize("kind", [0, 1])
def test_gated_rounds_the_activation_as_torch_does(kind):
    torch.manual_seed(0)
    gate, up = torch.randn(2, 64, 576).bfloat16()
    assert (native._gated(gate, up, kind) != ACTIVATIONS[kind](gate) * up).float().mean() < 1e-3


def softmax_gradient(logits, targets, scale):
    gradient, statistics = native._softmax_gradient(logits, targets, scale)
    return statistics[:, 0], gradient


def exact_softmax_gradient(logits, targets, scale):
    (logits,) = exact(logits)
    losses = F.cross_entropy(logits, targets, reduction="none")
    return losses, *torch.autograd.grad(losses.sum() * scale, logits)


@dtypes
def test_softmax_gradient_matches_float64_and_leaves_the_logits(dtype):
    for rng in cases(40):
        rows, classes = rng.choice([0, 1, 5]), rng.choice([*WIDTHS, 5000, 49153])
        padded = (torch.randn(rows, classes + 3) * rng.choice([1, 10, 1000]) + rng.choice([0, -300])).to(dtype)
        logits, before = padded[:, 1:-2], padded.clone()
        targets, scale = torch.randint(classes, (rows, 2))[:, 0], rng.choice([1, 0.25, -3])
        losses, gradient = exact_softmax_gradient(before[:, 1:-2], targets, scale)
        found = softmax_gradient(logits, targets, scale)
        assert_close(found[0], losses, torch.float32)
        assert_close(found[1], gradient, dtype)
        assert torch.equal(padded, before)


@dtypes
def test_softmax_statistics_match_float64(dtype):
    for rng in cases(20):
        logits = (torch.randn(6, rng.choice([2, 17, 5000])) * rng.choice([1, 10])).round().to(dtype)  # with ties
        logits[0, 0], exact_logits = -math.inf, logits.double()
        exact_logits[0, 0] = -math.inf
        targets = logits.shape[1] - 1 - exact_logits.flip(1).argmax(1)
        targets[1:3], p = torch.tensor([0, int(exact_logits[2].argmax())]), exact_logits.softmax(1)
        expected = torch.special.entr(p).sum(1), p.square().sum(1).log(), exact_logits.mean(1)
        *found, is_top1 = native._softmax_gradient(logits, targets, 1.0)[1][:, 1:].double().unbind(1)
        torch.testing.assert_close(found, list(expected), rtol=1e-5, atol=1e-5)
        assert torch.equal(is_top1.bool(), exact_logits.argmax(1) == targets)


@pytest.mark.parametrize("logits", [torch.arange(24.0).view(8, 3).T, torch.arange(8.0).expand(3, 8)])
def test_softmax_gradient_takes_any_strides(logits):
    arguments = logits, torch.arange(3), 1.0
    torch.testing.assert_close(softmax_gradient(*arguments), exact_softmax_gradient(*arguments), check_dtype=False)


@pytest.mark.skipif(not Path("/sys/kernel/mm/transparent_hugepage").exists(), reason="needs transparent huge pages")
def test_a_large_result_asks_for_huge_pages():
    gradient = softmax_gradient(torch.zeros(256, 2**15), torch.arange(256), 1.0)[1]
    mappings = re.findall(r"(?ms)^(\w+)-(\w+) .*?^VmFlags: (.*?)$", Path("/proc/self/smaps").read_text())
    (flags,) = (flags for start, end, flags in mappings if int(start, 16) <= gradient[128].data_ptr() < int(end, 16))
    assert "hg" in flags.split()


def test_a_confident_prediction_keeps_its_small_loss_and_gradient():
    loss, gradient = softmax_gradient(torch.tensor([[0.0, 30.0, 0.0]]), torch.tensor([1]), 1.0)
    expected = torch.tensor([2, 1, -2, 1]) * math.exp(-30)
    torch.testing.assert_close(torch.cat([loss, gradient[0]]), expected, rtol=1e-6, atol=0)


@dtypes
@non_finite
def test_non_finite_values_reach_the_outputs_as_in_torch(value, dtype):
    for rng in cases(12):
        tensors = [randn(rng, dtype, 3, 37) for _ in range(3)]
        column = rng.choice([0, 20, 36])
        rng.choice(tensors)[1, column] = value
        grad, x, other = tensors
        pairs = [
            (rms_norm, exact_rms_norm, (grad, x, other[1], rng.random() < 0.5)),
            (gated, exact_gated, (grad, x, other, rng.randint(0, 1))),
            (softmax_gradient, exact_softmax_gradient, (x, torch.tensor([0, rng.choice([column, 5]), 2]), 1.0)),
        ]
        for function, reference, arguments in pairs:
            for found, expected in zip(function(*arguments), reference(*arguments)):
                assert_same_finite(found, expected)


def test_results_do_not_depend_on_the_thread_count(set_threads):
    def results():
        rng = next(cases(1))
        grad, x, other = torch.randn(3, 300, 577)
        return [
            *attention(*attention_inputs(rng, torch.float32, 700, 4, 1), [700], [-1], 0.2, 0),
            *attention(*attention_inputs(rng, torch.float32, 500), [90, 200, 201, 500], [-1, 0, 1, 0], 0.2, 150),
            *rms_norm(grad, x, other[0], False),
            *gated(grad, x, other, 0),
            native._rope(x[None, None], grad[None], other[None], False),
            *softmax_gradient(x, torch.arange(300), 0.5),
        ]

    set_threads(1)
    expected = results()
    for count in (2, 3, 7):
        set_threads(count)
        assert all(map(torch.equal, results(), expected)), count


# ---- bad arguments ----


def good_arguments(op):
    q, k, x, angles = torch.ones(5, 4, 8), torch.ones(5, 2, 8), torch.ones(3, 8), torch.ones(2, 5, 8)
    attend = {"q": q, "k": k, "v": k, "ends": [2, 5], "parents": [-1, 0], "scale": 1.0, "window": 0}
    routed = {"x": x, "indices": torch.tensor([[0], [1], [0]]), "weights": torch.ones(3, 1)}
    routed |= {"matrices": [torch.ones(2, 6, 8), torch.ones(2, 8, 3)], "block_sizes": [0, 0], "biases": []}
    routed |= {"factors": [], "kind": 0, "constants": [1.0, 7.0, 0.0], "interleaved": False}
    return {
        "_experts": routed,
        "_experts_backward": {**routed, "grad": x, "projected": torch.ones(3, 6)},
        "_attention": attend,
        "_attention_backward": {**attend, "grad": q, "out": q, "logsumexp": torch.ones(5, 4)},
        "_rms_norm": {"x": x, "weight": x[0], "eps": 1e-5, "add_one": False},
        "_rms_norm_backward": {"grad": x, "x": x, "weight": x[0], "rstd": x[:, :1], "add_one": False},
        "_rope": {"x": torch.ones(2, 3, 5, 8), "cos": angles, "sin": angles, "inverse": False},
        "_gated": {"gate": x, "up": x, "kind": 0},
        "_gated_backward": {"grad": x, "gate": x, "up": x, "kind": 0},
        "_activation_backward": {"grad": x, "x": x, "kind": 2},
        "_softmax_gradient": {"logits": x, "targets": torch.arange(3), "scale": 1.0},
    }[op]


@pytest.mark.parametrize(
    "op, changes, message",
    [
        ("_attention", {"q": torch.ones(5, 3, 8)}, "q has 3 heads and k has 2"),
        ("_attention", {"q": torch.ones(5, 0, 8)}, "q has 0 heads and k has 2"),
        ("_attention", {"k": torch.ones(5, 0, 8)}, "q has 4 heads and k has 0"),
        ("_attention", {"q": torch.ones(5, 4, 0)}, "q is [5, 4, 0]; its head_dim must be from 1 to 512"),
        ("_attention", {"q": torch.ones(5, 4, 513)}, "q is [5, 4, 513]; its head_dim"),
        ("_attention", {"v": torch.ones(5, 2, 4)}, "v is [5, 2, 4]; it must be [5, 2, 8]"),
        ("_attention", {"ends": [2, 4]}, "ends covers 4 tokens; it must cover all 5"),
        ("_attention", {"ends": [2, 6]}, "ends[1] is 6"),
        ("_attention", {"ends": [2, 1]}, "ends[1] is 1"),
        ("_attention", {"ends": [-1, 5]}, "ends[0] is -1"),
        ("_attention", {"ends": [5]}, "ends has 1 entries and parents has 2"),
        ("_attention", {"parents": [-1, 1]}, "parents[1] is 1"),
        ("_attention", {"parents": [-2, 0]}, "parents[0] is -2"),
        ("_attention_backward", {"window": -1}, "window is -1"),
        ("_rope", {"cos": torch.ones(3, 5, 8)}, "cos is [3, 5, 8]; it must be [2, 5, 8]"),
        ("_gated", {"kind": 2}, "kind is 2"),
        ("_softmax_gradient", {"targets": torch.tensor([0, -100, 1])}, "targets[1] is -100"),
        ("_softmax_gradient", {"targets": torch.tensor([0, 1, 8])}, "targets[2] is 8"),
        ("_softmax_gradient", {"logits": torch.ones(3, 0)}, "targets[0] is 0"),
    ],
)
def test_a_bad_argument_is_named_with_its_value(op, changes, message):
    with pytest.raises(RuntimeError, match=f"{op}: .*{re.escape(message)}"):
        getattr(native, op)(**good_arguments(op) | changes)


@pytest.mark.parametrize(
    "op", sorted(set(OF_DECODER) - {"_quantize_4bit", "_activation", "_dropout", "_decode", *RECURRENT, *OF_HEAD})
)
def test_every_tensor_is_checked(op):
    good = good_arguments(op)
    getattr(native, op)(**good)
    for name, tensor in good.items():
        if not isinstance(tensor, torch.Tensor):
            continue
        for bad in (tensor.double(), tensor.int(), tensor.bool(), tensor.flatten()[0], tensor[..., :0]):
            with pytest.raises(RuntimeError, match=rf"{op}: \S+ (is|has|holds) "):
                getattr(native, op)(**good | {name: bad})
