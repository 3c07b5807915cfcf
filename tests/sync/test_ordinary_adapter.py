"""Local SGD of an ordinary adapter, which stays a plain PEFT checkpoint."""

from __future__ import annotations

import pytest
import torch
from peft import IA3Config, LoHaConfig, LoraConfig, PeftModel, get_peft_model

from support.pool_models import two_linears
from support.sines import STEPS, adamw, batch, loss_of, train, trained
from support.sync_worker import launch, together, without_lead
from tsugi_kpool import KPoolLoraConfig, SyncConfig, attach, get_runtime, use_backend

LIMIT = 300.0


def lora(**settings):
    return LoraConfig(**(dict(r=4, target_modules=["first", "second"]) | settings))


def model_of(config=None):
    base = two_linears()
    torch.manual_seed(1)
    return get_peft_model(base, config or lora())


# ---- one process -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", ["auto", "peft"])
def test_one_process_equals_peft(backend):
    model, other = model_of(), model_of()
    optimizer, others = adamw(model), adamw(other)
    for each in (model, other):
        use_backend(each, backend)
    with attach(model, optimizer=optimizer) as sync:
        assert get_runtime(model) is sync
        train(sync, model, optimizer, STEPS)
        assert "24 steps" in sync.summary()
    for step in range(STEPS):
        loss_of(other, batch(step, 0)).backward()
        others.step()
        others.zero_grad()
    assert torch.equal(trained(model), trained(other))


def test_manual_pool_needs_its_config():
    model = get_peft_model(two_linears(), lora(), "adapter_0")
    model.add_adapter("adapter_1", lora())
    with pytest.raises(ValueError, match="this model has no KPoolLoraConfig"):
        attach(model)


def test_model_without_adapter_raises():
    with pytest.raises(ValueError, match="this model has no KPoolLoraConfig"):
        attach(two_linears())
    with pytest.raises(ValueError, match="'adapter_0'.*An ordinary adapter needs no pool"):
        attach(model_of(), config=KPoolLoraConfig())


def test_frozen_adapter_warns(tmp_path):
    model_of().save_pretrained(tmp_path)
    with pytest.warns(UserWarning, match="all adapters are frozen.*is_trainable=True"):
        attach(PeftModel.from_pretrained(two_linears(), tmp_path)).close()


# ---- several ranks -----------------------------------------------------------------------------------------------------

KINDS = {
    "LoRA": lora(),
    "DoRA": lora(use_dora=True),
    "modules_to_save": lora(target_modules=["first"], modules_to_save=["second"]),
    "with biases": lora(bias="all"),
    "LoHa": LoHaConfig(r=4, target_modules=["first", "second"]),
    "IA3": IA3Config(target_modules=["first", "second"], feedforward_modules=["second"]),
}


def averaged(ranks: int, config) -> torch.Tensor:
    """Return the result of averaging all weights after every step."""
    models = [model_of(config) for _ in range(ranks)]
    optimizers = [adamw(model) for model in models]
    for step in range(STEPS):
        for rank, (model, optimizer) in enumerate(zip(models, optimizers)):
            loss_of(model, batch(step, rank)).backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            for same in zip(*([p for p in model.parameters() if p.requires_grad] for model in models)):
                mean = torch.stack(same).mean(0)
                for p in same:
                    p.copy_(mean)
    return trained(models[0])


def run(rank, kind, settings, folder):
    folder.mkdir(exist_ok=True)
    torch.manual_seed(rank)
    model = model_of(KINDS[kind])
    start = trained(model)
    optimizer = adamw(model)
    config = None if settings is None else SyncConfig(**settings)
    with attach(model, optimizer=optimizer, config=config) as sync, without_lead():
        train(sync, model, optimizer, STEPS, rank)
    if rank == 0:
        model.save_pretrained(folder)
    return start, trained(model)


EVERY_STEP = dict(num_fragments=1, wire_dtype="float32", overlap=False, lr_scaling="none")


@pytest.fixture(scope="module")
def trained_by_two(tmp_path_factory):
    """Return the output folder, and both ranks' results by kind and settings."""
    folder = tmp_path_factory.mktemp("adapters")
    calls = {
        (kind, every): (run, kind, EVERY_STEP if every else None, folder / kind)
        for kind in KINDS
        for every in (True, False)
    }
    return folder, together(2, calls)


@pytest.mark.long("trains each method on several ranks")
@pytest.mark.parametrize("kind", KINDS)
def test_ranks_end_equal_and_close_to_averaging_every_step(trained_by_two, kind):
    """Closest when everything is synchronized in every step, without overlap."""
    folder, results = trained_by_two
    exact = averaged(2, KINDS[kind])
    for every_step, limit in ((True, 0.1), (False, 0.4)):
        (start, end), (_, other) = results[kind, every_step]
        assert torch.equal(end, other)
        assert (end - exact).norm() < limit * (exact - start).norm()
    loaded = PeftModel.from_pretrained(two_linears(), folder / kind, is_trainable=True)  # by PEFT alone
    torch.testing.assert_close(trained(loaded), end)


def unfreezes(rank):
    model = model_of()
    model.base_model.model.first.base_layer.bias.requires_grad_(False)
    with attach(model, optimizer=adamw(model)) as sync:
        model.base_model.model.first.base_layer.bias.requires_grad_(True)
        with pytest.warns(UserWarning, match="1 trainable parameters are not synchronized"):
            sync.flush()


@pytest.mark.long("starts ranks")
def test_parameter_unfrozen_after_attach_warns():
    launch(2, unfreezes, timeout=LIMIT)
