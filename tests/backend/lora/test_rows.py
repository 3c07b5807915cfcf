"""Per-row adapters in PEFT models: adapter_names, aLoRA, X-LoRA and Arrow."""

from __future__ import annotations

import copy
import warnings
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch.utils._python_dispatch import TorchDispatchMode

import tsugi_kpool
from support.peft_models import lora_model, tiny_llama
from tsugi_kpool import ops
from tsugi_kpool.backend.lora import rows

TARGETS = ["q_proj", "v_proj", "down_proj"]
TOKENS = torch.arange(5 * 7).view(5, 7) * 11 % 64
NAMES = ["b", "a", "__base__", "b", "c"]


def adapters_of(model, names=("a", "b", "c"), **config):
    """Return a model with non-zero adapters of different ranks. ``c`` targets only some layers."""
    for i, name in enumerate(names):
        targets = TARGETS[:2] if name == "c" else TARGETS
        settings = LoraConfig(**({"r": 2 + i, "lora_alpha": 7, "target_modules": targets} | config))
        model = get_peft_model(model, settings, name) if i == 0 else (model.add_adapter(name, settings), model)[1]
    torch.manual_seed(1)
    for key, parameter in model.named_parameters():
        if "lora_" in key:
            torch.nn.init.normal_(parameter, std=0.3)
    return model.eval()


def llama():
    return tiny_llama().double().eval()


def on_both(model, call):
    """Return the results of ``call`` with PEFT and with the backend, and check that no layer fell back."""
    expected = call()
    with tsugi_kpool.use_backend(model, "tsugi") as report:
        found = call()
    assert report.fast_calls > 0
    assert {reason for reason in report.fallback_calls if "no active adapter" not in reason} == set()
    return found, expected


@pytest.fixture(params=["weights", "runs"])
def rows_are_told_apart_by(request, monkeypatch):
    """Select row weights (the CPU path) or runs of samples (the CUDA path)."""
    monkeypatch.setattr(rows, "RUNS_ON", {"cpu"} if request.param == "runs" else set())
    monkeypatch.setattr(rows, "_LONG", 1)
    return request.param


@pytest.mark.usefixtures("rows_are_told_apart_by")
@pytest.mark.parametrize("names", [NAMES, ["a"] * 5, ["__base__"] * 5, ["c", "c", "b", "a", "a"]], ids=str)
def test_names_in_forward(names):
    model = adapters_of(llama())
    with torch.no_grad():
        expected = model(TOKENS, adapter_names=names).logits
        with tsugi_kpool.use_backend(model):
            found = model(TOKENS, adapter_names=names).logits
        torch.testing.assert_close(found, expected)
        # Each sample's output equals that of its adapter alone.
        for sample, name in enumerate(names):
            if name == "__base__":
                with model.disable_adapter():
                    alone = model(TOKENS[sample : sample + 1]).logits
            else:
                model.set_adapter(name)
                alone = model(TOKENS[sample : sample + 1]).logits
            torch.testing.assert_close(found[sample : sample + 1], alone)


@pytest.mark.usefixtures("rows_are_told_apart_by")
def test_names_with_non_dense_base():
    model = adapters_of(llama())
    for layer in model.modules():
        if hasattr(layer, "base_layer"):
            layer.base_layer.register_forward_hook(lambda module, args, result: result * 2)
    with torch.no_grad():
        torch.testing.assert_close(*on_both(model, lambda: model(TOKENS, adapter_names=NAMES).logits))


class Seeing(TorchDispatchMode):
    """A no-op dispatch mode, under which row weights must not be cached."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        return function(*args, **(kwargs or {}))


def test_row_weights_are_cached():
    model = adapters_of(llama(), names=("a", "b"))
    with torch.no_grad(), tsugi_kpool.use_backend(model, "tsugi") as report:
        rows._remembered.cache_clear()
        first = model(TOKENS, adapter_names=["a", "b", "a", "b", "a"]).logits
        assert (rows._remembered.cache_info().misses, report.fast_calls) == (1, 6)
        with Seeing():
            model(TOKENS, adapter_names=["b", "b", "a", "b", "a"])
        assert rows._remembered.cache_info().misses == 1
        torch.testing.assert_close(model(TOKENS, adapter_names=["a", "b", "a", "b", "a"]).logits, first)


@pytest.mark.parametrize("shape", [(3,), (3, 4), (3, 4, 2)], ids=str)
@pytest.mark.parametrize("offsets", [None, (1, None, 9)], ids=["no offsets", "offsets"])
def test_row_weights_for_any_input_shape(shape, offsets):
    """Samples come first, then tokens; offsets count from the last token."""
    names, adapters, x = ("a", "b", "b"), ("a", "b"), torch.zeros(*shape, 5)
    found = rows.Rows(adapters, names, offsets, (False, len(shape) == 2)).weights(SimpleNamespace(use_dora={}), x)
    wanted = torch.zeros(*shape, 2)
    wanted[0, ..., 0] = wanted[1:, ..., 1] = 1
    if len(shape) == 2:  # b is an aLoRA adapter
        wanted[1, :, 1] = 0
        wanted[2, :, 1] = 0 if offsets is None else 1
    assert torch.equal(found, wanted)
    alike = rows.Rows(adapters, names, offsets, ()).weights(SimpleNamespace(use_dora={}), x)
    assert alike.stride()[1:-1] == (0,) * (len(shape) - 1), "one weight for all tokens of a sample"


@pytest.mark.usefixtures("rows_are_told_apart_by")
@pytest.mark.parametrize("beams", [1, 2])
def test_names_in_generate(beams):
    model = adapters_of(llama(), names=("a", "b"))
    names = ["b", "a", "__base__", "b", "a"]

    def generate():
        return model.generate(
            input_ids=TOKENS, adapter_names=names, max_new_tokens=6, do_sample=False, num_beams=beams, pad_token_id=0
        )

    found, expected = on_both(model, generate)
    assert torch.equal(found, expected)
    assert len({tuple(row[7:].tolist()) for row in found}) > 1


def test_invalid_names_raise_peft_error():
    model = adapters_of(llama())
    tsugi_kpool.use_backend(model)
    with pytest.raises(ValueError, match="non-existing adapter.*: nobody"):
        model(TOKENS, adapter_names=[*NAMES[:4], "nobody"])
    with pytest.raises(ValueError, match="Length of `adapter_names`.* got 4 and 5"):
        model(TOKENS, adapter_names=NAMES[:4])
    with pytest.raises(ValueError, match="Length of `adapter_names`.* got 7 and 5"):
        model(TOKENS, adapter_names=[*NAMES, "a", "b"])  # as many as a sample has tokens
    with pytest.raises(ValueError, match="training mode"):
        model.train()(TOKENS, adapter_names=NAMES)
    model.eval().merge_adapter(["a"])
    with pytest.raises(ValueError, match="merged adapters"):
        model(TOKENS, adapter_names=NAMES)


@pytest.mark.parametrize("offsets", [[3, None, 7, 99, 1], None], ids=["given", "none"])
def test_alora(offsets):
    """An aLoRA adapter applies from its invocation tokens on. Without offsets its gradients are zero."""
    model = adapters_of(llama(), names=("a",), alora_invocation_tokens=[5, 6], task_type="CAUSAL_LM")
    call = {} if offsets is None else {"alora_offsets": offsets}

    def run():
        model.zero_grad(set_to_none=True)
        y = model.base_model(TOKENS, **call).logits if offsets is None else forward()
        y.square().sum().backward()
        return [y, *(p.grad for p in model.parameters() if p.requires_grad)]

    def forward():
        with model.base_model._enable_peft_forward_hooks(alora_offsets=offsets):
            return model.base_model(TOKENS).logits

    expected = run()
    with tsugi_kpool.use_backend(model) as report:
        torch.testing.assert_close(run(), expected)
    assert (report.fast_calls > 0) == (offsets is not None)
    assert offsets is None or any(g.any() for g in expected[1:])


def test_names_with_alora():
    model = adapters_of(llama(), names=("a", "b"))
    invoked = LoraConfig(r=3, target_modules=TARGETS, alora_invocation_tokens=[5, 6], task_type="CAUSAL_LM")
    model.add_adapter("d", invoked)
    for key, parameter in model.named_parameters():
        if "lora_B.d" in key:
            torch.nn.init.normal_(parameter, std=0.3)
    names, offsets = ["d", "a", "d", "__base__", "d"], [4, None, None, None, 2]

    def run():
        with torch.no_grad(), model.base_model._enable_peft_forward_hooks(adapter_names=names, alora_offsets=offsets):
            return model.base_model(TOKENS).logits

    torch.testing.assert_close(*on_both(model, run))


def saved_adapters(folder, count, **config):
    """Folders of adapters for the same base model."""
    paths = []
    for i in range(count):
        model = adapters_of(tiny_llama(), names=("default",), r=3, task_type="CAUSAL_LM", **config)
        for parameter in (p for p in model.parameters() if p.requires_grad):
            parameter.data.add_(0.1 * i)
        model.save_pretrained(folder / str(i))
        paths.append(str(folder / str(i)))
    return paths


@pytest.mark.parametrize(
    "settings",
    [{"global_scaling_weight": 3.0}, {"top_k_lora": 2, "enable_softmax": False, "enable_softmax_topk": True}],
    ids=str,
)
def test_xlora_and_the_gradient_of_its_gate(tmp_path, settings):
    from peft import XLoraConfig

    paths = saved_adapters(tmp_path, 3)
    base = tiny_llama()
    base.config.use_cache = False
    config = XLoraConfig(
        task_type="CAUSAL_LM",
        hidden_size=32,
        xlora_depth=2,
        adapters={str(i): p for i, p in enumerate(paths)},
        **settings,
    )
    model = get_peft_model(base, config).double()
    classifier = [p for p in model.parameters() if p.requires_grad]

    def run():
        y = model(input_ids=TOKENS).logits
        return [y, *torch.autograd.grad(y.square().mean(), classifier, allow_unused=True)]

    expected = run()
    assert any(g is not None and g.any() for g in expected[1:])
    with tsugi_kpool.use_backend(model) as report:
        torch.testing.assert_close(run(), expected)
        with torch.no_grad():  # X-LoRA keeps the gate's last output, which can be copied only without a graph
            model(input_ids=TOKENS)
            torch.testing.assert_close(copy.deepcopy(model)(input_ids=TOKENS).logits, expected[0])
    assert report.fast_calls >= len(report.layers) == 6
    torch.testing.assert_close(run(), expected)
    with tsugi_kpool.use_backend(model) as report:  # the fallback still uses X-LoRA's gate
        hooked = next(layer for layer in model.modules() if hasattr(layer, "lora_A") and "0" in layer.lora_A)
        hooked.lora_A["0"].register_forward_hook(lambda *args: None)
        torch.testing.assert_close(run(), expected)
    assert report.fallback_calls[rows.MIXED] == 1


def test_xlora_forward_is_preserved():
    from peft import XLoraConfig
    from peft.tuners.xlora.layer import XLoraLinearLayer

    model = lora_model(count=2).eval()
    layer = model.base_model.model.first
    gate = XLoraLinearLayer(SimpleNamespace(disabled=False), layer, layer.forward, 0, XLoraConfig())
    layer.forward = gate.forward
    x, scalings = torch.randn(3, 5, 12), torch.rand(3, 5, 1, 2)
    expected = layer(x, scalings=scalings)
    with tsugi_kpool.use_backend(model) as report:
        assert "forward" not in layer.__dict__
        torch.testing.assert_close(layer(x, scalings=scalings), expected)
        assert report.fast_calls == 1
        hook = layer.lora_A["a0"].register_forward_hook(lambda *args: None)
        torch.testing.assert_close(layer(x, scalings=scalings), expected)  # the fallback still uses the gate
        assert report.fast_calls == 1
        hook.remove()
    assert layer.forward == gate.forward


@pytest.mark.parametrize("top_k", [1, 2])
def test_arrow(tmp_path, top_k):
    from peft import ArrowConfig, create_arrow_model

    paths = saved_adapters(tmp_path, 4)
    config = ArrowConfig(top_k=top_k, router_temperature=0.01, use_gks=True, rng_seed=3)
    with torch.no_grad():
        model = create_arrow_model(tiny_llama(), paths[:3], config, general_adapter_paths=paths[3:]).double().eval()
        fresh = copy.deepcopy(model)
        expected = model(TOKENS).logits
        with tsugi_kpool.use_backend(fresh, "tsugi") as report:
            assert "lora_linear" in str(report)  # printing must not subtract the general knowledge again
            torch.testing.assert_close(fresh(TOKENS).logits, expected)
        assert report.fast_calls == 6


@pytest.mark.parametrize(("p", "training"), [(0.0, True), (0.3, True), (0.3, False)])
def test_arrow_with_dropout_falls_back(tmp_path, p, training):
    """Arrow applies dropout to its output."""
    from peft import ArrowConfig, create_arrow_model

    paths = saved_adapters(tmp_path, 2, lora_dropout=p)
    model = create_arrow_model(tiny_llama(), paths, ArrowConfig(top_k=1)).train(training)
    for layer in model.modules():
        if hasattr(layer, "lora_dropout"):
            layer.lora_dropout[layer.active_adapters[0]] = torch.nn.Dropout(p) if p else torch.nn.Identity()
    report = tsugi_kpool.use_backend(model)
    with torch.no_grad(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model.train(training)(TOKENS)
    dropped = "Arrow drops elements of its output, not of its input"
    assert report.fallback_calls == ({dropped: 6} if p and training else {})


@pytest.mark.usefixtures("rows_are_told_apart_by")
@pytest.mark.parametrize("backend", ["tsugi", "peft"])
@pytest.mark.parametrize("dropout", [0.0, 0.3])
def test_training_isolated_adapters_in_one_batch(backend, dropout):
    """Gradients equal those of N single-adapter models, each trained on its own samples."""
    model = adapters_of(llama(), lora_dropout=dropout).train()
    model.base_model.set_adapter(["a", "b", "c"])
    with tsugi_kpool.use_backend(model, backend) as report, tsugi_kpool.adapter_rows(model, NAMES):
        per_sample = model(TOKENS).logits.square().mean((1, 2))
        per_sample.sum().backward()
    assert backend == "peft" or (
        report.fast_calls > 0 and not report.fallback_calls.keys() - {"no active adapter on this layer"}
    )
    found = {key: p.grad for key, p in model.named_parameters() if p.requires_grad}
    assert all(g is not None and g.isfinite().all() for g in found.values())
    if dropout:
        return  # each draws a mask of its own
    for name in "abc":
        model.zero_grad(set_to_none=True)
        model.base_model.set_adapter(name)
        own = torch.tensor([n == name for n in NAMES])
        model(TOKENS[own]).logits.square().mean((1, 2)).sum().backward()
        for key, parameter in model.named_parameters():
            if f".{name}." in key:
                torch.testing.assert_close(found[key], parameter.grad)


def test_diverged_adapter_is_isolated(rows_are_told_apart_by):
    model = adapters_of(llama()).train()
    model.base_model.set_adapter(["a", "b", "c"])
    tsugi_kpool.use_backend(model, "tsugi")
    trained = {key: parameter for key, parameter in model.named_parameters() if parameter.requires_grad}

    def gradients():
        model.zero_grad(set_to_none=True)
        with tsugi_kpool.adapter_rows(model, NAMES):
            model(TOKENS).logits.square().mean((1, 2)).sum().backward()
        return {key: parameter.grad for key, parameter in trained.items()}

    with mock.patch.object(ops, "lora_experts", wraps=ops.lora_experts) as of_runs:
        expected = gradients()
    assert of_runs.called == (rows_are_told_apart_by == "runs")
    with torch.no_grad():
        trained["base_model.model.model.layers.0.self_attn.v_proj.lora_B.b.weight"].fill_(torch.nan)
    for key, gradient in gradients().items():
        if ".b." in key:
            assert not gradient.isfinite().all(), key
        else:
            torch.testing.assert_close(gradient, expected[key])


@pytest.mark.usefixtures("rows_are_told_apart_by")
def test_adapter_rows_dtypes():
    """float32 adapters beside a bfloat16 base, and autocast: as with PEFT."""
    for autocast in (False, True):
        model = adapters_of(tiny_llama().to(torch.float32 if autocast else torch.bfloat16)).train()
        model.base_model.set_adapter(["a", "b", "c"])
        logits = {}
        for backend in ("peft", "tsugi"):
            with tsugi_kpool.use_backend(model, backend), tsugi_kpool.adapter_rows(model, NAMES):
                with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
                    logits[backend] = model(TOKENS).logits
        assert logits["tsugi"].dtype == logits["peft"].dtype == torch.bfloat16
        torch.testing.assert_close(logits["tsugi"], logits["peft"], atol=0.03, rtol=0.03)


@pytest.mark.usefixtures("rows_are_told_apart_by")
def test_an_adapter_without_a_sample_gets_no_gradient():
    """A zero gradient would still let the optimizer update the adapter."""
    model = adapters_of(llama(), names=("a", "b")).train()
    model.base_model.set_adapter(["a", "b"])
    tsugi_kpool.use_backend(model, "tsugi")
    with tsugi_kpool.adapter_rows(model, ["a", "__base__", "a", "a", "a"]):
        model(TOKENS).logits.sum().backward()
    for key, parameter in model.named_parameters():
        if "lora_" in key:
            assert (parameter.grad is None) == (".b." in key), key


def test_names_on_an_embedding():
    base = llama()
    model = get_peft_model(base, LoraConfig(r=2, target_modules=["embed_tokens"], init_lora_weights=False), "a")
    model.add_adapter("b", LoraConfig(r=3, target_modules=["embed_tokens"], init_lora_weights=False))
    model.base_model.set_adapter(["a", "b"])
    tsugi_kpool.use_backend(model)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "adapter_rows")  # they train
        with tsugi_kpool.adapter_rows(model.train(), ["a", "__base__", "a", "a", "a"]):
            model(TOKENS).logits.square().sum().backward()
    factors = base.model.embed_tokens.lora_embedding_B
    assert factors["a"].grad.any() and factors["b"].grad is None


def test_fully_frozen_model_does_not_warn():
    model = adapters_of(llama()).requires_grad_(False)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with tsugi_kpool.adapter_rows(model, NAMES):
            model(TOKENS)


def test_adapter_rows_errors():
    model = adapters_of(llama()).train()
    with pytest.raises(TypeError, match="model is a LlamaForCausalLM, expected a PeftModel"):
        tsugi_kpool.adapter_rows(llama(), NAMES).__enter__()
    with pytest.raises(TypeError, match="names is 'a', expected a list"):
        tsugi_kpool.adapter_rows(model, "a").__enter__()
    with pytest.raises(ValueError, match="non-existing adapter.*: z"):
        tsugi_kpool.adapter_rows(model, ["z"]).__enter__()
    assert model.base_model.training
    with pytest.warns(UserWarning, match=r"'b', 'c' will not train \(frozen\)"):
        with (
            pytest.raises(ValueError, match="Length of `adapter_names`"),
            tsugi_kpool.adapter_rows(model, ["a", "b", "c"]),
        ):
            model(TOKENS)
    with warnings.catch_warnings(), pytest.raises(UserWarning):
        warnings.simplefilter("error")
        tsugi_kpool.adapter_rows(model, ["a", "b", "c"]).__enter__()
    torch.testing.assert_close(model(TOKENS).logits, model(TOKENS).logits)  # no name is left behind
    assert not any(layer._forward_pre_hooks for layer in model.modules())


@pytest.mark.usefixtures("rows_are_told_apart_by")
@pytest.mark.parametrize("reentrant", [True, False])
def test_checkpointing_needs_backward_in_block(reentrant):
    model = adapters_of(llama(), names=("a", "b"), lora_dropout=0.2).train()
    model.base_model.set_adapter(["a", "b"])
    names = ["a", "b", "b", "a", "__base__"]

    def gradients():
        model.zero_grad(set_to_none=True)
        torch.manual_seed(3)
        with tsugi_kpool.adapter_rows(model, names):
            model(TOKENS).logits.square().sum().backward()
        return [p.grad for p in model.parameters() if p.requires_grad]

    expected = gradients()
    model.enable_input_require_grads()
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    torch.testing.assert_close(gradients(), expected)
    with pytest.raises(RuntimeError, match="call backward.. inside the block"):
        with tsugi_kpool.adapter_rows(model, names):
            model(TOKENS).logits.sum()
