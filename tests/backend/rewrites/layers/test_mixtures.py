"""A mixture of experts trains on the operator for its experts as it does in PEFT."""

import copy

import pytest
import torch
from peft import LoraConfig, get_peft_model

from decoders import chats, error, gradient
from support.causal_models import tiny_model
from support.gguf_models import random_blocks
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.backend.frozen.expert_weight import ExpertLayout, ExpertWeight
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight

needs_int8 = pytest.mark.skipif(len(quantized.INT8_KERNELS) < 3, reason="this CPU does not use int8")
pytestmark = pytest.mark.filterwarnings("ignore")
FAMILIES = ["granitemoe", "mixtral", "qwen3_moe", "qwen3_next", "gpt_oss", "gemma4_text"]
WEIGHTS = ["experts.gate_up_proj", "experts.down_proj"]
IDS = torch.randint(6, 200, (2, 48), generator=torch.Generator().manual_seed(0))
BATCH = dict(input_ids=IDS, labels=IDS, use_cache=False)


def mixture(family, count=8, width=32, **fields):
    sizes = dict(intermediate_size=width, moe_intermediate_size=width, shared_expert_intermediate_size=width)
    counts = dict(num_local_experts=count, num_experts=count, num_experts_per_tok=2, top_k_experts=2)
    torch.manual_seed(0)
    # With reentrant checkpointing, the reference would lose the gradient of the keys that Gemma 4's layers share.
    others = dict(enable_moe_block=True, swiglu_limit=0.5, num_kv_shared_layers=0)
    return tiny_model(family, **sizes | counts | others | fields)


def experts_in(model):
    return [
        module for module in model.modules() if hasattr(module, "_apply_gate") and "Experts" in type(module).__name__
    ]


def adapted(base, parameters=(), dropout=0.0):
    """PEFT has no dropout for adapters on parameters."""
    targets = dict(target_modules=["q_proj", "o_proj"], target_parameters=[*parameters] or None)
    config = LoraConfig(r=4, lora_dropout=0.0 if parameters else dropout, **targets)
    model = get_peft_model(base, config).train()
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            parameter.data.normal_(0, 0.05)
    return model


def step(model, batch=BATCH):
    torch.manual_seed(1)
    model.zero_grad()
    loss = model(**batch).loss
    loss.backward()
    return loss.detach(), gradient(model)


def calls_of(report):
    calls = report.rewrite_calls["experts"]
    return calls.fast_calls, calls.fallback_calls


def assert_agrees(model, reference=None, batch=BATCH, **options):
    want_loss, want = step(reference or model, batch)
    report = use_backend(model, **options)
    loss, got = step(model, batch)
    assert error(loss, want_loss) < 1e-6 and error(got, want) < 2e-5
    return calls_of(report)


@pytest.mark.long("trains each family")
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("parameters", [[], WEIGHTS[1:], WEIGHTS], ids=len)
@pytest.mark.parametrize("is_reentrant", [None, False, True])
@pytest.mark.pairwise
def test_gradients_are_those_of_peft(family, parameters, is_reentrant):
    model = adapted(mixture(family, count=64), parameters)  # many experts get no token
    if is_reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    fast, fallbacks = assert_agrees(model, batch=chats(), packing=True, logits=False)
    assert fast >= len(experts_in(model)) > 0 and not fallbacks


@pytest.mark.parametrize("family", ["mixtral", "gpt_oss"])
def test_routers_get_their_gradient_with_an_auxiliary_loss(family):
    router = "mlp.router.weight" if family == "gpt_oss" else "mlp.gate.weight"
    model = adapted(mixture(family, output_router_logits=True, router_aux_loss_coef=0.5), [router, *WEIGHTS])
    reference = copy.deepcopy(model)
    assert not assert_agrees(model, reference)[1]
    for (name, got), want in zip(model.named_parameters(), reference.parameters()):
        assert got.grad is None or error(got.grad, want.grad) < 1e-4, name


@pytest.mark.parametrize(
    "change",
    [
        lambda weights, indices: (weights[:, :2], indices[:, :2]),
        lambda weights, indices: (weights, indices.masked_fill(indices % 3 == 0, 8)),
    ],
    ids=["the first choices", "skipped choices"],
)
def test_a_hook_may_change_the_routing(change):
    model = adapted(mixture("qwen3_moe", num_experts_per_tok=4, experts_implementation="eager"), WEIGHTS)
    for layer in model.get_base_model().model.layers:
        layer.mlp.gate.register_forward_hook(lambda _, __, output: (output[0], *change(*output[1:])))
    fast, fallbacks = assert_agrees(model)
    assert fast > 0 and not fallbacks


def test_several_adapters_and_a_switch_between_the_passes():
    model = adapted(mixture("qwen3_moe"), WEIGHTS)
    second = LoraConfig(r=3, lora_alpha=9, target_modules=[], target_parameters=WEIGHTS, init_lora_weights=False)
    model.add_adapter("second", second)
    model.base_model.set_adapter(["default", "second"])
    assert not assert_agrees(model)[1]

    want = gradient(model)
    model.zero_grad()
    loss = model(**BATCH).loss
    for layer in model.modules():
        if hasattr(layer, "scaling") and isinstance(layer.scaling, dict):
            layer.scaling = dict.fromkeys(layer.scaling, 0.0)
    loss.backward()
    assert gradient(model).equal(want)


def quantize(model):
    for seed, experts in enumerate(experts_in(model)):
        for name, parts in (("gate_up_proj", 2), ("down_proj", 1)):
            weight = getattr(experts, name)
            count, outputs, inputs = (weight.mT if experts.is_transposed else weight).shape
            blocks = (
                random_blocks("Q8_0", count * outputs // parts, inputs, 1e-3, seed + each) for each in range(parts)
            )
            layout = ExpertLayout(count, parts == 2 and not experts.is_concatenated, experts.is_transposed)
            weight = ExpertWeight([GgufWeight(each, "Q8_0", inputs, weight.dtype) for each in blocks], layout)
            setattr(experts, name, torch.nn.Parameter(weight, requires_grad=False))
    return model


@pytest.mark.parametrize("family", ["granitemoe", "gpt_oss"])
@pytest.mark.parametrize("parameters", [[], WEIGHTS], ids=len)
def test_quantized_experts_are_never_decoded(family, parameters, monkeypatch):
    model = adapted(quantize(mixture(family)), parameters)
    reference = copy.deepcopy(model)
    for experts in experts_in(reference):
        for name in ("gate_up_proj", "down_proj"):
            setattr(experts, name, torch.nn.Parameter(getattr(experts, name).dequantize(), requires_grad=False))

    monkeypatch.setattr(GgufWeight, "dequantize", None)
    assert not assert_agrees(model, reference)[1]
    assert "Q8_0 decoded into" in str(use_backend(model))


@pytest.mark.parametrize("family", ["granitemoe", "mixtral"])
@pytest.mark.parametrize("activation", ["gelu", "relu2"])
def test_the_configs_activation_is_not_blamed_on_the_library(family, activation, recwarn):
    fast, fallbacks = assert_agrees(adapted(mixture(family, hidden_act=activation)))
    assert not fast and all("no kernel has their activation" in each for each in fallbacks)
    assert not [each for each in recwarn if "cannot use its rewrite" in str(each.message)]


def doubling(module, args, output):
    return 2 * output


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda experts: experts.requires_grad_(), "a weight is trained"),
        (lambda experts: experts.act_fn.register_forward_hook(doubling), "hook"),
        (lambda experts: setattr(experts, "_apply_gate", lambda x: x[:, ::2].tanh()), "_apply_gate"),
    ],
)
def test_other_experts_keep_their_code(change, reason):
    model = adapted(mixture("qwen3_moe"))
    for experts in experts_in(model):
        change(experts)
    fast, fallbacks = assert_agrees(model)
    assert not fast and all(reason in each for each in fallbacks)


def wide(family, dropout=0.0, **fields):
    base = mixture(family, width=128, hidden_size=128, initializer_range=0.03, **fields)
    for name, weight in base.named_parameters():
        if family == "gemma4_text" and "q_norm" in name:
            weight.data *= 0.3  # its attention is not scaled, and would amplify every rounding error
    return adapted(base.half(), dropout=dropout)


def record_routing(model, monkeypatch):
    """A hook would turn the rewrites off."""
    routings = []
    operator = torch.ops.tsugi._experts.default

    def intercept(op, *args, **options):
        if op is operator and len(args[0]) == IDS.numel():
            routings.append((args[1], args[2], args[11]))
        return op(*args, **options)

    monkeypatch.setattr("tsugi_kpool.ops.autograd.interceptors", [intercept])
    return routings


@needs_int8
@pytest.mark.long("probes and trains in int8")
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("is_reentrant", [False, True])
def test_int8_with_dropout_repeats_its_routing(family, is_reentrant, monkeypatch):
    model = wide(family, dropout=0.1)
    use_backend(model, logits=False, int8="off")
    want_loss, want = step(model)

    use_backend(model, int8="all")
    loss, plain = step(model)
    assert error(loss, want_loss) < 2e-3 and 1e-3 < error(plain, want) < 0.25  # a few tokens are rerouted

    model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    routings = record_routing(model, monkeypatch)
    assert error(step(model)[1], plain) < 2e-3
    layers = len(experts_in(model))
    assert len(routings) == 2 * layers
    for (indices, weights, is_int8), again in zip(routings[:layers], routings[::-1]):
        assert is_int8 and again[2] and indices.equal(again[0]) and weights.equal(again[1])


@needs_int8
def test_the_probe_decides_about_int8():
    model = wide("granitemoe", count=2)  # no token can be rerouted
    want = step(copy.deepcopy(model).float())[1]
    report = use_backend(model, logits=False)
    assert error(step(model)[1], want) < 0.06
    assert "an int8 forward pass in 10 of 10 layers" in str(report)


@needs_int8
def test_a_router_never_multiplies_in_int8():
    model = wide("gemma4_text", count=128)
    report = use_backend(model, int8="all")
    kernels = {layer.name.rpartition("layers.0.")[2]: layer.kernel for layer in (*report.frozen, *report.layers)}
    assert "int8" in kernels["experts"] and "int8" not in kernels.get("router.proj", "")
    assert quantized.setting_of_layer(model.get_submodule("base_model.model.model.layers.0.router.proj"), IDS) == "off"
