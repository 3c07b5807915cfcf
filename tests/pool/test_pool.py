"""The pool as a PEFT method: build, save, load, activate, delete and merge."""

from __future__ import annotations

import copy
import pickle
import warnings

import peft
import pytest
import torch
from packaging.version import Version
from peft import LoraConfig, PeftModel, get_peft_model
from peft.tuners.lora import LoraLayer
from transformers.integrations.peft import MIN_PEFT_VERSION

from support.peft_models import TwoLinears, tiny_llama
from support.pool_models import adapters, belongs, loss_of, pool_by_hand, pool_model
from tsugi_kpool import KPoolLoraConfig, attach, export, use_backend, whole_pool


def logits(model, seed=0):
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        return model(torch.randn(4, 12, generator=generator))


def test_adapters_have_separate_parameters():
    model = pool_model(n=6, k=2)
    own = adapters(model)
    assert len(own) == 6 * 2 * 2
    layers = [m for m in model.modules() if isinstance(m, LoraLayer)]
    assert all(list(layer.lora_A) == [f"adapter_{i}" for i in range(6)] for layer in layers)
    assert all(layer._active_adapter is model.base_model.active_members for layer in layers)
    assert model.base_model.active_members == ["adapter_0", "adapter_1"]
    assert all(p.requires_grad == (".lora_" in name) for name, p in model.named_parameters())
    assert all(layer.accelerated for layer in use_backend(model).layers)
    values = [v for name, v in own.items() if "first.lora_A" in name]
    assert not any(torch.equal(a, b) for i, a in enumerate(values) for b in values[:i])


def test_trainable_parameter_count_covers_all_adapters(capsys):
    model = pool_model(n=6, k=2)
    assert model.get_nb_trainable_parameters()[0] == sum(v.numel() for v in adapters(model).values())
    model.print_trainable_parameters()
    assert "trainable params: 1,062 " in capsys.readouterr().out


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("k", [1, 3])
def test_loss_and_gradients_match_peft(k, dtype):
    model = pool_model(n=5, k=k, dtype=dtype)
    twin = pool_by_hand(n=5, base=TwoLinears().to(dtype))
    use_backend(twin, "peft")
    twin.load_state_dict({name: value for name, value in model.state_dict().items()})
    with attach(model) as pool:
        for step in range(3):
            model.zero_grad()
            twin.zero_grad()
            with pool.step() as active:
                loss = loss_of(model, step)
                loss.backward()
            twin.base_model.set_adapter([f"adapter_{i}" for i in active])
            expected = loss_of(twin, step)
            expected.backward()
            tolerance = {torch.float64: 1e-12, torch.float32: 2e-5}.get(dtype, 3e-2)
            torch.testing.assert_close(loss, expected, rtol=tolerance, atol=tolerance)
            for (name, p), (_, q) in zip(model.named_parameters(), twin.named_parameters(), strict=True):
                assert (p.grad is None) == (q.grad is None), name
                if p.grad is not None:
                    scale = q.grad.abs().max().item() or 1.0
                    torch.testing.assert_close(p.grad / scale, q.grad / scale, rtol=tolerance, atol=tolerance)


def test_save_and_load(tmp_path):
    model = pool_model()
    model.save_pretrained(tmp_path)
    with whole_pool(model):
        expected = logits(model)

    loaded = PeftModel.from_pretrained(copy.deepcopy(model).unload(), tmp_path)
    assert type(loaded.peft_config["default"]) is KPoolLoraConfig
    assert loaded.base_model.whole and not any(p.requires_grad for p in loaded.parameters())
    torch.testing.assert_close(logits(loaded), expected, rtol=0, atol=1e-6)

    trained = PeftModel.from_pretrained(copy.deepcopy(model).unload(), tmp_path, "other", is_trainable=True)
    assert trained.base_model.active_members == ["other_adapter_0", "other_adapter_1"]
    assert trained.get_nb_trainable_parameters()[0] == model.get_nb_trainable_parameters()[0]
    assert torch.equal(logits(trained), logits(model))
    for name, value in adapters(trained).items():
        assert torch.equal(value, adapters(model)[name.replace("other_", "")])


def test_second_pool_is_independent(tmp_path):
    model = pool_model(n=4, k=2)
    first = logits(model)
    config = KPoolLoraConfig(r=2, n_adapters=3, k_active=1, target_modules=["first"], init_lora_weights=False)
    model.add_adapter("other", config)
    assert torch.equal(logits(model), first), "adding a pool changed the first pool's output"
    assert all(p.requires_grad != ("other_" in n) for n, p in model.named_parameters() if ".lora_" in n)

    model.set_adapter("other")
    assert model.base_model.active_members == ["other_adapter_0"]
    assert all(p.requires_grad == ("other_" in n) for n, p in model.named_parameters() if ".lora_" in n)
    with attach(model) as pool:
        assert [pool.select(t) for t in range(3)] == [(0,), (1,), (2,)]
        with pool.step():
            loss_of(model, 0).backward()
    assert all(("other_adapter_0" in n) for n, p in model.named_parameters() if p.grad is not None)

    model.save_pretrained(tmp_path)
    from safetensors.torch import load_file

    saved = load_file(tmp_path / "other" / "adapter_model.safetensors")
    assert len(saved) == 3 * 2 and all(".adapter_" in name for name in saved)
    assert len(load_file(tmp_path / "adapter_model.safetensors")) == 4 * 4

    with pytest.warns(UserWarning, match="activating 'default'") as caught:
        model.delete_adapter("other")
    assert [warning.filename for warning in caught] == [__file__]
    assert not any("other" in name for name in model.state_dict())
    assert torch.equal(logits(model), first)
    assert all(p.requires_grad for n, p in model.named_parameters() if ".lora_" in n)


def test_delete_last_pool_restores_base():
    model = pool_model()
    with model.disable_adapter():
        base = logits(model)
    model.delete_adapter("default")
    assert not adapters(model)
    # PeftModel cannot be called without an adapter.
    assert torch.equal(logits(model.base_model), base)


@pytest.mark.filterwarnings("ignore:delete_adapter")
def test_step_after_delete_raises():
    model = pool_model()
    model.add_adapter("other", pool_model().peft_config["default"])
    pool = attach(model)
    model.delete_adapter("default")
    with (
        pytest.raises(RuntimeError, match=r"the pool 'default' was deleted from the model; call pool.close"),
        pool.step(),
    ):
        pass
    pool.close(flush=False)
    attach(model).close()


def test_disable_adapter_keeps_requires_grad():
    model = pool_model()
    before = logits(model)
    with model.disable_adapter():
        torch.testing.assert_close(logits(model), logits(copy.deepcopy(model).unload()))
    assert torch.equal(logits(model), before)
    assert all(p.requires_grad for n, p in model.named_parameters() if ".lora_" in n)


def test_activate_single_adapter():
    model = pool_model()
    model.base_model.set_adapter(["adapter_4"])
    assert model.base_model.active_members == ["adapter_4"] and model.base_model.active_pool == "default"
    one = logits(model)
    model.base_model.set_adapter("default")
    assert model.base_model.active_members == ["adapter_0", "adapter_1"]
    assert not torch.equal(logits(model), one)
    with pytest.raises(ValueError, match="no pool or adapter 'adapter_9'"):
        model.base_model.set_adapter("adapter_9")


def test_inference_mode_round_trip_restores_scaling():
    model = pool_model(n=6, k=2)
    before = logits(model)
    with whole_pool(model):
        whole = logits(model)
    model.set_adapter("default", inference_mode=True)
    torch.testing.assert_close(logits(model), whole)
    with whole_pool(model):
        torch.testing.assert_close(logits(model), whole)
    with pytest.raises(RuntimeError, match="loaded for inference"):
        attach(model)
    model.set_adapter("default")
    assert torch.equal(logits(model), before)


def test_whole_pool_is_mean_of_disjoint_sets():
    model = pool_model(n=6, k=2)
    layer = model.base_model.model.first
    x = torch.randn(3, 12)
    parts = []
    with attach(model) as pool:
        for _ in range(3):
            with pool.step():
                parts.append(layer(x))
        with whole_pool(model):
            torch.testing.assert_close(layer(x), sum(parts) / 3)
        assert model.base_model.active_members == ["adapter_4", "adapter_5"]


def test_partial_evaluation_warns_once():
    """In a custom loop, ``eval()`` does not activate the whole pool."""
    model = pool_model(n=6, k=2)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        logits(model.eval())  # not trained yet
        with attach(model) as pool:
            with pool.step(weight=0) as active:
                before = logits(model)
            with whole_pool(model):
                assert not torch.equal(logits(model), before)
            with model.disable_adapter():
                logits(model)
            model.base_model.set_adapter(["adapter_0"])
            logits(model)
            model.set_adapter("default")
            logits(model.train())
        model.eval()
    with pytest.warns(
        UserWarning, match=r"last step's adapters \(adapter_0, adapter_1\), but the export uses all 6.*whole_pool"
    ):
        assert torch.equal(logits(model), before)
    assert active == (0, 1)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        logits(model)


def test_whole_pool_is_reentrant():
    model = pool_model()
    with whole_pool(model):
        expected = logits(model)
        exported = export(model, mode="concat")
        with whole_pool(model):
            assert torch.equal(logits(model), expected)
        assert torch.equal(logits(model), expected)
    outside = export(model, mode="concat")
    assert exported.configs["default"].to_dict() == outside.configs["default"].to_dict()
    for key, value in outside.tensors["default"].items():
        assert torch.equal(exported.tensors["default"][key], value)
    assert not torch.equal(logits(model), expected)


def test_tensor_scaling_is_restored():
    """prepare_model_for_compiled_hotswap turns scalings into tensors."""
    model = pool_model()
    layer = next(module for module in model.modules() if isinstance(module, LoraLayer))
    layer.scaling.update({name: torch.tensor(value) for name, value in layer.scaling.items()})
    before = {name: value.item() for name, value in layer.scaling.items()}
    with whole_pool(model):
        assert {name: value.item() for name, value in layer.scaling.items()} != before
    assert {name: value.item() for name, value in layer.scaling.items()} == before


def test_set_adapter_inside_whole_pool():
    model = pool_model(n=6, k=2)
    before = logits(model)
    with attach(model) as pool:
        state = pool.state_dict()
        with whole_pool(model):
            whole = logits(model)
            with pytest.raises(RuntimeError, match="load_state_dict: the whole pool is active"):
                pool.load_state_dict(state)
            assert torch.equal(logits(model), whole)
            model.base_model.set_adapter(["adapter_2"])
            alone = logits(model)
        assert torch.equal(logits(model), alone)
        model.set_adapter("default")
        assert torch.equal(logits(model), before)
        with whole_pool(model):
            model.set_adapter("default", inference_mode=True)
            torch.testing.assert_close(logits(model), whole)
        torch.testing.assert_close(logits(model), whole)


def test_merge_and_unload_matches_whole_pool():
    model = pool_model()
    with whole_pool(model):
        expected = logits(model)
    merged = model.merge_and_unload()
    assert type(merged) is TwoLinears and type(merged.first) is torch.nn.Linear
    torch.testing.assert_close(logits(merged), expected)


def test_bfloat16_merge_rounds_once():
    """Each of the N small updates would be rounded away if merged separately."""
    model = pool_model(n=32, k=2, dtype=torch.bfloat16)
    layer = model.base_model.model.first
    with torch.no_grad():
        for i in range(32):
            layer.lora_A[f"adapter_{i}"].weight.fill_(0.01)
            layer.lora_B[f"adapter_{i}"].weight.fill_(0.01)
    weight = layer.get_base_layer().weight
    with whole_pool(model):
        change = sum(layer.get_delta_weight(f"adapter_{i}").float() for i in range(32))
    wanted = (weight.float() + change).bfloat16()
    assert (wanted != weight).any()
    merged = model.merge_and_unload()
    assert merged.first.weight.dtype == torch.bfloat16
    torch.testing.assert_close(merged.first.weight, wanted, rtol=0.008, atol=0)
    assert (merged.first.weight == wanted).float().mean() > 0.95


def test_merge_with_offloaded_weights():
    from accelerate import cpu_offload

    config = KPoolLoraConfig(r=2, n_adapters=4, k_active=2, target_modules=["q_proj"], init_lora_weights=False)
    model, ids = get_peft_model(tiny_llama().eval(), config), torch.arange(8)[None]
    with torch.no_grad(), whole_pool(model):
        expected = model(ids).logits
    cpu_offload(model)
    with torch.no_grad():
        torch.testing.assert_close(model.merge_and_unload()(ids).logits, expected, rtol=1e-4, atol=1e-5)


def test_merged_attention_keeps_dtype():
    class Attention(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.attention = torch.nn.MultiheadAttention(8, 2, batch_first=True)

        def forward(self, x):
            return self.attention(x, x, x)[0]

    config = KPoolLoraConfig(r=2, n_adapters=4, k_active=2, target_modules=["attention"], init_lora_weights=False)
    merged = get_peft_model(Attention().bfloat16(), config).merge_and_unload()
    assert merged(torch.ones(1, 3, 8, dtype=torch.bfloat16)).dtype == torch.bfloat16


def test_rejected_merge_keeps_weights():
    model = pool_model(dtype=torch.bfloat16)
    weight = model.base_model.model.first.get_base_layer().weight
    before = weight.clone()
    model.base_model.model.quantization_method = "gptq"
    with pytest.raises(ValueError, match="Cannot merge"):
        model.merge_and_unload()
    assert torch.equal(weight, before)


@pytest.mark.skipif(
    Version(peft.__version__) < Version(MIN_PEFT_VERSION), reason="transformers refuses this version of PEFT first"
)
def test_transformers_add_adapter_rejects_pool(tmp_path):
    """transformers expects one adapter name per layer, and would silently compute the base model."""
    base, config = tiny_llama(), KPoolLoraConfig(r=2, n_adapters=4, k_active=2, target_modules=["q_proj"])
    with pytest.raises(ValueError, match="a pool requires a PeftModel: use get_peft_model"):
        base.add_adapter(config)
    base = tiny_llama()
    base.save_pretrained(tmp_path / "base")
    model = get_peft_model(type(base).from_pretrained(tmp_path / "base"), config)
    model.save_pretrained(tmp_path / "pool")
    with pytest.raises(ValueError, match="a pool requires a PeftModel"):
        type(base).from_pretrained(tmp_path / "pool")
    assert get_peft_model(base, config).base_model.active_members


def test_merge_with_trainable_tokens():
    config = dict(r=2, n_adapters=4, k_active=2, target_modules=["q_proj"], init_lora_weights=False)
    model = get_peft_model(tiny_llama().eval(), KPoolLoraConfig(**config, trainable_token_indices=[3, 5]))
    ids = torch.arange(8)[None]
    with torch.no_grad():
        model.get_submodule("base_model.model.model.embed_tokens.token_adapter").trainable_tokens_delta["default"].add_(
            1
        )
        with whole_pool(model.eval()):
            expected = model(ids).logits
        torch.testing.assert_close(model.merge_and_unload()(ids).logits, expected, rtol=1e-4, atol=1e-5)


def test_unsupported_calls_suggest_alternative():
    model = pool_model()
    with pytest.raises(NotImplementedError, match=r"call merge_and_unload\(\) or export\(\)"):
        model.merge_adapter()
    with pytest.raises(NotImplementedError, match="export"):
        model.add_weighted_adapter(["adapter_0"], [1.0], "x")
    with pytest.raises(ValueError, match=r"delete_adapter\('default'\)"):
        model.base_model.delete_adapter("adapter_0")
    with pytest.raises(ValueError, match="only the whole active pool can be merged"):
        model.merge_and_unload(adapter_names=["adapter_0"])
    with pytest.raises(ValueError, match="KPOOL"):
        model.add_adapter("plain", LoraConfig(target_modules=["first"]))


def test_incomplete_checkpoint_raises(tmp_path):
    from safetensors.torch import load_file, save_file

    model = pool_model()
    model.save_pretrained(tmp_path)
    file = tmp_path / "adapter_model.safetensors"
    save_file({k: v.clone() for k, v in load_file(file).items() if ".adapter_5." not in k}, file)
    with pytest.raises(ValueError, match="4 tensors are missing, the first is first.lora_A.adapter_5.weight"):
        PeftModel.from_pretrained(TwoLinears(), tmp_path)


def test_copies_have_own_active_list():
    model = pool_model()
    with attach(model) as pool:
        with pool.step():
            pass
        copies = [copy.deepcopy(model), pickle.loads(pickle.dumps(model))]
        with pool.step():
            pass
        expected = logits(model)
        for other in copies:
            assert other.base_model.active_members == ["adapter_0", "adapter_1"], "the copy follows the original"
            with pytest.raises(RuntimeError, match="call plesio_init"):
                __import__("tsugi_kpool").get_runtime(other)
            with attach(other) as twin:
                twin.load_state_dict(pool.state_dict())
                assert torch.equal(logits(other), expected)
                assert use_backend(other).accelerated


def test_modules_to_save_round_trip(tmp_path):
    model = pool_model(target_modules=["first"], modules_to_save=["second"])
    with torch.no_grad():
        model.base_model.model.second.modules_to_save["default"].weight.add_(1.0)
    model.save_pretrained(tmp_path)
    with whole_pool(model):
        expected = logits(model)
    base = TwoLinears()
    base.first.load_state_dict(model.base_model.model.first.base_layer.state_dict())
    torch.testing.assert_close(logits(PeftModel.from_pretrained(base, tmp_path)), expected)


@pytest.mark.parametrize("bits", [4, 8])
def test_quantized_base(bits):
    bnb = pytest.importorskip("bitsandbytes")
    base = TwoLinears(64, 64, 64)
    for name in ("first", "second"):
        linear = getattr(base, name)
        bias = linear.bias is not None
        if bits == 4:
            new = bnb.nn.Linear4bit(64, 64, bias=bias, compute_dtype=torch.float32, quant_type="nf4")
            new.weight = bnb.nn.Params4bit(linear.weight.data, requires_grad=False, quant_type="nf4")
        else:
            new = bnb.nn.Linear8bitLt(64, 64, bias=bias, has_fp16_weights=False)
            new.weight = bnb.nn.Int8Params(linear.weight.data, requires_grad=False, has_fp16_weights=False)
        setattr(base, name, new.to("cpu"))
    setattr(base, f"is_loaded_in_{bits}bit", True)
    config = KPoolLoraConfig(r=2, n_adapters=4, k_active=2, target_modules=["first", "second"], init_lora_weights=False)
    model = get_peft_model(base, config)
    assert all(f"{bits}bit" in layer.kind for layer in use_backend(model).accelerated)
    with attach(model) as pool, pool.step() as active:
        model(torch.randn(3, 64)).square().mean().backward()
    assert {n for n, p in model.named_parameters() if p.grad is not None} == {
        n for n in adapters(model) if belongs(n, active)
    }
