"""Less common LoRA layers: derived factors, biases, per-adapter dropout, embeddings and 1x1 convolutions."""

from __future__ import annotations

import contextlib
import copy
import warnings
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from peft import BdLoraConfig, KasaConfig, LoraConfig, MontecloraConfig, PeftModel, VeloraConfig, get_peft_model
from peft.tuners.lora.layer import LoraVariant
from peft.utils.hotswap import hotswap_adapter, prepare_model_for_compiled_hotswap
from torch import nn
from transformers.models.gemma3.modeling_gemma3 import Gemma3TextScaledWordEmbedding
from transformers.pytorch_utils import Conv1D

from support.peft_models import (
    Kept,
    TwoLinears,
    assert_as_exact,
    assert_same,
    autocast,
    compare,
    exact,
    lora_model,
    run,
)
from tsugi_kpool import ops, use_backend
from tsugi_kpool.ops import reference

DOUBLE = {"dtype": torch.float64, "cast_adapters": False}
X = torch.randn(2, 5, 12, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
IDS = torch.tensor([[1, 2, 3, 3], [3, 0, 19, 7]])
IMAGE = torch.randn(2, 6, 5, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(2))
IMAGE = IMAGE.to(memory_format=torch.channels_last)


class One(nn.Module):
    """A layer followed by another operation, so that its gradient is not constant."""

    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def forward(self, x):
        return torch.tanh(self.layer(x))


def one(layer, count=2, **config):
    return lora_model(One(layer), count=count, targets=["layer"], **(DOUBLE | config))


def biased(layer, **config):
    """Randomize the biases and B, which PEFT initializes to zero."""
    model = one(layer, lora_bias=True, init_lora_weights=True, **config)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "lora_" in name:
                parameter.add_(0.1 * torch.randn_like(parameter))
    return model


def mica():
    return lora_model(init_lora_weights="mica").double()


def in_blocks():
    blocks = BdLoraConfig(target_modules_bd_a=["first"], target_modules_bd_b=["second"], nblocks=1)
    return lora_model(count=1, use_bdlora=blocks, **DOUBLE)


def with_tensor_scaling():
    model = lora_model(**DOUBLE)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        prepare_model_for_compiled_hotswap(model, target_rank=8)
    return model


def scaled_by_tensors(layer):
    model = one(layer)
    layer = model.base_model.model.layer
    layer.scaling = {name: torch.tensor(value, dtype=torch.float64) for name, value in layer.scaling.items()}
    return model


def biased_beside_plain():
    model = lora_model(count=1, lora_bias=True, init_lora_weights=True, **DOUBLE)
    model.add_adapter("a1", LoraConfig(r=2, target_modules=["first"]), autocast_adapter_dtype=False)
    model.base_model.set_adapter(["a0", "a1"])
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.1)  # PEFT starts with zeros
    return model


def plain_tensors():
    """Replace parameters with plain tensors, as FSDP does during forward."""
    model = lora_model(**DOUBLE)
    for module in model.modules():
        for name, parameter in list(module._parameters.items()):
            if (
                parameter is not None
                and "lora" not in name
                and type(module) is nn.Linear
                and not parameter.requires_grad
            ):
                module._parameters[name] = parameter.detach()
    return model


class Other(nn.Linear):
    """A base layer that is not a plain nn.Linear."""


CASES = {
    "lora_bias": (lambda: biased(nn.Linear(12, 7)), X, "lora_linear"),
    "lora_bias beside an adapter without": (biased_beside_plain, X, "lora_linear"),
    "lora_bias on Conv1D": (
        lambda: biased(Conv1D(7, 12), fan_in_fan_out=True),
        X,
        "lora_linear",
    ),
    "lora_bias on another base": (lambda: biased(Other(12, 7)), X, "lora_delta"),
    "MiCA": (mica, X, "lora_linear"),
    "KaSA": (lambda: lora_model(count=1, kasa_config=KasaConfig(), **DOUBLE), X, "lora_linear"),
    "BD-LoRA": (in_blocks, X, "lora_linear"),
    "VeLoRA in evaluation": (
        lambda: lora_model(count=1, velora_config=VeloraConfig(num_groups=2, init_type="random"), **DOUBLE).eval(),
        X,
        None,
    ),
    "VeLoRA without gradients": (
        lambda: lora_model(count=1, velora_config=VeloraConfig(num_groups=2, init_type="random"), **DOUBLE).train(),
        X,
        None,
    ),
    "MonteCLoRA in evaluation": (
        lambda: lora_model(count=1, monteclora_config=MontecloraConfig(num_samples=2), **DOUBLE).eval(),
        X,
        "lora_linear",
    ),
    "scaling as a tensor": (with_tensor_scaling, X, "lora_linear"),
    "plain tensors": (plain_tensors, X, "lora_linear"),
    "DoRA": (lambda: one(nn.Linear(12, 7), use_dora=True), X, "lora_linear (DoRA)"),
    "DoRA on Conv1D": (lambda: one(Conv1D(7, 12), use_dora=True, fan_in_fan_out=True), X, "lora_linear (DoRA)"),
    "embedding": (lambda: one(nn.Embedding(20, 6)), IDS, "lora_expand_"),
    "embedding with padding": (lambda: one(nn.Embedding(20, 6, padding_idx=3)), IDS, "lora_expand_"),
    "embedding with DoRA": (lambda: one(nn.Embedding(20, 6), use_dora=True), IDS, "lora_expand_"),
    "embedding with MiCA": (
        lambda: one(nn.Embedding(20, 6), count=1, dtype=torch.float32, init_lora_weights="mica").double(),
        IDS,
        "lora_expand_",
    ),
    "embedding, its scaling a tensor": (lambda: scaled_by_tensors(nn.Embedding(20, 6)), IDS, "lora_expand_"),
    "embedding that scales": (
        lambda: one(Gemma3TextScaledWordEmbedding(20, 6, padding_idx=0, embed_scale=2.5)),
        IDS,
        "lora_expand_",
    ),
    "embedding that scales, with DoRA": (
        lambda: one(Gemma3TextScaledWordEmbedding(20, 6, padding_idx=0, embed_scale=2.5), use_dora=True),
        IDS,
        "lora_expand_",
    ),
    "convolution": (lambda: one(nn.Conv2d(6, 7, 1)), IMAGE, "lora_delta"),
    "convolution with a stride": (
        lambda: biased(nn.Conv2d(6, 7, 1, stride=(2, 1))),
        IMAGE,
        "lora_delta",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_equal_to_peft_in_float64(name):
    make, x, op = CASES[name]
    model = make()
    if op is None:
        with torch.no_grad():
            report = compare(model, x)
    else:
        report = compare(model, x)
        assert {layer.op for layer in report.layers} == {op}
    assert report.fast_calls == len(report.layers) and not report.fallback_calls


@pytest.mark.parametrize("name", ["lora_bias", "DoRA", "embedding with padding", "embedding with DoRA", "convolution"])
def test_adapter_states(name, tmp_path):
    """Match PEFT when adapters are disabled, merged, unmerged, copied, reloaded and deleted."""
    make, x, _ = CASES[name]
    model = make().eval()
    use_backend(model, "peft")
    theirs = model(x).detach()
    use_backend(model, "tsugi")
    close = {"rtol": 1e-12, "atol": 1e-12}
    with model.disable_adapter():
        assert not torch.allclose(model(x), theirs)
    model.merge_adapter()
    torch.testing.assert_close(model(x), theirs, rtol=1e-6, atol=1e-6)
    model.unmerge_adapter()
    torch.testing.assert_close(model(x), theirs, rtol=1e-6, atol=1e-6)
    torch.testing.assert_close(copy.deepcopy(model)(x), model(x), **close)
    expected = {}
    for adapter in ("a0", "a1"):
        model.base_model.set_adapter(adapter)
        expected[adapter] = model(x).detach()
    model.save_pretrained(tmp_path)
    base = model.base_model.unload()
    loaded = PeftModel.from_pretrained(base, tmp_path / "a0", adapter_name="a0", autocast_adapter_dtype=False)
    loaded.load_adapter(tmp_path / "a1", "a1", autocast_adapter_dtype=False)
    report = use_backend(loaded, "tsugi")
    for adapter, output in expected.items():
        loaded.base_model.set_adapter(adapter)
        torch.testing.assert_close(loaded(x), output, rtol=1e-6, atol=1e-6)
    loaded.delete_adapter("a1")
    torch.testing.assert_close(loaded(x), expected["a0"], rtol=1e-6, atol=1e-6)
    assert report.fast_calls >= 2


def test_each_adapter_has_its_own_dropout_rate(monkeypatch):
    model = lora_model(count=3, targets=["first"], **DOUBLE)
    layer = model.base_model.model.first
    for adapter, p in (("a0", 0.5), ("a1", 0.0), ("a2", 0.5)):
        layer.lora_dropout[adapter] = nn.Dropout(p)
    rng = torch.tensor([3, 4])
    monkeypatch.setattr(ops, "draw_rng", lambda device: rng)
    report = use_backend(model, "tsugi")
    y = layer(X)
    A = [layer.lora_A[name].weight for name in ("a0", "a1", "a2")]
    B = [layer.lora_B[name].weight for name in ("a0", "a1", "a2")]
    s = list(layer.scaling.values())
    wanted = reference.lora_linear(X, layer.weight, layer.bias, A[::2], B[::2], s[::2], 0.5, rng)
    wanted = reference.lora_delta(wanted, X, A[1:2], B[1:2], s[1:2])
    torch.testing.assert_close(y, wanted)
    assert report.fast_calls == 1


def test_functional_call_gradients():
    model = lora_model(targets=["first"], **DOUBLE)
    parameters = {name: p.detach().clone().requires_grad_() for name, p in model.named_parameters() if "lora_" in name}

    def through():
        y = torch.func.functional_call(model, parameters, (X,))
        return [y.detach(), *torch.autograd.grad(y.square().sum(), list(parameters.values()))]

    theirs = through()
    report = use_backend(model, "tsugi")
    torch.testing.assert_close(through(), theirs)
    assert report.fast_calls == 1


def test_new_scaling_does_not_recompile(tmp_path):
    """This is the purpose of prepare_model_for_compiled_hotswap."""
    model = with_tensor_scaling().eval()
    model.base_model.set_adapter("a0")
    other = get_peft_model(TwoLinears().double(), LoraConfig(r=2, lora_alpha=9, target_modules=["first", "second"]))
    other.save_pretrained(tmp_path)
    use_backend(model, "tsugi")
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    with torch.no_grad():
        compiled(X)
        hotswap_adapter(model, tmp_path, adapter_name="a0")
        with torch._dynamo.config.patch(error_on_recompile=True):
            ours = compiled(X)
        use_backend(model, "peft")
        torch.testing.assert_close(ours, model(X))
    torch._dynamo.reset()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("name", ["embedding", "embedding with DoRA", "convolution"])
def test_half_precision_accuracy(name, dtype):
    make = {
        "embedding": lambda: one(nn.Embedding(20, 6), dtype=dtype, cast_adapters=True),
        "embedding with DoRA": lambda: one(nn.Embedding(20, 6), dtype=dtype, cast_adapters=True, use_dora=True),
        "convolution": lambda: one(nn.Conv2d(6, 7, 1), dtype=dtype, cast_adapters=True),
    }[name]
    model = make()
    x = IMAGE.to(dtype) if name == "convolution" else IDS
    wanted, theirs = exact(model, x), run(model, x)
    report = use_backend(model, "tsugi")
    ours = run(model, x)
    assert report.fast_calls == 1
    assert_as_exact(ours, theirs, wanted, more=2e-3)


def test_embedding_gradient_layout():
    """PEFT's gradient is transposed, which makes torch copy it."""
    model = one(nn.Embedding(50, 6), count=1)
    use_backend(model, "tsugi")
    a = model.base_model.model.layer.lora_embedding_A["a0"]
    looked_up = a.index_select(1, IDS.flatten())
    (grad,) = torch.autograd.grad(looked_up.sum(), a)
    assert grad.stride() == a.stride()
    run(model, IDS)
    assert torch.equal(a.grad.abs().sum(0) != 0, F.one_hot(IDS.flatten(), 50).sum(0) != 0)


def test_embedding_double_backward():
    model = one(nn.Embedding(20, 6), count=1)

    def second():
        parameters = [p for name, p in model.named_parameters() if "lora_" in name]
        first = torch.autograd.grad(model(IDS).square().sum(), parameters, create_graph=True)
        return torch.autograd.grad(sum(g.square().sum() for g in first), parameters)

    theirs = second()
    use_backend(model, "tsugi")
    torch.testing.assert_close(second(), theirs)


def hook_a(model):
    model.base_model.model.layer.lora_A["a0"].register_forward_hook(lambda *args: None)


def hook_the_magnitude(model):
    model.base_model.model.layer.lora_magnitude_vector["a0"].register_forward_hook(lambda *args: None)


def substitute_a(model):
    factors = model.base_model.model.layer.lora_embedding_A
    factors["a0"] = Kept(factors["a0"].detach())


def substitute_the_magnitude(model):
    module = model.base_model.model.layer.lora_magnitude_vector["a0"]
    module.weight = Kept(module.weight.detach())


class MiCAEmbeddingVariant(LoraVariant):
    """A third-party variant with the name of a supported PEFT variant."""

    @staticmethod
    def forward(module, active_adapter, x, result, **kwargs):
        return result + 1.0


def vary(model):
    model.base_model.model.layer.lora_variant["a0"] = MiCAEmbeddingVariant()


def nothing(model):
    pass


LEFT = {
    "embedding that renormalises": (lambda: nn.Embedding(20, 6, max_norm=1.0), IDS, nothing, "max_norm"),
    "embedding that counts": (lambda: nn.Embedding(20, 6, scale_grad_by_freq=True), IDS, nothing, "scale_grad_by_freq"),
    "embedding with sparse gradients": (lambda: nn.Embedding(20, 6, sparse=True), IDS, nothing, "sparse gradients"),
    "embedding, a variant of somebody's own": (lambda: nn.Embedding(20, 6), IDS, vary, "variant MiCAEmbeddingVariant"),
    "embedding, A substituted": (lambda: nn.Embedding(20, 6), IDS, substitute_a, "not a plain nn.Parameter"),
    "embedding, magnitude hooked": (lambda: nn.Embedding(20, 6), IDS, hook_the_magnitude, "DoRA whose magnitude"),
    "embedding, magnitude substituted": (
        lambda: nn.Embedding(20, 6),
        IDS,
        substitute_the_magnitude,
        "DoRA whose magnitude",
    ),
    "convolution, not by pixels": (lambda: nn.Conv2d(6, 7, 1), IMAGE.contiguous(), nothing, "torch.channels_last"),
    "convolution, one image": (lambda: nn.Conv2d(6, 7, 1), IMAGE[0], nothing, "torch.channels_last"),
    "convolution, hooked": (lambda: nn.Conv2d(6, 7, 1), IMAGE, hook_a, "hooks on a submodule"),
    "convolution over 3 x 3": (lambda: nn.Conv2d(6, 7, 3), IMAGE, nothing, "more than one pixel"),
    "convolution, padded": (lambda: nn.Conv2d(6, 7, 1, padding=1), IMAGE, nothing, "more than one pixel"),
    "convolution in groups": (lambda: nn.Conv2d(6, 8, 1, groups=2), IMAGE, nothing, "in groups"),
}


@pytest.mark.parametrize("name", LEFT)
def test_fallback_reasons(name):
    layer, x, change, reason = LEFT[name]
    model = one(layer(), count=1, use_dora="magnitude" in name)
    context = torch.no_grad if "sparse" in name else contextlib.nullcontext  # PEFT's own gradients fail there
    change(model)
    theirs = run(copy.deepcopy(model), x, context=context)
    with pytest.warns(UserWarning, match=reason):
        report = use_backend(model)
        ours = run(model, x, context=context)
    assert_same(ours, theirs)
    assert report.fast_calls == 0


@pytest.mark.parametrize("factors", ["lora_embedding_A", "lora_embedding_B"])
def test_flattened_embedding_factor(factors):
    """FSDP keeps parameters flattened between forward passes."""
    model = one(nn.Embedding(20, 6))
    factors = getattr(model.base_model.model.layer, factors)
    factors["a1"] = nn.Parameter(factors["a1"].detach().flatten())
    assert "not a plain nn.Parameter" in use_backend(model).layers[0].reason


@pytest.mark.parametrize("changed", ["_A.a0", "_B.a0", ".a1"])
@pytest.mark.parametrize("make", [lora_model, partial(biased, nn.Linear(12, 7)), partial(one, nn.Embedding(20, 6))])
def test_mixed_adapter_dtypes_fall_back(make, changed):
    model = make()
    for name, parameter in model.named_parameters():
        if "lora_" in name and changed in name:
            parameter.data = parameter.data.half()
    assert use_backend(model).layers[0].reason == "the active adapters differ in dtype"


def test_layer_without_cast_flag():
    """Layers pickled by an older PEFT lack cast_input_dtype_enabled."""
    model = lora_model(targets=["first"], cast_adapters=False)
    model.base_model.model.first.base_layer.bfloat16()
    del model.base_model.model.first.cast_input_dtype_enabled
    report = use_backend(model, "tsugi")
    model.base_model.model.first(torch.ones(2, 12, dtype=torch.bfloat16))
    assert report.fast_calls == 1


@pytest.mark.parametrize("cuda", [False, True])
@pytest.mark.parametrize("name", ["lora_bias", "lora_bias on Conv1D", "lora_bias on another base", "convolution"])
def test_autocast_dtypes_match_peft(name, cuda):
    model = CASES[name][0]().float()
    x = CASES[name][1].float()
    if name != "convolution":
        model.base_model.model.layer.lora_dropout["a1"] = nn.Dropout(0.5)  # two rates, so two operations
    context = partial(autocast, cuda)
    theirs = run(model, x, context=context)
    report = use_backend(model, "tsugi")
    ours = run(model, x, context=context)
    assert {key: t.dtype for key, t in ours.items()} == {key: t.dtype for key, t in theirs.items()}
    assert report.fast_calls == 1


@pytest.mark.parametrize("name", ["lora_bias", "lora_bias on Conv1D", "lora_bias on another base", "DoRA"])
def test_no_rng_use_without_dropout(name):
    model = CASES[name][0]()
    use_backend(model, "tsugi")
    before = torch.get_rng_state()
    model(X)
    assert torch.equal(torch.get_rng_state(), before)


def test_a_convolution_keeps_the_memory_format():
    model = one(nn.Conv2d(6, 7, 1), count=1, dtype=torch.float32)
    use_backend(model, "tsugi")
    assert model(IMAGE.float()).is_contiguous(memory_format=torch.channels_last)


@pytest.mark.long("compiles a model")
def test_compiled_without_a_graph_break():
    model = nn.ModuleList([one(nn.Embedding(20, 6)), one(nn.Conv2d(6, 7, 1)), biased(nn.Linear(12, 7))])
    for part, x in zip(model, (IDS, IMAGE, X)):
        report = compare(part, x)
        assert report.fast_calls == 1
        compiled = run(torch.compile(part, backend="aot_eager", fullgraph=True), x)
        assert_same({name.removeprefix("_orig_mod."): value for name, value in compiled.items()}, run(part, x), 1e-13)
    torch._dynamo.reset()
