"""The caller chooses which adapters of a pool train, answer and are exported."""

import copy
import re

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file

from support import sync_worker
from support.peft_models import tiny_llama
from support.pool_models import adapters, belongs, pool_by_hand, pool_model, two_linears
from support.sines import adamw, batch, loss_of, trained
from tsugi_kpool import KPoolLoraConfig, SyncError, adapter_rows, attach, export, whole_pool
from tsugi_kpool.__main__ import main
from tsugi_kpool.comm import wire
from tsugi_kpool.pool import choice as choice_module

pytestmark = pytest.mark.filterwarnings("error")
ranks = pytest.mark.long("starts ranks")
X = batch(0, 0)
BUFFERED = {"aggregation_mode": "buffer_convergence"}
MODES = {
    "synchronous": {},
    "without overlap": {"overlap": False},
    "stepwise": BUFFERED,
    "int4": BUFFERED | {"trigger": "steps", "hold_steps": 3},
    "local": BUFFERED | {"trigger": "steps", "hold_action": "local"},
}
CHOICES = [[2], [2], ["adapter_0", 2], [0], [2], [2, 0], [2], [2]]


def train(pool, model, optimizer, choices, rank=0):
    for choice in choices:
        with pool.step(adapters=choice):
            loss_of(model, batch(pool.current_step, rank)).backward()
        optimizer.step()
        optimizer.zero_grad()


def changed(model, before):
    now = adapters(model)
    return [i for i in range(4) if any(belongs(name, [i]) and not now[name].equal(before[name]) for name in now)]


def answer_of(model, names):
    """Compute the output with these adapters at their full scale."""
    model = copy.deepcopy(model)
    for layer in (model.base_model.model.first, model.base_model.model.second):
        layer._active_adapter = names
    return model(X).detach()


@pytest.mark.parametrize("choice", [[2], 2, "adapter_2", ["adapter_2"], torch.tensor([2]), {2}], ids=repr)
def test_only_the_chosen_adapter_learns(choice):
    model = pool_model(n=4)
    before, optimizer = adapters(model), adamw(model)
    with attach(model, optimizer=optimizer) as pool:
        train(pool, model, optimizer, [choice] * 3)
        assert pool.active == (2,) and changed(model, before) == [2]
        model.eval()(X)
        train(pool, model.train(), optimizer, [None])
        assert pool.active == pool.select(3)


@pytest.mark.parametrize("choice", [[], [4], [-1], [1, "adapter_1"], ["default"], [True], 1.0, [[1]]], ids=repr)
def test_bad_choice_is_named(choice):
    model = pool_model(n=4)
    message = re.escape(f"adapters is {choice!r}, expected one or more")
    with attach(model) as pool, pytest.raises(ValueError, match=f"pool.step: {message}"):
        pool.step(adapters=choice)
    with pytest.raises(ValueError, match=f"export: {message}"):
        export(model, adapters=choice)


@pytest.mark.parametrize("is_pool", [False, True])
def test_local_sgd_rejects_a_choice(is_pool):
    ordinary = LoraConfig(target_modules=["first"])
    model = pool_model(all_learn=True) if is_pool else get_peft_model(two_linears(), ordinary)
    with attach(model, optimizer=adamw(model)) as sync, pytest.raises(ValueError, match=r"adapters is \[0\], but"):
        sync.step(adapters=[0])


def test_set_adapter_is_not_silently_overridden():
    model = pool_model(n=4)
    optimizer = adamw(model)
    with attach(model, optimizer=optimizer) as pool:
        model.set_adapter("adapter_3")
        train(pool, model, optimizer, [[3]])
        model.set_adapter("adapter_2")
        with pytest.warns(UserWarning, match=re.escape("call pool.step(adapters=['adapter_2'])")):
            train(pool, model, optimizer, [None])


def test_set_adapter_inside_a_step_names_the_adapter_that_trained():
    model = pool_model(n=4)
    with attach(model) as pool, pytest.warns(UserWarning, match=r"gradients went to \['adapter_3'\]"), pool.step():
        model.set_adapter("adapter_3")
        loss_of(model, X).backward()


@pytest.mark.parametrize("state", ["trained", "loaded", "whole"])
def test_named_adapter_answers_at_its_full_scale(state, tmp_path):
    model = pool_model(n=4)
    attach(model).close()
    names = ["adapter_1", "adapter_3"] * 2 + ["adapter_1"]
    expected = torch.stack([answer_of(model, [name])[row] for row, name in enumerate(names)])
    alone = answer_of(model, ["adapter_3"])
    with whole_pool(model):
        whole = model(X)
    if state == "loaded":
        model.save_pretrained(tmp_path)
        model = PeftModel.from_pretrained(two_linears(), tmp_path)

    with whole_pool(model) if state == "whole" else torch.enable_grad():
        torch.testing.assert_close(model.eval()(X, adapter_names=names), expected)
        with adapter_rows(model, names):
            torch.testing.assert_close(model(X), expected)
        if state != "trained":
            torch.testing.assert_close(model(X), whole)
    model.set_adapter("adapter_3")
    torch.testing.assert_close(model(X), alone)
    model.set_adapter("default", inference_mode=True)
    torch.testing.assert_close(model(X), whole)


@pytest.mark.parametrize("by_hand", [False, True], ids=["pool", "manual"])
@pytest.mark.parametrize("mode", ["concat", "svd", "per_adapter"])
def test_export_of_chosen_adapters(mode, by_hand, tmp_path):
    model = pool_by_hand(n=4) if by_hand else pool_model(n=4)
    config = KPoolLoraConfig(n_adapters=4, k_active=2)
    names = ["adapter_1", "adapter_3"] if mode == "concat" else ["adapter_3"]
    expected = answer_of(model, names)
    with whole_pool(model, config):
        export(model, tmp_path, mode=mode, adapters=names, config=config)
    folder = tmp_path / "adapter_3" if mode == "per_adapter" else tmp_path
    torch.testing.assert_close(PeftModel.from_pretrained(two_linears(), folder)(X), expected, atol=1e-4, rtol=1e-4)


def test_export_command(tmp_path, capsys):
    tiny_llama().save_pretrained(tmp_path / "base")
    model = pool_model(n=4, base=tiny_llama())
    model.save_pretrained(tmp_path / "pool")
    command = ["export", str(tmp_path / "pool"), str(tmp_path / "out"), "--base", str(tmp_path / "base"), "--adapters"]
    assert main([*command, "adapter_1,3"]) == 0
    expected = export(model, adapters=[1, 3]).tensors["default"]
    torch.testing.assert_close(load_file(tmp_path / "out" / "adapter_model.safetensors"), expected)

    assert main([*command, "4"]) == 1 and "adapters is [4], expected" in capsys.readouterr().err
    assert main([*command, "1", "--mode", "merged"]) == 1 and "--adapters 1 is for a pool" in capsys.readouterr().err


def attached(settings):
    model = pool_model(n=4, sync_timeout_s=20, **settings)
    optimizer = adamw(model)
    return attach(model, optimizer=optimizer), model, optimizer


def resumes(rank, settings):
    """Return the changed adapters, and the weights of a whole run and of one that was resumed."""
    pool, model, optimizer = attached(settings)
    before = adapters(model)
    train(pool, model, optimizer, CHOICES[:3], rank)
    saved = copy.deepcopy([pool.state_dict(), model.state_dict(), optimizer.state_dict()])
    train(pool, model, optimizer, CHOICES[3:], rank)
    pool.close()

    pool, resumed, optimizer = attached(settings)
    resumed.load_state_dict(saved[1])
    optimizer.load_state_dict(saved[2])
    pool.load_state_dict(saved[0])
    train(pool, resumed, optimizer, CHOICES[3:], rank)
    pool.close()
    return changed(model, before), trained(model), trained(resumed)


def disagrees(rank, settings, choices):
    wire.FEW_RANKS = 1
    choice_module._GRACE_S = 0.5
    pool, model, optimizer = attached(settings)
    with pytest.raises(SyncError) as caught, pool:
        train(pool, model, optimizer, choices[rank], rank)
    return str(caught.value)


DISAGREEMENTS = {
    "adapter": ([[0], [0], [1], [1]], [[0], [0], [2], [1]]),
    "number": ([[0], [0, 1], [1], [1]], [[0], [0], [1], [1]]),
    "last step": ([[0], [1]], [[0], [0]]),
    "router": ([[0]] * 4, [None] * 4),
    "router later": ([None, None, *[[0]] * 9], [None] * 11),
}


@pytest.fixture(scope="module")
def results():
    calls = {mode: (resumes, settings) for mode, settings in MODES.items()}
    for mode, settings in MODES.items():
        calls |= {(mode, name): (disagrees, settings, choices) for name, choices in DISAGREEMENTS.items()}
    return sync_worker.together(2, calls)


@ranks
@pytest.mark.parametrize("mode", MODES)
def test_ranks_train_their_choice_and_resume_exactly(results, mode):
    (learned, whole, resumed), (_, other, _) = results[mode]
    assert learned == [0, 2] and torch.equal(whole, other) and torch.equal(whole, resumed)


@ranks
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("name", DISAGREEMENTS)
def test_ranks_that_choose_differently_raise(results, mode, name):
    for message in results[mode, name]:
        assert re.search("different (numbers of active )?adapters|adapters=", message), message
        assert "timed out after 20" not in message, message
