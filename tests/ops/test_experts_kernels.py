"""``_experts`` and ``_experts_backward`` against their definition in float64."""

import math
import re
from dataclasses import replace

import pytest
import torch

from support.gguf_models import random_blocks
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.backend.frozen.experts import Experts, Gate, Routing
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.ops.gguf_blocks import FORMATS
from tsugi_kpool.ops.int8 import Balanced

needs_int8 = pytest.mark.skipif(len(quantized.INT8_KERNELS) < 3, reason="this CPU does not use int8")
GATES = {"silu": Gate(0), "gelu": Gate(1), "gpt-oss": Gate(0, 1.702, 1.5, 1.0, True), "clamped": Gate(0, limit=1.0)}
LIMITS = {torch.float32: 2e-6, torch.bfloat16: 0.012, torch.float16: 0.002}


def normal(*shape, seed=0, dtype=torch.float32):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed + sum(shape))).to(dtype)


def dense(count=5, hidden=72, width=41, dtype=torch.float32, gate="silu", parts=1):
    gate_up = [normal(count, 2 * width // parts, hidden, seed=part) / math.sqrt(hidden) for part in range(parts)]
    down = normal(count, width, hidden).mT / math.sqrt(width)
    return Experts(count, [each.to(dtype) for each in (*gate_up, down)], GATES[gate])


def in_blocks(format, count=4, hidden=256, width=256, dtype=torch.float32):
    def matrix(rows, columns, seed):
        def draw(scale):
            return GgufWeight(random_blocks(format, count * rows, columns, scale, seed), format, columns, dtype)

        return draw(1e-4 / float(draw(1e-4)[:64].float().std()) / math.sqrt(columns))

    return Experts(count, [matrix(width, hidden, 0), matrix(width, hidden, 1), matrix(hidden, width, 2)], Gate(0))


def with_extras(experts, ranks=(3, 16)):
    hidden, width = experts.matrices[0].shape[-1], experts.matrices[-1].shape[-1]
    shapes = (ranks[0], hidden), (2 * width, ranks[0]), (ranks[1], width), (hidden, ranks[1])
    factors = [normal(experts.count, *shape) / math.sqrt(4 * shape[1] + 1) for shape in shapes]
    biases = [normal(experts.count, size, dtype=experts.matrices[0].dtype) / 2 for size in (2 * width, hidden)]
    return replace(experts, biases=biases, factors=factors)


def inputs_of(experts, tokens, choices=2):
    """Routing is uneven: the first expert gets most tokens, the second hardly any, and the last none."""
    preferences = torch.tensor([2.0, -1.5, *[0.0] * (experts.count - 3), -99.0])
    weights, indices = (normal(tokens, experts.count) + preferences).topk(choices)
    first = experts.matrices[0]
    return normal(tokens, first.shape[-1], dtype=first.dtype), Routing(indices, (weights / 4).softmax(1))


def results(compute, experts, x, routing, grad):
    leaves = [each.clone().requires_grad_() for each in (x, routing.weights, *experts.factors)]
    output = compute(replace(experts, factors=leaves[2:]), leaves[0], Routing(routing.indices, leaves[1]))
    return [output.detach(), *torch.autograd.grad(output, leaves, grad.to(output.dtype))]


def gradient_for(x):
    grad = normal(*x.shape, seed=5, dtype=x.dtype)
    grad[1::3] = 0  # these tokens are skipped
    return grad


def ours(experts, x, routing, int8="off"):
    return results(lambda *arguments: Experts.compute(*arguments, int8), experts, x, routing, gradient_for(x))


def exact(experts, x, routing):
    def widened(matrix):
        if isinstance(matrix, GgufWeight):
            matrix = matrix.dequantize(torch.float32).unflatten(0, (experts.count, -1))
        return matrix.double()

    tensors = {name: [*map(widened, getattr(experts, name))] for name in ("matrices", "biases", "factors")}
    routing = Routing(routing.indices, routing.weights.double())
    return results(Experts.by_torch, replace(experts, **tensors), x.double(), routing, gradient_for(x))


def worst_error(got, want):
    return max(float((a - b).norm() / b.norm()) for a, b in zip(got, want, strict=True) if b.numel())


def test_the_index_after_the_last_expert_skips_a_choice():
    experts = with_extras(dense())
    x, routing = inputs_of(experts, 30)
    routing.indices[::2, 1] = routing.indices[2] = experts.count
    assert worst_error(ours(experts, x, routing), exact(experts, x, routing)) < LIMITS[torch.float32]

    projected = experts.forward(x, routing, "off")[1]
    assert not projected[-16:].any() and projected[-17].all()


@pytest.mark.parametrize("gate", GATES)
@pytest.mark.parametrize("tokens", [1, 7, 150])
@pytest.mark.parametrize("parts", [1, 2])
def test_activations_biases_and_adapters(gate, tokens, parts):
    experts = with_extras(dense(gate=gate, parts=parts))
    inputs = inputs_of(experts, tokens)
    got = ours(experts, *inputs)
    assert worst_error(got, exact(experts, *inputs)) < 5e-6
    assert not any(gradient[-1].any() for gradient in got[3:])


@pytest.mark.parametrize("dtype", LIMITS, ids=str)
@pytest.mark.parametrize("ranks", [None, (0, 5), (8, 0)])
@pytest.mark.parametrize("tokens", [3, 200])
def test_dtypes(dtype, ranks, tokens):
    experts = dense(hidden=200, width=136, dtype=dtype)
    experts = experts if ranks is None else with_extras(experts, ranks)
    inputs = inputs_of(experts, tokens)
    assert worst_error(ours(experts, *inputs), exact(experts, *inputs)) < 2 * LIMITS[dtype]


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize(("dtype", "int8"), [(torch.float32, "off"), (torch.bfloat16, "off"), (torch.float32, "all")])
def test_blocks(format, dtype, int8):
    experts = with_extras(in_blocks(format, dtype=dtype))
    inputs = inputs_of(experts, 70)
    limit = 0.04 if int8 == "all" else 2 * LIMITS[dtype]
    assert worst_error(ours(experts, *inputs, int8), exact(experts, *inputs)) < limit


@pytest.mark.long("multiplies by experts of real sizes in float64")
@pytest.mark.parametrize(("format", "hidden", "width"), [("Q4_K", 2048, 768), ("MXFP4", 2880, 2880)])
@pytest.mark.sample(1)
def test_real_widths(format, hidden, width):
    experts = with_extras(in_blocks(format, 3, hidden, width, torch.bfloat16), (16, 16))
    inputs = inputs_of(experts, 1100 if width < 1000 else 100)
    want = exact(experts, *inputs)
    assert worst_error(ours(experts, *inputs), want) < 0.02
    assert worst_error(ours(experts, *inputs, "all"), want) < 0.05


@pytest.mark.parametrize("int8", ["off", "all"])
def test_threads_do_not_change_a_bit(int8):
    experts = with_extras(dense(24, 192, 128, torch.float16))
    inputs, before = inputs_of(experts, 300, 4), torch.get_num_threads()
    found = []
    try:
        for threads in (1, 2, 5):
            torch.set_num_threads(threads)
            found.append(ours(experts, *inputs, int8))
    finally:
        torch.set_num_threads(before)
    assert all(a.equal(b) for other in found[1:] for a, b in zip(other, found[0]))


@needs_int8
def test_a_balance_scales_columns_and_keeps_rows_exact():
    experts = dense(hidden=256, width=128, dtype=torch.float16)
    x, routing = inputs_of(experts, 90)
    scales = torch.ones(256).index_fill_(0, torch.tensor([3, 200]), 30)
    experts.matrices[0].div_(scales)
    x = x * scales.half()

    want = exact(experts, x, routing)[0]
    plain = experts.compute(x, routing, "all")
    balanced = experts.compute(x, routing, Balanced(scales, torch.tensor([0, 41]), "off"))
    errors = (balanced - want).norm(dim=1) / want.norm(dim=1)
    assert (errors < 0.003).nonzero().flatten().tolist() == [0, 41]
    assert worst_error([balanced], [want]) < worst_error([plain], [want]) / 1.5


@pytest.mark.parametrize("int8", ["off", "all"])
def test_nan_stays_in_its_token(int8):
    experts = dense(hidden=128, width=128, dtype=torch.bfloat16, gate="clamped")
    x, routing = inputs_of(experts, 80)
    x[6, 3] = math.nan
    output, of_x, *_ = ours(experts, x, routing, int8)
    assert output.isnan().any(1).nonzero().tolist() == of_x.isnan().any(1).nonzero().tolist() == [[6]]


def test_a_value_at_the_limit_has_a_gradient():
    experts = Experts(1, [torch.eye(2)[None], torch.ones(1, 2, 1)], Gate(0, limit=1.0))
    x = torch.tensor([[1.0, -1.0], [0.0, 0.0], [1.5, 1.0], [1.0, 1.5]])
    inputs = x, Routing(torch.zeros(4, 1, dtype=torch.int64), torch.ones(4, 1))
    assert worst_error(ours(experts, *inputs), exact(experts, *inputs)) < 1e-6


def test_second_derivative():
    experts = with_extras(dense())
    x, routing = inputs_of(experts, 9)

    def penalty_gradient(compute):
        leaf = x.clone().requires_grad_()
        weights = routing.weights * leaf[:, :2].sigmoid()
        loss = compute(experts, leaf, Routing(routing.indices, weights)).square().sum()
        (first,) = torch.autograd.grad(loss, leaf, create_graph=True)
        return torch.autograd.grad(first.square().sum(), leaf)

    assert worst_error(penalty_gradient(Experts.compute), penalty_gradient(Experts.by_torch)) < 1e-5


def test_no_tokens():
    experts = with_extras(dense())
    output, of_x, of_weights, *of_factors = ours(experts, *inputs_of(experts, 0))
    assert output.shape == of_x.shape == (0, 72) and of_weights.shape == (0, 2)
    assert not any(each.any() for each in of_factors)


BLOCKS = torch.zeros(3, 64, 34, dtype=torch.uint8)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"indices": torch.full((4, 2), 4)}, "indices has 4, but there are 3 experts"),
        ({"indices": torch.full((4, 2), -1)}, "indices has -1"),
        ({"indices": torch.zeros(5, 2, dtype=torch.int64)}, "indices is [5, 2]"),
        ({"weights": torch.ones(4, 2).half()}, "weights is [4, 2] of float16"),
        ({"x": torch.ones(4, 31)}, "matrices[0] holds [3, 64, 32] weights; it must hold [3, 64, 31]"),
        ({"x": torch.ones(4, 32).double()}, "x is float64"),
        ({"block_sizes": [0]}, "block_sizes has 1 numbers"),
        ({"matrices": [torch.ones(64, 32)] * 2}, "matrices[0] is [64, 32]"),
        ({"matrices": [BLOCKS, BLOCKS], "block_sizes": [34, 18]}, "its block size is 18"),
        ({"biases": [torch.ones(3, 64)]}, "biases has 1 tensors"),
        ({"biases": [torch.ones(3, 64)] * 2}, "biases[1] is [3, 64]; it must be [3, 32]"),
        ({"factors": [torch.ones(3, 2, 32)] * 4}, "factors[0] is [3, 2, 32]"),
        ({"constants": [1.0, 0.0, 0.0]}, "constants is [1.0, 0.0, 0.0]"),
        ({"kind": 2}, "kind is 2"),
        ({"grad": torch.ones(3, 32)}, "grad is [3, 32]"),
        ({"projected": torch.ones(4, 64)}, "projected is [4, 64]; it must be [8, 64]"),
    ],
)
def test_bad_arguments(changes, message):
    good = dict(grad=torch.ones(4, 32), projected=torch.ones(8, 64), x=torch.ones(4, 32), weights=torch.ones(4, 2))
    good |= dict(indices=torch.zeros(4, 2, dtype=torch.int64), matrices=[torch.ones(3, 64, 32), torch.ones(3, 32, 32)])
    good |= dict(block_sizes=[0, 0], biases=[], factors=[], kind=0, constants=[1.0, 1.0, 0.0], interleaved=False)
    with pytest.raises(RuntimeError, match=re.escape(message)):
        torch.ops.tsugi._experts_backward(**good | changes)
