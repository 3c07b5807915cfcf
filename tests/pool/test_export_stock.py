"""Stock PEFT, in a process that cannot import this package, reproduces the whole pool's output from an export.

Every field of ``LoraConfig`` is covered: it is exported correctly, rejected by name, or has no effect.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses

import peft
import pytest
import torch
from peft import LoraConfig, get_peft_model
from peft.tuners.lora import config as lora
from torch import nn

from support.peft_models import tiny_llama
from support.plain_models import Attention, Convolution, Nested, Tokens
from support.pool_models import pool_by_hand, pool_model, tiny_bert, tiny_gpt2
from tsugi_kpool import KPoolLoraConfig, export, whole_pool

pytestmark = [
    pytest.mark.long("loads each export in a process with stock PEFT"),
    pytest.mark.filterwarnings("ignore"),  # PEFT's own, about tied weights and embeddings that are saved
]
IDS = torch.tensor([[3, 1, 7, 60, 5, 3], [63, 0, 2, 9, 9, 11]])


def output(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    with torch.no_grad():
        y = model(inputs)
    return getattr(y, "logits", getattr(y, "last_hidden_state", y))


def pool_on(base: nn.Module, n=3, k=2, autocast_adapter_dtype=True, **config) -> nn.Module:
    """A pool whose every trained tensor is random; ``base`` stays as it is."""
    torch.manual_seed(0)
    settings = dict(r=4, lora_alpha=6, n_adapters=n, k_active=k) | config
    model = get_peft_model(
        copy.deepcopy(base), KPoolLoraConfig(**settings), autocast_adapter_dtype=autocast_adapter_dtype
    ).eval()
    return randomized(model)


@torch.no_grad()
def randomized(model: nn.Module) -> nn.Module:
    for name, parameter in model.named_parameters():
        if parameter.requires_grad or ".lora_" in name:
            parameter.copy_(torch.randn(parameter.shape) * 0.3)
    return model


def relative_error(y: torch.Tensor, expected: torch.Tensor) -> float:
    return ((y.double() - expected.double()).norm() / expected.double().norm()).item()


def check(plain, model, base, inputs, folder, modes=("concat", "svd", "per_adapter"), tolerance=1e-5, **arguments):
    """Check that each export, loaded by stock PEFT on a fresh base, matches the whole pool or the single adapter."""
    without = output(base, inputs)
    with whole_pool(model, arguments.get("config")):
        whole = output(model, inputs)
    assert relative_error(without, whole) > 1e-3, "the adapters change nothing, so nothing is compared"
    for mode in modes:
        full = dict(r=1000) if mode == "svd" else {}  # a rank that loses nothing
        export(model, folder / mode, mode=mode, **full, **arguments)
        if mode == "per_adapter":
            adapter, expected = folder / mode / "adapter_1", one_adapter(model, inputs)
        else:
            adapter, expected = folder / mode, whole
        assert relative_error(plain.output(base, adapter, inputs), expected) < tolerance, mode
    return whole


def one_adapter(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    """The output with adapter_1 alone."""
    model = copy.deepcopy(model)
    model.base_model.set_adapter(["adapter_1"])
    return output(model, inputs)


# ---- every field of LoraConfig ---------------------------------------------------------------------------------------

EXPORTED = {
    "task_type": "CAUSAL_LM",
    "peft_type": "LORA",
    "auto_mapping": {"base_model_class": "LlamaForCausalLM", "parent_library": "transformers"},
    "peft_version": "0.1",
    "base_model_name_or_path": None,  # test_resized_embeddings
    "revision": "main",
    "inference_mode": True,
    "r": 5,
    "target_modules": r".*\.1\.mlp\.(up|down)_proj",
    "target_parameters": ["mlp.up_proj.weight"],
    "exclude_modules": ["layers.0.self_attn.q_proj"],
    "lora_alpha": 11,
    "lora_dropout": 0.5,
    "fan_in_fan_out": True,
    "bias": "lora_only",
    "use_rslora": True,
    "modules_to_save": ["norm", "lm_head"],
    "init_lora_weights": "gaussian",
    "layers_to_transform": [1],
    "layers_pattern": "layers",
    "rank_pattern": {r"layers\.1\.self_attn\.q_proj": 2, "v_proj": 6},
    "alpha_pattern": {r"^model\.layers\.0\.self_attn\.q_proj": 50, "v_proj": 3},
    "megatron_core": "other",
    "trainable_token_indices": [3, 60],
    "loftq_config": {"loftq_bits": 4},
    "eva_config": lora.EvaConfig(),
    "corda_config": lora.CordaConfig(),
    "lora_ga_config": getattr(lora, "LoraGAConfig", dict)(),
    "astra_config": getattr(lora, "AstraConfig", dict)(),
    "qalora_group_size": 4,
    "runtime_config": lora.LoraRuntimeConfig(ephemeral_gpu_offload=True),
    "ensure_weight_tying": True,
}
REJECTED = {
    "use_dora": True,
    "lora_bias": True,
    "velora_config": {"num_groups": 4},
    "alora_invocation_tokens": [1, 2],
    "use_qalora": True,
    "monteclora_config": {"num_samples": 2},
    "layer_replication": [(0, 1), (0, 2)],
    "use_bdlora": {"nblocks": 2},
    "arrow_config": {"top_k": 1},
    "kasa_config": {"beta": 1.0},
    "megatron_config": {"layers": 2},
}
WITH = {
    "fan_in_fan_out": dict(target_modules=["c_attn", "c_fc"]),
    "layers_pattern": dict(layers_to_transform=[1]),
    "megatron_config": dict(late=True),  # these cannot be built without their dependencies
    "use_qalora": dict(late=True),
    "arrow_config": dict(late=True),
    "kasa_config": dict(late=True),
    "monteclora_config": dict(late=True),
    "use_bdlora": dict(late=True),
}


def test_every_lora_config_field_is_covered():
    fields = {f.name for f in dataclasses.fields(LoraConfig)}
    assert not fields - EXPORTED.keys() - REJECTED.keys(), "a new field of PEFT: is it exported correctly, or rejected?"


#: Fields that do not affect an adapter's output.
NO_EFFECT = {
    "lora_dropout", "init_lora_weights", "loftq_config", "eva_config", "corda_config", "lora_ga_config", "astra_config",
    "qalora_group_size", "megatron_core", "runtime_config",
}  # fmt: skip


def test_fields_without_effect_are_dropped(plain, tmp_path):
    fields = {f.name: EXPORTED[f.name] for f in dataclasses.fields(LoraConfig) if f.name in NO_EFFECT}
    base = tiny_llama().eval()
    check(plain, pool_on(base, target_modules=["q_proj", "v_proj"], **fields), base, IDS, tmp_path, modes=["concat"])


@pytest.mark.parametrize("name", [n for n in EXPORTED if n not in NO_EFFECT | {"base_model_name_or_path"}])
def test_field_is_exported(name, plain, tmp_path):
    base = tiny_gpt2() if name == "fan_in_fan_out" else tiny_llama(attention_bias=True)
    if name in ("trainable_token_indices", "ensure_weight_tying"):
        base = tiny_llama(tie_word_embeddings=True)
    config = dict(target_modules=["q_proj", "v_proj"]) | WITH.get(name, {}) | {name: EXPORTED[name]}
    if name == "ensure_weight_tying":
        config["target_modules"] = ["q_proj", "embed_tokens"]
    if name in (
        "peft_type",
        "peft_version",
        "auto_mapping",
        "revision",
    ):  # no arguments of KPoolLoraConfig, or unchecked
        config.pop(name)
    model = pool_on(base.eval(), **config)
    if name in ("peft_version", "auto_mapping", "revision"):
        setattr(model.peft_config["default"], name, EXPORTED[name])
    check(plain, model, base, IDS, tmp_path, modes=["concat", "per_adapter"])
    saved = LoraConfig.from_pretrained(tmp_path / "concat")
    assert saved.peft_type == "LORA" and saved.inference_mode
    if name in ("task_type", "revision", "auto_mapping", "bias", "fan_in_fan_out", "modules_to_save"):
        assert getattr(saved, name) == EXPORTED[name]


@pytest.mark.parametrize("name", REJECTED)
def test_field_is_rejected_by_name(name, tmp_path):
    config = dict(WITH.get(name, {}))
    late = config.pop("late", False)
    with pytest.raises(ValueError, match=name):
        model = pool_on(
            tiny_llama(), target_modules=["q_proj"], task_type="CAUSAL_LM", **({} if late else {name: REJECTED[name]})
        )
        setattr(model.peft_config["default"], name, REJECTED[name])
        export(model, tmp_path / "lora")
    assert not (tmp_path / "lora").exists()


def test_future_field_is_rejected(tmp_path, monkeypatch):
    @dataclasses.dataclass
    class Newer(LoraConfig):
        use_magic: bool = False

    model = pool_model()
    monkeypatch.setattr("tsugi_kpool.adapters.export_config.LoraConfig", Newer)
    export(model, mode="per_adapter")
    model.peft_config["default"].use_magic = True
    with pytest.raises(ValueError, match="use_magic is True, which is not plain LoRA"):
        export(model, tmp_path / "lora")


# ---- layers and their names ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "settings",
    [
        dict(target_modules=["foo", "baz", "qux"], rank_pattern={"^foo": 2}),
        dict(target_modules=["foo", "baz", "qux"], alpha_pattern={"^foo": 32}),
        dict(target_modules=["foo", "baz", "barxfoo"], rank_pattern={r"^bar\.foo": 7}, alpha_pattern={r"^bar\.foo": 3}),
        dict(target_modules=["foo", "baz", "qux"], rank_pattern={r"bar\.\w+": 6, "^qux": 3}, use_rslora=True),
        dict(target_modules="foo|qux"),  # and not bar.foo
        dict(target_modules="all-linear", exclude_modules=["bar.foo"], bias="all"),
        dict(target_modules=["foo"], modules_to_save=["qux"], rank_pattern={"^foo": 9}, use_rslora=True, bias="all"),
    ],
    ids=str,
)
def test_names_are_exact(settings, plain, tmp_path):
    base = Nested()
    model = pool_on(base, **settings)
    check(plain, model, base, torch.randn(5, 12), tmp_path)
    for mode in ("concat", "svd", "per_adapter/adapter_0"):
        loaded = peft.PeftModel.from_pretrained(copy.deepcopy(base), tmp_path / mode)
        ours, theirs = (
            {name for name, module in m.named_modules() if isinstance(module, peft.tuners.lora.LoraLayer)}
            for m in (model, loaded)
        )
        assert ours == theirs


@pytest.mark.parametrize(("dimensions", "groups"), [(1, 2), (2, 1), (2, 4), (3, 1)])
def test_convolutions(dimensions, groups, plain, tmp_path):
    base, x = Convolution(dimensions, groups), torch.randn(2, 8, *[6] * dimensions)
    model = pool_on(base, target_modules=["conv"])
    check(plain, model, base, x, tmp_path, modes=["concat", "per_adapter"] + ["svd"] * (groups == 1))
    if groups > 1:
        with pytest.raises(ValueError, match="conv is a convolution with groups"):
            export(model, mode="svd")


@pytest.mark.parametrize(
    "base, inputs, settings",
    [
        (Attention, torch.randn(2, 3, 16), dict(target_modules=["attention"])),
        (Tokens, torch.arange(8)[None], dict(target_modules=["tokens", "first"], alpha_pattern={"tokens": 31})),
        (tiny_gpt2, IDS[:, :5], dict(target_modules=["c_attn", "wte", "c_proj"], fan_in_fan_out=True)),
        (tiny_bert, IDS, dict(target_modules="all-linear", task_type="TOKEN_CLS")),
    ],
    ids=["attention", "embedding", "gpt2", "bert"],
)
def test_layer_types(base, inputs, settings, plain, tmp_path):
    base = base().eval()
    check(plain, pool_on(base, **settings), base, inputs, tmp_path)


# ---- checkpoint tensors other than A and B ---------------------------------------------------------------------------


def resized(seed: int, **config) -> nn.Module:
    """Add four tokens, whose embeddings depend on the seed."""
    model = tiny_llama(**config)
    torch.manual_seed(seed)
    model.resize_token_embeddings(68, mean_resizing=False)
    return model.eval()


@pytest.mark.parametrize(
    "targets", [["q_proj", "embed_tokens", "lm_head"], r".*(embed_tokens|q_proj|lm_head)", ["q_proj"]], ids=str
)
def test_resized_embeddings(targets, plain, tmp_path):
    """PEFT saves the embeddings if they are adapted, or if their size differs from the base model's config."""
    name = {}
    if targets == ["q_proj"]:
        tiny_llama().config.save_pretrained(tmp_path / "base")
        name = dict(base_model_name_or_path=str(tmp_path / "base"))
    base = resized(1)
    if name:
        base.name_or_path = name["base_model_name_or_path"]
    model = pool_on(base, target_modules=targets)
    ids = torch.tensor([[65, 1, 67, 5]])
    with whole_pool(model):
        expected = output(model, ids)
    export(model, tmp_path / "lora")
    assert relative_error(plain.output(resized(2), tmp_path / "lora", ids), expected) < 1e-5
    assert relative_error(output(resized(2), ids), output(base, ids)) > 1e-3
    export(model, tmp_path / "without", save_embedding_layers=False)
    assert relative_error(plain.output(resized(2), tmp_path / "without", ids), expected) > 1e-3


@pytest.mark.sample(8)
@pytest.mark.parametrize("tie", [False, True])
@pytest.mark.parametrize(
    "settings",
    [
        dict(trainable_token_indices={"embed_tokens": [3, 7, 60]}),
        dict(trainable_token_indices=[3, 7], modules_to_save=["norm"], rank_pattern={"q_proj": 2}, use_rslora=True),
        dict(target_modules=["q_proj", "embed_tokens", "lm_head"]),
        dict(modules_to_save=["embed_tokens", "lm_head"], ensure_weight_tying=True),
        dict(modules_to_save=["embed_tokens"], ensure_weight_tying=True, bias="all"),
        dict(target_modules=["q_proj", "embed_tokens"], ensure_weight_tying=True),
        dict(target_modules=["q_proj", "lm_head"], ensure_weight_tying=True, alpha_pattern={"embed_tokens": 40}),
        dict(target_modules=["q_proj", "embed_tokens"], trainable_token_indices=[3, 60]),
    ],
    ids=str,
)
def test_embeddings_and_heads(settings, tie, plain, tmp_path):
    base = tiny_llama(tie_word_embeddings=tie).eval()
    try:
        model = pool_on(base, **(dict(target_modules=["q_proj", "v_proj"]) | settings))
    except (TypeError, ValueError):
        with pytest.raises((TypeError, ValueError)):  # PEFT rejects this config too
            get_peft_model(copy.deepcopy(base), LoraConfig(**(dict(target_modules=["q_proj", "v_proj"]) | settings)))
        return
    check(plain, model, base, IDS, tmp_path)


def test_classification_head(plain, tmp_path):
    from transformers import LlamaConfig, LlamaForSequenceClassification

    torch.manual_seed(0)
    config = dict(hidden_size=32, intermediate_size=48, num_hidden_layers=1, num_attention_heads=4, vocab_size=64)
    base = LlamaForSequenceClassification(LlamaConfig(**config, num_labels=3, pad_token_id=0)).eval()
    model = pool_on(base, target_modules="all-linear", task_type="SEQ_CLS")
    check(plain, model, base, IDS, tmp_path)


# ---- states of the model ---------------------------------------------------------------------------------------------


@contextlib.contextmanager
def disabled(model):
    with model.disable_adapter():
        yield


@pytest.mark.parametrize("state", [whole_pool, disabled, None], ids=["whole_pool", "disabled", "one active"])
def test_active_adapters_do_not_matter(state, plain, tmp_path):
    base = Nested()
    model, x = pool_on(base, target_modules=["foo", "baz"]), torch.randn(5, 12)
    with whole_pool(model):
        expected = output(model, x)
    if state is None:
        model.base_model.set_adapter(["adapter_1"])
    with state(model) if state else contextlib.nullcontext():
        export(model, tmp_path / "lora")
        export(model, tmp_path / "each", mode="per_adapter")
    assert relative_error(plain.output(base, tmp_path / "lora", x), expected) < 1e-5
    assert relative_error(plain.output(base, tmp_path / "each" / "adapter_1", x), one_adapter(model, x)) < 1e-5


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("autocast", [False, True])
def test_half_precision(dtype, autocast, plain, tmp_path):
    """Folding a scaling into B must not round it: stock PEFT computes in float32 what the tensors say."""
    base = Nested()
    settings = dict(target_modules=["foo", "baz", "qux"], alpha_pattern={"^foo": 3.3}, use_rslora=True)
    model = pool_on(base.to(dtype), autocast_adapter_dtype=autocast, **settings)
    exact = copy.deepcopy(model).float()
    x = torch.randn(5, 12)
    with whole_pool(exact):
        expected = output(exact, x)
    for mode in ("concat", "svd")[: 2 if autocast else 1]:
        export(model, tmp_path / mode, mode=mode, **(dict(r=12) if mode == "svd" else {}))
        assert relative_error(plain.output(copy.deepcopy(base).float(), tmp_path / mode, x), expected) < 1e-5


def test_offloaded_and_compiled_models(plain, tmp_path):
    from accelerate import cpu_offload

    base, x = Nested(), torch.randn(5, 12)
    model = pool_on(base, target_modules=["foo", "baz"], modules_to_save=["qux"])
    check(plain, model, base, x, tmp_path / "before")
    with whole_pool(model):
        expected = output(model, x)
    compiled = copy.deepcopy(model)
    inner = compiled.base_model.model
    inner.bar = torch.compile(inner.bar)  # never run: only its names differ
    export(torch.compile(compiled), tmp_path / "compiled")
    assert relative_error(plain.output(base, tmp_path / "compiled", x), expected) < 1e-5
    export(cpu_offload(model, torch.device("cpu")), tmp_path / "offloaded")
    assert relative_error(plain.output(base, tmp_path / "offloaded", x), expected) < 1e-5
    with pytest.raises(ValueError, match="has no values"):
        export(copy.deepcopy(compiled).to("meta"))


def test_base_without_a_head(plain, tmp_path):
    from transformers import LlamaModel

    base = LlamaModel(tiny_llama().config).eval()
    model = pool_on(base, target_modules=["q_proj", "down_proj"])
    check(plain, model, base, IDS, tmp_path)
    saved = LoraConfig.from_pretrained(tmp_path / "concat")
    assert saved.auto_mapping["base_model_class"] == "LlamaModel"


def test_active_pool_of_two_is_exported(plain, tmp_path):
    base, x = Nested(), torch.randn(5, 12)
    model = pool_on(base, target_modules=["foo", "barxfoo"], modules_to_save=["qux"])
    settings = dict(r=2, n_adapters=4, k_active=1, target_modules="bar.foo|foo", modules_to_save=["qux"])
    model.add_adapter("second", KPoolLoraConfig(**settings))
    for name in ("second", "default"):
        model.set_adapter(name)
        check(plain, randomized(model), base, x, tmp_path / name, modes=["concat", "svd"])
    assert LoraConfig.from_pretrained(tmp_path / "second" / "concat").r == 8


def test_export_copies_the_tensors():
    model = pool_on(Nested(), target_modules=["foo", "baz"], modules_to_save=["qux"], bias="all")
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    for mode in ("concat", "svd", "per_adapter"):
        for tensors in export(model, mode=mode).tensors.values():
            for tensor in tensors.values():
                tensor.fill_(7.0)
    for name, tensor in model.state_dict().items():
        assert torch.equal(tensor, before[name]), name


# ---- manually built pools --------------------------------------------------------------------------------------------


def test_manual_pool(plain, tmp_path):
    config = KPoolLoraConfig(n_adapters=3, k_active=1)
    base = Nested()
    settings = dict(target_modules=["foo", "baz"], alpha_pattern={"^foo": 9}, rank_pattern={"baz": 2})
    check(plain, pool_by_hand(3, copy.deepcopy(base), **settings), base, torch.randn(4, 12), tmp_path, config=config)


@pytest.mark.parametrize("bias", ["none", "all"])
def test_manual_pool_of_different_adapters(bias, plain, tmp_path):
    base, x, config = Nested(), torch.randn(4, 12), KPoolLoraConfig(n_adapters=2, k_active=1)
    first = LoraConfig(r=2, target_modules=["foo"], bias=bias)
    model = get_peft_model(copy.deepcopy(base), first, adapter_name="adapter_0")
    model.add_adapter("adapter_1", LoraConfig(r=5, lora_alpha=3, target_modules=["baz", "foo"], use_rslora=True))
    modes = ["concat", "svd"] + ["per_adapter"] * (bias == "none")
    check(plain, randomized(model), base, x, tmp_path, modes=modes, config=config)
    if bias == "all":
        with pytest.raises(ValueError, match="bias of 'adapter_0' is 'all'.*use mode='concat'"):
            export(model, mode="per_adapter", config=config)


def test_manual_pool_exports_modules_to_save_per_adapter(plain, tmp_path):
    base, x = Nested(), torch.randn(4, 12)
    model = randomized(pool_by_hand(2, copy.deepcopy(base), target_modules=["foo"], modules_to_save=["qux"])).eval()
    config = KPoolLoraConfig(n_adapters=2, k_active=1)
    check_one = export(model, tmp_path, mode="per_adapter", config=config)
    assert sorted(check_one.configs) == ["adapter_0", "adapter_1"]
    model.set_adapter("adapter_1")
    assert relative_error(plain.output(base, tmp_path / "adapter_1", x), output(model, x)) < 1e-5
    with pytest.raises(ValueError, match="modules_to_save of 'adapter_0'"):
        export(model, config=config)


def test_manual_pool_with_target_parameters(plain, tmp_path):
    base = Nested()
    config = LoraConfig(r=2, target_parameters=["qux.weight"], target_modules=[])
    model = get_peft_model(copy.deepcopy(base), config, adapter_name="adapter_0")
    model.add_adapter("adapter_1", config)
    check(
        plain, randomized(model), base, torch.randn(3, 12), tmp_path, config=KPoolLoraConfig(n_adapters=2, k_active=1)
    )


def test_manual_pool_that_changed_its_base_is_rejected():
    model = pool_by_hand(2, Nested(), target_modules=["baz"])
    model.peft_config["adapter_1"].init_lora_weights = "pissa"
    with pytest.raises(ValueError, match="export: init_lora_weights is 'pissa', which may change the base weights"):
        export(model, config=KPoolLoraConfig(n_adapters=2, k_active=1))
