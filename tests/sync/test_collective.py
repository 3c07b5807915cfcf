"""Local SGD over torch.distributed, on pools with ``all_learn=True``, whose adapters are the fragments."""

from __future__ import annotations

import os
import signal

import pytest
import torch
from peft import PeftModel

from support.pool_models import pool_model, two_linears
from support.sines import STEPS, adamw, batch, loss_of, train, trained
from support.sync_worker import launch, together, without_lead
from tsugi_kpool import KPoolLoraConfig, NonFiniteError, SyncError, attach, export, whole_pool

pytestmark = pytest.mark.long("starts ranks")

LIMIT = 300.0


def model_of(n=4, k=1, **settings):
    return pool_model(n=n, k=k, all_learn=True, sync_timeout_s=60.0, **settings)


# ---- one process -------------------------------------------------------------------------------------------------------


def test_one_process_equals_unattached_training():
    model, other = model_of(), model_of()
    optimizer, others = adamw(model), adamw(other)
    with attach(model, optimizer=optimizer) as pool:
        with pool.step() as active:
            assert active == (0, 1, 2, 3)
        train(pool, model, optimizer, STEPS)
        assert pool.held == [0] * 4
    for step in range(1, STEPS + 1):  # it also trains without attach
        loss_of(other, batch(step, 0)).backward()
        others.step()
        others.zero_grad()
    assert torch.equal(trained(model), trained(other))


def test_export_is_the_sum(tmp_path):
    model = model_of(k=2)
    x = batch(0, 0)
    here = model(x)
    with whole_pool(model):
        assert torch.equal(model(x), here)
    export(model, tmp_path / "lora")
    torch.testing.assert_close(PeftModel.from_pretrained(two_linears(), tmp_path / "lora")(x), here)
    model.save_pretrained(tmp_path / "pool")
    again = PeftModel.from_pretrained(two_linears(), tmp_path / "pool")
    torch.testing.assert_close(again(x), here)
    torch.testing.assert_close(model.merge_and_unload()(x), here)


def test_optimizer_may_step_inside_the_block():
    model, other = model_of(), model_of()
    for each, inside in ((model, True), (other, False)):
        optimizer = adamw(each)
        with attach(each, optimizer=optimizer) as pool:
            for step in range(4):
                with pool.step():
                    loss_of(each, batch(step, 0)).backward()
                    if inside:
                        optimizer.step()
                        optimizer.zero_grad()
                if not inside:
                    optimizer.step()
                    optimizer.zero_grad()
    assert torch.equal(trained(model), trained(other))


@pytest.mark.parametrize(
    "fields, said",
    [
        (dict(aggregation_mode="buffer_convergence"), "aggregation_mode is 'buffer_convergence' with all_learn=True"),
        (dict(routing_strategy="loss_aware"), "routing_strategy is 'loss_aware' with all_learn=True"),
        (dict(lr_scaling="linear"), "lr_scaling is 'linear' with all_learn=True"),
        (dict(all_learn=1), "all_learn is 1, expected True or False"),
        (dict(max_mbit_s=0), "max_mbit_s is 0, expected"),
    ],
)
def test_incompatible_fields_raise(fields, said):
    with pytest.raises(ValueError, match=said):
        KPoolLoraConfig(**{"all_learn": True, **fields})


def test_max_grad_norm_raises():
    model = model_of()
    with pytest.raises(ValueError, match="max_grad_norm is 1.0, but local SGD does not touch gradients"):
        attach(model, optimizer=adamw(model), max_grad_norm=1.0)


# ---- several ranks -----------------------------------------------------------------------------------------------------


def averaged(ranks: int, steps: int, weights) -> torch.Tensor:
    """Reference: each rank trains alone, and adapter (t - 1) % 4 is averaged before step t."""
    models = [model_of() for _ in range(ranks)]
    optimizers = [adamw(model) for model in models]
    since = torch.zeros(ranks, 4)
    common = {name: p.detach().clone() for name, p in models[0].named_parameters() if p.requires_grad}

    @torch.no_grad()
    def average(adapter: int) -> None:
        n = since[:, adapter]
        for name, start in common.items():
            if f".adapter_{adapter}." in name:
                own = [model.get_parameter(name) for model in models]
                start += sum(weight * (p - start) for weight, p in zip(n, own)) / n.sum()
                for p in own:
                    p.copy_(start)
        since[:, adapter] = 0

    for step in range(steps):
        if step:
            average((step - 1) % 4)
        for rank, (model, optimizer) in enumerate(zip(models, optimizers)):
            if weights(rank):
                loss_of(model, batch(step, rank)).backward()
            optimizer.step()
            optimizer.zero_grad()
            since[rank] += weights(rank)
    for adapter in range(4):
        average(adapter)
    return trained(models[0])


def one_to_three(rank: int) -> float:
    return 1.0 + 2 * rank


def run(rank, settings, weights):
    model = model_of(lr_scaling="none", **settings)
    optimizer = adamw(model)
    with attach(model, optimizer=optimizer) as pool, without_lead():
        train(pool, model, optimizer, STEPS, rank, weight=lambda _: weights(rank))
        assert sum(pool.held) > 0
        pool.flush()
        assert pool.held == [0] * 4
    return trained(model), pool.scalars()


@pytest.fixture(scope="module")
def by_ranks():
    """World size -> the results of each scenario; they share their processes."""
    late = {weights.__name__: (run, {}, weights) for weights in (equally, only_the_first)}
    waited = run, dict(wire_dtype="float32", overlap=False), one_to_three
    on_two = {**late, "waited": waited, "diverges": (diverges,), "never finite": (never_finite,)}
    on_two |= {f"momentum {momentum}": (with_momentum, momentum) for momentum in (0.0, 0.9)}
    five = together(5, late)
    return {2: together(2, on_two), 5: five}


def test_sync_applies_the_weighted_mean(by_ranks):
    """Exact without quantization and overlap."""
    results = by_ranks[2]["waited"]
    torch.testing.assert_close(results[0][0], averaged(2, STEPS, one_to_three), atol=1e-5, rtol=1e-4)
    assert all(torch.equal(results[0][0], other) for other, _ in results)


def equally(rank: int) -> float:
    return 1.0


def only_the_first(rank: int) -> float:
    return float(rank == 0)


@pytest.mark.parametrize("ranks, weights", [(2, equally), (5, equally), (2, only_the_first), (5, only_the_first)])
def test_quantized_overlapped_sync_is_close_to_the_mean(by_ranks, ranks, weights):
    results = by_ranks[ranks][weights.__name__]
    exact, start = averaged(ranks, STEPS, weights), trained(model_of())
    assert all(torch.equal(results[0][0], other) for other, _ in results)
    assert (results[0][0] - exact).norm() < 0.2 * (exact - start).norm()
    sent = results[0][1]["kpool/bytes_sent"]
    assert 0 < sent


def with_momentum(rank, momentum):
    """Rank 0's gradients are 1 and rank 1's are 0. Return how far adapter 0 has moved at each step."""
    model = model_of(wire_dtype="float32")
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=1.0, momentum=momentum)
    with (
        attach(model, optimizer=optimizer) as pool,
        without_lead(),
    ):
        watched = pool.adapter_params[0][0].view(-1)
        start, moved = watched[0].item(), []
        for _ in range(8):
            with pool.step():
                moved.append(start - watched[0].item())
                for p in optimizer.param_groups[0]["params"]:
                    p.grad = torch.full_like(p, 1.0 - rank)
            optimizer.step()
    return moved, start - watched[0].item()


@pytest.mark.parametrize("momentum, ahead", [(0.0, 0), (0.9, 2)])
def test_extrapolation_is_sent_and_later_corrected(by_ranks, momentum, ahead):
    (_, end), (moved, other_end) = by_ranks[2][f"momentum {momentum}"]
    steps = [sum(momentum**k for k in range(t + 1)) for t in range(8)]  # of rank 0
    # Adapter 0 is sent before steps 1 and 5, and applied one step later.
    first, second = ((sum(steps[:t]) + min(ahead, t / 2) * steps[t - 1]) / 2 for t in (1, 5))
    assert moved == pytest.approx([0, 0, first, first, first, first, second, second], abs=1e-4)
    assert end == other_end == pytest.approx(sum(steps) / 2, abs=1e-4)


def diverges(rank):
    model = model_of(nonfinite_limit=None)
    optimizer = adamw(model)
    with attach(model, optimizer=optimizer) as pool, without_lead():

        def poison(step):
            if step == 6 and rank == 1:
                with torch.no_grad():
                    pool.adapter_params[2][0][0] = float("nan")

        train(pool, model, optimizer, STEPS, rank, before=poison)
        assert bool(trained(model).isfinite().all())  # without a flush
        pool.flush()
        finite = [bool(value.isfinite().all()) for p in trained(model).split(1) for value in [p]]
        states = [value for state in optimizer.state.values() for value in state.values()]
        return trained(model), all(finite), all(bool(value.isfinite().all()) for value in states)


def test_diverged_rank_recovers(by_ranks):
    (first, finite, _), (second, other_finite, states) = by_ranks[2]["diverges"]
    assert finite and other_finite and states
    assert torch.equal(first, second)


def never_finite(rank):
    model = model_of(nonfinite_limit=6)
    optimizer = adamw(model)
    pool = attach(model, optimizer=optimizer)

    def poison(step):
        with torch.no_grad():
            pool.adapter_params[2][0].fill_(float("inf"))

    try:
        with without_lead():
            train(pool, model, optimizer, STEPS, rank, before=poison)
    except NonFiniteError as error:
        return str(error)
    finally:
        pool.close(flush=False)


def test_persistent_nan_raises(by_ranks):
    for said in by_ranks[2]["never finite"]:
        assert "ranks 0, 1 had no finite parameters in the last" in said


def saved(rank, folder):
    model = model_of()
    optimizer = adamw(model)
    with attach(model, optimizer=optimizer) as pool:
        train(pool, model, optimizer, 9, rank)
        pool.save(folder)
        if rank == 0:
            model.save_pretrained(folder)
        return trained(model)


def resumed(rank, folder, weights):
    model = PeftModel.from_pretrained(two_linears(), folder, is_trainable=True)
    assert torch.equal(trained(model), weights)
    optimizer = adamw(model)
    with attach(model, optimizer=optimizer) as pool:
        pool.load(folder)
        assert pool.current_step == 9
        train(pool, model, optimizer, 6, rank)
        pool.flush()
        return trained(model)


def test_resume_on_any_world_size(tmp_path):
    first, second = launch(2, saved, tmp_path, timeout=LIMIT)
    assert torch.equal(first, second)  # saving flushes
    for ranks in (2, 3):
        after = launch(ranks, resumed, tmp_path, first, timeout=LIMIT)
        assert all(torch.equal(after[0], other) for other in after)


def with_and_without_a_stop(rank):
    ends = []
    for stops in (False, True):
        model = model_of(overlap=False)
        optimizer = adamw(model)
        pool = attach(model, optimizer=optimizer)
        train(pool, model, optimizer, 9, rank)
        state, factor = pool.state_dict(), pool.lr_factors[0]
        if stops:
            pool.close()
            states, optimizer = optimizer.state_dict(), adamw(model)
            pool = attach(model, optimizer=optimizer)
            optimizer.load_state_dict(states)
            pool.load_state_dict(state)
        assert pool.scalars()["kpool/lr_factor"] == factor > 1
        train(pool, model, optimizer, 9, rank)
        pool.close()
        ends.append(trained(model))
    return ends


def test_resume_without_overlap_is_bitwise():
    for straight, stopped in launch(3, with_and_without_a_stop, timeout=LIMIT):
        assert torch.equal(straight, stopped)


def killed(rank, folder):
    model = model_of()
    optimizer = adamw(model)
    pool = attach(model, optimizer=optimizer)

    def die(step):
        if (step, rank) == (11, 1):
            os.kill(os.getpid(), signal.SIGKILL)

    try:
        with without_lead():
            train(pool, model, optimizer, STEPS, rank, before=die)
    except SyncError as error:
        pool.save(folder)
        model.save_pretrained(folder)
        return error.first, pool.current_step


def test_survivor_can_save(tmp_path):
    (first, step), _ = launch(2, killed, tmp_path, timeout=LIMIT, expect_dead=(1,))
    assert first == 1 and step in (11, 12)
