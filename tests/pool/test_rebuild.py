"""Building a pool on a model that already has adapters: rerun notebook cells, unmerged LoRA, and copies."""

from __future__ import annotations

import copy
import pickle
import warnings

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model

from support.peft_models import tiny_llama
from support.pool_models import adapters, loss_of, take_steps
from tsugi_kpool import KPoolLoraConfig, attach, export, get_runtime, whole_pool

pytestmark = pytest.mark.long("builds, trains and saves several pools")

IDS = torch.tensor([[3, 1, 7, 60, 5, 3]])


def config(**settings):
    usual = dict(r=4, target_modules=["q_proj", "up_proj"], n_adapters=4, k_active=2)
    return KPoolLoraConfig(**(usual | settings))


def lora():
    return LoraConfig(r=4, target_modules=["q_proj", "v_proj"], init_lora_weights=False)


def logits(model):
    with torch.no_grad():
        return model.eval()(IDS).logits


def train(model):
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.5)
    with attach(model, optimizer=optimizer) as pool:
        take_steps(pool, model, optimizer, range(4))


PREVIOUS_CONFIGS = {
    "the same": {},
    "more adapters": dict(n_adapters=6),
    "another r": dict(r=8),
    "other layers": dict(target_modules=["v_proj", "up_proj"]),
    "a head": dict(modules_to_save=["lm_head"]),
}


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("rebuild", "previous"),
    [
        *(("on the base", previous) for previous in PREVIOUS_CONFIGS),
        ("on its result", "a head"),
        ("on a copy of the base", "other layers"),
    ],
)
def test_rebuilt_pool_matches_fresh_base(rebuild, previous, tmp_path):
    """Covers training, saving, export, merge and unload, with config changes between the two builds."""
    results = []
    for runs in (1, 2):
        base = tiny_llama()
        if runs == 2:
            model = get_peft_model(base, config(**PREVIOUS_CONFIGS[previous]))
            train(model)
            if rebuild == "on its result":
                base = model
            elif rebuild == "on a copy of the base":
                base = copy.deepcopy(model.get_base_model())
        torch.manual_seed(1)
        model = get_peft_model(base, config())
        train(model)
        with warnings.catch_warnings(), whole_pool(model):
            warnings.simplefilter("error")  # fail on the warning that asks for whole_pool
            expected = logits(model)
        results.append(adapters(model))
        export(model, tmp_path / "export")
        model.save_pretrained(tmp_path / "pool")
        for folder in ("export", "pool"):
            loaded = PeftModel.from_pretrained(tiny_llama(), tmp_path / folder)
            torch.testing.assert_close(logits(loaded), expected, rtol=1e-4, atol=1e-5)
        torch.testing.assert_close(logits(copy.deepcopy(model).merge_and_unload()), expected, rtol=1e-4, atol=1e-5)
        assert torch.equal(logits(model.unload()), logits(tiny_llama()))
    fresh, second = results
    assert fresh.keys() == second.keys() and all(torch.equal(fresh[name], second[name]) for name in fresh)


@pytest.mark.parametrize("rebuild", ["on the base", "on its result"])
def test_failed_rebuild_keeps_trained_pool(rebuild, tmp_path):
    base = tiny_llama()
    model = get_peft_model(base, config(modules_to_save=["lm_head"]))
    train(model)
    with whole_pool(model):
        expected = logits(model)
    with pytest.raises(ValueError, match="typo"):
        get_peft_model(base if rebuild == "on the base" else model, config(target_modules=["typo"]))
    with whole_pool(model):
        assert torch.equal(logits(model), expected)
    model.save_pretrained(tmp_path)
    torch.testing.assert_close(logits(PeftModel.from_pretrained(tiny_llama(), tmp_path)), expected)
    train(model)


def test_get_peft_model_adds_second_pool():
    base = tiny_llama()
    get_peft_model(base, config())
    model = get_peft_model(base, config(n_adapters=3), "other")
    assert list(model.peft_config) == ["default", "other"]
    train(model)
    model.set_adapter("default")
    train(model)


def test_rebuild_while_attached_raises():
    base = tiny_llama()
    first = attach(get_peft_model(base, config()))
    model = get_peft_model(base, config())
    with pytest.raises(RuntimeError, match=r"attached already; call its close.*get_runtime\(model\).close\(\)"):
        attach(model)
    get_runtime(model).close()
    assert first.is_closed
    train(model)


# ---- non-pool adapters -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["default", "stage1"])
@pytest.mark.parametrize("how", ["get_peft_model", "add_adapter"])
def test_unmerged_lora_raises(how, name):
    base = tiny_llama()
    if how == "get_peft_model":
        model = get_peft_model(base, lora(), name)
    else:
        model = base
        model.add_adapter(lora(), name)
    before = logits(model)
    with pytest.raises(ValueError, match=f"already has non-pool adapters: '{name}'.*merge_and_unload"):
        get_peft_model(model, config())
    assert torch.equal(logits(model), before)


@pytest.mark.parametrize("name", ["default", "baseline"])
@pytest.mark.parametrize("pools", [1, 2])
def test_pool_on_the_base_of_a_baseline_trains_saves_and_exports(name, pools, tmp_path):
    base = tiny_llama()
    get_peft_model(base, lora(), name)
    with pytest.warns(UserWarning, match=f"already has the LoRA adapter '{name}'"):
        for _ in range(pools):
            model = get_peft_model(base, config())
    torch.testing.assert_close(logits(model), logits(tiny_llama()))
    train(model)
    with whole_pool(model):
        expected = logits(model)
    assert not torch.allclose(expected, logits(tiny_llama()), atol=1e-4)
    model.save_pretrained(tmp_path / "pool")
    export(model, tmp_path / "lora")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*keys")
        for folder in ("pool", "lora"):
            torch.testing.assert_close(logits(PeftModel.from_pretrained(tiny_llama(), tmp_path / folder)), expected)


@pytest.mark.parametrize("how", ["merge_and_unload", "unload", "delete_adapter"])
def test_merged_or_removed_lora_is_accepted(how):
    model = get_peft_model(tiny_llama(), lora(), "stage1")
    base = model.base_model.model
    if how == "delete_adapter":
        model.delete_adapter("stage1")
    else:
        getattr(model, how)()
    train(get_peft_model(base, config()))


def test_lora_added_to_base_later_raises(tmp_path):
    model = get_peft_model(tiny_llama(), config())
    model.get_base_model().add_adapter(lora(), "late")
    for call in (attach, export, lambda model: whole_pool(model).__enter__()):
        with pytest.raises(ValueError, match="the adapter 'late' was added to the pool's base model"):
            call(model)


# ---- training without attach -----------------------------------------------------------------------------------------


def train_unattached(model):
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.5)
    for step in range(2):
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("runs", [1, 2])
@pytest.mark.parametrize("copied", [lambda m: m, copy.deepcopy, lambda m: pickle.loads(pickle.dumps(m))])
def test_export_after_unattached_training_warns(copied, runs, tmp_path):
    base = tiny_llama()
    for _ in range(runs):
        model = get_peft_model(base, config())
    with pytest.warns(UserWarning, match="gets gradients, but is not attached"):
        train_unattached(model)
    with pytest.warns(UserWarning, match="trained without attach"):
        export(copied(model))
    with pytest.raises(RuntimeError, match="trained without attach"):
        export(copied(model), tmp_path)


def test_unattached_training_is_tracked_per_pool():
    model = get_peft_model(tiny_llama(), config())
    model.add_adapter("other", config())
    train(model)
    model.set_adapter("other")
    with pytest.warns(UserWarning, match="the pool 'other' gets gradients, but is not attached"):
        train_unattached(model)
    with pytest.warns(UserWarning, match="trained without attach"):
        export(model)
    model.set_adapter("default")
    export(model)
    model.delete_adapter("other")
    model.add_adapter("other", config())
    model.set_adapter("other")
    export(model)
