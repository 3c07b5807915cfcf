"""Frozen layers without LoRA: when they are accelerated, and how they follow later changes to the model."""

from __future__ import annotations

import copy
import io
import warnings

import pytest
import torch
import torch.nn.functional as F
from peft import LoraConfig
from torch import nn
from transformers import GPT2Config, GPT2LMHeadModel
from transformers.pytorch_utils import Conv1D

from support.causal_models import tiny_model
from support.moe_models import IMPLEMENTATIONS, adapted_moe, experts_of, small_moe
from support.peft_models import assert_as_exact, assert_same, error, exact, lora_model, run, tiny_llama
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import dense as frozen

ALL = 15  # including four base layers of LoRA layers
IDS = torch.randint(0, 64, (2, 9), generator=torch.Generator().manual_seed(1))


@pytest.fixture(autouse=True)
def slow(monkeypatch):
    """Simulate a CPU without native 16-bit matmuls."""
    monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset({torch.bfloat16, torch.float16}))


def model_of(dtype=torch.bfloat16, **config):
    return lora_model(tiny_llama(), count=1, targets=["q_proj", "gate_proj"], dtype=dtype, **config)


def linears(model) -> dict[str, nn.Module]:
    return {name: m for name, m in model.named_modules() if isinstance(m, (nn.Linear, Conv1D)) and "lora_" not in name}


def swapped(model) -> set[str]:
    return {name for name, layer in linears(model).items() if type(layer) not in (nn.Linear, Conv1D)}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_accuracy_matches_torch(dtype):
    model = model_of(dtype)
    theirs, truth = run(model, IDS), exact(model, IDS)
    report = use_backend(model)
    ours = run(model, IDS)
    assert ours.keys() == theirs.keys()
    assert_as_exact(ours, theirs, truth, 1.5)
    names = {layer.name.split(".")[-1] for layer in report.frozen}
    assert names == {"k_proj", "v_proj", "o_proj", "up_proj", "down_proj", "lm_head"}
    assert len(report.frozen) == 11 and "without LoRA: 11 accelerated" in str(report)
    assert len(report.layers) == 4 and report.not_lora == []


def test_fast_dtype_uses_torch(monkeypatch):
    model = model_of(torch.float32)
    report = use_backend(model)
    assert swapped(model) == set() and report.frozen == [] and "frozen" not in str(report)
    monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset())
    model = model_of()
    use_backend(model)
    assert swapped(model) == set()


@pytest.mark.parametrize("undo", ["peft", "context", "everywhere"])
def test_restore_frozen_layers(undo):
    if undo == "everywhere":
        with use_backend() as report:
            model = model_of()
            assert len(swapped(model)) == ALL
            model(IDS)
            assert report.fast_calls == 4, "of LoRA layers"
    else:
        model = model_of()
        with use_backend(model):
            assert len(swapped(model)) == ALL
            if undo == "peft":
                use_backend(model, "peft")
    assert swapped(model) == set()
    assert not any("tsugi" in name for layer in linears(model).values() for name in vars(layer))


def test_context_manager_keeps_earlier_swap():
    model = model_of()
    use_backend(model)
    with use_backend(model, "peft"):
        assert swapped(model) == set()
    assert len(swapped(model)) == ALL


def test_pickles_have_plain_layers_and_copies_keep_their_speed():
    model = lora_model(tiny_llama(), count=1, targets=["q_proj"], dtype=torch.bfloat16, modules_to_save=["lm_head"])
    use_backend(model)
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    for other, fast in ((copy.deepcopy(model), swapped(model)), (torch.load(file, weights_only=False), set())):
        assert swapped(other) == fast
        assert other.state_dict().keys() == model.state_dict().keys()
        assert (other(IDS).logits - model(IDS).logits).norm() <= 0.02 * model(IDS).logits.norm()


@pytest.mark.parametrize("change", ["hook", "resize", "copy"])
def test_head_stays_accelerated(change):
    model, seen = model_of(), []
    use_backend(model)
    if change == "hook":
        model.lm_head.register_forward_hook(lambda *_: seen.append(1))
    elif change == "resize":
        model.resize_token_embeddings(80, mean_resizing=False)
    model = copy.deepcopy(model) if change == "copy" else model
    model(IDS)
    assert model.lm_head._tsugi_calls.fast == 1 and len(seen) == (change == "hook")


def test_merged_copy_has_plain_layers():
    use_backend(model := model_of())
    assert swapped(copy.deepcopy(model).merge_and_unload()) == set()


def test_report_names_a_layer_that_was_never_called():
    report = use_backend(model := model_of())
    model.base_model.model.model(IDS)  # as a trainer that multiplies by the head's weight itself
    assert "never called, so not faster: lm_head" in str(report)
    model(IDS)
    assert "never called" not in str(report)


@pytest.mark.parametrize("config", [{}, dict(modules_to_save=["lm_head"])], ids=["frozen head", "trained head"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_grad_mode_does_not_change_the_result(dtype, config):
    base = tiny_llama(hidden_size=256, intermediate_size=256, vocab_size=256)
    use_backend(model := lora_model(base, count=1, targets=["v_proj"], dtype=dtype, **config))
    with torch.autocast("cpu"):
        logits = model(IDS.repeat(2, 1)).logits
        with torch.no_grad():
            assert torch.equal(model(IDS.repeat(2, 1)).logits, logits)


def test_frozen_layer_gets_lora_later():
    model = model_of()
    report = use_backend(model)
    model.add_adapter("more", LoraConfig(r=2, target_modules=["lm_head", "k_proj"], init_lora_weights=False))
    model.base_model.set_adapter(["a0", "more"])
    assert len(report.accelerated) == 7 and {layer.op for layer in report.layers} == {"lora_linear"}
    assert len(report.frozen) == 8 and len(swapped(model)) == ALL
    truth = exact(model, IDS)
    assert all(value < 0.03 for value in error(run(model, IDS), truth).values())


@pytest.mark.parametrize("state", ["disabled", "merged", "inactive"])
def test_base_layer_without_active_adapter(state):
    model = model_of()
    x = torch.randn(9, 32).bfloat16()
    layer = model.get_submodule("base_model.model.model.layers.0.self_attn.q_proj")
    if state == "merged":
        layer.merge()
    elif state == "disabled":
        layer.enable_adapters(False)
    else:
        layer.set_adapter([])
    theirs = run(layer, x)
    use_backend(model)
    before = layer.base_layer.__dict__["_tsugi_calls"].fast
    ours = run(layer, x)
    assert layer.base_layer.__dict__["_tsugi_calls"].fast == before + 1
    assert all((ours[name] - theirs[name]).norm() <= 0.01 * theirs[name].norm() for name in theirs)


def test_unload_restores_frozen_layers():
    model = model_of()
    use_backend(model)
    merged = model.merge_and_unload()
    assert swapped(merged) == set() and len(linears(merged)) == ALL


def test_gpt2_conv1d():
    torch.manual_seed(0)
    base = GPT2LMHeadModel(GPT2Config(n_embd=32, n_layer=1, n_head=2, vocab_size=64))
    model = lora_model(base, count=1, targets=["c_attn"], dtype=torch.bfloat16)
    model.eval()
    theirs = run(model, IDS)
    report = use_backend(model)
    assert sorted(layer.kind for layer in report.frozen) == ["Conv1D"] * 3 + ["Linear"]
    assert_as_exact(run(model, IDS), theirs, exact(model, IDS), 1.5)


def test_trainable_layer_uses_torch_and_trainable_experts_warn():
    model = lora_model(tiny_llama(), count=1, targets=["q_proj"], dtype=torch.bfloat16, modules_to_save=["lm_head"])
    theirs = run(model, IDS)
    report = use_backend(model)
    assert not any(layer.name.endswith("lm_head.modules_to_save.a0") for layer in report.frozen)
    ours = run(model, IDS)
    trained = next(name for name in ours if "lm_head" in name)
    assert (ours[trained] - theirs[trained]).norm() <= 0.02 * theirs[trained].norm()
    large = tiny_model("mixtral", intermediate_size=2**14)
    model = lora_model(large, count=1, targets=["q_proj"], dtype=torch.bfloat16).requires_grad_()
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        use_backend(model)
        use_backend(model)
    (warning,) = (str(each.message) for each in told if "is trained in" in str(each.message))
    assert "experts'" in warning and "bfloat16" in warning and "dtype=torch.float32" in warning


def test_later_cast_and_autocast():
    model = model_of()
    use_backend(model)
    with torch.autocast("cpu", torch.bfloat16):
        ours = model(IDS).logits
        use_backend(model, "peft")
        theirs = model(IDS).logits
    assert ours.dtype is theirs.dtype and (ours - theirs).norm() <= 0.02 * theirs.norm()
    use_backend(model)
    model.float()
    got = run(model, IDS)
    use_backend(model, "peft")
    assert_same(got, run(model, IDS))


def test_dtype_mismatch_raises_torch_error():
    model = model_of()
    use_backend(model)
    head = model.get_submodule("base_model.model.lm_head")
    with pytest.raises(RuntimeError, match="same dtype"):
        head(torch.randn(9, 32))
    with pytest.raises(RuntimeError, match="shapes"):
        head(torch.randn(9, 31).bfloat16())


@pytest.mark.long("compiles a model")
def test_under_compile():
    model = model_of()
    use_backend(model)
    with torch.no_grad():
        want = model(IDS).logits
        got = torch.compile(model, backend="aot_eager")(IDS).logits
    assert (got - want).norm() <= 0.02 * want.norm()


class Routed(nn.Module):
    """The last layer's experts, one of which gets no token."""

    def __init__(self, model):
        super().__init__()
        self.experts = experts_of(model)

    def forward(self, x):
        ids = torch.tensor([[0, 2], [2, 0], [3, 2]] * 3)[: len(x)]
        return self.experts(x, ids, torch.tensor([[0.75, 0.25]] * len(x), dtype=x.dtype).reshape(-1, 2))


def experts_run(model, **kwargs):
    dtype = next(experts_of(model).parameters()).dtype
    x = torch.randn(9, 32, generator=torch.Generator().manual_seed(2)).bfloat16().to(dtype)
    return run(Routed(model), x, **kwargs)


@pytest.mark.parametrize("adapted", [False, True])
@pytest.mark.parametrize(
    "family, implementation",
    [each for each in IMPLEMENTATIONS if each[0] in ("qwen3_moe", "gpt_oss", "deepseek_v3")],
)
def test_experts(monkeypatch, family, implementation, adapted):
    if adapted:
        model = adapted_moe(family, implementation, dtype=torch.bfloat16, router=False)
    else:
        model = lora_model(small_moe(family, implementation), count=1, targets=["o_proj"], dtype=torch.bfloat16)
    theirs, truth = experts_run(model), experts_run(copy.deepcopy(model).float())
    report = use_backend(model)
    products = []
    monkeypatch.setattr(frozen, "product", lambda *a, original=frozen.product: products.append(a) or original(*a))
    assert_as_exact(experts_run(model), theirs, truth, 1.5)
    # In transformers 5.27, the other implementations reject an empty batch when gradients are enabled.
    with torch.set_grad_enabled(implementation == "eager" or not adapted):
        assert Routed(model)(torch.empty(0, 32).bfloat16()).shape == (0, 32)
    assert (len(products) >= 2 * 3) == (implementation != "batched_mm")
    found = [layer.name for layer in report.frozen if layer.name.endswith("experts")]
    assert len(found) == (0 if adapted else 1 if family == "deepseek_v3" else 2) and "lora_linear" in {
        layer.op for layer in report.frozen
    }
    copied = copy.deepcopy(model)
    use_backend(model, "peft")
    use_backend(copied, "peft")
    for other in (copied, model):
        assert not any(hasattr(module, "_tsugi_peft_class") for module in experts_of(other).modules())


def test_trainable_or_autocast_experts_use_torch(monkeypatch):
    monkeypatch.setattr(frozen, "product", None)  # must not be called
    model = lora_model(small_moe("qwen3_moe"), count=1, targets=["q_proj"], dtype=torch.bfloat16)
    use_backend(model)
    experts_run(model, context=lambda: torch.autocast("cpu", torch.bfloat16))
    experts_of(model).requires_grad_(True)
    assert {"experts.gate_up_proj", "experts.down_proj"} <= experts_run(model).keys()


def test_an_expert_that_gets_lora_later():
    model = lora_model(small_moe("qwen3_moe"), count=1, targets=["q_proj"], dtype=torch.bfloat16)
    report = use_backend(model)
    assert sum(layer.name.endswith("experts") for layer in report.frozen) == 2
    model.add_adapter("more", LoraConfig(r=2, target_parameters=["mlp.experts.down_proj"], init_lora_weights=False))
    model.base_model.set_adapter("more")
    truth = experts_run(copy.deepcopy(model).float())
    assert all(value < 0.03 for value in error(experts_run(model), truth).values())
    assert sum(layer.op == "lora_experts" for layer in report.layers) == 2


def test_dense_experts():
    model = lora_model(small_moe("llama4", "eager"), count=1, targets=["q_proj"], dtype=torch.bfloat16)
    experts = experts_of(model)
    x = torch.randn(4 * 9, 32, generator=torch.Generator().manual_seed(2)).bfloat16()
    theirs, truth = run(experts, x), run(copy.deepcopy(experts).float(), x.float())
    use_backend(model)
    ours, before = run(experts, x), experts.__dict__["_tsugi_calls"].fast
    assert before == 1
    assert_as_exact(ours, theirs, truth, 1.5)


@pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="torch 2.16 has no torch.jit.trace")
def test_traced_experts_use_torch():
    model = lora_model(small_moe("qwen3_moe", "eager"), count=1, targets=["q_proj"], dtype=torch.bfloat16)
    use_backend(model)
    with torch.no_grad():
        traced = torch.jit.trace(Routed(model), torch.randn(9, 32).bfloat16(), check_trace=False)
    assert "tsugi::" not in str(traced.inlined_graph) and "aten::linear" in str(traced.inlined_graph)


def test_matmul_call_forms():
    x, weight = torch.randn(9, 600).bfloat16(), torch.randn(600, 600).bfloat16()
    batches, experts, ends = x[None], weight[None], torch.tensor([9], dtype=torch.int32)
    out = torch.empty_like(x)
    calls = {
        "linear": lambda: F.linear(input=x, weight=weight),
        "bias": lambda: F.linear(x, weight, bias=x[0]),
        "matmul": lambda: torch.matmul(x, other=weight),
        "operator": lambda: x @ weight,
        "method": lambda: x.matmul(weight),
        "out": lambda: torch.mm(x, weight, out=out),
        "bmm": lambda: torch.bmm(batches, mat2=experts),
        "grouped": lambda: torch._grouped_mm(x, experts, ends),
        "all": lambda: torch._grouped_mm(x, experts, ends, None, torch.bfloat16),
    }
    for name, call in calls.items():
        wanted = call().clone()
        with frozen.FastMatmulMode():
            got = call()
        assert got.dtype is wanted.dtype and (got - wanted).norm() <= 0.01 * wanted.norm(), name


@pytest.mark.parametrize("rows", [1, 6, 24])
def test_last_logits_of_a_batch_do_not_copy_the_weight(rows, monkeypatch):
    """On a CPU with bfloat16 instructions, torch would expand it to a batch of matrices."""
    monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset())
    monkeypatch.setitem(frozen.INT8_KERNELS, torch.bfloat16, "int8 GEMM")
    head = torch.nn.Linear(256, 1024, dtype=torch.bfloat16).requires_grad_(False)
    last = torch.randn(rows, 5, 256, dtype=torch.bfloat16)[:, -1:]
    plan = frozen.FrozenPlan.read(head, (), {})

    assert plan.refuse(head, last) is None
    expected = last.float() @ head.weight.float().T + head.bias
    torch.testing.assert_close(plan.compute(head, last).float(), expected, atol=0.02, rtol=0)
