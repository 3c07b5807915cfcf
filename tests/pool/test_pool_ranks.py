"""Pools on multiple ranks, with real processes and gloo."""

from __future__ import annotations

import time

import pytest
import torch
import torch.distributed as dist

from support.pool_models import pool_model
from support.ports import free_ports
from support.sines import STEPS, adamw, batch, loss_of
from support.sync_worker import launch
from tsugi_kpool import attach
from tsugi_kpool.sideband import STATES

pytestmark = pytest.mark.long("two processes for each setting, against one with all the data")


def model_of(**settings):
    torch.manual_seed(0)  # same base model on every rank
    return pool_model(**settings)


def flat(model) -> torch.Tensor:
    return torch.cat([p.detach().flatten() for name, p in model.named_parameters() if "lora_" in name])


def by_rank(step: int, rank: int) -> float:
    return 1.0 + rank


def data_runs_out(step: int, rank: int) -> float:
    """Give rank 1 data only in every third step."""
    return 0.0 if rank == 1 and step % 3 else 1.0


def train(rank: int, settings: dict, overlapped: bool, weights=by_rank, scaled: bool = False):
    """Return the parameters after the final flush and each step's decisions. Weight 0 skips forward and backward."""
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (4 + 3 * rank), enabled=scaled)
    model = model_of(**settings)
    optimizer = adamw(model)
    decisions = []
    with attach(model, optimizer=optimizer if overlapped else None) as pool:
        for step in range(STEPS):
            weight = weights(step, rank)
            with pool.step(weight=weight):
                if weight > 0:
                    loss = loss_of(model, batch(step, rank))
                    scaler.scale(loss).backward()
                    pool.record_loss(loss)
            decisions.append([(d.adapter_idx, d.fired, d.reason) for d in pool.decisions])
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        pool.flush()
        optimizer.step()  # apply any gradients that the flush left in .grad
        assert pool.held == [0] * 6
    return flat(model), decisions


def alone(settings: dict, weights=by_rank) -> torch.Tensor:
    """Train one process on both ranks' batches, with the same weights."""
    model = model_of(**settings)
    optimizer = adamw(model)
    with attach(model) as pool:
        for step in range(STEPS):
            with pool.step():
                parts = [(weights(step, rank), rank) for rank in range(2)]
                losses = [weight * loss_of(model, batch(step, rank)) for weight, rank in parts if weight > 0]
                (sum(losses) / sum(weight for weight, _ in parts)).backward()
            optimizer.step()
            optimizer.zero_grad()
    return flat(model)


@pytest.mark.sample(1)
@pytest.mark.parametrize("overlapped", [False, True])
def test_synchronous_matches_single_process(overlapped):
    settings = {"aggregation_mode": "synchronous"}
    (first, decisions), (second, _) = launch(2, train, settings, overlapped)
    assert torch.equal(first, second)
    assert all(fired for step in decisions for _, fired, _ in step)
    torch.testing.assert_close(first, alone(settings), rtol=1e-4, atol=1e-5)


@pytest.mark.sample(1)
@pytest.mark.parametrize("overlapped", [False, True])
def test_rank_without_data_uses_weight_0(overlapped):
    settings = {"aggregation_mode": "synchronous"}
    (first, _), (second, _) = launch(2, train, settings, overlapped, data_runs_out)
    assert torch.equal(first, second)
    torch.testing.assert_close(first, alone(settings, data_runs_out), rtol=1e-4, atol=1e-5)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("settings", "overlapped"),
    [
        ({"trigger": "noise_scale", "fire_cost": 1.0}, True),
        ({"trigger": "noise_scale", "fire_cost": 1.0, "routing_strategy": "loss_aware"}, True),
        ({"trigger": "variance", "buffer_convergence_eps": 1e-2, "lr_scaling": "none"}, False),
        (
            {"trigger": "variance", "buffer_convergence_eps": 1e-9, "buffer_capacity": 3, "routing_strategy": "random"},
            True,
        ),
    ],
    ids=["planned", "planned, loss-aware", "stepwise", "stepwise, never below"],
)
def test_ranks_stay_equal_while_holding(settings, overlapped):
    settings = {"aggregation_mode": "buffer_convergence", "buffer_capacity": 4} | settings
    (first, decisions), (second, others) = launch(2, train, settings, overlapped)
    assert torch.equal(first, second)
    assert decisions == others
    fired = [fired for step in decisions for _, fired, _ in step]
    assert True in fired and False in fired
    assert not torch.equal(first, flat(model_of(**settings)))


@pytest.mark.sample(1)
@pytest.mark.parametrize("mode", ["synchronous", "buffer_convergence"])
def test_per_rank_loss_scales_are_unscaled(mode):
    settings = {"aggregation_mode": mode, "trigger": "noise_scale", "buffer_capacity": 4}
    plain, scaled = (launch(2, train, settings, True, by_rank, scaled)[0][0] for scaled in (False, True))
    assert torch.equal(plain, scaled)  # the scales are powers of two


def with_sideband(rank: int, ports: list[int], key: str):
    """Run two nodes on one host, on separate ports, with rank 1 lagging."""
    own, other = (f"tcp://127.0.0.1:{port}" for port in (ports[rank], ports[1 - rank]))
    model = model_of(
        aggregation_mode="buffer_convergence",
        trigger="variance",
        buffer_convergence_eps=1e3,
        buffer_capacity=4,
        sideband_enabled=True,
        sideband_addr=own,
        sideband_peers=(other,),
        sideband_heartbeat_ms=10,
        sideband_psk_file=key,
        max_drift_ms=15,
        overlap=False,  # otherwise each rank holds by itself; see test_pool_stragglers.py
        lr_scaling="none",
    )
    decisions = []
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=1e-2)
    with attach(model, optimizer=optimizer) as pool:
        for step in range(40):
            with pool.step():
                loss_of(model, batch(step, rank)).backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.03 if rank else 0.0)
            decisions.append([(d.fired, d.reason) for d in pool.decisions])
        # A busy machine can delay a few heartbeats, and the other rank must not stop them yet.
        while STATES[(snapshot := pool.sideband.snapshot())["state"][0]] != "alive":
            time.sleep(0.01)
        torch.distributed.barrier()
        sideband = pool.sideband
    assert sideband.stop() and sideband.snapshot()["node"].size == 0
    return (
        decisions,
        STATES[snapshot["state"][0]],
        snapshot["step"][0],
        snapshot["drift_ms"][0],
        snapshot["bound_ms"][0],
    )


def test_drift_gives_same_decisions_on_all_ranks(tmp_path):
    key = tmp_path / "key"
    key.write_text("5a" * 32 + "\n")
    key.chmod(0o600)
    first, second = launch(2, with_sideband, free_ports(2), str(key))
    assert first[0] == second[0]
    for _, state, step, drift, bound in (first, second):
        assert state == "alive" and step > 0
        assert abs(drift) < 5000 and 0 <= bound < 5000
    assert "hold_drift" in {reason for step in first[0] for _, reason in step}


def test_failed_sideband_start_cleans_up():
    config = dict(aggregation_mode="buffer_convergence", sideband_enabled=True, lr_scaling="none")
    model = model_of(**config, sideband_peers=("tcp://127.0.0.1:9",))
    with pytest.raises(ValueError, match="a shared key is required when peers is set: set KPOOL_PSK_FILE or psk_file"):
        attach(model)
    alone = model_of(**config)
    with attach(alone) as pool:
        assert pool.sideband is None  # one process without peers
    with pytest.raises(ValueError, match="key is required"):
        attach(model)


def wrapped(rank: int) -> str:
    model = torch.nn.parallel.DistributedDataParallel(model_of())
    with pytest.raises(TypeError) as caught:
        attach(model)
    assert dist.get_world_size() == 1
    return str(caught.value)


def test_ddp_wrapped_pool_raises():
    (message,) = launch(1, wrapped)
    assert "keep_ddp_local" in message


def in_overlapping_groups(rank):
    """Train in a group whose members belong to different numbers of groups."""
    dist.new_group([1, 2])
    group = dist.new_group([0, 1])
    if rank == 2:
        return None
    model = model_of(n=4, k=2)
    with attach(model, group=group) as pool:
        for step in range(3):
            with pool.step():
                loss_of(model, batch(step, rank)).backward()
            grads = [p.grad for p in model.parameters() if p.grad is not None]
            model.zero_grad()
    return torch.cat([g.flatten() for g in grads])


def test_overlapping_process_groups():
    first, second, _ = launch(3, in_overlapping_groups, timeout=60.0)
    assert torch.equal(first, second) and first.any()
