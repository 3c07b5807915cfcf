"""User-frozen parameters stay frozen, and the rest train as they do in plain PEFT."""

from __future__ import annotations

import contextlib
import copy
import functools
import warnings
from functools import partial

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import Trainer, TrainerCallback, TrainingArguments

from support.peft_models import tiny_llama
from support.pool_models import adapters, loss_of, pool_by_hand, pool_model
from support.sync_worker import launch
from tsugi_kpool import KPoolCallback, KPoolLoraConfig, attach, use_backend, whole_pool
from tsugi_kpool.pool.freezing import set_requires_grad_flags

pytestmark = pytest.mark.long("trains many pools")

N, K, STEPS = 4, 2, 12
CONFIG = KPoolLoraConfig(n_adapters=N, k_active=K)
OPTIMIZERS = {
    "adamw": lambda p: torch.optim.AdamW(p, lr=1e-2, weight_decay=0.1),
    "sgd": lambda p: torch.optim.SGD(p, lr=1e-2, momentum=0.9, weight_decay=0.1),
}
#: Whether a parameter is frozen in a given step.
SCHEDULES = {
    "alternate A and B": lambda step, name: ("lora_A", "lora_B")[step // 3 % 2] in name,
    "A always": lambda step, name: "lora_A" in name,
    "lower layer initially": lambda step, name: step < 6 and "first" in name,
    "all initially": lambda step, name: step < 4,
}


def lora(model):
    return {name: p for name, p in model.named_parameters() if ".lora_" in name}


def freeze(model, schedule, step):
    for name, p in lora(model).items():
        p.requires_grad_(not SCHEDULES[schedule](step, name))


def backward(loss):
    if loss.requires_grad:  # false if everything is frozen
        loss.backward()


@functools.cache
def plain(schedule, optimizer, losses=loss_of):
    """Train plain PEFT with the same active adapters and frozen parameters."""
    model = pool_by_hand(n=N)
    model.load_state_dict(pool_model(n=N, k=K).state_dict())
    opt = OPTIMIZERS[optimizer](lora(model).values())
    for step in range(STEPS):
        model.base_model.set_adapter([f"adapter_{(step * K + j) % N}" for j in range(K)])
        for name, p in lora(model).items():
            if SCHEDULES[schedule](step, name):
                p.requires_grad_(False)
        backward(losses(model, step))
        opt.step()
        opt.zero_grad()
    return adapters(model)


def assert_same(ours, theirs):
    assert ours.keys() == theirs.keys()
    for name, value in theirs.items():
        torch.testing.assert_close(ours[name], value, rtol=1e-4, atol=1e-6, msg=lambda m: f"{name}: {m}")


@contextlib.contextmanager
def switched(model, there, back):
    model.set_adapter(there)
    yield
    model.set_adapter(back)


def adapter_switches(model, by_hand):
    """Return context managers that switch to the base model, the whole pool, and another adapter."""
    names = ("ref", "adapter_0" if by_hand else "default")
    config = CONFIG if by_hand else None
    return [model.disable_adapter, lambda: whole_pool(model, config), lambda: switched(model, *names)]


@pytest.mark.sample(8)
@pytest.mark.parametrize("by_hand", [False, True], ids=["pool", "by hand"])
@pytest.mark.parametrize(("optimizer", "pass_optimizer"), [("adamw", False), ("sgd", True)])
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.filterwarnings("ignore")
def test_partly_frozen_pool_matches_peft(schedule, optimizer, pass_optimizer, by_hand):
    model = pool_model(n=N, k=K)
    if by_hand:
        state, model = model.state_dict(), pool_by_hand(n=N)
        model.load_state_dict(state)
        attach(model, config=CONFIG).close()
    kind = LoraConfig if by_hand else partial(KPoolLoraConfig, n_adapters=2, k_active=1)
    model.add_adapter("ref", kind(r=3, target_modules=["first", "second"]))
    own = [name for name in lora(model) if ".ref" not in name]
    opt = OPTIMIZERS[optimizer]([lora(model)[name] for name in own])
    pool = attach(model, optimizer=opt if pass_optimizer else None, config=CONFIG if by_hand else None)
    switches = adapter_switches(model, by_hand)
    for step in range(STEPS):
        if step % 2:
            freeze(model, schedule, step)
        with switches[step % 3](), torch.no_grad():
            loss_of(model, step)
        if step % 2 == 0:
            freeze(model, schedule, step)
        with pool.step():
            with switches[(step + step // 3) % 3](), torch.no_grad():
                loss_of(model, step)
            backward(loss_of(model, step))
        opt.step()
        opt.zero_grad(set_to_none=step % 2 == 0)
    pool.close()
    assert_same({name: adapters(model)[name] for name in own}, plain(schedule, optimizer))


# ---- freezing before attach ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by_hand", [False, True], ids=["pool", "by hand"])
@pytest.mark.parametrize("left_out", [False, True], ids=["all parameters", "trainable only"])
def test_frozen_before_attach_stays_frozen(left_out, by_hand):
    """PEFT fully freezes manually added adapters; they must inherit the first adapter's flags."""
    model = pool_by_hand(n=N) if by_hand else pool_model(n=N, k=K)
    start = adapters(model)
    for name, p in lora(model).items():
        if "lora_A" in name:
            p.requires_grad_(False)
    opt = OPTIMIZERS["adamw"](p for name, p in lora(model).items() if "lora_B" in name or not left_out)
    with attach(model, optimizer=opt, config=CONFIG if by_hand else None) as pool:
        for step in range(N):
            with pool.step():
                backward(loss_of(model, step))
            opt.step()
            opt.zero_grad()
    assert {name for name, p in adapters(model).items() if torch.equal(p, start[name])} == {
        name for name in start if "lora_A" in name
    }


def test_unfrozen_outside_optimizer_warns_once():
    model = pool_model(n=2, k=2)
    lower = [p for name, p in lora(model).items() if "first" in name]
    for p in lower:
        p.requires_grad_(False)
    opt = OPTIMIZERS["sgd"]([p for p in model.parameters() if p.requires_grad])
    pool = attach(model, optimizer=opt)
    for p in lower:
        p.requires_grad_(True)
    with (
        pytest.warns(UserWarning, match=r"4 parameters of the active adapters do not train.*add_param_group"),
        pool.step(),
    ):
        backward(loss_of(model, 0))
    start = adapters(model)
    opt.add_param_group({"params": lower})
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        opt.step()
        with pool.step():
            backward(loss_of(model, 1))
    assert not any(torch.equal(p, start[name]) for name, p in adapters(model).items())


def test_fully_frozen_pool_warns_and_set_adapter_unfreezes():
    model = pool_model(n=N, k=K).requires_grad_(False)
    with pytest.warns(UserWarning, match="all adapters are frozen. Unfreeze them"):
        attach(model).close()
    assert not any(p.requires_grad for p in model.parameters())
    model.set_adapter("default")
    assert all(p.requires_grad for p in lora(model).values())


def test_deepcopy_keeps_flags_of_inactive_pool():
    model = pool_model(n=N, k=K, modules_to_save=["second"], target_modules=["first"])
    model.add_adapter("other", KPoolLoraConfig(r=3, target_modules=["first"], n_adapters=2, k_active=1))
    frozen = {
        name for name, _ in model.named_parameters() if "lora_A" in name or "modules_to_save.default.bias" in name
    }
    for name, p in model.named_parameters():
        if name in frozen:
            p.requires_grad_(False)
    before = {name: p.requires_grad for name, p in model.named_parameters()}
    assert sum(before.values()) == N + 1
    model.set_adapter("other")
    assert [name for name, p in model.named_parameters() if p.requires_grad and "other" not in name] == []
    twin = copy.deepcopy(model)
    twin.set_adapter("default")
    assert {name: p.requires_grad for name, p in twin.named_parameters()} == before


@pytest.mark.parametrize("when", ["before", "after"])
def test_loading_reference_keeps_flags(when, tmp_path):
    model = pool_model(n=N, k=K)
    model.save_pretrained(tmp_path)
    own, flags = list(lora(model).values()), ["lora_A" not in name for name in lora(model)]
    for step in ("before", "after"):
        if step == when:
            set_requires_grad_flags(own, flags)
        if step == "before":
            model.load_adapter(tmp_path, "ref")
    model.set_adapter("default")
    assert [p.requires_grad for p in own] == flags


# ---- Trainer ---------------------------------------------------------------------------------------------------------


class AlternateFrozen(TrainerCallback):
    def on_step_begin(self, args, state, control, model, **kwargs):
        freeze(model, "alternate A and B", state.global_step)


@pytest.mark.parametrize("order", ["pool last", "pool first"])
def test_trainer_single_adapter_pool_matches_lora(order, tmp_path):
    """Holds for either callback order."""
    config = dict(r=3, lora_alpha=5, target_modules=["q_proj", "down_proj"], init_lora_weights=False)
    ids = [(torch.arange(8) * 7 + i) % 64 for i in range(22)]
    results = []
    for pooled in (False, True):
        torch.manual_seed(0)
        base = tiny_llama(layers=1)
        torch.manual_seed(0)
        if pooled:
            model = get_peft_model(base, KPoolLoraConfig(**config, n_adapters=1, k_active=1))
            callbacks = [AlternateFrozen(), KPoolCallback()][:: 1 if order == "pool last" else -1]
        else:
            model, callbacks = get_peft_model(base, LoraConfig(**config), "adapter_0"), [AlternateFrozen()]
            use_backend(model)
        args = TrainingArguments(
            str(tmp_path), max_steps=STEPS, per_device_train_batch_size=4, learning_rate=1e-2, weight_decay=0.1,
            use_cpu=True, report_to=[], disable_tqdm=True, save_strategy="no",
        )  # fmt: skip
        data = [{"input_ids": row, "labels": row} for row in ids]
        Trainer(model=model, args=args, train_dataset=data, callbacks=callbacks).train()
        results.append(adapters(model))
    assert_same(*results)


# ---- multiple ranks --------------------------------------------------------------------------------------------------


def loss_on(model, step, rank):
    return loss_of(model, 100 * step + rank)


def run_rank(rank, runs):
    """Return the initial and final adapters of each run."""
    warnings.simplefilter("ignore")
    results = []
    for schedule, pass_optimizer, settings in runs:
        model = pool_model(n=N, k=K, **settings)
        start, opt = adapters(model), OPTIMIZERS["adamw"](lora(model).values())
        with attach(model, optimizer=opt if pass_optimizer else None) as pool:
            for step in range(STEPS):
                freeze(model, schedule, step)
                with pool.step():
                    backward(loss_on(model, step, rank))
                opt.step()
                opt.zero_grad()
            pool.flush()
            opt.step()
        results.append((start, adapters(model)))
    return results


def test_two_ranks_match_single_process():
    """An in-flight sync updates only the parameters it was started for, even if the flags change."""
    runs = [(schedule, number % 2 == 0, {}) for number, schedule in enumerate(SCHEDULES)]

    def losses(model, step):
        return (loss_on(model, step, 0) + loss_on(model, step, 1)) / 2

    for (schedule, _, _), (_, first), (_, second) in zip(runs, *launch(2, run_rank, runs, timeout=240.0)):
        assert_same(first, plain(schedule, "adamw", losses))
        assert all(torch.equal(first[name], second[name]) for name in first)


def test_frozen_parameters_unchanged_while_holding():
    held = dict(aggregation_mode="buffer_convergence", trigger="steps", hold_steps=2)
    ways = (dict(held), dict(held, hold_action="local"), dict(all_learn=True))
    runs = [("A always", True, settings) for settings in ways]
    for (start, first), (_, second) in zip(*launch(2, run_rank, runs, timeout=240.0)):
        assert all(torch.equal(first[name], second[name]) for name in first)
        assert all(torch.equal(first[name], start[name]) == ("lora_A" in name) for name in first)
