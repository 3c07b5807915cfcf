"""Row weights of lora_linear, lora_delta and lora_experts."""

from __future__ import annotations

import pytest
import torch

from support.cases import CASES, EXPERT_CASES, TOLERANCE, Case, ExpertCase, arguments, expert_arguments, relative_error
from test_ops import assert_same_with_any_threads
from tsugi_kpool import ops, reference

DTYPES = [(torch.float32, torch.float32), (torch.float64, torch.float64), (torch.bfloat16, torch.float32)]
dtypes = pytest.mark.parametrize("dtype, adapter_dtype", DTYPES, ids=lambda d: str(d).removeprefix("torch."))


def names(lead, count, generator):
    """Each row has one adapter, or none."""
    owner = torch.randint(-1, count, lead, generator=generator)
    return (owner[..., None] == torch.arange(count)).double()


def samples(lead, count, generator):
    """One adapter or none per run of consecutive rows, like the tokens of a sample."""
    owner = torch.randint(-1, count, (*lead[:1], *[1] * (len(lead) - 1)), generator=generator).expand(lead)
    return (owner[..., None] == torch.arange(count)).double()


def gate(lead, count, generator):
    return torch.randn((*lead, count), generator=generator, dtype=torch.float64)


def sparse_gate(lead, count, generator):
    return gate(lead, count, generator).clamp_min(0)


KINDS = [names, samples, gate, sparse_gate]


def weights_of(kind, lead, count, dtype, trained):
    made = kind(lead, count, torch.Generator().manual_seed(7))
    return made.to(dtype).requires_grad_(trained)


def compare(case, of_ops, of_reference, leaves, exact_leaves, grad):
    """Values and every gradient, against float64 on the same stored values."""
    for name, actual, expected in [
        ("y", of_ops, of_reference),
        *(
            (f"gradient {i}", *pair)
            for i, pair in enumerate(
                zip(
                    torch.autograd.grad(of_ops, leaves, grad),
                    torch.autograd.grad(of_reference, exact_leaves, grad.double(), materialize_grads=True),
                )
            )
        ),
    ]:
        assert actual.shape == expected.shape
        error = relative_error(actual, expected)
        # Cancelling terms, and in 16 bits a second rounding: of H times its weight, or of each adapter's sum.
        assert error <= 4 * TOLERANCE[actual.dtype], f"{case} {name}: {error:.1e}"


@pytest.mark.sample(12)
@dtypes
@pytest.mark.parametrize("trained", [False, True], ids=["given", "trained"])
@pytest.mark.parametrize("kind", KINDS)
def test_layer_and_delta_with_all_gradients(kind, trained, dtype, adapter_dtype):
    for case in CASES:
        args = arguments(case, dtype, adapter_dtype)
        exact = args.to(torch.float64)
        weights = weights_of(kind, case.lead, len(case.ranks), dtype, trained)
        wide = weights.detach().double().requires_grad_(trained)
        leaves, wide_leaves = ([w] if trained else [] for w in (weights, wide))
        tail = (args.scaling, args.dropout_p, args.rng)
        compare(
            case,
            ops.lora_linear(args.x, args.weight, args.bias, args.A, args.B, *tail, weights),
            reference.lora_linear(exact.x, exact.weight, exact.bias, exact.A, exact.B, *tail, wide),
            [args.x, *args.A, *args.B, *leaves],
            [exact.x, *exact.A, *exact.B, *wide_leaves],
            args.grad,
        )
        compare(
            case,
            ops.lora_delta(args.base, args.x, args.A, args.B, *tail, weights),
            reference.lora_delta(exact.base, exact.x, exact.A, exact.B, *tail, wide),
            [args.base, args.x, *args.A, *args.B, *leaves],
            [exact.base, exact.x, *exact.A, *exact.B, *wide_leaves],
            args.grad,
        )


@dtypes
@pytest.mark.parametrize("trained", [False, True], ids=["given", "trained"])
@pytest.mark.parametrize("kind", [names, sparse_gate])
def test_experts_with_all_gradients(kind, trained, dtype, adapter_dtype):
    for case in EXPERT_CASES:
        args = expert_arguments(case, dtype, adapter_dtype)
        exact = args.exact()
        weights = weights_of(kind, (case.rows,), len(case.ranks), dtype, trained)
        wide = weights.detach().double().requires_grad_(trained)
        leaves, wide_leaves = ([w] if trained else [] for w in (weights, wide))
        tail = (args.scaling, args.dropout_p, args.rng)
        compare(
            case,
            ops.lora_experts(args.base, args.x, args.ends, args.A, args.B, *tail, weights),
            reference.lora_experts(exact.base, exact.x, args.ends, exact.A, exact.B, *tail, wide),
            [args.base, args.x, *args.A, *args.B, *leaves],
            [exact.base, exact.x, *exact.A, *exact.B, *wide_leaves],
            args.grad,
        )


def test_nan_adapter_stays_in_its_rows():
    """A diverged adapter does not affect the others, in forward or backward."""
    args = arguments(Case((12,), 32, 24, (4, 4)), torch.float32, torch.float32)
    with torch.no_grad():
        args.A[1].fill_(torch.nan)
        args.B[1].fill_(torch.nan)
    weights = torch.zeros(12, 2)
    weights[::2, 0] = weights[5, 1] = 1
    y = ops.lora_linear(args.x, args.weight, args.bias, args.A, args.B, args.scaling, row_weights=weights)
    dx, dA, dB = torch.autograd.grad(y, (args.x, args.A[0], args.B[0]), args.grad)
    assert y.isnan().any(1).nonzero().tolist() == dx.isnan().any(1).nonzero().tolist() == [[5]]
    assert dA.isfinite().all() and dB.isfinite().all() and dA.any()


@pytest.mark.parametrize("dropout_p", [0.0, 0.3])
def test_per_row_adapters_match_separate_calls(dropout_p):
    """The gradient of each adapter is that of its rows; one without rows gets zeros."""
    args = arguments(Case((9,), 16, 8, (3, 2, 4), dropout_p), torch.float64, torch.float64)
    owner = torch.tensor([0, 1, 0, 0, -1, 1, 1, 0, -1])
    weights = (owner[:, None] == torch.arange(3)).double()
    tail = (args.scaling, dropout_p, args.rng)
    y = ops.lora_linear(args.x, args.weight, None, args.A, args.B, *tail, weights)
    found = torch.autograd.grad(y, (*args.A, *args.B), args.grad)
    for k in range(3):
        # All adapters stay in the call, since the masks are numbered by them; the others add nothing.
        scaling = [s if j == k else 0.0 for j, s in enumerate(args.scaling)]
        alone = ops.lora_linear(args.x, args.weight, None, args.A, args.B, scaling, dropout_p, args.rng)[owner == k]
        torch.testing.assert_close(y[owner == k], alone)
        wanted = torch.autograd.grad(alone, (args.A[k], args.B[k]), args.grad[owner == k])
        torch.testing.assert_close((found[k], found[3 + k]), wanted)
    assert not found[2].any() and not found[5].any()
    torch.testing.assert_close(y[owner == -1], args.x[owner == -1] @ args.weight.T)


def test_results_do_not_depend_on_the_thread_count():
    args = arguments(Case((300,), 257, 130, (8, 16, 3), 0.1), torch.float32, torch.float32)
    weights = weights_of(sparse_gate, (300,), 3, torch.float32, False)

    def run():
        tail = (args.scaling, args.dropout_p, args.rng, weights)
        y = ops.lora_linear(args.x, args.weight, args.bias, args.A, args.B, *tail)
        return [y, *torch.autograd.grad(y, [args.x, *args.A, *args.B], args.grad)]

    assert_same_with_any_threads(run)


@pytest.mark.long("differentiates numerically")
@pytest.mark.sample(1)
@pytest.mark.parametrize("dropout_p", [0.0, 0.3])
def test_gradcheck_and_gradgradcheck(dropout_p):
    args = arguments(Case((5,), 4, 3, (2, 1), dropout_p), torch.float64, torch.float64)
    weights = torch.tensor([[1, 0], [0, 1], [0, 0], [0.5, -2], [1, 1]], dtype=torch.float64).requires_grad_()
    experts = expert_arguments(ExpertCase((2, 0, 2), 1, 4, 3, (2, 1), dropout_p), torch.float64, torch.float64)

    def layer(x, weights, *factors):
        tail = (args.scaling, dropout_p, args.rng, weights)
        return ops.lora_linear(x, args.weight, None, factors[:2], factors[2:], *tail)

    def mixture(x, weights, *factors):
        tail = (experts.scaling, dropout_p, experts.rng, weights)
        return ops.lora_experts(experts.base.detach(), x, experts.ends, factors[:2], factors[2:], *tail)

    for function, leaves in ((layer, args), (mixture, experts.exact())):
        inputs = (leaves.x, weights, *leaves.A, *leaves.B)
        assert torch.autograd.gradcheck(function, inputs)
        assert torch.autograd.gradgradcheck(function, inputs)


@pytest.mark.long("compiles with Inductor")
@pytest.mark.sample(2, of="compiled layers")
def test_opcheck_and_compile():
    args = arguments(Case((2, 5), 12, 7, (2, 3)), torch.float32, torch.float32)
    weights = weights_of(sparse_gate, (2, 5), 2, torch.float32, True)
    call = (args.base, args.x, args.A, args.B, args.scaling, 0.0, None, weights)
    utils = ("test_schema", "test_autograd_registration", "test_faketensor", "test_aot_dispatch_dynamic")
    torch.library.opcheck(torch.ops.tsugi.lora_delta.default, call, test_utils=utils)
    experts = expert_arguments(ExpertCase((2, 0, 2), 1, 4, 3, (2, 1)), torch.float32, torch.float32)
    mixture = (experts.base, experts.x, experts.ends, experts.A, experts.B, experts.scaling, 0.0, None, weights[0])
    torch.library.opcheck(torch.ops.tsugi.lora_experts.default, mixture, test_utils=utils)

    def loss(*arguments):
        return ops.lora_delta(*arguments).square().sum()

    leaves = (args.x, weights, *args.A)
    expected = torch.autograd.grad(loss(*call), leaves)
    backend = "aot_eager" if " " in torch.__file__ else "inductor"  # whose linker wants a path without spaces
    compiled = torch.compile(loss, fullgraph=True, backend=backend)
    torch.testing.assert_close(torch.autograd.grad(compiled(*call), leaves), expected)


def test_autocast_keeps_row_weight_dtype():
    args = arguments(Case((6,), 8, 8, (2,)), torch.float32, torch.float32)
    weights = torch.full((6, 1), 1.0 + 2**-12, requires_grad=True)
    with torch.autocast("cpu", torch.bfloat16):
        y = ops.lora_linear(args.x, args.weight, None, args.A, args.B, args.scaling, row_weights=weights)
    (gradient,) = torch.autograd.grad(y.float().sum(), weights)
    assert y.dtype == torch.bfloat16 and gradient.dtype == torch.float32


def test_invalid_row_weights_errors():
    args = arguments(Case((2, 3), 8, 8, (2, 1)), torch.float32, torch.float32)

    def said(weights):
        with pytest.raises(RuntimeError) as caught:
            ops.lora_linear(args.x, args.weight, None, args.A, args.B, args.scaling, row_weights=weights)
        return str(caught.value)

    assert "row_weights is [2, 3] but must be [2, 3, 2]" in said(torch.ones(2, 3))
    assert "row_weights is [6, 2] but must be [2, 3, 2]" in said(torch.ones(6, 2))
    assert "row_weights is int64; it must be float32" in said(torch.ones(2, 3, 2, dtype=torch.int64))
    weights = torch.ones(2, 3, 2)
    weights[1, 1, 0] = torch.nan
    assert "row_weights of row 4 and adapter 0 is NaN; it must be finite" in said(weights)
