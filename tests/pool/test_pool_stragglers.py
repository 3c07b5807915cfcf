"""With the sideband, ranks train past a stalled host, and agree again afterwards.

A stall lasts until the other ranks have reached a barrier, so a rank that waits for the stalled one fails the test.
"""

import copy
import os
import socket
import time
import warnings

import pytest
import torch
import torch.distributed as dist

from support import sync_worker
from support.pool_models import pool_model
from support.sines import adamw, batch, loss_of, train, trained
from tsugi_kpool import SyncError, attach, whole_pool
from tsugi_kpool.comm import wire

ranks = pytest.mark.long("starts ranks")
STALL, STEPS = 3, 24
SIDEBAND = {"aggregation_mode": "buffer_convergence", "sideband_enabled": True}
EVERY_STEP = {"trigger": "steps", "hold_steps": 1, "hold_action": "local", "buffer_capacity": 256}
SETTINGS = {
    "every step": {},
    "defaults": {"trigger": "variance", "hold_steps": 2, "hold_action": None, "buffer_capacity": 32},
    "float32": {"wire_dtype": "float32"},
    "random": {"routing_strategy": "random"},
    "variance": {"trigger": "variance", "buffer_convergence_eps": 1e3},
    "noise_scale": {"trigger": "noise_scale"},
    "defer": {"hold_action": "defer"},
    "discard": {"hold_action": "discard"},
    "as 0.1": {"trigger": "variance", "buffer_convergence_eps": 1e-3, "hold_action": "defer", "buffer_capacity": 32},
}
WARNINGS = {
    "hold_action='defer'": {"hold_action": "defer", "trigger": "variance"},
    "agreement='stepwise'": {"trigger": "variance", "agreement": "stepwise"},
    "decision_delay=0": {"trigger": "variance", "decision_delay": 0},
    "overlap=False": {"overlap": False},
    "'loss_aware'": {"routing_strategy": "loss_aware"},
    "max_hold_steps=2": {"max_hold_steps": 2},
    "max_drift_ms=1000000.0": {"max_drift_ms": 1e6},
}


def attached(host, optimizer_of=adamw, **settings):
    socket.gethostname = lambda: f"host{host}"
    defaults = {"sideband_addr": "tcp://127.0.0.1:0", "max_drift_ms": 5, "sync_timeout_s": 20}
    model = pool_model(n=4, k=2, **SIDEBAND | EVERY_STEP | defaults | settings)
    optimizer = optimizer_of(model)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        pool = attach(model, optimizer=optimizer)
    return pool, model, optimizer, [str(each.message) for each in caught]


def train_with_stall(rank, pool, model, optimizer):
    """Train to STEPS. Rank 1 stalls until the others have ended. Return the steps' reasons."""
    reasons = []
    for step in range(STEPS + 1):
        if step == (STALL if rank == 1 else STEPS):
            dist.barrier()
        if step < STEPS:
            train(pool, model, optimizer, 1, rank)
            reasons += [decision.reason for decision in pool.decisions]
    return reasons


def held_out_loss(model):
    with whole_pool(model), torch.no_grad():
        return loss_of(model, torch.cat([batch(step, 9) for step in range(20)])).item()


def stalls(rank, settings, few_ranks=4):
    wire.FEW_RANKS = few_ranks
    pool, model, optimizer, _ = attached(rank, **settings)
    before = held_out_loss(model)
    with pool:
        reasons = train_with_stall(rank, pool, model, optimizer)
    return {"weights": trained(model), "reasons": reasons, "fall": before - held_out_loss(model)}


def waits_beyond_the_lead(rank):
    """Return the most unsynchronized steps. A collective of the caller, with any backlog, must not deadlock."""
    wire.FEW_RANKS = 1
    pool, model, optimizer, _ = attached(rank, buffer_capacity=2)
    most = 0
    with pool:
        for step in range(STEPS):
            time.sleep(0.3 * (step % 8 == 2 * rank + 1 and step < 12))
            train(pool, model, optimizer, 1, rank)
            most = max(most, *pool.held)
            if step % 8 == 7:
                dist.barrier()
    return most, trained(model)


def sums_gradients(rank):
    """With gradients that are constant, every step must reach the weights, whichever FIRE carries it."""
    pool, model, optimizer, _ = attached(rank, lambda model: torch.optim.SGD(model.parameters(), lr=0.01))
    before = trained(model)
    for step in range(STEPS):
        if step == (0 if rank == 1 else STEPS - 1):
            dist.barrier()
        with pool.step(adapters=range(4), weight=float(rank == 0)):
            if rank == 0:
                sum(p.sum() for p in model.parameters() if p.requires_grad).backward()
    pool.close()
    return before - trained(model)


def follows_a_long_window(rank):
    """Only rank 0 has data, and its gradient is constant, so every schedule has one result. Return the relative error.

    Unlike that of ``sums_gradients``, this gradient leaves a residual in 4 bits. Short windows follow the long one.
    """
    wire.FEW_RANKS = 4
    pool, model, optimizer, _ = attached(rank, lambda model: torch.optim.SGD(model.parameters(), lr=0.01))
    gradients = {p: p.detach().clone() for p in model.parameters() if p.requires_grad}
    before = trained(model)

    for step in range(2 * STEPS):
        if step == (0 if rank == 1 else STEPS):
            dist.barrier()
        time.sleep(0.01 * (rank == 0 and step >= STEPS))
        with pool.step(adapters=range(4), weight=float(rank == 0)):
            if rank == 0:
                sum((p * gradient).sum() for p, gradient in gradients.items()).backward()
    pool.close()

    expected = 0.01 * 2 * STEPS * before
    return ((before - trained(model) - expected).norm() / expected.norm()).item()


def resumes(rank, finish):
    """Save while rank 0 is far ahead, and continue from the weights that each recipe for checkpoints loads."""
    pool, model, optimizer, _ = attached(rank)
    train_with_stall(rank, pool, model, optimizer)
    state = pool.state_dict(finish=finish, all_ranks=True)
    weights = [copy.deepcopy(model.state_dict())]
    if not finish:
        dist.broadcast_object_list(weights)
    pool.close()

    pool, model, optimizer, _ = attached(rank)
    model.load_state_dict(weights[0])
    with pool, warnings.catch_warnings(record=True):
        pool.load_state_dict(state)
        first = pool.current_step
        train(pool, model, optimizer, STEPS + 4 - first, rank)
    return first, trained(model), held_out_loss(model)


def moves_between_hosts(rank):
    """The default agreement is stepwise on one host and planned on several, and a state loads into both."""
    state, agreements = None, []
    for host in (0, rank, 0):
        pool, model, optimizer, _ = attached(host, trigger="variance", hold_action="defer")
        with pool, warnings.catch_warnings(record=True):
            if state is not None:
                pool.load_state_dict(state)
            train(pool, model, optimizer, 5, rank)
            state = pool.state_dict()
        agreements.append(state["aggregator"]["agreement"])
    return agreements, pool.current_step


def overflows(rank, settings):
    pool, model, optimizer, _ = attached(rank, **settings)
    scaler = torch.amp.GradScaler("cpu")
    with pool, warnings.catch_warnings(record=True):
        for step in range(8):
            if step == (0 if rank == 1 else 7):
                dist.barrier()
            with pool.step():
                factor = torch.inf if (rank, step) == (0, 4) else 1.0
                scaler.scale(loss_of(model, batch(step, rank)) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    return trained(model)


def warns(rank, host, settings):
    pool, _, _, messages = attached(rank if host is None else host, **settings)
    pool.close()
    return messages


@pytest.fixture(scope="module")
def results():
    calls = {name: (stalls, settings) for name, settings in SETTINGS.items()}
    calls["two phases"] = (stalls, {}, 1)
    calls["residual"] = (follows_a_long_window,)
    calls["lead"] = (waits_beyond_the_lead,)
    calls |= {name: (warns, None, settings) for name, settings in WARNINGS.items()}
    calls |= {"one host": (warns, 0, {}), "no warning": (warns, None, {})}
    calls |= {f"finish={finish}": (resumes, finish) for finish in (True, False)}
    calls |= {"sums": (sums_gradients,), "moves": (moves_between_hosts,)}
    calls |= {("overflows", name): (overflows, SETTINGS[name]) for name in ("every step", "defaults")}
    return sync_worker.together(3, calls)


@ranks
@pytest.mark.parametrize("name", [*SETTINGS, "two phases"])
def test_ranks_train_past_a_stall_and_end_equal(results, name):
    first, *others = results[name]
    assert all(torch.equal(first["weights"], other["weights"]) for other in others)
    if name != "as 0.1":  # its first windows outlast the stall
        assert "hold_drift" in first["reasons"]
    assert first["fall"] > 0


@ranks
def test_residual_of_a_long_window_is_not_amplified(results):
    """4 bits round these values by 6%. A residual that is amplified gives an error of 30% or more."""
    assert max(results["residual"]) < 0.15


@ranks
def test_lead_is_bounded(results):
    most, weights = zip(*results["lead"])
    assert 2 < max(most) <= 4 and all(torch.equal(weights[0], each) for each in weights)


@ranks
def test_no_step_is_lost_or_applied_twice(results):
    for moved in results["sums"]:
        torch.testing.assert_close(moved, torch.full_like(moved, 0.01 * STEPS), rtol=0.02, atol=0)


@ranks
@pytest.mark.parametrize("finish", [True, False])
def test_state_of_a_rank_that_is_ahead_resumes(results, finish):
    steps, weights, losses = zip(*results[f"finish={finish}"])
    (first,) = set(steps)
    assert first == STEPS if finish else first <= STALL, "rank 0's weights lack the later steps of the stalled rank"
    assert all(torch.equal(weights[0], each) for each in weights)
    assert losses[0] < held_out_loss(pool_model(n=4, k=2)) - results["every step"][0]["fall"] / 2


@ranks
def test_state_loads_on_any_number_of_hosts(results):
    assert results["moves"] == [(["stepwise", "planned", "stepwise"], 15)] * 3


@ranks
@pytest.mark.parametrize("name", ["every step", "defaults"])
def test_grad_scaler_waits_for_nobody(results, name):
    first, *others = results["overflows", name]
    assert first.isfinite().all() and all(torch.equal(first, other) for other in others)


@ranks
@pytest.mark.parametrize("cause", [*WARNINGS, "one host"])
def test_useless_setting_gets_one_warning(results, cause):
    for (message,) in results[cause]:
        assert cause in message and "docs/pool.md" in message
    assert results["no warning"] == [[]] * 3


def outlives(rank):
    pool, model, optimizer, _ = attached(rank)
    if rank == 1:
        dist.barrier()
        os._exit(0)
    train(pool, model, optimizer, 8, rank)
    dist.barrier()
    with pytest.raises(SyncError) as caught:
        pool.close()
    return caught.value.first, pool.is_closed, pool.state_dict()["step"]


@ranks
def test_rank_that_is_ahead_notices_a_dead_host():
    assert sync_worker.launch(2, outlives, expect_dead=[1])[0] == (1, True, 8)


def rescues(rank, folder, settings, way):
    """Rank 1 stops after STALL steps, when rank 0 has taken all of its own. The manual's handler then saves."""
    pool, model, optimizer, _ = attached(rank, **settings)
    train(pool, model, optimizer, STALL if rank == 1 else STEPS, rank)
    dist.barrier()
    if way == "failure" and rank == 1:
        os._exit(0)

    if way == "failure":
        with pytest.raises(SyncError):
            pool.flush()
    pool.save(folder)
    if rank == 0:
        torch.save(model.state_dict(), folder / "model.pt")


def resumes_rescued(rank, folder, settings):
    pool, model, optimizer, _ = attached(rank, **settings)
    model.load_state_dict(torch.load(folder / "model.pt"))
    with pool:
        with pytest.warns(UserWarning, match="so that no batch is skipped") as caught:
            pool.load(folder)
        first = pool.current_step
        train(pool, model, optimizer, STEPS - first, rank)
    return first, len(caught), trained(model)


@ranks
@pytest.mark.parametrize(
    ("name", "way", "size"),
    [("defaults", "failure", 2), ("defer", "failure", 2), ("defaults", "failure", 1), ("defaults", "Ctrl-C", 2)],
)
def test_resume_skips_no_batch_of_the_rank_that_was_behind(tmp_path, name, way, size):
    sync_worker.launch(2, rescues, tmp_path, SETTINGS[name], way, expect_dead=[1] * (way == "failure"))
    steps, warned, weights = zip(*sync_worker.launch(size, resumes_rescued, tmp_path, SETTINGS[name]))
    assert len(set(steps)) == 1 and steps[0] <= STALL and set(warned) == {1}
    assert torch.equal(weights[0], weights[-1])
