"""A pool that holds its gradients learns without a ``hold_action`` or a ``buffer_convergence_eps`` from its user."""

import math
import socket
import warnings

import pytest
import torch
import torch.distributed as dist
from peft import PeftConfig

from support import sync_worker
from support.pool_models import pool_model
from support.sines import adamw, batch, loss_of, trained
from tsugi_kpool import KPoolLoraConfig, attach

ranks = pytest.mark.long("starts ranks")
RANKS, RATE = 3, 0.01
HELD = {"aggregation_mode": "buffer_convergence"}
SIDEBAND = {**HELD, "sideband_enabled": True, "sideband_addr": "tcp://127.0.0.1:0"}


def sgd(model):
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=RATE)


def attached(optimizer_of=adamw, **settings):
    model = pool_model(n=4, k=2, **settings)
    optimizer = optimizer_of(model)
    return attach(model, optimizer=optimizer), model


def step_with(pool, model, gradient_like, weight=1.0):
    """Take a step of all adapters, whose gradients do not depend on the weights."""
    with pool.step(adapters=range(4), weight=weight):
        sum((p * gradient_like(p)).sum() for p in model.parameters() if p.requires_grad).backward()


@pytest.mark.filterwarnings("ignore:lr_scaling")
@pytest.mark.parametrize(
    ("settings", "optimizer_of", "hold_action"),
    [
        (SIDEBAND, adamw, "local"),
        (SIDEBAND, lambda model: None, "defer"),
        (SIDEBAND | {"overlap": False}, adamw, "defer"),
        (SIDEBAND | {"hold_action": "defer"}, adamw, "defer"),
        (HELD, adamw, "defer"),
    ],
)
def test_the_sideband_steps_locally_if_the_pool_steps_the_optimizer(settings, optimizer_of, hold_action):
    pool, _ = attached(optimizer_of, **settings)
    with pool:
        assert pool.state_dict()["aggregator"]["hold_action"] == hold_action


@pytest.mark.parametrize("fields", [{}, {"hold_action": "defer", "buffer_convergence_eps": 1e-3}])
def test_a_stored_config_keeps_what_was_set_and_what_was_not(tmp_path, fields):
    KPoolLoraConfig(**SIDEBAND, **fields).save_pretrained(tmp_path)
    loaded = PeftConfig.from_pretrained(tmp_path)
    assert loaded.hold_action == fields.get("hold_action")
    assert loaded.buffer_convergence_eps == fields.get("buffer_convergence_eps")


def decisions(scale, **settings):
    """The noise jumps halfway. The gradients are drawn, because Adam's epsilon keeps a model's from scaling exactly."""
    pool, model = attached(**settings)
    generator, reasons = torch.Generator().manual_seed(0), []
    with pool:
        for step in range(120):
            noise = 1.0 if step < 60 else 3.0
            step_with(pool, model, lambda p: scale * (1 + noise * torch.randn(p.shape, generator=generator)))
            reasons += [decision.reason for decision in pool.decisions]
    return reasons


@pytest.mark.parametrize("settings", [HELD, SIDEBAND, SIDEBAND | {"agreement": "planned"}])
def test_decisions_follow_the_noise_and_not_the_scale_of_the_loss(settings):
    reasons = decisions(1.0, **settings)
    assert decisions(1000.0, **settings) == decisions(1e-3, **settings) == reasons

    fires = [reasons[4 * step : 4 * (step + 12)].count("fire") for step in (48, 60, 108)]
    assert fires[0] > fires[1] < fires[2], "the windows are longer until the trigger is used to the new noise"


def test_an_explicit_threshold_has_the_scale_of_the_gradients():
    assert "fire" in decisions(1e-3, **HELD, buffer_convergence_eps=1e-3)
    assert "fire" not in decisions(1000.0, **HELD, buffer_convergence_eps=1e-3)


# ---- Scenarios, which run on every rank ------------------------------------------------------------------------------


def on_host(host, optimizer_of=adamw, **settings):
    """Ranks on one host stay in step."""
    socket.gethostname = lambda: f"host{host}"
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        return *attached(optimizer_of, **settings), [str(each.message) for each in caught]


def learns(rank, settings):
    """Return the fall in loss, on batches so small that the ranks' gradients are mostly noise."""
    pool, model, messages = on_host(rank, lambda model: torch.optim.AdamW(model.parameters(), 5e-4), **settings)
    held_out = torch.cat([batch(step, 9) for step in range(100)])

    def loss():
        with pool.step(adapters=range(4), weight=0), torch.no_grad():
            return loss_of(model, held_out).item()

    with pool:
        before = loss()
        for step in range(100):
            with pool.step(adapters=range(4)):
                loss_of(model, batch(step, rank)[:1]).backward()
            dist.barrier()
        pool.flush()
        return before - loss(), messages


def rate_factors(rank, signal, optimizer_of, settings):
    pool, model, _ = on_host(0, optimizer_of, **SIDEBAND | settings)
    generator = torch.Generator().manual_seed(rank)
    with pool:
        for _ in range(40):
            step_with(pool, model, lambda p: signal + torch.randn(p.shape, generator=generator))
        pool.flush()
        return pool.lr_factors


def decays(rank):
    """One parameter has no gradient but zeros, so only the weight decay moves it."""
    pool, model, _ = on_host(0, lambda model: torch.optim.AdamW(model.parameters(), RATE, weight_decay=1.0), **SIDEBAND)
    idle, generator = pool.adapter_params[0][0], torch.Generator().manual_seed(rank)
    before = idle.detach().clone()
    with pool:
        for _ in range(30):
            step_with(pool, model, lambda p: torch.randn(p.shape, generator=generator) * (p is not idle))
    return (idle.norm() / before.norm()).item()


def resumes_deferred_gradients(rank):
    """Only rank 0 has data. Each of its steps must reach the weights once, before and after the hold action changes."""
    explicit = {"hold_action": "defer", "trigger": "steps", "hold_steps": 32, "wire_dtype": "float32"}
    old, model, _ = on_host(rank, sgd, **SIDEBAND | explicit)
    start = trained(model)
    for _ in range(7):
        step_with(old, model, lambda p: 1.0, weight=float(rank == 0))
    state, held = old.state_dict(), old.held
    old.close(flush=False)

    with attach(model, optimizer=sgd(model), config=KPoolLoraConfig(n_adapters=4, k_active=2, **SIDEBAND)) as pool:
        pool.load_state_dict(state)
        for _ in range(5):
            step_with(pool, model, lambda p: 1.0, weight=float(rank == 0))
        hold_action = pool.state_dict()["aggregator"]["hold_action"]
    return held, hold_action, (start - trained(model)) / RATE


FACTORS = {
    "noise": ((0.0, adamw, {}), math.sqrt(RANKS)),
    "equal signal and noise": ((1.0, adamw, {}), math.sqrt(2 / (1 + 1 / RANKS))),
    "signal": ((100.0, adamw, {}), 1.0),
    "SGD": ((0.0, sgd, {}), 1.0),
    "lr_scaling='none'": ((0.0, adamw, {"lr_scaling": "none"}), 1.0),
    "hold_action='local'": ((0.0, adamw, {"hold_action": "local"}), 1.0),
}


@pytest.fixture(scope="module")
def results():
    calls = {name: (rate_factors, *arguments) for name, (arguments, _) in FACTORS.items()}
    calls |= {"synchronous": (learns, {}), "sideband": (learns, SIDEBAND)}
    calls |= {"held": (learns, HELD), "shortest windows": (learns, HELD | {"buffer_convergence_eps": 1e30})}
    calls |= {"decay": (decays,), "resumed": (resumes_deferred_gradients,)}
    return sync_worker.together(RANKS, calls, timeout=300.0)


@ranks
def test_the_sideband_learns_as_much_as_a_synchronous_pool_without_a_warning(results):
    (wanted, _), (fall, messages) = results["synchronous"][0], results["sideband"][0]
    assert fall > 0.95 * wanted > 0 and not messages


@ranks
def test_deferred_gradients_learn_as_much_as_with_a_threshold_that_always_fires(results):
    (wanted, _), (fall, messages) = results["shortest windows"][0], results["held"][0]
    assert fall > 0.95 * wanted > 0 and not messages


@ranks
@pytest.mark.parametrize("name", FACTORS)
def test_local_steps_of_adam_are_as_large_as_those_on_the_mean_gradient(results, name):
    first, *others = results[name]
    assert first == pytest.approx([FACTORS[name][1]] * 4, rel=0.1) and others == [first] * (RANKS - 1)


@ranks
def test_the_raised_rate_leaves_the_weight_decay(results):
    assert results["decay"][0] == pytest.approx((1 - RATE) ** 30, rel=0.01)


@ranks
def test_a_state_with_deferred_gradients_continues_with_local_steps(results):
    for held, hold_action, moved in results["resumed"]:
        assert any(held) and hold_action == "local"
        torch.testing.assert_close(moved, torch.full_like(moved, 12.0), rtol=0.005, atol=0)
