"""Under ``Trainer``, evaluation, best-model selection, prediction and generation use the whole pool, as the export does."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import Trainer

from support.peft_models import tiny_llama
from support.pool_models import adapters
from support.sync_worker import launch
from test_trainer import (
    HELD,
    Events,
    arguments,
    flat,
    logged,
    make,
    one_thread,  # noqa: F401  fixture
    ranks_environment,
    rows,
    same,
    trainer_of,
)
from tsugi_kpool import KPoolCallback, KPoolLoraConfig, attach, export, whole_pool

pytestmark = [pytest.mark.long("whole runs of Trainer"), pytest.mark.filterwarnings("ignore::FutureWarning")]
EVERY_OTHER = dict(eval_strategy="steps", eval_steps=2)
CONFIG = KPoolLoraConfig(n_adapters=4, k_active=2, **HELD)


def pool_of(kind):
    """Return a pool on a tiny Llama and its callback."""
    if kind == "pool":
        return make(**HELD), KPoolCallback()
    torch.manual_seed(0)
    lora = LoraConfig(r=3, target_modules=["q_proj", "down_proj"], init_lora_weights=False)
    model = get_peft_model(tiny_llama(layers=1), lora, adapter_name="adapter_0")
    for i in range(1, 4):
        model.add_adapter(f"adapter_{i}", lora)
    return model, KPoolCallback(CONFIG)


def stock(folder):
    """Load the exported adapter as plain LoRA on a fresh base model."""
    model = PeftModel.from_pretrained(tiny_llama(layers=1), folder)
    assert type(model.peft_config["default"]) is LoraConfig
    return model


def eval_loss(model, folder, **settings):
    return Trainer(model=model, args=arguments(folder, **settings), eval_dataset=rows(8, seed=6)).evaluate()[
        "eval_loss"
    ]


def metrics(trainer):
    return [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]


@pytest.mark.parametrize("kind", ["pool", "by hand"])
def test_eval_loss_matches_export(kind, tmp_path):
    """Checked before, during and after training, and for the reloaded best model."""
    model, callback = pool_of(kind)
    exported = []

    def export_snapshot(args, state, control, **kwargs):
        exported.append(tmp_path / f"lora-{len(exported)}")
        export(model, exported[-1], config=CONFIG if kind == "by hand" else None)

    settings = dict(save_strategy="steps", save_steps=2, load_best_model_at_end=True, max_steps=6) | EVERY_OTHER
    trainer = trainer_of(model, tmp_path, callback, Events("on_evaluate", export_snapshot), **settings)
    first = trainer.evaluate()["eval_loss"]
    trainer.train()
    best = trainer.evaluate()["eval_loss"]
    seen = [first, *metrics(trainer)[-4:-1], best]
    assert len(exported) == 5 and len(set(seen)) > 3
    for folder, loss in zip(exported, seen):
        assert eval_loss(stock(folder), tmp_path) == pytest.approx(loss, rel=1e-5)
    assert best == pytest.approx(trainer.state.best_metric, rel=1e-6) and best == min(seen[1:])


@pytest.mark.parametrize("kind", ["pool", "by hand"])
def test_predict_and_generate_match_export(kind, tmp_path):
    model, callback = pool_of(kind)
    trainer = trainer_of(model, tmp_path, callback, max_steps=3)
    trainer.train()
    data = rows(4, seed=7)
    ours = torch.tensor(trainer.predict(data).predictions)
    export(model, tmp_path / "lora", config=CONFIG if kind == "by hand" else None)
    plain = stock(tmp_path / "lora")
    theirs = torch.tensor(Trainer(model=plain, args=arguments(tmp_path)).predict(data).predictions)
    torch.testing.assert_close(ours, theirs, rtol=1e-5, atol=1e-5)
    ids = torch.tensor([row["input_ids"] for row in data])
    settings = dict(max_new_tokens=6, do_sample=False, output_logits=True, return_dict_in_generate=True, pad_token_id=0)
    ours, theirs = (torch.stack(m.generate(input_ids=ids, **settings).logits) for m in (model, plain))
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-5)
    model.train()
    with torch.no_grad():
        assert not torch.allclose(model(input_ids=ids).logits, plain(input_ids=ids).logits, atol=1e-3)


@pytest.mark.parametrize("kind", ["pool", "by hand"])
def test_evaluation_does_not_affect_training(kind, tmp_path):
    """Includes multiple evaluation datasets and an evaluation that raises."""
    (model, callback), (twin, other) = pool_of(kind), pool_of(kind)
    callback.flush_on_evaluate = other.flush_on_evaluate = False
    trainer_of(twin, tmp_path, other, max_steps=7).train()
    start, raises = adapters(model), [True]

    def metric(_):
        if raises:
            raise KeyError(raises.pop())
        return {}

    trainer = trainer_of(model, tmp_path, callback, max_steps=7, **EVERY_OTHER)
    trainer.eval_dataset, trainer.compute_metrics = {"a": rows(8, seed=6), "b": rows(8, seed=6)}, metric
    with pytest.raises(KeyError):
        trainer.train()
    model.load_state_dict(start, strict=False)
    trainer.optimizer = None
    trainer.train()
    assert same(model, twin)
    losses = {name: value for entry in trainer.state.log_history for name, value in entry.items() if "eval_" in name}
    assert losses["eval_a_loss"] == losses["eval_b_loss"]


def test_evaluate_whole_pool_false(tmp_path):
    model, _ = pool_of("pool")
    trainer_of(model, tmp_path, KPoolCallback(), max_steps=1)  # the next Trainer must override this one's setting
    trainer = trainer_of(model, tmp_path, KPoolCallback(evaluate_whole_pool=False), max_steps=3)
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]
    assert loss == eval_loss(model, tmp_path) and "train" not in model.__dict__
    with whole_pool(model):
        assert loss != eval_loss(model, tmp_path)


class WithReference(Trainer):
    """Like DPO, runs a reference adapter and then reactivates the previous adapter by name."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        before = model.active_adapter
        model.set_adapter("ref")
        with torch.no_grad():
            model(**inputs)
        model.set_adapter(before)
        return super().compute_loss(model, inputs, return_outputs, num_items_in_batch)


@pytest.mark.parametrize("kind", ["pool", "by hand"])
def test_reference_adapter_does_not_affect_results(kind, tmp_path):
    results = []
    for trainer_class in (Trainer, WithReference):
        model, callback = pool_of(kind)
        model.add_adapter("ref", copy.deepcopy(model.peft_config[model.active_adapter]))
        args = arguments(tmp_path, max_steps=4, **EVERY_OTHER)
        trainer = trainer_class(
            model=model, args=args, train_dataset=rows(), eval_dataset=rows(8, seed=6), callbacks=[callback]
        )
        if kind == "by hand":
            callback.on_init_end(args, None, None, model=model)  # add_adapter froze it
        trainer.train()
        own = {name: value for name, value in adapters(model).items() if ".ref" not in name}
        results.append((metrics(trainer), logged(trainer), own))
    assert results[0][:2] == results[1][:2]
    for name, value in results[0][2].items():
        assert torch.equal(results[1][2][name], value), name


def test_copy_made_during_evaluation():
    model, callback = pool_of("pool")
    callback.on_init_end(None, None, None, model=model)
    ids = torch.arange(8)[None]
    with torch.no_grad():
        k_active = model.train()(input_ids=ids).logits
        whole = model.eval()(input_ids=ids).logits
        for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
            assert torch.equal(other(input_ids=ids).logits, whole)
            assert torch.equal(other.train()(input_ids=ids).logits, k_active)
            assert torch.equal(other.eval()(input_ids=ids).logits, whole)
        assert torch.equal(model(input_ids=ids).logits, whole) and not torch.equal(whole, k_active)
        model.set_adapter("default")
        assert torch.equal(model(input_ids=ids).logits, whole)
        with whole_pool(model):
            assert torch.equal(model(input_ids=ids).logits, whole)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with attach(model, optimizer=optimizer) as pool, pool.step(weight=0):
            assert torch.equal(model(input_ids=ids).logits, k_active)
        assert torch.equal(model.eval()(input_ids=ids).logits, whole)


IDS = torch.arange(8)[None]


def computed(model):
    with torch.no_grad():
        return model(input_ids=IDS).logits


def test_pool_activated_during_evaluation_is_whole():
    """With a copy as DPO's reference, the initial loss must be log 2 in evaluation too."""
    model, callback = pool_of("pool")
    model.add_adapter("ref", copy.deepcopy(model.peft_config["default"]))
    model.base_model.copy_pool("default", "ref")
    callback.on_init_end(None, None, None, model=model)
    active, whole = computed(model.train()), computed(model.eval())
    model.set_adapter("ref")
    assert torch.equal(computed(model), whole) and not torch.equal(whole, active)
    inside = export(model)
    assert torch.equal(computed(model.train()), active)
    outside = export(model)
    assert [c.lora_alpha for c in inside.configs.values()] == [c.lora_alpha for c in outside.configs.values()]
    model.eval()
    model.add_adapter("late", copy.deepcopy(model.peft_config["default"]))
    model.base_model.copy_pool("default", "late")
    model.set_adapter("late")
    assert torch.equal(computed(model), whole)
    model.base_model.set_adapter(["adapter_2"])  # a single adapter is not scaled
    alone = computed(model)
    assert torch.equal(computed(model.train()), alone)
    model.set_adapter("default", inference_mode=True)
    torch.testing.assert_close(computed(model.train().eval()), whole)


def test_merge_during_evaluation_is_undone():
    model, callback = pool_of("by hand")
    callback.on_init_end(None, None, None, model=model)
    weight = model.base_model.model.model.layers[0].self_attn.q_proj.base_layer.weight
    before = weight.clone()
    model.merge_adapter()
    model.eval().unmerge_adapter()
    torch.testing.assert_close(weight, before)
    model.train().eval().merge_adapter()
    with pytest.warns(UserWarning, match="merged during evaluation; unmerging it"):
        model.train()
    torch.testing.assert_close(weight, before)


@pytest.mark.parametrize("kind", ["pool", "by hand"])
def test_train_and_eval_after_unload(kind):
    for evaluates in (False, True):
        model, callback = pool_of(kind)
        callback.on_init_end(None, None, None, model=model)
        model.train(not evaluates)
        model.merge_and_unload()
        assert not model.eval().training and model.train().training


def test_evaluation_after_mid_step_stop_is_whole(tmp_path):
    model, _ = pool_of("pool")
    seen = []

    def stop(args, state, control, **kwargs):
        control.should_epoch_stop = state.global_step == 2

    def look(args, state, control, **kwargs):
        seen.append(len(model.base_model.active_members))

    callback = KPoolCallback(flush_on_evaluate=False)
    events = [Events("on_substep_end", stop), Events("on_prediction_step", look)]
    settings = dict(gradient_accumulation_steps=2, num_train_epochs=1, max_steps=-1, eval_strategy="epoch")
    trainer_of(model, tmp_path, callback, *events, **settings).train()
    assert set(seen) == {4}


def evaluate_on_ranks(rank, folder):
    ranks_environment(rank)
    model, callback = pool_of("pool")
    training = dict(ddp_backend="gloo", per_device_train_batch_size=2, per_device_eval_batch_size=2, max_steps=4)
    trainer = trainer_of(model, folder, callback, **training, **EVERY_OTHER)
    trainer.train()
    losses = [*metrics(trainer), trainer.evaluate()["eval_loss"]]
    return losses, export(model, f"{folder}/lora-{rank}").mode, flat(model)


def test_two_rank_eval_loss_matches_export(tmp_path):
    (first, _, ours), (second, _, theirs) = launch(2, evaluate_on_ranks, str(tmp_path), timeout=120.0)
    assert first == second and torch.equal(ours, theirs) and first[-1] == first[-2]
    loss = eval_loss(
        stock(tmp_path / "lora-1"), tmp_path, per_device_eval_batch_size=4
    )  # tokens are counted across ranks
    assert loss == pytest.approx(first[-1], rel=1e-5)
