"""``KPoolCallback`` under the real ``Trainer`` must match a manual training loop."""

from __future__ import annotations

import ast
import json
import os
import warnings
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from accelerate.utils import DistributedType
from peft import LoraConfig, get_peft_model
from transformers import Trainer, TrainerCallback, TrainingArguments

import tsugi_kpool
from support.peft_models import tiny_llama
from support.pool_models import adapters, pool_model
from support.sync_worker import launch
from tsugi_kpool import KPoolCallback, KPoolLoraConfig, attach, get_runtime
from tsugi_kpool.handle.registry import find_pool

pytestmark = pytest.mark.long("whole runs of Trainer")

HELD = dict(aggregation_mode="buffer_convergence", trigger="noise_scale", fire_cost=1.0, buffer_capacity=4)
FULL = dict(aggregation_mode="buffer_convergence", buffer_convergence_eps=1e-12, buffer_capacity=3, stagger=False)
NEVER_BELOW = dict(aggregation_mode="buffer_convergence", buffer_convergence_eps=1e-12, buffer_capacity=32)


@pytest.fixture(autouse=True, scope="module")
def one_thread():
    """Use one thread: for models this small, threading is pure overhead, especially under load."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def make(**settings):
    settings = dict(n=4, k=2, target_modules=["q_proj", "down_proj"]) | settings
    return pool_model(base=tiny_llama(layers=1), **settings)


def rows(count=22, seed=5):
    """Return sequences in which each token determines the next. Some have their last labels masked."""
    generator = torch.Generator().manual_seed(seed)
    ids = (torch.randint(64, (count, 1), generator=generator) + 7 * torch.arange(8)) % 64
    labels = ids.clone()
    labels[::3, 5:] = -100
    return [{"input_ids": i, "labels": l} for i, l in zip(ids.tolist(), labels.tolist())]


def arguments(folder, **settings):
    settings = (
        dict(
            num_train_epochs=2,
            per_device_train_batch_size=4,
            learning_rate=2e-2,
            weight_decay=0.1,
            logging_steps=1,
            save_strategy="no",
            use_cpu=True,
            report_to=[],
            disable_tqdm=True,
        )
        | settings
    )
    return TrainingArguments(output_dir=str(folder), **settings)


def trainer_of(model, folder, callback=None, *others, data=None, **settings):
    callbacks = [callback or KPoolCallback(), *others]
    data = rows() if data is None else data
    args = arguments(folder, **settings)
    return Trainer(model=model, args=args, train_dataset=data, eval_dataset=rows(8, seed=6), callbacks=callbacks)


class Recorder(TrainerCallback):
    """Records the keyword arguments of every micro-batch, grouped by step."""

    def __init__(self, model):
        self.steps, self.pool = [], None
        model.register_forward_pre_hook(self._record, with_kwargs=True)

    def on_step_begin(self, *_, model, **__):
        self.steps.append([])
        self.pool = find_pool(model)

    def _record(self, model, _, kwargs):
        if model.training:
            self.steps[-1].append(dict(kwargs))


class Events(TrainerCallback):
    """Calls ``function`` with the callback arguments on one event."""

    def __init__(self, event, function):
        setattr(self, event, lambda args, state, control, **kwargs: function(args, state, control, **kwargs))


def manual_loop(model, args, steps, *, max_grad_norm=None, flush_after=(), config=None, record=False):
    """Run the loop from docs/pool.md on the same batches, with Trainer's optimizer and scheduler.

    Returns each step's loss and the router's final losses.
    """
    trainer = Trainer(model=model, args=args)
    with attach(model, config=config):
        trainer.create_optimizer_and_scheduler(len(steps))
    optimizer, scheduler, losses = trainer.optimizer, trainer.lr_scheduler, []
    model.train()
    with attach(model, optimizer=optimizer, max_grad_norm=max_grad_norm, config=config) as pool:
        for done, step in enumerate(steps, 1):
            with pool.step():
                # Trainer either normalizes by all ranks' tokens and offsets DDP's mean, or averages the micro-batches.
                share = pool.world_size if "num_items_in_batch" in step[0] else 1 / len(step)
                parts = [model(**kwargs).loss * share for kwargs in step]
                for loss in parts:
                    loss.backward()
                losses.append(sum(parts).item())
                if record:
                    pool.record_loss(losses[-1])
            optimizer.step()
            optimizer.zero_grad()
            if done in flush_after or done == len(steps):
                pool.flush()
                optimizer.step()  # applies flushed gradients if the pool does not step the optimizer
                optimizer.zero_grad()
            scheduler.step()
    return losses, router_losses(pool)


def router_losses(pool):
    """Return the router's losses, with -1 for adapters that have none."""
    return [-1.0 if loss is None else loss for loss in pool._router.losses]


def same(model, other):
    ours, theirs = adapters(model), adapters(other)
    assert ours.keys() == theirs.keys()
    return all(torch.equal(ours[name], theirs[name]) for name in ours)


def logged(trainer):
    return [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


CASES = {
    "plain": (dict(), dict(max_grad_norm=0.0)),
    "accumulation": (dict(), dict(gradient_accumulation_steps=4)),
    "clipped": (dict(), dict(max_grad_norm=0.02)),
    "constant rate": (dict(routing_strategy="random"), dict(lr_scheduler_type="constant", max_steps=9)),
    "loss-aware": (dict(routing_strategy="loss_aware"), dict(gradient_accumulation_steps=2)),
    "loss-aware, means": (dict(routing_strategy="loss_aware"), dict(gradient_accumulation_steps=4, max_steps=6)),
    "held": (HELD, dict()),
    "held, accumulation": (HELD, dict(gradient_accumulation_steps=4, max_grad_norm=0.05)),
    "held to the end": (NEVER_BELOW, dict(max_grad_norm=0.01)),
    "held, user steps": (HELD | dict(overlap=False, lr_scaling="none"), dict(max_grad_norm=0.02)),
}


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", CASES)
def test_trainer_matches_manual_loop(name, tmp_path):
    """Bitwise equal, including clipping, weight decay, and gradients still held when the learning rate reaches zero."""
    settings, training = CASES[name]
    model, twin = make(**settings), make(**settings)
    recorder = Recorder(model)
    trainer = trainer_of(model, tmp_path, None, recorder, **training)
    if "means" in name:  # emulate a model that does not accept num_items_in_batch
        trainer.model_accepts_loss_kwargs = False
    trainer.train()
    clip = trainer.args.max_grad_norm
    assert clip == training.get("max_grad_norm", 1.0), "args were left changed"
    assert find_pool(model) is None and not model._forward_hooks
    args = arguments(tmp_path, **training)
    losses, theirs = manual_loop(twin, args, recorder.steps, max_grad_norm=clip or None, record=True)
    assert router_losses(recorder.pool) == pytest.approx(theirs, rel=1e-6)
    assert len(losses) == trainer.state.global_step and not same(model, make(**settings))
    assert logged(trainer) == pytest.approx(losses, rel=1e-6)
    assert same(model, twin)


def test_uneven_epoch_ends_with_shorter_step(tmp_path):
    recorder = Recorder(model := make())
    trainer_of(model, tmp_path, None, recorder, gradient_accumulation_steps=4).train()
    assert [len(step) for step in recorder.steps] == [4, 2] * 2  # 22 rows, batch size 4


def test_manual_pool_with_config(tmp_path):
    def build():
        torch.manual_seed(0)
        lora = LoraConfig(r=3, target_modules=["q_proj", "down_proj"], init_lora_weights=False)
        model = get_peft_model(tiny_llama(layers=1), lora, adapter_name="adapter_0")
        for i in range(1, 4):
            model.add_adapter(f"adapter_{i}", lora)
        return model

    config = KPoolLoraConfig(n_adapters=4, k_active=2, **HELD)
    model, twin, resumed = build(), build(), build()
    recorder = Recorder(model)
    training = dict(save_strategy="steps", save_steps=7)
    trainer_of(model, tmp_path, KPoolCallback(config), recorder, **training).train()
    manual_loop(twin, arguments(tmp_path), recorder.steps, max_grad_norm=1.0, config=config, flush_after=(7,))
    assert same(model, twin)
    trainer = trainer_of(resumed, tmp_path, KPoolCallback(config), **training)
    trainer.create_optimizer()  # PEFT freezes all but one adapter when Trainer loads them
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-7"))
    assert same(model, resumed)


# ---- checkpoints and evaluation --------------------------------------------------------------------------------------


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "settings", [HELD, NEVER_BELOW | dict(routing_strategy="loss_aware")], ids=["planned", "stepwise"]
)
@pytest.mark.parametrize("flush", [True, False])
def test_resume_is_bitwise_exact(flush, settings, tmp_path):
    settings = settings | dict(lora_dropout=0.1)
    training = dict(save_strategy="steps", save_steps=5, eval_strategy="steps", eval_steps=3, max_steps=13)
    model = make(**settings)
    whole = trainer_of(model, tmp_path, KPoolCallback(flush_on_save=flush, flush_on_evaluate=flush), **training)
    whole.train()
    saved = torch.load(tmp_path / "checkpoint-5" / "kpool_state_rank0.pt", weights_only=True)
    held = [entry["held"] for entry in saved["aggregator"]["adapters"]]
    assert (sum(held) == 0) == flush
    last = torch.load(tmp_path / "checkpoint-13" / "kpool_state_rank0.pt", weights_only=True)
    assert not any(entry["held"] for entry in last["aggregator"]["adapters"]), "training must end with a flush"

    resumed = make(**settings)
    trainer = trainer_of(resumed, tmp_path, KPoolCallback(flush_on_save=flush, flush_on_evaluate=flush), **training)
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-5"))
    assert trainer.state.global_step == 13 and same(resumed, model)
    counted, counted_on = ([log for log in t.state.log_history if "kpool/fire" in log][-1] for t in (whole, trainer))
    for name in ("kpool/fire", "kpool/hold", "kpool/held"):
        assert counted[name] == counted_on[name], name


def test_flush_before_save_evaluate_and_end(tmp_path):
    model = make(**NEVER_BELOW, diagnostics_dir=str(tmp_path))
    twin = make(**NEVER_BELOW)
    held, weights = {}, {}

    def look(what):
        def function(args, state, control, **kwargs):
            held[what, state.global_step] = sum(get_runtime(model).held)
            weights[what, state.global_step] = adapters(model)

        return Events(f"on_{what}", function)

    recorder = Recorder(model)
    training = dict(eval_strategy="steps", eval_steps=3, save_strategy="epoch", max_steps=10)
    trainer_of(model, tmp_path, None, look("evaluate"), look("save"), look("step_end"), recorder, **training).train()
    manual_loop(twin, arguments(tmp_path), recorder.steps, max_grad_norm=1.0, flush_after=(3, 6, 9))
    assert same(model, twin)
    assert {key for key, count in held.items() if count == 0} == {
        *(("evaluate", step) for step in (3, 6, 9, 10)),
        *(("save", step) for step in (6, 10)),
        *(("step_end", step) for step in (3, 6, 9, 10)),
    }
    lines = [json.loads(line) for line in (tmp_path / "decisions-rank0.jsonl").read_text().splitlines()]
    fired = {(line["step"], line["reason"]) for line in lines if line["decision"] == "FIRE"}
    assert fired == {(step - 1, "fire_flush") for step in (3, 6, 9, 10)}
    saved = make()
    saved.load_adapter(tmp_path / "checkpoint-6", "default")
    assert all(torch.equal(value, weights["save", 6][name]) for name, value in adapters(saved).items())


def test_diagnostics_log_trainer_loss(tmp_path):
    model = make(diagnostics_dir=str(tmp_path / "log"))
    trainer = trainer_of(model, tmp_path, None, gradient_accumulation_steps=2, logging_steps=1, max_steps=5)
    trainer.train()
    _, *lines = [json.loads(line) for line in (tmp_path / "log" / "steps-rank0.jsonl").read_text().splitlines()]
    assert [line["loss"] for line in lines] == pytest.approx(logged(trainer), abs=1e-3) and len(lines) == 5


def test_no_flush_keeps_accumulation_windows(tmp_path):
    """Saving and evaluating then leave training unchanged, but in-flight updates are applied first."""
    models = make(**HELD), make(**HELD)
    callback = KPoolCallback(flush_on_save=False, flush_on_evaluate=False)
    recorder, flights = Recorder(models[0]), []

    def look(*_, **__):
        flights.append([a.flight for a in callback.pool._aggregator._adapters if a.flight is not None])

    training = dict(eval_strategy="steps", eval_steps=3, save_strategy="steps", save_steps=5, max_steps=12)
    trainer_of(models[0], tmp_path, callback, recorder, Events("on_evaluate", look), **training).train()
    manual_loop(models[1], arguments(tmp_path, max_steps=12), recorder.steps, max_grad_norm=1.0)
    assert same(*models) and flights == [[]] * 4


def test_checkpoint_requested_by_later_callback(tmp_path):
    """The model is saved with a reduction in flight, so the state must contain it."""

    def ask(args, state, control, **kwargs):
        control.should_save = state.global_step == 4

    model = make(**NEVER_BELOW | dict(buffer_capacity=2))
    trainer_of(model, tmp_path, None, Events("on_step_end", ask), max_steps=9).train()
    saved = torch.load(tmp_path / "checkpoint-4" / "kpool_state_rank0.pt", weights_only=True)
    assert sum(entry["held"] for entry in saved["aggregator"]["adapters"]) > 0
    resumed = make(**NEVER_BELOW | dict(buffer_capacity=2))
    trainer_of(resumed, tmp_path, max_steps=9).train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
    assert not same(resumed, make(**NEVER_BELOW))


def test_best_model_is_not_modified_at_end(tmp_path):
    """Also holds when training stops early with held gradients."""
    training = dict(
        eval_strategy="steps", eval_steps=2, save_strategy="steps", save_steps=2, load_best_model_at_end=True
    )
    pools = []

    def stop(args, state, control, **kwargs):
        pools.append(get_runtime(kwargs["model"]))
        control.should_epoch_stop = state.global_step == 5

    model = make(**NEVER_BELOW)
    trainer = trainer_of(model, tmp_path, None, Events("on_step_end", stop), num_train_epochs=1, **training)
    worse = iter([1, 2])
    trainer.compute_metrics = lambda _: {"worse": next(worse)}
    trainer.args.metric_for_best_model, trainer.args.greater_is_better = "worse", False
    trainer.train()
    assert trainer.state.best_model_checkpoint.endswith("checkpoint-2") and sum(pools[-1].held) > 0
    best = make()
    best.load_adapter(tmp_path / "checkpoint-2", "default")
    assert same(model, best) and not same(model, make())
    trainer.compute_metrics = trainer.args.metric_for_best_model = None
    trainer.args.load_best_model_at_end = False
    trainer.train()  # the trainer is still usable
    assert trainer.state.global_step == 5 and not same(model, best)
    assert sum(pools[-1].held) == 0


def test_best_checkpoint_matches_evaluation(tmp_path):
    held, model = {}, make(**NEVER_BELOW)

    def look(args, state, control, **kwargs):
        held[state.global_step] = sum(callback.pool.held)

    callback = KPoolCallback(flush_on_evaluate=False)
    training = dict(
        eval_strategy="steps", eval_steps=2, save_strategy="best", metric_for_best_model="loss", max_steps=6
    )
    trainer = trainer_of(model, tmp_path, callback, Events("on_save", look), Events("on_evaluate", look), **training)
    trainer.train()
    assert held == {2: 0, 4: 0, 6: 0} and trainer.state.best_model_checkpoint.endswith("checkpoint-6")


@pytest.fixture(scope="module")
def uninterrupted_run(tmp_path_factory):
    """Return the settings and the model of an uninterrupted 11-step run."""
    settings = NEVER_BELOW | dict(buffer_capacity=3)
    model = make(**settings)
    trainer_of(model, tmp_path_factory.mktemp("whole"), max_steps=11).train()
    return settings, model


@pytest.mark.sample(2)
@pytest.mark.parametrize("moment", ["on_step_begin", "on_pre_optimizer_step", "on_step_end", "on_epoch_end"])
def test_sigterm_checkpoint_resumes_exactly(moment, uninterrupted_run, tmp_path):
    (settings, whole), training = uninterrupted_run, dict(max_steps=11)

    trainer = trainer_of(make(**settings), tmp_path, enable_jit_checkpoint=True, **training)
    (manager,) = (c.jit_manager for c in trainer.callback_handler.callbacks if hasattr(c, "jit_manager"))

    class Preempted(TrainerCallback):
        """Sets the flag that the SIGTERM handler would set after a delay."""

        def on_event(self, args, state, control, **kwargs):
            manager.is_checkpoint_requested = state.global_step == (6 if moment == "on_epoch_end" else 4)

    setattr(Preempted, moment, Preempted.on_event)
    trainer.callback_handler.callbacks.insert(0, Preempted())
    trainer.train()
    (checkpoint,) = tmp_path.glob("checkpoint-*")
    state = torch.load(checkpoint / "kpool_state_rank0.pt", weights_only=True)
    assert sum(entry["held"] for entry in state["aggregator"]["adapters"]) > 0

    resumed = make(**settings)
    trainer_of(resumed, tmp_path, **training).train(resume_from_checkpoint=str(checkpoint))
    assert same(resumed, whole)


def test_save_strategy_best_is_resumable(tmp_path):
    training = dict(eval_strategy="epoch", save_strategy="best", metric_for_best_model="loss")
    model = make(**HELD)
    trainer_of(model, tmp_path, **training).train()
    resumed = make(**HELD)
    trainer_of(resumed, tmp_path, **training).train(resume_from_checkpoint=str(tmp_path / "checkpoint-6"))
    assert same(resumed, model)


def test_missing_or_foreign_state_raises(tmp_path):
    training = dict(save_strategy="steps", save_steps=4, max_steps=6)
    trainer_of(make(**HELD), tmp_path / "a", **training).train()
    trainer_of(make(**HELD, seed=1), tmp_path / "b", **training).train()
    checkpoint = str(tmp_path / "a" / "checkpoint-4")
    model = make(**HELD)

    trainer = trainer_of(model, tmp_path / "b", **training)
    with pytest.raises(
        ValueError, match="b/checkpoint-4/kpool_state_rank0.pt is from step 4 and belongs to other weights"
    ):
        trainer.train(resume_from_checkpoint=checkpoint)
    assert find_pool(model) is None
    trainer = trainer_of(model, tmp_path / "b", **training, resume_from_checkpoint=checkpoint)
    trainer.train(resume_from_checkpoint=checkpoint)
    assert trainer.state.global_step == 6

    os.remove(tmp_path / "a" / "checkpoint-4" / "kpool_state_rank0.pt")
    trainer = trainer_of(model, tmp_path / "a", **training)
    with pytest.raises(ValueError, match="from step 4, .*a/checkpoint-4/kpool_state_rank0.pt does not exist"):
        trainer.train(resume_from_checkpoint=checkpoint)


# ---- failures and logging --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("event", "restart_with"), [("on_substep_end", "another Trainer"), ("on_step_end", "the same")]
)
def test_restart_after_interrupt(event, restart_with, tmp_path):
    def stop(args, state, control, **kwargs):
        if state.global_step == 2 and stop.armed:
            raise KeyboardInterrupt

    model, uninterrupted = make(**HELD), make(**HELD)
    start = adapters(model)
    training = dict(gradient_accumulation_steps=2, max_steps=5)
    trainer_of(uninterrupted, tmp_path, **training).train()
    trainer, stop.armed = trainer_of(model, tmp_path, None, Events(event, stop), **training), True
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    assert find_pool(model) is not None
    stop.armed = False
    model.load_state_dict(start, strict=False)
    again = trainer if restart_with == "the same" else trainer_of(model, tmp_path, **training)
    again.optimizer = None
    again.train()
    assert again.args.max_grad_norm == 1.0 and find_pool(model) is None
    assert same(model, uninterrupted)


def test_already_attached_pool_raises(tmp_path):
    model = make()
    with attach(model) as pool:
        with pytest.raises(RuntimeError, match="SyncCallback: .*attached already, and the callback"):
            trainer_of(model, tmp_path).train()
        assert find_pool(model) is pool


def test_tracker_metrics_and_final_summary(tmp_path, capsys):
    """The report_to integrations are callbacks that run before all others."""
    trainer, shown = trainer_of(make(**HELD), tmp_path, max_steps=6), []
    tracker = Events("on_log", lambda args, state, control, logs, **_: shown.append(dict(logs)))
    trainer.callback_handler.callbacks.insert(0, tracker)
    trainer.train()
    steps = [logs for logs in shown if "loss" in logs]
    entries = [entry for entry in trainer.state.log_history if "loss" in entry]
    assert [entry["kpool/fire"] for entry in entries] == [logs["kpool/fire"] for logs in steps]
    assert entries[0]["kpool/held"] == 2 and entries[-1]["kpool/held"] == 0
    assert [logs["kpool/fire"] + logs["kpool/hold"] for logs in steps][:5] == [2, 4, 6, 8, 10]
    assert steps[-1]["kpool/window"] > 1 and steps[-1]["kpool/accelerated"] == 1
    assert {"kpool/over_threshold", "kpool/bytes_sent", "kpool/waited_ms"} <= set(steps[-1])

    out = capsys.readouterr().out
    printed = [ast.literal_eval(line) for line in out.splitlines() if line.startswith("{")]
    assert {name for line in printed for name in line if "kpool" in name} == {"kpool/fire", "kpool/hold", "kpool/held"}
    assert "\ntsugi-kpool\n  training     6 steps, each with 2 of 4 adapters\n  LoRA layers  " in out
    assert " calls computed by tsugi-kpool, 0 by PEFT\n  gradients    " in out


def test_epoch_stopped_mid_step(tmp_path):
    """The step is repeated and keeps its accumulated gradients, as it does without a pool."""

    def stop(args, state, control, **kwargs):
        control.should_epoch_stop = state.global_step == 2

    model = make(**NEVER_BELOW)
    pools = []
    active = []

    def look(*_, **__):
        pools.append(get_runtime(model))
        active.append(pools[-1].active)

    others = Events("on_substep_end", stop), Events("on_step_begin", look)
    trainer = trainer_of(model, tmp_path, None, *others, gradient_accumulation_steps=2)
    trainer.train()
    assert active == [(0, 1), (2, 3), (0, 1), (0, 1)]
    assert sum(pools[-1].held) == 0, "held gradients were dropped when training ended early"
    assert trainer.args.max_grad_norm == 1.0


def test_loss_aware_routing_requires_loss(tmp_path):
    model = make(routing_strategy="loss_aware")
    with pytest.raises(ValueError, match="no loss .*get_runtime.model..record_loss"):
        trainer_of(model, tmp_path, label_smoothing_factor=0.1, max_steps=2).train()

    class Own(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            loss = model(**inputs).loss
            if model.training:
                get_runtime(model).record_loss(7.0)
            return loss

    callback, losses = KPoolCallback(), []
    look = Events("on_step_end", lambda *_, **__: losses.append(callback.pool.state_dict()["router"]["losses"]))
    args = arguments(tmp_path, max_steps=2)
    Own(model=model, args=args, train_dataset=rows(), callbacks=[callback, look]).train()
    assert set(losses[-1]) == {7.0, None}


def test_modules_to_save_are_trained_and_clipped(tmp_path):
    model = make(**HELD, modules_to_save=["lm_head"])
    head = model.base_model.model.lm_head.modules_to_save["default"].weight
    before, norms = head.detach().clone(), []
    look = Events("on_optimizer_step", lambda *_, **__: norms.append(head.grad.norm().item()))
    trainer_of(model, tmp_path, None, look, max_steps=4, max_grad_norm=1e-3).train()
    assert not torch.equal(head, before)
    assert norms == pytest.approx([1e-3] * 4, rel=1e-2)


@pytest.mark.parametrize("overflow", [False, True])
def test_fp16_skips_overflowed_step(overflow, tmp_path):
    """accelerate enables fp16 only on GPUs, so a real scaler is injected manually."""
    model = make(n=2, k=1, **HELD)
    decisions = []

    def look(*_, **__):
        decisions.append([d.reason for d in callback.pool.decisions])

    def inject_overflow(gradient):
        return gradient * float("inf") if overflow and callback.pool.current_step == 2 else gradient

    callback = KPoolCallback()
    trainer = trainer_of(model, tmp_path, callback, Events("on_step_end", look), max_steps=6, max_grad_norm=0.02)
    accelerator = trainer.accelerator
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=256.0)
    accelerator.native_amp, accelerator.state._mixed_precision = True, "fp16"
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.register_hook(inject_overflow)
    try:
        trainer.train()
    finally:
        accelerator.state._mixed_precision = "no"
    assert (decisions[2] == ["hold_nonfinite"]) == overflow
    assert sum(step == ["hold_nonfinite"] for step in decisions) == overflow
    assert accelerator.scaler.get_scale() == (128.0 if overflow else 256.0)
    assert all(torch.isfinite(value).all() for value in adapters(model).values())
    assert not same(model, make(n=2, k=1, **HELD))


def test_bf16_trains(tmp_path):
    model = make(**HELD)
    trainer = trainer_of(model, tmp_path, bf16=True)
    trainer.train()
    losses = logged(trainer)
    half = len(losses) // 2
    assert sum(losses[half:]) < sum(losses[:half])


def test_unsupported_setups_raise(tmp_path):
    with pytest.raises(ValueError, match="config is 3, expected a SyncConfig, a KPoolLoraConfig or None"):
        KPoolCallback(3)
    trainer = trainer_of(model := make(), tmp_path, max_steps=1)
    trainer.args._n_gpu = 2  # emulate nn.DataParallel, which is a pass-through without GPUs
    with pytest.raises(ValueError, match="n_gpu is 2, .*one process per GPU"):
        trainer.train()
    assert find_pool(model) is None
    trainer.args._n_gpu = 0
    optimizer = SimpleNamespace(accelerator_state=SimpleNamespace(distributed_type=DistributedType.DEEPSPEED))
    with pytest.raises(ValueError, match="distributed by DEEPSPEED"):
        KPoolCallback().on_train_begin(trainer.args, None, None, model=model, optimizer=optimizer)


def test_model_without_adapter_raises(tmp_path):
    with pytest.raises(ValueError, match="no KPoolLoraConfig"):
        trainer_of(tiny_llama(), tmp_path).train()


def test_trainer_is_imported_lazily():
    """Importing it takes seconds."""
    loaded_by_peft = {"Cache", "GenerationMixin", "ModelOutput", "PreTrainedModel", "PretrainedConfig", "cache_utils"}
    loaded_by_peft |= {"GenerationConfig"}
    for path in Path(tsugi_kpool.__file__).parent.rglob("*.py"):
        for node in ast.parse(path.read_text()).body:
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            parts = {part for name in names for part in name.split(".")}
            is_user = bool({"hf_trainer", "finetuning"} & set(path.parts[-4:]))  # whose entry points import no torch
            if "backend" in path.parts[-4:] and isinstance(node, ast.ImportFrom):
                is_user = {alias.name for alias in node.names} <= loaded_by_peft
            assert is_user or not {"hf_trainer", "transformers", "accelerate"} & parts, path
    assert tsugi_kpool.KPoolCallback is KPoolCallback
    with pytest.raises(AttributeError, match="no attribute 'KPoolCallBack'"):
        tsugi_kpool.KPoolCallBack  # noqa: B018


# ---- multiple ranks --------------------------------------------------------------------------------------------------


def flat(model):
    return torch.cat([p.detach().flatten() for p in model.parameters() if p.requires_grad])


def ranks_environment(rank):
    size = dist.get_world_size()
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")


def train_ranks(rank, folder, settings, training, resume=None, callback=None):
    """Run Trainer on this rank, and return its parameters and those of a manual loop on the same batches."""
    ranks_environment(rank)
    model, twin = make(**settings), make(**settings)
    recorder = Recorder(model)
    training = dict(ddp_backend="gloo", per_device_train_batch_size=2) | training
    trainer = trainer_of(model, folder, KPoolCallback(**(callback or {})), recorder, **training)
    trainer.train(resume_from_checkpoint=resume)
    result = {"steps": trainer.state.global_step, "losses": logged(trainer), "ours": flat(model)}
    if resume is None and callback is None:
        args = arguments(folder, **training)
        _, theirs = manual_loop(twin, args, recorder.steps, max_grad_norm=args.max_grad_norm or None, record=True)
        result["theirs"] = flat(twin)
        assert router_losses(recorder.pool) == pytest.approx(theirs, rel=1e-6)
    return result


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("settings", "training"),
    [
        (dict(), dict(gradient_accumulation_steps=2)),
        (HELD | dict(routing_strategy="loss_aware"), dict(max_grad_norm=0.02)),
        (NEVER_BELOW | dict(overlap=False, lr_scaling="none", buffer_capacity=3), dict(max_grad_norm=0.02)),
    ],
    ids=["synchronous", "held", "held, user steps"],
)
def test_two_ranks_match_manual_loop(settings, training, tmp_path):
    first, second = launch(2, train_ranks, str(tmp_path), settings, training)
    assert torch.equal(first["ours"], second["ours"]) and first["losses"] == second["losses"]
    assert torch.equal(first["ours"], first["theirs"]) and not torch.equal(first["ours"], flat(make(**settings)))


def train_plain(rank, folder, settings, training):
    """Train a single adapter under Trainer's DDP, without and with the callback."""
    ranks_environment(rank)
    training = dict(ddp_backend="gloo", per_device_train_batch_size=2, gradient_accumulation_steps=2) | training
    results = []
    for callbacks in ([], [KPoolCallback()]):
        model = make(n=1, k=1, **settings)
        args = arguments(folder, **training)
        trainer = Trainer(model=model, args=args, train_dataset=rows(), callbacks=callbacks)
        trainer.train()
        results.append((logged(trainer), flat(model)))
    return results


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("settings", "training"),
    [(dict(), dict(max_grad_norm=0.05)), (dict(modules_to_save=["lm_head"]), dict(max_grad_norm=0.0))],
    ids=["clipped", "with trainable head"],
)
def test_single_adapter_pool_matches_ddp(settings, training, tmp_path):
    (plain, ours), (_, other) = launch(2, train_plain, str(tmp_path), settings, training)
    assert torch.equal(ours[1], other[1]), "the ranks differ"
    assert ours[0] == pytest.approx(plain[0], rel=1e-6)
    # The pool and DDP divide the gradient sum at different points.
    torch.testing.assert_close(ours[1], plain[1], rtol=1e-5, atol=1e-6)


def train_and_resume(rank, folder):
    ranks_environment(rank)
    training = dict(ddp_backend="gloo", per_device_train_batch_size=2, save_strategy="steps", save_steps=4, max_steps=9)
    results = []
    for resume in (None, f"{folder}/checkpoint-4"):
        model = make(**FULL, lora_dropout=0.1)
        trainer = trainer_of(model, folder, KPoolCallback(flush_on_save=False), **training)
        trainer.train(resume_from_checkpoint=resume)
        trainer.train(resume_from_checkpoint=resume)  # the second call reuses the first call's DDP wrapper
        results.append(flat(model))
    messages = []
    for refused in (dict(ddp_find_unused_parameters=False), dict(ddp_static_graph=True)):
        try:
            trainer_of(make(**HELD), folder, **training, **refused).train()
        except ValueError as error:
            messages.append(str(error))
    try:
        trainer_of(make(**HELD, hold_action="local"), folder, KPoolCallback(flush_on_save=False), **training).train()
    except ValueError as error:
        messages.append(str(error))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        once = training | dict(max_steps=1, save_strategy="no")
        trainer_of(make(**HELD, hold_action="local"), folder, enable_jit_checkpoint=True, **once).train()
    messages += [str(w.message) for w in caught if "SIGTERM" in str(w.message)]
    return results, messages


def test_resume_two_rank_checkpoint_on_one_or_two(tmp_path):
    ((first, resumed), messages), ((second, other), _) = launch(2, train_and_resume, str(tmp_path))
    assert torch.equal(first, second) and torch.equal(resumed, other) and torch.equal(first, resumed)
    assert "ddp_find_unused_parameters" in messages[0] and "ddp_static_graph" in messages[1]
    assert "flush_on_save is False with hold_action='local'" in messages[2]
    assert "writes on SIGTERM holds only rank 0's weights" in messages[3]

    checkpoint, held = tmp_path / "checkpoint-4", []
    states = [torch.load(checkpoint / f"kpool_state_rank{r}.pt", weights_only=True)["aggregator"] for r in (0, 1)]
    sums = [torch.stack([s["adapters"][i]["sum"] for s in states]).sum(0) for i in (0, 1)]

    def look(*_, **__):
        held[:] = [a.flat.clone() for a in callback.pool._aggregator._adapters[:2]]

    callback = KPoolCallback()
    training = dict(per_device_train_batch_size=4, max_steps=9, save_strategy="steps", save_steps=4)
    trainer = trainer_of(make(**FULL, lora_dropout=0.1), tmp_path, callback, Events("on_train_begin", look), **training)
    trainer.train(resume_from_checkpoint=str(checkpoint))
    assert trainer.state.global_step == 9
    assert all(torch.equal(ours, theirs) for ours, theirs in zip(held, sums)) and held[0].any()


# ---- local SGD -------------------------------------------------------------------------------------------------------


def local_sgd_model(kind, **settings):
    """Return an ordinary adapter or a pool with all_learn=True."""
    if kind == "pool":
        return make(k=1, all_learn=True, **settings)
    torch.manual_seed(0)
    return get_peft_model(tiny_llama(layers=1), LoraConfig(r=4, target_modules=["q_proj", "down_proj"], **settings))


@pytest.mark.parametrize("kind", ["one adapter", "pool"])
def test_local_sgd_single_process_matches_trainer(kind, tmp_path):
    """Trainer still handles clipping and accumulation."""
    settings = dict(gradient_accumulation_steps=2, max_grad_norm=0.05, num_train_epochs=1)
    model, plain = local_sgd_model(kind), local_sgd_model(kind)
    trainer = trainer_of(model, tmp_path, **settings)
    trainer.train()
    Trainer(model=plain, args=arguments(tmp_path, **settings), train_dataset=rows()).train()
    assert torch.equal(flat(model), flat(plain))
    assert trainer.evaluate()["eval_loss"] < trainer_of(local_sgd_model(kind), tmp_path).evaluate()["eval_loss"]


def all_learn(rank, kind, folder):
    ranks_environment(rank)
    settings = dict(modules_to_save=["lm_head"])
    training = dict(ddp_backend="gloo", per_device_train_batch_size=2, save_strategy="steps", save_steps=4, max_steps=9)
    trained = []
    for resume in (None, f"{folder}/checkpoint-4"):
        model = local_sgd_model(kind, **settings)
        trainer = trainer_of(model, folder, **training)
        trainer.train(resume_from_checkpoint=resume)
        trained.append(flat(model))
    try:
        trainer_of(local_sgd_model(kind, **settings), folder, KPoolCallback(flush_on_save=False), **training).train()
    except ValueError as error:
        return trained, str(error)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["one adapter", "pool"])
def test_local_sgd_ranks_end_equal(kind, tmp_path):
    (first, error), (second, _) = launch(2, all_learn, kind, str(tmp_path), timeout=300.0)
    for ours, theirs in zip(first, second):
        assert torch.equal(ours, theirs) and not torch.equal(
            ours, flat(local_sgd_model(kind, modules_to_save=["lm_head"]))
        )
    assert (first[0] - first[1]).norm() < 0.2 * first[0].norm()  # the resumed run ends close to the original
    assert "flush_on_save is False with local SGD" in error


def test_on_log_accepts_positional_or_keyword_logs():
    for call in (
        lambda logs: KPoolCallback().on_log(None, None, None, logs),
        lambda logs: KPoolCallback().on_log(None, None, None, logs=logs),
    ):
        logs = {"loss": 2.0, "kpool/fire": 1.0}
        call(logs)
        assert logs == {"loss": 2.0}
