"""LoRA on MoE experts and routers (``lora.ParamWrapper``): results, adapter states and fallbacks."""

from __future__ import annotations

import copy
import functools
import pickle

import pytest
import torch
import torch.nn.functional as F
from peft import LoraConfig, PeftModel, get_peft_model
from peft.tuners.lora.layer import ParamWrapper
from peft.utils.hotswap import hotswap_adapter
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from support.moe_models import FAMILIES, IMPLEMENTATIONS, adapted_moe, experts_of, small_moe
from support.peft_models import Kept, assert_same, compare, error, run, tiny_llama
from tsugi_kpool import use_backend
from tsugi_kpool.backend.lora.experts import FactoredWeight, Use

IDS = torch.randint(0, 64, (2, 7), generator=torch.Generator().manual_seed(1))
pytestmark = [
    pytest.mark.filterwarnings("ignore:.*is_gradient_checkpointing"),
    pytest.mark.filterwarnings("ignore:tsugi_kpool leaves"),
]


def wrappers(model):
    return [module for module in model.modules() if isinstance(module, ParamWrapper)]


# ---- the numbers -----------------------------------------------------------------------------------------------------


@pytest.mark.sample(19)
@pytest.mark.parametrize("ranks", [(3,), (3, 2)], ids=str)
@pytest.mark.parametrize("family, implementation", IMPLEMENTATIONS)
def test_model_matches_peft(family, implementation, ranks):
    model = adapted_moe(family, implementation, ranks)
    report = compare(model, IDS, tolerance=1e-5)
    assert report.fast_calls == len(wrappers(model)) and report.fallback_calls == {}
    assert {layer.op for layer in report.layers} == {"lora_experts"}


def route(experts, tokens=9, choose=None):
    """Return a router's output: each token's experts and their weights."""
    module = experts.get_base_layer()
    dtype = module.down_proj.dtype
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(tokens, COLUMNS, generator=generator, dtype=torch.float64).to(dtype)
    if type(module).__name__ == "Llama4TextExperts":
        return (x.repeat(module.num_experts, 1),)
    scores = torch.rand(tokens, module.num_experts, generator=generator, dtype=torch.float64)
    ids = scores.topk(min(2, module.num_experts)).indices if choose is None else choose
    return x, ids, torch.rand(ids.shape, generator=generator, dtype=torch.float64).to(dtype)


COLUMNS = 32  # hidden_size


def run_experts(experts, x, *routing):
    """The output, and the gradients of the tokens, the routing weights and everything trainable."""
    experts.zero_grad(set_to_none=True)
    leaf = x.detach().clone().requires_grad_()
    x = leaf * 1.0  # a non-leaf, as in a model
    routing = [t.detach().clone().requires_grad_() if t.is_floating_point() else t for t in routing]
    y = experts(x, *routing)
    (y * torch.linspace(-1, 1, y.numel(), dtype=y.dtype).reshape(y.shape)).sum().backward()
    found = {"output": y.detach(), "x": leaf.grad} | {
        str(i): t.grad for i, t in enumerate(routing) if t.is_floating_point()
    }
    return found | {name: p.grad for name, p in experts.named_parameters() if p.grad is not None}


def same_experts(experts, inputs, tolerance=1e-14):
    theirs = run_experts(experts, *inputs)
    with use_backend(experts, "tsugi") as report:
        ours = run_experts(experts, *inputs)
        assert report.fast_calls == 2 and report.fallback_calls == {}
    assert_same(ours, theirs, tolerance)
    return ours


@pytest.mark.sample(19)
@pytest.mark.parametrize("ranks", [(3,), (1, 4, 2)], ids=str)
@pytest.mark.parametrize("family, implementation", IMPLEMENTATIONS)
def test_experts_are_exact_in_float64(family, implementation, ranks):
    if implementation == "grouped_mm":
        pytest.skip("torch has no grouped product in float64")
    experts = experts_of(adapted_moe(family, implementation, ranks, dtype=torch.float64))
    same_experts(experts, route(experts))


@pytest.mark.sample(12)
@pytest.mark.parametrize("implementation", ["grouped_mm", "eager", "batched_mm"])
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss"])
@pytest.mark.parametrize(
    "choose",
    [
        torch.tensor([[0, 2], [2, 0], [0, 3]]),  # one expert gets no token
        torch.full((5, 1), 1),  # one expert gets all tokens
        torch.tensor([[3]]),  # one token
        torch.empty(0, 2, dtype=torch.int64),  # no token
    ],
    ids=["none for 1", "all for 1", "one token", "no token"],
)
def test_routing_edge_cases(family, implementation, choose):
    experts = experts_of(adapted_moe(family, implementation, (3, 2)))
    inputs = route(experts, len(choose), choose)
    if not len(choose):
        use_backend(experts, "tsugi")
        # In transformers 5.27, the other implementations reject an empty batch when gradients are enabled.
        with torch.set_grad_enabled(implementation == "eager"):
            assert experts(*inputs).shape == (0, COLUMNS)
        return
    ours = same_experts(experts, inputs, 1e-5)
    others = sorted(set(range(4)) - set(choose.flatten().tolist()))
    b = ours["lora_B.a0.weight"].unflatten(1, (-1, 4))
    assert b[:, :, others].abs().max() == 0 < b.abs().max()


@pytest.mark.parametrize("implementation", ["grouped_mm", "eager", "batched_mm"])
def test_rows_of_experts_on_another_rank(implementation):
    experts = experts_of(adapted_moe("qwen3_moe", implementation, (3, 2)))
    experts.get_base_layer()._is_expert_parallel = True
    x, ids, weights = route(experts)
    ids[2:5, 1], weights[2:5, 1] = 4, 0.0  # as transformers marks them
    same_experts(experts, (x, ids, weights), 1e-5)


@pytest.mark.parametrize("implementation", ["grouped_mm", "eager", "batched_mm"])
def test_one_expert(implementation):
    config = dict(num_experts=1, num_experts_per_tok=1)
    experts = experts_of(adapted_moe("qwen3_moe", implementation, (3, 2), router=False, **config))
    same_experts(experts, route(experts), 1e-5)


def test_single_transposed_expert_falls_back():
    config = dict(num_local_experts=1, num_experts_per_tok=1)
    report = use_backend(adapted_moe("gpt_oss", router=False, **config))
    assert {layer.reason for layer in report.left_to_peft} == {
        "the one expert of a transposed module, which PEFT adapts in its own way"
    }


def worst(result, truth):
    return max(error({k: v.double() for k, v in result.items()}, truth).values())


@pytest.mark.parametrize("implementation", ["grouped_mm", "eager", "batched_mm"])
@pytest.mark.parametrize("low", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("adapters", [None, torch.float32], ids=["16-bit adapters", "float32 adapters"])
def test_half_precision_accuracy(low, adapters, implementation):
    experts = experts_of(adapted_moe("qwen3_moe", implementation, (3, 2)).to(low))
    if adapters is not None:
        for name, p in experts.named_parameters():
            if "lora_" in name:
                p.data = p.data.to(adapters)
    inputs = route(experts)
    truth = copy.deepcopy(experts).double()
    truth.get_base_layer().config = copy.copy(truth.get_base_layer().config)
    truth.get_base_layer().config._experts_implementation = "eager"
    truth = run_experts(truth, *[t.double() if t.is_floating_point() else t for t in inputs])
    theirs = run_experts(experts, *inputs)
    use_backend(experts, "tsugi")
    ours = run_experts(experts, *inputs)
    assert {k: v.dtype for k, v in ours.items()} == {k: v.dtype for k, v in theirs.items()}
    assert worst(ours, truth) <= 1.5 * worst(theirs, truth)


@pytest.mark.parametrize("family, implementation", IMPLEMENTATIONS)
def test_autocast(family, implementation):
    model = adapted_moe(family, implementation, (3, 2))
    experts = experts_of(model)
    inputs = route(experts)
    truth = run_experts(copy.deepcopy(experts), *inputs)
    truth = {name: t.double() for name, t in truth.items()}
    with torch.autocast("cpu", torch.bfloat16):
        theirs = run_experts(experts, *inputs)
        use_backend(experts, "tsugi")
        ours = run_experts(experts, *inputs)
    assert {k: v.dtype for k, v in ours.items()} == {k: v.dtype for k, v in theirs.items()}
    assert worst(ours, truth) <= 2 * worst(theirs, truth) + 1e-6


def test_trained_experts_get_their_gradient():
    experts = experts_of(adapted_moe("qwen3_moe", "eager", (3, 2), dtype=torch.float64))
    experts.get_base_layer().down_proj.requires_grad_()
    assert "base_layer.base_layer.down_proj" in same_experts(experts, route(experts))


# ---- the stand-in for a parameter ------------------------------------------------------------------------------------


def stand_in(count=2):
    """Return a proxy for expert weights [4, 8, 4], its dense value, and the recorded materialization reasons."""
    generator = torch.Generator().manual_seed(0)
    base, *factors = (
        torch.randn(4, *shape, generator=generator, dtype=torch.float64).requires_grad_()
        for shape in [(8, 4), *[(8, 3), (3, 4)] * count]
    )
    left, right, scaling, reasons = factors[::2], factors[1::2], [0.5, 2.0][:count], []
    whole = base + sum(s * a @ b for a, b, s in zip(left, right, scaling))
    use = Use(torch.zeros(0), reasons.append)
    return FactoredWeight(base, left, right, scaling, use), whole, reasons


VIEWS = {
    "to": lambda w: w.to(torch.float32),
    "to, by name": lambda w: w.to(dtype=torch.float32),
    "type": lambda w: w.type(torch.float32),
    "float": lambda w: w.float(),
    "mT": lambda w: w.mT,
    "transpose": lambda w: w.transpose(1, -1),
    "an expert": lambda w: w[1],
    "an expert, turned": lambda w: w[torch.tensor(2)].T,
    "an expert, turned by t": lambda w: w[3].t(),
    "chosen experts": lambda w: w[torch.tensor([3, 0, 3])],
}
PRODUCTS = {
    "each its batch": lambda w: torch.ones(4, 2, 8, dtype=w.dtype) @ w,
    "one expert": lambda w: torch.linspace(0, 1, 16, dtype=w.dtype).view(2, 8) @ w[3],
    "one expert, turned": lambda w: F.linear(torch.linspace(0, 1, 8, dtype=w.dtype).view(2, 4), w[0]),
    "a column for each of chosen experts": lambda w: torch.bmm(
        w[torch.tensor([3, 0])], torch.ones(2, 4, 1, dtype=w.dtype)
    ),
    "rows sorted by expert": lambda w: torch._grouped_mm(
        torch.ones(6, 8), w.float(), offs=torch.tensor([1, 3, 3, 6]).int()
    ),
    "rows sorted by expert, where torch has no grouped product": lambda w: torch.ops.transformers.grouped_mm_fallback(
        torch.ones(6, 8), w.float(), offs=torch.tensor([1, 3, 3, 6]).int()
    ),
    "a row for each of chosen experts": lambda w: torch.bmm(
        torch.ones(3, 1, 8, dtype=w.dtype), w[torch.tensor([3, 0, 3])]
    ),
}
OTHERS = {
    "a copy": lambda w: w.to(torch.float32, copy=True),
    "a copy, by name": lambda w: w.to(dtype=torch.float64, copy=True),
    "to a device": lambda w: w.to("cpu", torch.float32),
    "type as a word": lambda w: w.type("torch.FloatTensor"),
    "other dimensions": lambda w: w.transpose(0, 1),
    "a slice": lambda w: w[1:3],
    "arithmetic": lambda w: 1 - w[torch.tensor([1, 1, 2])] * 2,
    "a vector": lambda w: torch.ones(8, dtype=w.dtype) @ w[1],
    "the same rows for all": lambda w: torch.ones(4, 8, dtype=w.dtype) @ w,
    "one batch for all": lambda w: torch.ones(1, 2, 8, dtype=w.dtype) @ w,
    "chosen experts, several rows": lambda w: torch.ones(3, 2, 8, dtype=w.dtype) @ w[torch.tensor([3, 0, 3])],
    "several rows, by bmm": lambda w: torch.bmm(torch.ones(3, 2, 8, dtype=w.dtype), w[torch.tensor([3, 0, 3])]),
    "several columns, by bmm": lambda w: torch.bmm(w[torch.tensor([3, 0])], torch.ones(2, 4, 2, dtype=w.dtype)),
    "all experts on the left": lambda w: torch.bmm(w, torch.ones(4, 4, 1, dtype=w.dtype)),
    "chosen experts, by the grouped product": lambda w: torch._grouped_mm(
        torch.ones(6, 8), w[torch.tensor([3, 0])].float(), offs=torch.tensor([1, 6]).int()
    ),
    "one expert in parts": lambda w: torch._grouped_mm(torch.ones(4, 8), w[1].float(), offs=torch.tensor([4, 8]).int()),
    "an expert's own rows": lambda w: torch._grouped_mm(
        w[1].float(), torch.ones(2, 4, 4), offs=torch.tensor([4, 8]).int()
    ),
    "batches, by the grouped product": lambda w: torch._grouped_mm(torch.ones(4, 2, 8), w.float()),
    "a row of an expert": lambda w: w[1][2],
    "one of chosen experts": lambda w: w[torch.tensor([3, 0])][1],
    "with itself": lambda w: w @ w.mT,
    "as an input": lambda w: F.linear(w, torch.ones(3, 4, dtype=w.dtype)),
    "as a bias": lambda w: F.linear(torch.ones(8, 8, dtype=w.dtype), w[0].T, w[1]),
    "as an input of itself, with a bias": lambda w: F.linear(w[0], w[1], torch.ones(8, dtype=w.dtype)),
    "by the argument's name": lambda w: torch.matmul(torch.ones(2, 8, dtype=w.dtype), other=w[2]),
    "between two others": lambda w: torch.lerp(torch.ones(4, 8, 4, dtype=w.dtype), w, 0.25),
    "on the left": lambda w: torch.matmul(w, torch.ones(4, 2, dtype=w.dtype)),
    "a sum": lambda w: w.sum(),
}


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("what", [*VIEWS, *PRODUCTS, *OTHERS])
def test_proxy_matches_materialized_weight(what, count):
    weight, whole, reasons = stand_in(count)
    do = (VIEWS | PRODUCTS | OTHERS)[what]
    ours, wanted = do(weight), do(whole)
    assert isinstance(ours, FactoredWeight) == (what in VIEWS) and len(reasons) == (what in OTHERS)
    if what in VIEWS:
        assert (ours.shape, ours.dtype) == (wanted.shape, wanted.dtype)
        ours = ours + 0
    torch.testing.assert_close(ours, wanted, rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(
        *(torch.autograd.grad(t.square().sum(), weight.left) for t in (ours, wanted)), rtol=1e-4, atol=1e-4
    )


@pytest.mark.parametrize("factors", [torch.float32, torch.float16])
@pytest.mark.parametrize("what", PRODUCTS)
def test_proxy_matmuls_under_autocast(what, factors):
    weight, whole, _ = stand_in()
    parts = [[factor.to(factors) for factor in side] for side in (weight.left, weight.right)]
    weight = FactoredWeight(weight.base.float(), *parts, weight.scaling, weight.use)
    with torch.autocast("cpu", torch.bfloat16):
        ours, wanted = (PRODUCTS[what](w) for w in (weight, whole.float()))
    error = 1e-5 if (wanted.dtype, factors) == (torch.float32, torch.float32) else 0.02
    torch.testing.assert_close(ours, wanted, rtol=error, atol=error * wanted.abs().max().item())


@pytest.mark.parametrize(
    "pick",
    [
        lambda tokens: tokens[torch.tensor([2, 0, 2, 1])],
        lambda tokens: tokens[torch.tensor([2, 0, 2, 1], dtype=torch.int32)],
        lambda tokens: tokens[torch.tensor([True, True, False, True, True])],
        lambda tokens: tokens[:, torch.arange(7, -1, -1)],
        lambda tokens: tokens[torch.tensor([[2], [0], [2], [1]]), torch.arange(7, -1, -1)],
        lambda tokens: tokens[1:],
        lambda tokens: (tokens * 2)[torch.tensor([2, 0, 2, 1])],
    ],
    ids=["rows", "rows in 32 bits", "a mask", "columns", "rows and columns", "a slice", "other tensors' rows"],
)
@pytest.mark.parametrize("known", [True, False])
def test_gradients_of_gathered_rows(pick, known):
    weight, whole, _ = stand_in()
    leaf = torch.linspace(-1, 1, 40).view(5, 8).requires_grad_()
    tokens = leaf * 1.0
    weight.use.tokens = tokens if known else tokens.detach()
    x = pick(tokens)
    ends = torch.tensor([1, 3, 3, len(x)]).int()
    found = [
        torch.autograd.grad(
            torch._grouped_mm(x, w.float(), offs=ends).square().sum(), [leaf, *weight.left], retain_graph=True
        )
        for w in (weight, whole)
    ]
    torch.testing.assert_close(*found, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("has_gradients", [False, True])
def test_sizes_and_requires_grad_materialize_nothing(has_gradients):
    weight, whole, reasons = stand_in()
    assert (weight.numel(), weight.itemsize, weight.element_size()) == (whole.numel(), whole.itemsize, whole.itemsize)
    with torch.set_grad_enabled(has_gradients):
        assert weight.requires_grad == has_gradients
    assert not reasons


def test_report_of_adapters_that_are_partitioned():
    """DeepSpeed's ZeRO-3 leaves each parameter empty between calls."""
    report = use_backend(model := adapted_moe("mixtral"))
    for parameter in model.parameters():
        parameter.data = parameter.new_empty(0)
    reasons = [layer.reason for layer in report.layers if layer.parameter]
    assert reasons and all("not a plain nn.Parameter (sharded" in reason for reason in reasons)
    assert "sharded" in str(report)


@pytest.mark.parametrize("count", [1, 2])
def test_materialized_weight_is_cached(count):
    weight, whole, reasons = stand_in(count)
    assert weight.to(weight.dtype) is weight
    with torch.no_grad():
        assert weight.materialize("this") is weight.materialize("that")
    assert weight.materialize("that").requires_grad
    assert weight.materialize("that") is weight.materialize("that")
    weight.mT.materialize("another")
    assert len(reasons) == 1, "of one parameter in one call"


# ---- what it costs ---------------------------------------------------------------------------------------------------


class Largest(TorchDispatchMode):
    """Records the size of the largest floating-point tensor that torch's operators create."""

    def __init__(self):
        super().__init__()
        self.elements = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if not function.is_view and isinstance(result, torch.Tensor) and result.is_floating_point():
            self.elements = max(self.elements, result.numel())
        return result


@pytest.mark.parametrize("implementation", ["grouped_mm", "eager"])
def test_no_weight_sized_temporaries(implementation):
    experts = experts_of(adapted_moe("qwen3_moe", implementation, (3, 2)))
    inputs = route(experts, tokens=4)
    smallest = experts.get_base_layer().down_proj.numel()
    with Largest() as theirs:
        run_experts(experts, *inputs)
    use_backend(experts, "tsugi")
    with Largest() as ours:
        run_experts(experts, *inputs)
    assert ours.elements < smallest <= theirs.elements


def kept_by(experts, inputs):
    """Count the elements that autograd saves in forward, excluding parameters and counting each storage once."""
    parameters = {p.untyped_storage().data_ptr() for p in experts.parameters()}
    kept = {}
    x, *routing = inputs
    y = experts(x.detach().clone().requires_grad_() * 1.0, *routing)
    nodes, seen = [y.grad_fn], set()
    while nodes:
        node = nodes.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        nodes += [following for following, _ in node.next_functions]
        found = [getattr(node, name) for name in dir(node) if name.startswith("_saved_")]
        for t in [*found, *getattr(node, "saved_tensors", ())]:
            if isinstance(t, torch.Tensor) and t.untyped_storage().data_ptr() not in parameters:
                kept[t.untyped_storage().data_ptr()] = t.untyped_storage().nbytes() // t.element_size()
    return sum(kept.values())


def test_tokens_are_saved_once():
    tokens, top_k, inner, rank = 40, 2, 24, 3
    experts = experts_of(adapted_moe("qwen3_moe", ranks=(rank,)))
    inputs = route(experts, tokens)
    use_backend(experts, "tsugi")
    experts.requires_grad_(False)
    frozen = kept_by(experts, inputs)
    for name, p in experts.named_parameters():
        p.requires_grad_("lora_" in name)
    more = kept_by(experts, inputs) - frozen
    assert more <= tokens * (COLUMNS + top_k * (inner + 2 * rank) + top_k) + 4, "x, H, the rows and their ends"


@pytest.mark.parametrize("frozen", ["lora_A", "lora_B", "lora_A.a0", "tokens", "gate_up_proj"])
def test_frozen_tensors_get_no_gradient(frozen):
    experts = experts_of(adapted_moe("qwen3_moe", "grouped_mm", (3, 2)))
    inputs = route(experts)
    for name, p in experts.named_parameters():
        p.requires_grad_(
            "lora_" in name and frozen not in name and (frozen != "gate_up_proj" or "base_layer" not in name)
        )

    def run():
        if frozen != "tokens":
            return run_experts(experts, *inputs)
        experts.zero_grad(set_to_none=True)
        experts(*inputs).square().sum().backward()
        return {name: p.grad for name, p in experts.named_parameters() if p.grad is not None}

    theirs = run()
    use_backend(experts, "tsugi")
    assert_same(run(), theirs, 1e-5)


@pytest.mark.parametrize("frozen", [None, "lora_A", "lora_B"])
@pytest.mark.parametrize("implementation", ["grouped_mm", "eager", "batched_mm"])
def test_double_backward(implementation, frozen):
    experts = experts_of(adapted_moe("qwen3_moe", implementation, (3, 2)))
    x, ids, weights = route(experts)
    for name, p in experts.named_parameters():
        p.requires_grad_("lora_" in name and str(frozen) not in name)
    wanted = [p for p in experts.parameters() if p.requires_grad]

    def second():
        tokens = x.clone().requires_grad_()
        first = torch.autograd.grad(
            experts(tokens * 1.0, ids, weights).square().sum(), [tokens, *wanted], create_graph=True
        )
        return torch.autograd.grad(sum(g.square().sum() for g in first), [tokens, *wanted])

    theirs = second()
    use_backend(experts, "tsugi")
    for ours, expected in zip(second(), theirs, strict=True):
        assert (ours - expected).norm() <= 1e-5 * expected.norm()


def test_saved_tensor_hooks():
    experts = experts_of(adapted_moe("qwen3_moe", ranks=(3, 2)))
    inputs = route(experts)
    theirs = run_experts(experts, *inputs)
    use_backend(experts, "tsugi")
    with torch.autograd.graph.save_on_cpu():
        ours = run_experts(experts, *inputs)
    assert_same(ours, theirs, 1e-5)


# ---- states ----------------------------------------------------------------------------------------------------------


def test_add_and_delete_adapters():
    model = adapted_moe("mixtral", ranks=(3, 2, 4))
    use_backend(model, "tsugi")
    for active in (["a1"], ["a2", "a0"], ["a0", "a1", "a2"]):
        model.base_model.set_adapter(active)
        compare(model, IDS)
    model.delete_adapter("a1")
    model.base_model.set_adapter(["a0", "a2"])
    compare(model, IDS)
    model.add_adapter("late", copy.copy(model.peft_config["a0"]))
    model.base_model.set_adapter(["late", "a0"])
    compare(model, IDS)


def test_disabled_and_merged_adapters():
    model = adapted_moe("gpt_oss", ranks=(3, 2))
    report = use_backend(model, "tsugi")
    with model.disable_adapter():
        compare(model, IDS)
        assert {layer.reason for layer in report.layers} == {"adapters are disabled"}
    before = run(model, IDS)
    model.merge_adapter()
    assert_same({"output": run(model, IDS)["output"]}, {"output": before["output"]}, 2e-5)
    assert {layer.reason for layer in report.layers} == {"adapters are merged into the base weight"}
    model.unmerge_adapter()
    assert_same(run(model, IDS), before, 2e-5)
    assert set(report.fallback_calls) == {"adapters are disabled", "adapters are merged into the base weight"}
    merged = model.merge_and_unload()
    assert not wrappers(merged)
    assert_same({"output": run(merged, IDS)["output"]}, {"output": before["output"]}, 2e-5)


def test_save_load_and_hotswap(tmp_path):
    model = adapted_moe("qwen3_moe", ranks=(3,))
    use_backend(model, "tsugi")
    model.save_pretrained(tmp_path / "first", selected_adapters=["a0"])
    expected = run(model, IDS)["output"]
    loaded = PeftModel.from_pretrained(small_moe("qwen3_moe"), tmp_path / "first" / "a0").train()
    report = use_backend(loaded, "tsugi")
    assert torch.equal(run(loaded, IDS)["output"], expected) and report.fast_calls == 6

    other = adapted_moe("qwen3_moe", ranks=(3,))
    with torch.no_grad():
        for name, p in other.named_parameters():
            if "lora_" in name:
                p.mul_(0.5)
    other.save_pretrained(tmp_path / "second", selected_adapters=["a0"])
    hotswap_adapter(model, tmp_path / "second" / "a0", adapter_name="a0")
    assert_same({"output": run(model, IDS)["output"]}, {"output": run(other, IDS)["output"]})


def test_copied_and_pickled():
    model = adapted_moe("qwen3_moe", ranks=(3, 2))
    use_backend(model, "tsugi")
    expected = run(model, IDS)
    twin = copy.deepcopy(model)
    assert_same(run(twin, IDS), expected, 0.0)
    assert use_backend(twin).fast_calls == 6, "a copy counts for itself, on the ops"
    rebuilt = pickle.loads(pickle.dumps(experts_of(model)))
    assert type(rebuilt) is ParamWrapper
    assert_same(run_experts(rebuilt, *route(rebuilt)), run_experts(experts_of(model), *route(rebuilt)))


def test_restore_peft_backend():
    model = adapted_moe("qwen3_moe")
    with use_backend(model, "tsugi") as report:
        run(model, IDS)
    assert all(type(wrapper) is ParamWrapper for wrapper in wrappers(model))
    assert report.fast_calls == 6
    assert not any(isinstance(v, torch.Tensor) for w in wrappers(model) for v in vars(w.get_base_layer()).values())


def test_proxy_is_removed_on_error():
    experts = experts_of(adapted_moe("qwen3_moe"))
    use_backend(experts, "tsugi")
    x, ids, weights = route(experts)
    with pytest.raises(RuntimeError):
        experts(x[:, :5], ids, weights)
    assert isinstance(experts.get_base_layer().down_proj, nn.Parameter)


@pytest.mark.parametrize("implementation", ["grouped_mm", "eager"])
@pytest.mark.parametrize("reentrant", [True, False])
def test_gradient_checkpointing(implementation, reentrant):
    model = adapted_moe("qwen3_moe", implementation, (3, 2))
    expected = run(model, IDS)
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    model.enable_input_require_grads()
    report = use_backend(model, "tsugi")
    assert_same(run(model, IDS), expected)
    assert report.fast_calls > 6, "forward and again for the backward"


@pytest.mark.parametrize(
    "implementation, changed", [("grouped_mm", "tokens"), ("grouped_mm", "A"), ("eager", "A"), ("batched_mm", "A")]
)
def test_in_place_edit_before_backward_raises(implementation, changed):
    experts = experts_of(adapted_moe("qwen3_moe", implementation))
    use_backend(experts, "tsugi")
    x, *routing = route(experts)
    tokens = x.requires_grad_() * 1.0
    loss = experts(tokens, *routing).sum()
    with torch.no_grad():
        (tokens if changed == "tokens" else experts.lora_A["a0"].weight).mul_(2)
    with pytest.raises(RuntimeError, match="modified (by an )?inplace"):
        loss.backward()


def test_experts_implementation_can_change():
    model = adapted_moe("qwen3_moe", "grouped_mm", (3, 2))
    report = use_backend(model, "tsugi")
    outputs = []
    for implementation in ("grouped_mm", "eager", "batched_mm"):
        model.set_experts_implementation(implementation)
        outputs.append(run(model, IDS))
    assert report.fast_calls == 18
    assert_same(outputs[1], outputs[0])
    assert_same(outputs[2], outputs[0])


@pytest.mark.long("compiles a model")
@pytest.mark.sample(2, of="compiled layers")
def test_compile():
    model = adapted_moe("qwen3_moe", ranks=(3,), num_hidden_layers=1)
    expected = run(model, IDS)
    report = use_backend(model, "tsugi")
    ours = run(torch.compile(model, backend="aot_eager"), IDS)
    assert_same({name.removeprefix("_orig_mod."): value for name, value in ours.items()}, expected, 2e-5)
    assert report.fast_calls == 3
    torch._dynamo.reset()


# ---- what is left to PEFT --------------------------------------------------------------------------------------------


class OwnExperts(nn.Module):
    """A third-party experts module."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(3, 5, 4))

    def forward(self, x):
        return torch.einsum("ti,eoi->to", x, self.weight)


class Around(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, x):
        return self.inner(x)


def adapted(inner, parameter, **config):
    torch.manual_seed(0)
    settings = dict(r=2, target_modules=[], target_parameters=[parameter], init_lora_weights=False) | config
    return get_peft_model(Around(inner), LoraConfig(**settings))


def test_custom_forward_falls_back():
    model = adapted(OwnExperts(), "inner.weight")
    report = compare(model, torch.randn(6, 4), backend="auto")
    (layer,) = report.left_to_peft
    assert layer.parameter == "weight" and layer.reason.startswith("the forward of OwnExperts is ")
    with pytest.raises(RuntimeError, match="the forward of OwnExperts is"):
        use_backend(model, "tsugi")


def test_linear_weight_as_target_parameter():
    model = adapted(nn.Linear(6, 3), "inner.weight")
    report = compare(model, torch.randn(2, 5, 6))
    assert report.fast_calls == 1
    model.train().requires_grad_()
    compare(model, torch.randn(6))


def test_non_matmul_use_counts_as_fallback():
    model = adapted(nn.Embedding(6, 3), "inner.weight")
    report = compare(model, torch.tensor([[1, 5, 1]]), backend="auto")
    reason = "the parameter is used in embedding, which is not a product of tokens with it"
    assert report.fallback_calls == {reason: 1} and report.fast_calls == 0
    use_backend(model, "tsugi")
    with pytest.raises(RuntimeError, match="of 'weight' .* is used in embedding"):
        model(torch.tensor([1]))


class Doubled(nn.Module):
    def forward(self, x):
        return 2 * x


def test_parametrized_weight():
    linear = nn.Linear(4, 3)
    nn.utils.parametrize.register_parametrization(linear, "weight", Doubled())
    model = adapted(linear, "inner.weight")
    report = compare(model, torch.randn(2, 4), backend="auto")
    assert "parametrised" in report.left_to_peft[0].reason and not report.fast_calls


def test_custom_experts_implementation(monkeypatch):
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS, grouped_mm_experts_forward

    @functools.wraps(grouped_mm_experts_forward)
    def own(self, *args):
        return grouped_mm_experts_forward(self, *args)

    own.__module__ = "mine"
    monkeypatch.setitem(ALL_EXPERTS_FUNCTIONS._global_mapping, "mine", own)
    experts = experts_of(adapted_moe("qwen3_moe"))
    experts.get_base_layer().config._experts_implementation = "mine"
    theirs = run_experts(experts, *route(experts))
    report = use_backend(experts, "auto")
    assert {layer.reason for layer in report.left_to_peft} == {"the experts implementation is 'mine'"}
    assert_same(run_experts(experts, *route(experts)), theirs, 0.0)


def substitute(module):
    module.weight = Kept(module.weight.detach())


def test_patched_peft_proxy(monkeypatch):
    from peft.tuners.lora import layer

    def forward(self, W):
        return W

    monkeypatch.setattr(layer._LoraParameterProxy, "forward", forward)
    report = use_backend(experts_of(adapted_moe("qwen3_moe")))
    assert {each.reason for each in report.layers} == {
        "PEFT's _LoraParameterProxy.forward was replaced by test_experts"
    }


@pytest.mark.parametrize(
    "change, reason",
    [
        (lambda w: setattr(w, "scaling", {"a0": torch.tensor(1.0)}), "scaling is a tensor"),
        (lambda w: setattr(w.lora_A["a0"], "weight", nn.Parameter(torch.randn(12, 5))), "parameter's shape"),
        (lambda w: w.lora_A["a0"].to(torch.float64), "differ in dtype"),
        (lambda w: w.lora_A["a0"].to("meta"), "on another device than the parameter"),
        (lambda w: w.lora_B["a0"].to("meta"), "on another device than the parameter"),
        (lambda w: w.lora_variant.update(other=1, a0=Doubled()), "LoRA variant Doubled"),
        (lambda w: substitute(w.lora_A["a0"]), "not a plain nn.Parameter"),
        (lambda w: substitute(w.lora_B["a0"]), "not a plain nn.Parameter"),
        (lambda w: setattr(w.get_base_layer(), "forward", lambda x, *routing: x), "was replaced on the instance"),
        (lambda w: w.to("meta"), "device type 'meta'"),
    ],
)
def test_fallback_reasons(change, reason):
    experts = experts_of(adapted_moe("qwen3_moe", "eager"))
    use_backend(experts, "tsugi")
    change(experts)
    x, *routing = route(experts)
    device = experts.get_base_layer().down_proj.device
    with pytest.raises(RuntimeError, match=reason):
        experts(x.to(device), *[t.to(device) for t in routing])


def test_adapter_names_raises_peft_error():
    experts = experts_of(adapted_moe("qwen3_moe"))
    use_backend(experts)
    with pytest.raises(ValueError, match="does not support mixed adapter batches"):
        experts(*route(experts), adapter_names=["a0"] * 9)


def test_func_transform_raises_peft_error():
    model = adapted(nn.Linear(4, 3), "inner.weight")
    report = use_backend(model)
    with pytest.raises(RuntimeError, match="requires_grad_"):
        torch.func.vmap(model)(torch.randn(5, 2, 4))
    assert list(report.fallback_calls) == ["inside a torch.func transform or forward-mode differentiation"]


def test_accelerate_hooks_and_string_active_adapter():
    from accelerate.hooks import ModelHook, add_hook_to_module

    experts = experts_of(adapted_moe("qwen3_moe", "eager"))
    theirs = run_experts(experts, *route(experts))
    add_hook_to_module(experts.get_base_layer(), ModelHook())
    for wrapper in wrappers(experts):
        wrapper._active_adapter = "a0"
    report = use_backend(experts, "tsugi")
    assert_same(run_experts(experts, *route(experts)), theirs, 1e-5)
    assert report.fast_calls == 2


def test_nested_wrappers_with_partial_fallback():
    experts = experts_of(adapted_moe("qwen3_moe", "grouped_mm", (3,)))
    theirs = run_experts(experts, *route(experts))
    use_backend(experts)
    for name in ("scaling", "base_layer"):
        layer = experts if name == "scaling" else experts.base_layer
        layer.scaling = {"a0": torch.tensor(layer.scaling["a0"])}
        assert_same(run_experts(experts, *route(experts)), theirs)
        layer.scaling = {"a0": layer.scaling["a0"].item()}


def test_the_report_names_each_parameter():
    report = use_backend(adapted_moe("qwen3_moe", ranks=(3, 2)), "tsugi")
    assert [layer.parameter for layer in report.layers][:3] == ["down_proj", "gate_up_proj", "weight"]
    text = str(report)
    assert "6 of 6 LoRA layers accelerated" in text and "experts.base_layer [gate_up_proj]" in text


def test_layers_added_later():
    model = tiny_llama()
    with use_backend() as report:
        model = get_peft_model(model, LoraConfig(r=2, target_modules=[], target_parameters=["up_proj.weight"]))
        run(model, IDS)
        assert report.fast_calls == 2


@pytest.mark.parametrize("family", FAMILIES)
def test_generate_matches_peft(family):
    model = adapted_moe(family, ranks=(3,)).eval()
    settings = dict(max_new_tokens=4, do_sample=False, pad_token_id=2)
    theirs = model.generate(input_ids=IDS, **settings)
    report = use_backend(model, "tsugi")
    assert torch.equal(model.generate(input_ids=IDS, **settings), theirs) and report.fast_calls >= 4 * 3
