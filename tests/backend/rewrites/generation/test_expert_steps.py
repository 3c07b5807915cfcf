"""Fused steps of generation give PEFT's logits for mixtures of experts, in each format of their weights."""

import copy

import pytest
import torch
from peft import LoraConfig, get_peft_model

from decoders import chats, error, with_lora
from support.causal_models import tiny_model
from support.gguf_models import random_blocks
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight

PROMPTS = {name: chats("left")[name] for name in ("input_ids", "attention_mask")}
ONE_ROW = {"input_ids": torch.tensor([[5, 6]])}
FAMILIES = {
    "granite": dict(residual_multiplier=0.4, embedding_multiplier=3.0, attention_multiplier=0.2),
    "granitemoe": dict(residual_multiplier=0.4, embedding_multiplier=3.0, attention_multiplier=0.2),
    "qwen3_moe": dict(norm_topk_prob=False, mlp_only_layers=[0]),
    "qwen3_5_moe": {},
    "mixtral": dict(sliding_window=5),
    "gpt_oss": dict(swiglu_limit=1.5),
    "gemma4_text": dict(enable_moe_block=True, num_experts=5, top_k_experts=3, moe_intermediate_size=12),
}


def base_of(family, **fields):
    model = tiny_model(family, **FAMILIES[family] | fields)
    for name, tensor in model.state_dict().items():
        is_constant = tensor.ndim == 1 or "bias" in name or not tensor.any()
        tensor += 0.2 * torch.randn(tensor.shape) * is_constant - 5 * ("dt_bias" in name)
    return model


def experts_of(model):
    return [module for module in model.modules() if hasattr(type(module), "_apply_gate")]


def logits(model, prompts=PROMPTS, tokens=4):
    settings = dict(max_new_tokens=tokens, min_new_tokens=tokens, do_sample=False, output_logits=True)
    return torch.stack(model.eval().generate(**prompts, **settings, return_dict_in_generate=True).logits)


def compare(model, prompts=PROMPTS, reference=None):
    """Return the fused steps, and the reasons for the others."""
    want = logits(model if reference is None else reference, prompts)
    report = use_backend(model)
    assert error(logits(model, prompts), want) < 2e-5
    calls = report.rewrite_calls["generation"]
    return calls.fast_calls, calls.fallback_calls


@pytest.mark.parametrize("prompts", [PROMPTS, ONE_ROW], ids=["batch", "row"])
@pytest.mark.parametrize("family", FAMILIES)
def test_steps_match_peft(family, prompts):
    assert compare(with_lora(base_of(family)), prompts) == (3, {})


@pytest.mark.parametrize(("family", "router"), [("qwen3_moe", "mlp.gate.weight"), ("gpt_oss", "router.weight")])
def test_adapters_of_experts_and_routers(family, router):
    targets = ["experts.gate_up_proj", "experts.down_proj", router]
    config = LoraConfig(r=3, target_modules=["q_proj"], target_parameters=targets, init_lora_weights=False)
    model = get_peft_model(base_of(family), config)
    for change in (lambda: None, model.base_model.disable_adapter_layers):
        change()
        assert compare(copy.deepcopy(model)) == (3, {})


@pytest.mark.parametrize(("experts", "chosen"), [(32, 8), (128, 2)])
@pytest.mark.parametrize("family", ["granitemoe", "mixtral"])
def test_equal_logits_choose_the_experts_of_torch(family, experts, chosen):
    """These sizes take the two algorithms of ``torch.topk``."""
    base = base_of(family, num_local_experts=experts, num_experts_per_tok=chosen, intermediate_size=8)
    for name, weight in base.state_dict().items():
        if name.endswith(("router.weight", "gate.weight")):
            weight.copy_(torch.eye(*weight.shape)[torch.arange(experts) % 3])
    assert compare(with_lora(base)) == (3, {})


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_logits_of_a_router_are_rounded_to_its_dtype(dtype):
    """Without the rounding, the last experts would have the largest logits."""
    base = base_of("gpt_oss", num_local_experts=8)
    for layer in base.model.layers:
        layer.mlp.router.weight.data.zero_()[:, 0] = 1e-4 * torch.arange(8)
        layer.mlp.router.bias.data.fill_(64)
    model = with_lora(base).to(dtype)
    want = logits(model, tokens=2)
    report = use_backend(model)
    assert error(logits(model, tokens=2), want) < 0.05 and report.rewrite_calls["generation"].fast_calls == 1


def in_blocks(model, format, parts):
    """Give the experts random blocks, and return a copy of the model with their values."""
    plain = copy.deepcopy(model)
    for seed, (experts, twin) in enumerate(zip(experts_of(model), experts_of(plain))):
        for name, count in {"gate_up_proj": parts, "down_proj": 1}.items():
            shape = getattr(experts, name).shape
            rows, columns = shape[:0:-1] if experts.is_transposed else shape[1:]
            layout = ExpertLayout(shape[0], count == 2 and not experts.is_concatenated, experts.is_transposed)
            weights = []
            for part in range(count):
                blocks = random_blocks(format, shape[0] * rows // count, columns, 2e-4, 2 * seed + part)
                weights.append(GgufWeight(blocks, format, columns, torch.float32))
            setattr(experts, name, torch.nn.Parameter(ExpertWeight(weights, layout), requires_grad=False))
            setattr(twin, name, torch.nn.Parameter(getattr(experts, name).dequantize()))
    return plain


@pytest.mark.parametrize(
    ("family", "format", "parts", "widths"),
    [
        ("gpt_oss", "MXFP4", 2, (96, 160)),
        ("granitemoe", "NF4", 1, (64, 128)),
        ("mixtral", "Q8_0", 2, (64, 96)),
        ("mixtral", "Q4_K", 2, (256, 256)),
        pytest.param("gpt_oss", "MXFP4", 2, (2880, 2880), marks=pytest.mark.long("has the widths of gpt-oss")),
    ],
)
def test_quantized_experts(family, format, parts, widths):
    base = base_of(family, hidden_size=widths[0], intermediate_size=widths[1], initializer_range=widths[0] ** -0.5)
    plain = in_blocks(base, format, parts)
    models = [torch.manual_seed(0) and with_lora(each) for each in (base, plain)]
    assert compare(models[0], reference=models[1]) == (3, {})


def with_own_activation(model):
    for experts in experts_of(model):
        experts.act_fn = torch.nn.ReLU()


def with_hook(model):
    experts_of(model)[1].register_forward_hook(lambda *arguments: -arguments[2])


def with_other_strides(model):
    weight = experts_of(model)[0].down_proj
    weight.data = weight.data.mT.contiguous().mT


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (with_own_activation, "no fused step for the activation ReLU"),
        (with_hook, "hook"),
        (with_other_strides, "not contiguous"),
        (lambda model: in_blocks(model, "Q3_K", 2), "there is no kernel for Q3_K"),
    ],
)
def test_other_experts_keep_their_own_code(change, reason):
    base = base_of("mixtral", hidden_size=256, intermediate_size=256, initializer_range=0.05)
    change(base)
    fused, reasons = compare(with_lora(base), ONE_ROW)
    assert not fused and reason in next(iter(reasons))


@pytest.mark.parametrize("family", ["granitemoe", "gpt_oss"])
def test_the_probe_notices_other_code_of_the_experts(family, monkeypatch):
    base = base_of(family)
    cls = type(experts_of(base)[0])
    gate = cls._apply_gate
    monkeypatch.setattr(cls, "_apply_gate", lambda self, x: gate(self, x).clamp(max=0.1))
    assert compare(with_lora(base), ONE_ROW)[0] == 0
