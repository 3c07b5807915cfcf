"""Workflows that work under DDP and must work with local SGD: wrappers, rounds, checkpoints, callbacks, AdaLoRA."""

from __future__ import annotations

import os
import warnings
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from peft import AdaLoraConfig, LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer, TrainerCallback, TrainingArguments

from support.peft_models import tiny_llama
from support.pool_models import pool_model, two_linears
from support.sines import adamw, batch, loss_of, train, trained
from support.sync_worker import together, without_lead
from tsugi_kpool import SyncCallback, SyncConfig, SyncError, attach, keep_ddp_local
from tsugi_kpool.runlog.server import Server

pytestmark = pytest.mark.long("starts ranks")

EXACT = SyncConfig(overlap=False)


def lora_model():
    base = two_linears()
    torch.manual_seed(1)
    return get_peft_model(base, LoraConfig(r=4, target_modules=["first", "second"]))


# ---- a training loop -------------------------------------------------------------------------------------------------

WRAPPERS = {
    "default": {},
    "static graph": dict(static_graph=True),
    "unused parameters": dict(find_unused_parameters=True),
    "bucket views": dict(gradient_as_bucket_view=True, static_graph=True),
    "kept local": {},
}


def wrapped(rank, wrapper):
    """Return the weights after local SGD, and a gradient that was computed after it."""
    model = lora_model()
    net = model if wrapper is None else DistributedDataParallel(model, **WRAPPERS[wrapper])
    if wrapper == "kept local":
        keep_ddp_local(net)
    optimizer = adamw(model)
    with attach(net, optimizer=optimizer, config=EXACT) as sync:
        train(sync, net, optimizer, 8, rank)
    loss_of(net, batch(8, rank)).backward()
    return trained(model), torch.cat([p.grad.flatten() for p in model.parameters() if p.requires_grad])


def zero_redundancy(rank):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = lora_model()
    optimizer = ZeroRedundancyOptimizer([p for p in model.parameters() if p.requires_grad], torch.optim.AdamW)
    with pytest.raises(TypeError) as error:
        attach(model, optimizer=optimizer)
    return str(error.value)


def adalora(rank, folder):
    base = two_linears()
    torch.manual_seed(1)
    config = AdaLoraConfig(init_r=6, target_r=2, tinit=2, tfinal=4, total_step=16, target_modules=["first", "second"])
    model = get_peft_model(base, config)
    optimizer = adamw(model)
    with attach(model, optimizer=optimizer) as sync:
        for step in range(16):
            with sync.step():
                loss_of(model, batch(step, rank)).backward()
            optimizer.step()
            model.base_model.update_and_allocate(step)
            optimizer.zero_grad()
    model.save_pretrained(folder / str(rank))
    return trained(model), model.peft_config["default"].rank_pattern, model(batch(99, 0)).detach()


@pytest.fixture(scope="module")
def loops(tmp_path_factory):
    folder = tmp_path_factory.mktemp("adalora")
    calls = {wrapper: (wrapped, wrapper) for wrapper in (None, *WRAPPERS)}
    return together(2, calls | {"zero": (zero_redundancy,), "adalora": (adalora, folder)}) | {"folder": folder}


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_ddp_wrapper_changes_nothing_and_averages_again_after_close(loops, wrapper):
    (weights, gradient), (other_weights, other_gradient) = loops[wrapper]
    assert torch.equal(weights, loops[None][0][0]) and torch.equal(weights, other_weights)
    assert torch.equal(gradient, other_gradient) == (wrapper != "kept local")


def test_zero_redundancy_optimizer_is_refused(loops):
    assert "ZeroRedundancyOptimizer, which would train each shard on one rank's data" in loops["zero"][0]


def test_adalora_saves_what_it_trained(loops):
    (weights, pattern, output), (other_weights, other_pattern, _) = loops["adalora"]
    assert torch.equal(weights, other_weights)
    assert pattern == other_pattern and sum(map(sum, pattern.values())) == 4
    loaded = PeftModel.from_pretrained(two_linears(), loops["folder"] / "0")
    torch.testing.assert_close(loaded(batch(99, 0)), output, atol=1e-6, rtol=1e-6)


# ---- settings without effect -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name, value", [("trigger", "steps"), ("hold_action", "local"), ("buffer_capacity", 4)])
def test_ignored_setting_is_named(name, value):
    fields = {"all_learn": True, name: value}
    with pytest.warns(UserWarning, match=f"no effect with all_learn=True: {name}={value!r}\\."):
        attach(pool_model(**fields)).close()


def test_effective_settings_do_not_warn(recwarn):
    attach(pool_model(all_learn=True, k=1, max_mbit_s=5, wire_dtype="int8")).close()
    attach(pool_model(all_learn=True)).close()
    assert not recwarn


@pytest.mark.parametrize(
    "name, value", [("wire_dtype", "bfloat16"), ("routing_strategy", "random"), ("nonfinite_limit", 3)]
)
def test_setting_that_a_coordinator_ignores_is_named(name, value):
    server = Server("127.0.0.1", 0, bytes(16))
    model = pool_model(all_learn=True, **{name: value})
    try:
        with pytest.warns(UserWarning, match=f"{name}={value!r}.* coordinator"):
            attach(model, coordinator=f"127.0.0.1:{server.port}#{'0' * 32}").close()
    finally:
        server.close()


# ---- Trainer ---------------------------------------------------------------------------------------------------------


def trainer_of(folder, callbacks, **settings):
    if dist.is_initialized():
        rank = str(dist.get_rank())
        os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
        settings["ddp_backend"] = "gloo"
    torch.manual_seed(0)
    model = get_peft_model(tiny_llama(layers=1), LoraConfig(r=4, target_modules=["q_proj", "down_proj"]))
    ids = (torch.arange(32)[:, None] + 7 * torch.arange(8)) % 64
    rows = [{"input_ids": row, "labels": row} for row in ids]
    usual = dict(max_steps=6, per_device_train_batch_size=2, learning_rate=2e-2, save_strategy="no", logging_steps=1)
    args = TrainingArguments(str(folder), use_cpu=True, report_to=[], disable_tqdm=True, **usual | settings)
    return Trainer(model, args, train_dataset=rows, eval_dataset=rows[:4], callbacks=callbacks)


class Saver(TrainerCallback):
    """Requests a checkpoint after step 3, notes its files, and notes the weights at Trainer's own checkpoint of step 5."""

    def __init__(self, event):
        self.files, self.weights = {}, None
        setattr(self, event, self.request)

    def request(self, args, state, control, model, **_):
        control.should_save |= state.global_step == 3
        if state.global_step == 5:
            self.weights = trained(model)

    def on_save(self, args, state, control, **_):
        self.files[state.global_step] = os.listdir(Path(args.output_dir, f"checkpoint-{state.global_step}"))


def in_order(rank, folder, event, ours_first):
    saver = Saver(event)
    callbacks = [SyncCallback(EXACT), saver][:: 1 if ours_first else -1]
    trainer_of(folder, callbacks, save_strategy="steps", save_steps=5).train()
    assert f"kpool_state_rank{rank}.pt" in saver.files[3]
    dist.barrier()
    saved = load_file(folder / "checkpoint-3" / "adapter_model.safetensors")
    return torch.cat([value.flatten() for value in saved.values()]), saver.weights


def twice(rank, folder, settings):
    trainer = trainer_of(folder, [SyncCallback()], **settings)
    trainer.train()
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]
    return trained(trainer.model), loss


def resumed_without_state(rank, folder):
    settings = dict(save_strategy="steps", save_steps=3)
    plain = trainer_of(folder, [], **settings)
    plain.train()
    trainer = trainer_of(folder, [SyncCallback()], **settings)
    with pytest.warns(UserWarning, match="no synchronization state of step 3"), without_lead():
        trainer.train(str(folder / "checkpoint-3"))
    assert torch.load(folder / "checkpoint-6" / f"kpool_state_rank{rank}.pt")["step"] == 6
    return trained(trainer.model), trained(plain.model)


def test_one_process_resumes_a_plain_checkpoint_exactly(tmp_path):
    assert torch.equal(*resumed_without_state(0, tmp_path))


OPTIONS = {
    "default": {},
    "static graph": dict(ddp_static_graph=True),
    "schedule-free": dict(
        optim="schedule_free_adamw", lr_scheduler_type="constant", eval_strategy="steps", eval_steps=2
    ),
}
EVENTS = ("on_step_end", "on_log")


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    new = tmp_path_factory.mktemp
    calls = {(event, first): (in_order, new("order"), event, first) for event in EVENTS for first in (True, False)}
    calls |= {name: (twice, new("twice"), settings) for name, settings in OPTIONS.items()}
    return together(2, calls | {"resumed": (resumed_without_state, new("resumed"))})


@pytest.mark.parametrize("event", EVENTS)
def test_callback_order_does_not_change_what_is_saved(runs, event):
    (saved, weights), *others = *runs[event, True], *runs[event, False]
    assert all(torch.equal(saved, other[0]) and torch.equal(weights, other[1]) for other in others)


@pytest.mark.parametrize("option", OPTIONS)
def test_training_twice_leaves_ranks_equal(runs, option, tmp_path):
    (weights, loss), (other_weights, _) = runs[option]
    assert torch.equal(weights, other_weights)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        assert loss < trainer_of(tmp_path, []).evaluate()["eval_loss"]


def test_two_ranks_resume_a_ddp_checkpoint(runs):
    (weights, ddp), (other_weights, _) = runs["resumed"]
    assert torch.equal(weights, other_weights)
    assert (weights - ddp).norm() < 0.2 * ddp.norm()


def test_handle_closes_if_the_ranks_cannot_compare_their_pruning(monkeypatch):
    sync = attach(model := lora_model())
    monkeypatch.setattr(sync, "_around_flush", mock.Mock(side_effect=SyncError("rank 1 has left")))
    with pytest.raises(SyncError, match="rank 1 has left"):
        sync.close()
    assert sync.is_closed
    attach(model).close()
