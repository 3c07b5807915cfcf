"""Training a pool: parameter updates, resuming, loss-aware routing, and misuse errors."""

from __future__ import annotations

import copy
import gc
import json
import math
import warnings
import weakref

import pytest
import torch
from peft import LoraConfig

import tsugi_kpool
from support.peft_models import TwoLinears
from support.pool_models import adapters, belongs, loss_of, pool_by_hand, pool_model
from tsugi_kpool import KPoolLoraConfig, attach
from tsugi_kpool.handle import base as handle

OPTIMIZERS = {
    "adamw": lambda p: torch.optim.AdamW(p, lr=1e-2, weight_decay=0.1),
    "sgd": lambda p: torch.optim.SGD(p, lr=1e-2, momentum=0.9, weight_decay=0.1),
}


def trainable(model):
    return [p for p in model.parameters() if p.requires_grad]


def train(model, pool, optimizer, steps, micro_batches=1):
    """Train for ``steps`` steps and return the losses."""
    losses = []
    for _ in range(steps):
        with pool.step():
            for part in range(micro_batches):
                loss = loss_of(model, pool.current_step * micro_batches + part)
                loss.backward()
                pool.record_loss(loss)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("by_hand", [False, True])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_inactive_adapters_are_not_updated(name, by_hand, set_to_none):
    """Momentum and weight decay would update them if their gradients were zero instead of None."""
    model = pool_by_hand(n=6) if by_hand else pool_model(n=6, k=2)
    config = KPoolLoraConfig(n_adapters=6, k_active=2) if by_hand else None
    with attach(model, config=config) as pool:
        optimizer = OPTIMIZERS[name](trainable(model))
        for _ in range(8):
            before = adapters(model)
            with pool.step() as active:
                for part in range(2):
                    loss_of(model, part).backward()
            grads = {n: p.grad for n, p in model.named_parameters() if ".lora_" in n}
            assert all((grad is not None) == belongs(n, active) for n, grad in grads.items())
            optimizer.step()
            optimizer.zero_grad(set_to_none=set_to_none)
            moved = {n for n, v in adapters(model).items() if not torch.equal(v, before[n])}
            assert moved == {n for n in before if belongs(n, active)}


def test_single_adapter_pool_matches_lora():
    model, twin = pool_model(n=1, k=1), pool_by_hand(n=1)
    twin.load_state_dict(model.state_dict())
    tsugi_kpool.use_backend(twin)
    optimizers = [OPTIMIZERS["adamw"](trainable(m)) for m in (model, twin)]
    with attach(model, optimizer=optimizers[0]) as pool:
        train(model, pool, optimizers[0], 5)
    for step in range(5):
        loss_of(twin, step).backward()
        optimizers[1].step()
        optimizers[1].zero_grad()
    for name, value in adapters(twin).items():
        assert torch.equal(adapters(model)[name], value), name


def test_resume_is_bitwise_exact(tmp_path):
    from peft import PeftModel

    def start(model):
        optimizer = OPTIMIZERS["adamw"](trainable(model))
        return optimizer, attach(model, optimizer=optimizer)

    model = pool_model(n=5, k=2, routing_strategy="loss_aware")
    optimizer, pool = start(model)
    train(model, pool, optimizer, 7)
    model.save_pretrained(tmp_path / "model")
    torch.save({"optimizer": optimizer.state_dict(), "pool": pool.state_dict()}, tmp_path / "state")
    losses = train(model, pool, optimizer, 20)

    base = TwoLinears()
    base.load_state_dict(copy.deepcopy(model).unload().state_dict())
    resumed = PeftModel.from_pretrained(base, tmp_path / "model", is_trainable=True)
    optimizer, pool = start(resumed)
    state = torch.load(tmp_path / "state", weights_only=True)
    optimizer.load_state_dict(state["optimizer"])
    pool.load_state_dict(state["pool"])
    resumed.train()
    assert train(resumed, pool, optimizer, 20) == losses
    for name, value in adapters(model).items():
        assert torch.equal(adapters(resumed)[name], value), name


def test_loss_aware_routing_prefers_high_loss():
    model = pool_model(n=6, k=2, routing_strategy="loss_aware")
    losses = {2: 5.0}
    count = [0] * 6
    with attach(model) as pool:
        for _ in range(60):
            with pool.step(loss=lambda: max(losses.get(i, 1.0) for i in pool.active)) as active:
                pass
            for i in active:
                count[i] += 1
        assert count[2] == max(count) > 40, count
        assert min(count) >= 60 // 6 - 1, "an adapter starved"


def test_accepted_loss_types():
    pools = [attach(pool_model(n=4, k=2, routing_strategy="loss_aware")) for _ in range(4)]
    buffer = torch.zeros(1)
    with pools[0].step(loss=2.0):
        pass
    with pools[1].step(loss=buffer):
        buffer += 2.0  # read when the block ends
    with pools[2].step(loss=lambda: torch.tensor(2.0, requires_grad=True)):
        pass
    with pools[3].step():
        pools[3].record_loss(1.0)
        pools[3].record_loss(torch.tensor([3.0]))  # two micro-batches
    states = [pool.state_dict()["router"]["losses"] for pool in pools]
    assert states == [[2.0, 2.0, None, None]] * 4


@pytest.mark.long("compiles a model")
def test_torch_compile_follows_active_adapters():
    model = pool_model(n=4, k=2)
    compiled = torch.compile(model, backend="aot_eager")
    x = torch.randn(5, 12)
    with attach(compiled) as pool:
        for _ in range(5):
            with pool.step():
                expected = model(x)
                torch.testing.assert_close(compiled(x), expected)
        assert tsugi_kpool.get_runtime(model) is pool


def test_step_ignores_inactive_adapters(monkeypatch):
    """The cost of a step must not depend on N."""
    model = pool_model(n=8, k=2)
    optimizer = OPTIMIZERS["adamw"](trainable(model))
    pool = attach(model, optimizer=optimizer)
    train(model, pool, optimizer, 4)
    touched = []

    class Recorder(list):
        def __getitem__(self, i):
            touched.append(i)
            return super().__getitem__(i)

        def __iter__(self):
            raise AssertionError("the step iterated over all adapters")

    monkeypatch.setattr(pool.members, "parameters", Recorder(pool.members.parameters))
    monkeypatch.setattr(pool._aggregator, "_adapters", Recorder(pool._aggregator._adapters))
    for walk in ("modules", "named_modules", "parameters", "named_parameters"):
        monkeypatch.setattr(torch.nn.Module, walk, lambda *_, **__: pytest.fail("the step traversed the model"))
    with pool.step() as active:
        pass
    assert set(touched) <= {*active, 6, 7} and set(active) == {0, 1}


def test_optimizer_must_cover_all_adapters():
    model = pool_by_hand(n=4)
    optimizer = torch.optim.SGD(trainable(model), lr=0.1)
    config = KPoolLoraConfig(n_adapters=4, k_active=2)
    with pytest.raises(ValueError, match="3 of 4 adapters .first: 'adapter_1'"):
        attach(model, optimizer=optimizer, config=config)
    assert len(trainable(model)) == 4, "a failed attach changed the model"
    with attach(model, config=config):
        optimizer = torch.optim.SGD(trainable(model), lr=0.1)
    attach(model, optimizer=optimizer, config=config).close()


def test_retried_step_keeps_adapters(tmp_path):
    """Other ranks did not retry the step, so neither new router losses nor a resume may change the selection."""
    model = pool_model(n=6, k=2, routing_strategy="loss_aware")
    optimizer = OPTIMIZERS["sgd"](trainable(model))
    pool = attach(model, optimizer=optimizer)
    train(model, pool, optimizer, 6)
    with pytest.raises(KeyError), pool.step() as first:
        raise KeyError
    pool.save(tmp_path)
    others = [i for i in range(6) if i not in first]
    pool._take_agreed_loss(6, others, 1e6)
    assert pool.select(6) != first
    for load in (False, True):
        if load:
            pool.load(tmp_path)
        with pytest.raises(KeyError), pool.step() as again:
            raise KeyError
        assert again == first


def test_training_continues_after_flush_in_inference_mode():
    held = dict(aggregation_mode="buffer_convergence", trigger="steps", hold_steps=2)
    model = pool_model(n=4, k=1, **held)
    optimizer = OPTIMIZERS["adamw"](trainable(model))
    with attach(model, optimizer=optimizer) as pool:
        train(model, pool, optimizer, 4)
        with torch.inference_mode():
            pool.flush()
        train(model, pool, optimizer, 8)


@pytest.mark.parametrize(
    "arguments, error",
    [
        (dict(model=None), "model is a NoneType"),
        (dict(config=LoraConfig()), "config is a LoraConfig, expected a SyncConfig, a KPoolLoraConfig"),
        (dict(optimizer="adam"), "optimizer is a str"),
        (dict(max_grad_norm="1"), "max_grad_norm is '1', expected a number above 0"),
    ],
)
def test_attach_validates_arguments(arguments, error):
    with pytest.raises((TypeError, ValueError), match=f"attach: {error}"):
        attach(**(dict(model=pool_model()) | arguments))


def test_missing_process_group_warns(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.warns(UserWarning, match=r"4 processes were started.*Call torch.distributed.init_process_group\(\)"):
        attach(pool_model()).close()
    monkeypatch.setenv("WORLD_SIZE", "1")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        attach(pool_model()).close()


def test_optimizer_created_before_pool_raises():
    base = pool_model().unload()
    optimizer = torch.optim.SGD(base.parameters(), lr=0.1)
    with pytest.raises(
        ValueError, match=r"hold all parameters of 4 of 4 .*Create the optimizer after get_peft_model: "
    ):
        attach(pool_model(n=4, base=base), optimizer=optimizer)


def test_misuse_errors_suggest_fix():
    model = pool_model()
    pool = attach(model)
    for same in (model, model.base_model, model.base_model.model):  # all have the same adapters
        with pytest.raises(RuntimeError, match=r"attached already; call its close.*get_runtime\(model\).close\(\)"):
            attach(same)
        assert tsugi_kpool.get_runtime(same) is pool
    with pytest.raises(RuntimeError, match="call it inside `with pool.step"):
        pool.record_loss(1.0)
    with pool.step():
        with pytest.raises(RuntimeError, match="steps cannot be nested"), pool.step():
            pass
        with pytest.raises(ValueError, match="shape .2., expected one element"):
            pool.record_loss(torch.zeros(2))
        for loss in ("0.5", None):
            with pytest.raises(ValueError, match=f"loss is {loss!r}, expected a number"):
                pool.record_loss(loss)
    for weight in (-1, math.nan, math.inf, None, "1"):
        with pytest.raises(ValueError, match=f"weight is {weight!r}, .* at least 0"), pool.step(weight=weight):
            pass
    pool.close()
    pool.close()
    with pytest.raises(RuntimeError, match="closed; call attach"), pool.step():
        pass
    with pytest.raises(RuntimeError, match="closed; call attach"):
        pool.flush()
    assert "closed" in repr(pool)


@pytest.mark.parametrize(
    "arguments, what",
    [
        (dict(config=KPoolLoraConfig(n_adapters=9)), "config.n_adapters is 9, the model's pool has 6"),
        (dict(config=KPoolLoraConfig(n_adapters=6, k_active=3)), "config.k_active is 3, the model's pool has 2"),
        (dict(max_grad_norm=0.0), "max_grad_norm is 0.0"),
    ],
)
def test_failed_attach_installs_nothing(arguments, what):
    model = pool_model()
    with pytest.raises(ValueError, match=what):
        attach(model, **arguments)
    attach(model).close()


def test_failed_attach_closes_files(tmp_path, monkeypatch):
    opened = []

    class Recorded(handle.Diagnostics):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            opened.append(self)

    monkeypatch.setattr(handle, "Diagnostics", Recorded)
    settings = {"aggregation_mode": "buffer_convergence", "hold_action": "local"}
    with pytest.raises(ValueError, match="hold_action is 'local'"):
        attach(pool_model(diagnostics_dir=str(tmp_path), **settings))
    assert [(log.decisions._file, log.steps._file) for log in opened] == [(None, None)]  # closed and released


@pytest.mark.parametrize("mode", ["synchronous", "buffer_convergence"])
@pytest.mark.parametrize("overlap", [True, False])
def test_gradients_are_clipped_per_adapter(mode, overlap):
    model = pool_model(n=4, k=2, aggregation_mode=mode, overlap=overlap, lr_scaling="none", buffer_capacity=2)
    optimizer = torch.optim.SGD(trainable(model), lr=1.0)
    start = adapters(model)
    with attach(model, optimizer=optimizer, max_grad_norm=1e-3) as pool:
        with pool.step() as active:
            loss_of(model, 0).backward()
        pool.flush()
        optimizer.step()
    moved = {name: value - start[name] for name, value in adapters(model).items()}
    for i in active:
        norm = torch.cat([v.flatten() for n, v in moved.items() if belongs(n, [i])]).norm().item()
        assert norm == pytest.approx(1e-3, rel=1e-2)


@pytest.mark.parametrize("mode", ["synchronous", "buffer_convergence"])
def test_weight_0_ignores_gradient(mode):
    model = pool_model(n=4, k=2, aggregation_mode=mode, lr_scaling="none")
    before = adapters(model)
    with attach(model) as pool:
        optimizer = OPTIMIZERS["adamw"](trainable(model))
        for _ in range(4):
            with pool.step(weight=0):
                loss_of(model, 0).backward()
            optimizer.step()
        pool.flush()
        optimizer.step()
    for name, value in adapters(model).items():
        assert torch.equal(value, before[name]), name


def test_model_without_pool_raises():
    with pytest.raises(ValueError, match="get_peft_model"):
        attach(torch.nn.Linear(2, 2))
    with pytest.raises(ValueError, match="no LoRA adapter named 'adapter_0'"):
        attach(torch.nn.Linear(2, 2), config=KPoolLoraConfig())
    with pytest.raises(ValueError, match="no LoRA adapter named 'adapter_3' .1 of 4"):
        attach(pool_by_hand(n=3), config=KPoolLoraConfig(n_adapters=4))


def test_registry_holds_weak_references():
    model = pool_model()
    reference, pool = weakref.ref(model), attach(model)
    del model
    gc.collect()
    assert reference() is None and pool.current_step == 0
    pool.close()


# ---- version 0.1 API -------------------------------------------------------------------------------------------------


def test_sender_id_in_diagnostics(tmp_path):
    model = pool_model(n=2, k=1, diagnostics_dir=str(tmp_path))
    tsugi_kpool.plesio_init(model, model.peft_config["default"], sender_id="node 7")
    active = tsugi_kpool.apply_kpool_step(model, 0)
    loss_of(model, 0).backward()
    tsugi_kpool.post_backward_step(model, 0, active)
    tsugi_kpool.plesio_shutdown(model)
    rows = [json.loads(line) for line in (tmp_path / "decisions-rank0.jsonl").read_text().splitlines()]
    assert [row["sender"] for row in rows] == ["node 7"]


@pytest.mark.parametrize("by_hand", [False, True])
def test_legacy_api_training_loop(by_hand):
    model = pool_by_hand(n=4) if by_hand else pool_model(n=4, k=2)
    config = KPoolLoraConfig(n_adapters=4, k_active=2)
    assert tsugi_kpool.plesio_init(model, config, sender_id="rank-0") is None
    runtime = tsugi_kpool.get_runtime(model)
    assert runtime.config is config and sorted(runtime.adapter_params) == [0, 1, 2, 3]
    optimizer = OPTIMIZERS["adamw"](trainable(model))
    for step in range(4):
        before = adapters(model)
        active = tsugi_kpool.apply_kpool_step(model, step)
        assert active == ((0, 1), (2, 3))[step % 2]
        with tsugi_kpool.pre_forward_step(model, step, active):
            loss_of(model, step).backward()
        decisions = tsugi_kpool.post_backward_step(model, step, active)
        assert [(d.adapter_idx, d.fired, d.reason) for d in decisions] == [(i, True, "fire") for i in active]
        assert all(d.variance == math.inf for d in decisions)
        optimizer.step()
        optimizer.zero_grad()
        moved = {n for n, v in adapters(model).items() if not torch.equal(v, before[n])}
        assert moved == {n for n in before if belongs(n, active)}
    assert tsugi_kpool.plesio_shutdown(model) is None
    assert tsugi_kpool.plesio_shutdown(model) is None


def test_adapter_without_gradient_holds():
    model = pool_model(n=4, k=2)
    tsugi_kpool.plesio_init(model, model.peft_config["default"])
    active = tsugi_kpool.apply_kpool_step(model, 0)
    decisions = tsugi_kpool.post_backward_step(model, 0, active)
    assert [(d.fired, d.reason) for d in decisions] == [(False, "empty_buffer")] * 2
    tsugi_kpool.plesio_shutdown(model)


def test_legacy_api_out_of_order_raises():
    model = pool_model(n=4, k=2)
    config = model.peft_config["default"]
    calls = {
        "apply_kpool_step": lambda: tsugi_kpool.apply_kpool_step(model, 0),
        "pre_forward_step": lambda: tsugi_kpool.pre_forward_step(model, 0, (0, 1)),
        "post_backward_step": lambda: tsugi_kpool.post_backward_step(model, 0, (0, 1)),
        "get_runtime": lambda: tsugi_kpool.get_runtime(model),
    }
    for name, call in calls.items():
        with pytest.raises(RuntimeError, match=rf"{name}: .*call plesio_init\(model, config\) first"):
            call()
    tsugi_kpool.plesio_init(model, config)
    with pytest.raises(RuntimeError, match="call plesio_shutdown"):
        tsugi_kpool.plesio_init(model, config)
    for name in ("pre_forward_step", "post_backward_step"):
        with pytest.raises(RuntimeError, match=rf"{name}: .*call apply_kpool_step\(model, 0\) first"):
            calls[name]()
    tsugi_kpool.apply_kpool_step(model, 3)
    with pytest.raises(RuntimeError, match=r"step 0 has not begun; call apply_kpool_step\(model, 0\)"):
        calls["post_backward_step"]()
    tsugi_kpool.apply_kpool_step(model, 1)  # a step may be left unfinished
    with pytest.raises(ValueError, match=r"active is \(0, 1\), but apply_kpool_step returned \(2, 3\)"):
        tsugi_kpool.post_backward_step(model, 1, (0, 1))
    tsugi_kpool.plesio_shutdown(model)
    with pytest.raises(RuntimeError, match="plesio_init: .*no LoRA adapter"):
        tsugi_kpool.plesio_init(torch.nn.Linear(2, 2), config)
