"""The causal convolution, the gated delta rule and the Mamba-2 scan against their definitions in float64."""

import itertools
import random
import re

import pytest
import torch

from tsugi_kpool.ops.recurrence import Forest, causal_conv, causal_conv_by_token, scan, scan_by_token

RULES = ["_delta_rule", "_mamba2_scan"]
OPS = [*RULES, "_causal_conv"]
#: The relative error of a whole result.
LIMITS = {torch.float32: 5e-6, torch.bfloat16: 5e-3, torch.float16: 7e-4}
TREE = Forest([40, 41, 110, 150, 160], [-1, 0, 0, -1, 2])


def random_forest(dice):
    lengths = [dice.choice([0, 1, 2, 31, 32, 33, 70]) for _ in range(dice.randint(0, 5))] + [dice.randint(3, 40)]
    dice.shuffle(lengths)
    return Forest([*itertools.accumulate(lengths)], [dice.randrange(-1, index) for index in range(len(lengths))])


def scan_inputs(tokens, key_heads=2, group=3, widths=(8, 5), dtype=torch.float32, decay=0.1):
    """q and k are parts of one tensor, as in a model."""
    q, k = torch.randn(tokens, 2, key_heads, widths[0]).to(dtype).unbind(1)
    g, beta = torch.rand(2, tokens, key_heads * group)
    return [q, k, torch.randn(tokens, key_heads * group, widths[1]).to(dtype), -decay * g, beta]


def wide(tensor):
    return None if tensor is None else tensor.double()


def results(function, inputs):
    """Return a function's outputs, and the gradients of its inputs for the first of them."""
    leaves = [each.detach().requires_grad_() for each in inputs]
    outputs = function(*leaves)
    grad = torch.randint(-3, 4, outputs[0].shape, generator=torch.Generator().manual_seed(0))
    return [*outputs, *torch.autograd.grad(outputs[0], leaves, grad.to(outputs[0]))]


def assert_close(found, exact):
    for index, (got, want) in enumerate(zip(found, exact, strict=True)):
        assert got.shape == want.shape and (got - want).norm() <= LIMITS[got.dtype] * want.norm(), index


def assert_scan_is_right(rule, inputs, forest, initial=None):
    found = results(lambda *x: scan(rule, x, initial, forest, True), inputs)
    assert_close(found, results(lambda *x: scan_by_token(rule, x, wide(initial), forest), [*map(wide, inputs)]))
    assert torch.equal(scan(rule, inputs, initial, forest, False)[0], found[0])


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("rule", RULES)
def test_scan_of_any_forest(rule, seed):
    dice = random.Random(seed)
    torch.manual_seed(seed)
    forest, widths = random_forest(dice), (dice.choice([3, 16, 40]), dice.choice([1, 17, 64]))
    heads = dice.randint(1, 2), dice.choice([1, 2, 9])
    inputs = scan_inputs(forest.ends[-1], *heads, widths, dice.choice([*LIMITS]), dice.choice([0.0, 0.1, 3.0]))
    initial = torch.randn(len(forest.ends), inputs[2].shape[1], *widths) if seed % 3 == 0 else None
    assert_scan_is_right(rule, inputs, forest, initial)


@pytest.mark.parametrize("seed", range(20))
def test_convolution_of_any_forest(seed):
    dice = random.Random(seed)
    torch.manual_seed(seed)
    forest, channels, dtype = random_forest(dice), dice.choice([1, 16, 37, 600]), dice.choice([*LIMITS])
    x = torch.randn(forest.ends[-1], 2 * channels).to(dtype)[:, dice.choice([slice(channels), slice(0, None, 2)])]
    weight, bias = torch.randn(channels, dice.randint(1, 6)).to(dtype), torch.randn(channels).to(dtype)
    bias, silu = dice.choice([None, bias]), dice.random() < 0.5

    found = results(lambda x: [causal_conv(x, weight, bias, forest, silu)], [x])
    assert_close(found, results(lambda x: [causal_conv_by_token(x, weight, bias, forest, silu)], [x.double()]))


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("least", [5, 15])
def test_strong_decay_keeps_even_its_own_small_gradient(rule, least):
    torch.manual_seed(0)
    inputs = scan_inputs(160, decay=30)
    inputs[3] -= least
    inputs[3][::7] = -1e4
    inputs[3][50] = -torch.inf
    assert_scan_is_right(rule, inputs, TREE)


@pytest.mark.sample(1)
@pytest.mark.long("the reference takes 8,192 steps")
@pytest.mark.parametrize("rule", RULES)
def test_8192_tokens_with_any_decay(rule):
    torch.manual_seed(0)
    q, k, v, g, beta = scan_inputs(8192, 4, 1, (16, 16), decay=torch.tensor([0.0, 1e-4, 0.1, 20.0]))
    k = k + 3  # similar keys correct each other most
    forest, inputs = Forest([8192], [-1]), [q, k, v, g, beta]
    found = results(lambda *x: scan(rule, x, None, forest, True), inputs)
    exact = results(lambda *x: scan_by_token(rule, x, None, forest), [*map(wide, inputs)])
    for head in range(4):
        assert_close([each[:, head] for each in found], [each[:, head] for each in exact])


def both_forms(op):
    """Return an operator and its definition as functions of the tensors that have gradients, and such tensors."""
    torch.manual_seed(0)
    if op in RULES:
        return (
            lambda *x: scan(op, x, None, TREE, False)[:1],
            lambda *x: scan_by_token(op, x, None, TREE),
            scan_inputs(160, 1, 9),
        )
    others = torch.randn(1100, 4), None, TREE, True
    return lambda x: [causal_conv(x, *others)], lambda x: [causal_conv_by_token(x, *others)], [torch.randn(160, 1100)]


@pytest.mark.parametrize("op", OPS)
def test_nan_stays_in_its_sequence_and_threads_change_no_bit(op):
    function, _, inputs = both_forms(op)
    want, threads = results(function, inputs), torch.get_num_threads()
    for each in inputs:
        each[110:150] = torch.nan
    try:
        torch.set_num_threads(threads + 2)
        got = results(function, inputs)
    finally:
        torch.set_num_threads(threads)

    others = [*range(110), *range(150, 160)]
    assert got[0][110:150].isnan().all() and all(torch.equal(a[others], b[others]) for a, b in zip(got, want))


@pytest.mark.parametrize("op", OPS)
def test_second_derivatives(op):
    def gradients_of(function):
        return lambda *x: torch.autograd.grad(function(*x)[0].square().sum(), x, create_graph=True)

    ours, definition, inputs = both_forms(op)
    assert_close(results(gradients_of(ours), inputs), results(gradients_of(definition), [*map(wide, inputs)]))


@pytest.mark.parametrize("rule", RULES)
def test_gradient_through_the_states(rule):
    q, *others = scan_inputs(160)
    found = results(lambda *x: scan(rule, [q, *x], None, TREE, True)[1:], others)
    assert_close(found, results(lambda *x: scan_by_token(rule, [wide(q), *x], None, TREE)[1:], [*map(wide, others)]))


def good_arguments(op):
    if "conv" in op:
        tensors = dict(x=torch.ones(5, 6), weight=torch.ones(6, 4), bias=torch.ones(6), silu=True)
    else:
        tensors = dict(zip(["q", "k", "v", "g", "beta"], scan_inputs(5)), initial=torch.ones(2, 6, 8, 5))
    grad = {"grad": tensors.get("v", tensors.get("x"))} if op.endswith("backward") else {}
    return tensors | grad | dict(ends=[2, 5], parents=[-1, 0])


@pytest.mark.parametrize("op", [*OPS, *(f"{op}_backward" for op in OPS)])
def test_every_argument_is_checked(op):
    operator, good = getattr(torch.ops.tsugi, op), good_arguments(op)
    operator(**good)
    for name, x in good.items():
        for bad in (x.double(), x.int(), x.flatten()[0], x[..., :0], x[1:], x[None]) if torch.is_tensor(x) else ():
            with pytest.raises(RuntimeError, match=rf"{op}: \S+ is .* must"):
                operator(**good | {name: bad})

    for change, message in [
        ({"ends": [2, 4]}, "ends covers 4 tokens"),
        ({"ends": [6, 5]}, "ends[0] is 6"),
        ({"parents": [-1, 1]}, "parents[1] is 1"),
        ({"parents": [-1]}, "parents has 1"),
    ]:
        with pytest.raises(RuntimeError, match=re.escape(message)):
            operator(**good | change)
