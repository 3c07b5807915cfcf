"""An exported pool is ordinary LoRA and computes the same as the whole pool."""

from __future__ import annotations

import copy
import json

import pytest
import torch
from peft import LoraConfig, PeftModel

from support.peft_models import TwoLinears
from support.pool_models import FAMILIES, family, pool_by_hand, pool_model
from tsugi_kpool import KPoolLoraConfig, attach, export, whole_pool


def output(model, x):
    with torch.no_grad():
        y = model(x)
    return getattr(y, "logits", y)


@pytest.mark.parametrize("rslora", [False, True])
@pytest.mark.parametrize("name", [*FAMILIES, "plain"])
def test_concat_is_exact(name, rslora, tmp_path):
    if name == "plain":
        model, x = pool_model(n=5, k=3, rank_pattern={"second": 2}, use_rslora=rslora), torch.randn(4, 12).double()
    else:
        model, x = family(name, n=5, k=3, use_rslora=rslora), torch.randint(64, (2, 7))
    model = model.double()
    with whole_pool(model):
        expected = output(model, x)
    result = export(model, tmp_path, mode="concat")
    assert result.energy == 1.0 and result.configs["default"].r == 15
    base = copy.deepcopy(model).unload()
    without = output(base, x)
    loaded = PeftModel.from_pretrained(base, tmp_path, autocast_adapter_dtype=False)
    assert type(loaded.peft_config["default"]) is LoraConfig and loaded.peft_config["default"].r == 15
    assert expected.dtype is torch.float64
    torch.testing.assert_close(output(loaded, x), expected, rtol=1e-12, atol=1e-13)
    assert (expected - without).abs().max() > 1e-3, "the adapters change nothing, so nothing was compared"


@pytest.mark.parametrize("by_hand", [False, True], ids=["pool", "manual"])
def test_pool_inside_a_user_module(by_hand, tmp_path):
    model = pool_by_hand(n=3) if by_hand else pool_model(n=3, k=2)
    outer = torch.nn.ModuleDict({"policy": model, "value_head": torch.nn.Linear(3, 1)})
    config = KPoolLoraConfig(n_adapters=3, k_active=2)
    expected = export(model, config=config).tensors["default"]
    with attach(outer, config=config), whole_pool(outer):
        found = export(outer, tmp_path).tensors["default"]
    assert found.keys() == expected.keys() and all(torch.equal(found[name], expected[name]) for name in found)


def test_svd_is_optimal_and_reports_energy(tmp_path):
    model = pool_model(n=4, k=2).double()
    layer = model.base_model.model.first
    whole = sum(0.5 * layer.get_delta_weight(f"adapter_{i}") for i in range(4))
    singular = torch.linalg.svdvals(whole)
    result = export(model, tmp_path, mode="svd", r=3)
    a = result.tensors["default"]["base_model.model.first.lora_A.weight"]
    b = result.tensors["default"]["base_model.model.first.lora_B.weight"]
    assert a.shape == (3, 12) and b.shape == (20, 3)
    left = (whole - b @ a).square().sum()
    torch.testing.assert_close(left, singular[3:].square().sum())
    kept = (singular[:3].square().sum() / singular.square().sum()).item()
    assert result.layer_energy["first"] == pytest.approx(kept, rel=1e-10)
    assert 0 < min(result.layer_energy.values()) <= result.energy <= max(result.layer_energy.values()) < 1
    loaded = PeftModel.from_pretrained(copy.deepcopy(model).unload(), tmp_path, autocast_adapter_dtype=False)
    torch.testing.assert_close(loaded.base_model.model.first.get_delta_weight("default"), b @ a)


def test_manual_pool_and_pool_loaded_for_inference(tmp_path):
    model, x = pool_by_hand(n=4), torch.randn(4, 12)
    with pytest.raises(ValueError, match="pass config="):
        export(model)
    with attach(model, config=KPoolLoraConfig(n_adapters=4, k_active=2)), whole_pool(model):
        expected = output(model, x)
    base = copy.deepcopy(model).unload()
    export(model, tmp_path / "hand", config=KPoolLoraConfig(n_adapters=4, k_active=2))
    torch.testing.assert_close(output(PeftModel.from_pretrained(base, tmp_path / "hand"), x), expected)

    model = pool_model(n=4, k=2)
    model.save_pretrained(tmp_path / "pool")
    base = copy.deepcopy(model).unload()
    with whole_pool(model):
        expected = output(model, x)
    loaded = PeftModel.from_pretrained(copy.deepcopy(base), tmp_path / "pool")
    export(loaded, tmp_path / "lora")
    torch.testing.assert_close(output(PeftModel.from_pretrained(base, tmp_path / "lora"), x), expected)


@pytest.mark.parametrize(
    "make, arguments, what",
    [
        (pool_model, dict(mode="sum"), "mode is 'sum'"),
        (pool_model, dict(mode="concat", r=3), "r is 3 with mode 'concat'"),
        (pool_model, dict(mode="svd", r=0), "r is 0"),
        (pool_model, dict(mode="svd", r=2.5), "r is 2.5"),
        (pool_model, dict(save_embedding_layers="yes"), "save_embedding_layers is 'yes'"),
        (lambda: pool_model(use_dora=True), {}, "use_dora is True"),
        (lambda: pool_model(lora_bias=True), {}, "lora_bias"),
        (TwoLinears, {}, "pass config="),
        (TwoLinears, dict(config=KPoolLoraConfig()), "no LoRA adapter named 'adapter_0'"),
    ],
)
def test_error_names_the_cause(make, arguments, what, tmp_path):
    with pytest.raises(ValueError, match=what):
        export(make(), tmp_path, **arguments)
    assert not list(tmp_path.iterdir())


def test_existing_adapter_is_backed_up(tmp_path):
    LoraConfig(r=4, target_modules=["first"]).save_pretrained(tmp_path)
    (tmp_path / "adapter_model.safetensors").write_bytes(b"existing")
    export(pool_model(), tmp_path)
    assert (tmp_path / "adapter_model.safetensors.before").read_bytes() == b"existing"
    assert json.loads((tmp_path / "adapter_config.json.before").read_text())["r"] == 4
    assert PeftModel.from_pretrained(TwoLinears(), tmp_path).peft_config["default"].r == 18
