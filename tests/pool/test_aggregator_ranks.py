"""Gradient accumulation and synchronization, over gloo and in a single process.

TSUGI_LONG=1 runs 1,000 steps instead of 40, and 100 runs with random delays instead of 8.
"""

import json
import math
import os

import pytest
import torch
from torch import nn

from support import sampling, sync_worker
from support.sync_worker import (
    Toy,
    advance,
    batch,
    config,
    fingerprint,
    launch,
    make_optimizer,
    round_robin,
    together,
    train,
)
from tsugi_kpool.diagnostics.metrics import Diagnostics
from tsugi_kpool.ops.statistics import BufferSums
from tsugi_kpool.pool.config import TRIGGERS
from tsugi_kpool.pool.stepwise import StepwiseAggregator

LONG = os.environ.get("TSUGI_LONG") == "1"
STEPS = 1000 if LONG else 40
ALWAYS, NEVER = 1e9, 1e-30

# name -> keyword arguments of sync_worker.train
MODES = {
    "synchronous": {"fields": {"aggregation_mode": "synchronous"}},
    "synchronous bf16": {"fields": {"aggregation_mode": "synchronous", "wire_dtype": "bfloat16"}},
    "variance always": {"fields": {"buffer_convergence_eps": ALWAYS}},
    "variance never": {"fields": {"buffer_convergence_eps": NEVER}},
    "variance between": {"fields": {"buffer_convergence_eps": 5e-3}, "accumulation": 3},
    "variance at once": {"fields": {"buffer_convergence_eps": 5e-3, "decision_delay": 0}, "router": "random"},
    "variance planned": {"fields": {"buffer_convergence_eps": 5e-3, "agreement": "planned"}},
    "steps": {"fields": {"trigger": "steps"}},
    "steps on a slow link": {"fields": {"trigger": "steps", "hold_steps": 1, "max_mbit_s": 1e-9}},
    "steps bf16": {"fields": {"trigger": "steps", "wire_dtype": "bfloat16"}, "schedule": True},
    "steps int4": {"fields": {"trigger": "steps", "wire_dtype": "int4"}, "in_parts": True, "amp": True},
    "noise scale": {"fields": {"trigger": "noise_scale"}, "router": "loss_aware"},
    "noise scale strict": {"fields": {"trigger": "noise_scale", "fire_cost": 1e6}},
    "noise scale lax": {"fields": {"trigger": "noise_scale", "fire_cost": 1e-6, "stagger": False}},
    "noise scale stepwise": {
        "fields": {"trigger": "noise_scale", "agreement": "stepwise", "lr_scaling": "linear"},
        "router": "loss_aware",
    },
    "deadline": {"fields": {"buffer_convergence_eps": NEVER, "max_hold_steps": 5}},
    "drift": {"fields": {"buffer_convergence_eps": ALWAYS}, "drift": 1e4},
    "drift planned": {"fields": {"trigger": "noise_scale"}, "drift": 1e4},
    "caller steps": {"fields": {"trigger": "noise_scale", "overlap": False}, "attached": False},
    "weights": {"fields": {"trigger": "noise_scale"}, "weighted": True},
    "amp": {"fields": {"trigger": "noise_scale"}, "amp": True},
    "amp caller steps": {"fields": {"buffer_convergence_eps": 5e-3}, "amp": True, "attached": False, "accumulation": 2},
    "clipped sgd": {"fields": {"lr_scaling": "sqrt"}, "optimizer": "sgd", "max_grad_norm": 0.1},
    "discard": {"fields": {"trigger": "noise_scale", "hold_action": "discard"}},
    "local": {"fields": {"trigger": "steps", "hold_steps": 5, "hold_action": "local"}, "router": "loss_aware"},
    "local stepwise": {"fields": {"hold_action": "local"}, "accumulation": 2},
    "synchronous int8": {"fields": {"aggregation_mode": "synchronous", "wire_dtype": "int8"}},
    "synchronous int4": {"fields": {"aggregation_mode": "synchronous", "wire_dtype": "int4"}, "in_parts": True},
    "variance int4": {"fields": {"buffer_convergence_eps": 5e-3, "wire_dtype": "int4"}, "router": "random"},
    "noise scale int4": {"fields": {"trigger": "noise_scale", "wire_dtype": "int4"}, "weighted": True},
    "local int4": {"fields": {"trigger": "steps", "hold_steps": 5, "hold_action": "local", "wire_dtype": "int4"}},
    "discard int8": {"fields": {"trigger": "noise_scale", "hold_action": "discard", "wire_dtype": "int8"}},
}
for trigger in sorted(set(TRIGGERS) - {mode["fields"].get("trigger", "variance") for mode in MODES.values()}):
    for agreement in ("planned", "stepwise"):
        MODES[f"{trigger} {agreement}"] = {"fields": {"trigger": trigger, "agreement": agreement}}

#: The modes that a test names. CI runs these, and a sample of the others.
NAMED = [
    "synchronous", "synchronous bf16", "variance always", "variance never", "steps", "steps bf16", "noise scale",
    "noise scale strict", "noise scale lax", "deadline", "drift", "drift planned", "amp", "amp caller steps",
]  # fmt: skip
OTHERS = sampling.sample([name for name in MODES if name not in NAMED], 5, "modes")
MODES = {name: MODES[name] for name in NAMED + OTHERS}

pytestmark = [pytest.mark.long("starts ranks"), pytest.mark.filterwarnings("ignore:lr_scaling is")]


@pytest.fixture(scope="module")
def three_ranks():
    """Run every mode on three shared processes; name -> per-rank results."""
    results = launch(3, sync_worker.runs, [{**mode, "steps": STEPS} for mode in MODES.values()], timeout=240 + STEPS)
    return {name: [r[k] for r in results] for k, name in enumerate(MODES)}


@pytest.mark.parametrize("name", MODES)
def test_ranks_stay_identical(three_ranks, name):
    ranks = three_ranks[name]
    assert len({r["params"] for r in ranks}) == 1
    # "local" ranks diverge between syncs; all other modes are always bitwise equal.
    assert (len({r["before_flush"] for r in ranks}) == 1) == (not name.startswith("local"))
    assert all(r["decisions"] == ranks[0]["decisions"] for r in ranks)
    assert all(r["scale"] == ranks[0]["scale"] for r in ranks)
    assert all(r["losses"] == ranks[0]["losses"] for r in ranks)
    assert ranks[0]["params"] != fingerprint(Toy().trained())


@pytest.mark.parametrize("name", MODES)
def test_hold_is_bounded_and_flushed(three_ranks, name):
    result = three_ranks[name][0]
    assert result["longest"] <= config().buffer_capacity
    held = [i for i, steps in enumerate(result["held"]) if steps]
    # A flush sends only held gradients and quantization residuals.
    flushed = {i for i, _, _ in result["flushed"]}
    assert flushed == set(range(4)) if "int" in name else flushed <= set(held)


def reasons(result):
    return {reason for step in result["decisions"] for _, _, reason in step}


def fires(result):
    return sum(fired for step in result["decisions"] for _, fired, _ in step)


def test_reasons_match_configuration(three_ranks):
    seen = {name: reasons(ranks[0]) for name, ranks in three_ranks.items()}
    assert seen["synchronous"] == {"fire"}
    assert seen["variance always"] == {"fire", "hold_variance"}  # a window's first step has no statistics
    assert seen["variance never"] == {"fire_full", "hold_variance"}
    # Only planned windows can be one step long.
    assert (
        fires(three_ranks["noise scale lax"][0])
        > fires(three_ranks["noise scale"][0])
        > fires(three_ranks["noise scale strict"][0])
    )
    assert fires(three_ranks["noise scale lax"][0]) > STEPS
    assert "fire_full" in seen["noise scale strict"]
    # Windows of two steps, and longer ones where the learning rate falls.
    assert 1.2 * STEPS > fires(three_ranks["steps"][0]) > 1.1 * fires(three_ranks["steps bf16"][0])
    assert seen["deadline"] == {"fire_deadline", "hold_variance"}
    assert seen["drift"] <= {"fire_full", "hold_drift", "hold_variance", "fire"} and "hold_drift" in seen["drift"]
    assert "hold_drift" in seen["drift planned"] and "fire_full" in seen["drift planned"]
    assert "hold_nonfinite" in seen["amp"] and "hold_nonfinite" in seen["amp caller steps"]


def test_fires_are_staggered(three_ranks):
    full = [k for k, step in enumerate(three_ranks["variance never"][0]["decisions"]) for _, fired, _ in step if fired]
    assert len(full) == len(set(full))


def test_control_traffic_is_small(three_ranks):
    for name, ranks in three_ranks.items():
        payload, control = ranks[0]["bytes"]
        assert payload > 0
        if "stepwise" in name or name in ("variance between", "variance at once", "deadline"):
            assert 0 < control / STEPS < 1000
        elif "int" in name:  # a flush runs a barrier
            assert 0 < control < 500 or "variance" in name
        elif "planned" in name or name.startswith(("steps", "noise scale")) or name in ("synchronous", "weights"):
            assert control == 0
    # bfloat16 halves what is sent.
    assert three_ranks["synchronous bf16"][0]["bytes"][0] * 2 == three_ranks["synchronous"][0]["bytes"][0]


TRIGGERS = [{"trigger": "noise_scale"}, {}, {"agreement": "planned"}]
# fields, whether steps are weighted, whether to use reduce-scatter
ACCOUNTS = {
    **{f"{fields}, weighted={w}": (fields, w, False) for fields in TRIGGERS for w in (False, True)},
    **{f"{bits}, in_parts={p}": ({"wire_dtype": bits}, True, p) for bits in ("int4", "int8") for p in (False, True)},
}


@pytest.fixture(scope="module")
def accounts():
    common = {"steps": 31, "attached": False, "flush": False}
    runs = [{"fields": fields, "weighted": w, "in_parts": p, **common} for fields, w, p in ACCOUNTS.values()]
    results = launch(2, sync_worker.runs, runs)
    return {name: [r[k] for r in results] for k, name in enumerate(ACCOUNTS)}


@pytest.mark.parametrize("name", ACCOUNTS)
def test_every_gradient_is_accounted_for(accounts, name):
    """The weighted input gradients equal those applied plus the buffers and residuals."""
    ranks = accounts[name]
    windows = [sum(w) for w in zip(*(r["windows"] for r in ranks))]
    assert ranks[0]["came_out"] == ranks[1]["came_out"] and len(windows) > 4
    applied = math.fsum(g * n for g, n in zip(ranks[0]["came_out"], windows))
    left = math.fsum(x for r in ranks for x in r["left"])
    entered = math.fsum(x for r in ranks for x in r["went_in"])
    assert left != 0
    scale = math.fsum(abs(x) for r in ranks for x in r["went_in"])
    assert applied + left == pytest.approx(entered, abs=2e-6 * scale)


WIRES = [("float32", False), ("int8", False), ("int4", False), ("int4", True)]
HIDDEN = [
    {"fields": {"aggregation_mode": "synchronous", "overlap": False}, "attached": False},
    {"fields": {"aggregation_mode": "synchronous"}},
    {"fields": {"trigger": "noise_scale", "lr_scaling": "none", "overlap": False}, "attached": False},
    {"fields": {"trigger": "noise_scale", "lr_scaling": "none"}},
]


@pytest.fixture(scope="module")
def two_ranks():
    """Results of the two-rank scenarios that can share processes."""
    # No flush: it would use the current learning rate in one mode and the last step's in the other.
    hidden = [
        {**mode, "steps": 24, "flush": False, "schedule": scheduled} for scheduled in (False, True) for mode in HIDDEN
    ]
    calls = {
        "defer": (sync_worker.flushed_at_once, WIRES, "defer"),
        "local": (sync_worker.flushed_at_once, WIRES, "local"),
        "overlap": (sync_worker.runs, hidden),
        "DDP": (sync_worker.with_ddp, 20),
        "DDP kept local": (sync_worker.ddp_kept_local, 12),
        "FSDP": (sync_worker.with_fsdp2, 12),
        "configurations": (sync_worker.different_configs,),
    }
    return together(2, calls)


@pytest.mark.parametrize("hold_action", ["defer", "local"])
def test_flush_applies_residual(two_ranks, hold_action):
    """Under SGD, a quantized FIRE plus a flush equals a float32 FIRE."""
    results = two_ranks[hold_action]
    (_, wanted, reasons, _, most), *coded = results[0]
    assert reasons == []
    for (name, _), (fired, flushed, reasons, rests, sent) in zip(WIRES[1:], coded):
        assert any(not torch.allclose(a, b, rtol=0, atol=1e-6) for a, b in zip(fired, wanted))
        for ours, theirs in zip(flushed, wanted):
            torch.testing.assert_close(ours, theirs, rtol=0, atol=5e-7)
        assert reasons == ["fire_flush"] * 2 and rests == [None] * 4
        assert sent < most * (0.4 if name == "int8" else 0.3)
    for (_, mine, *_), (_, yours, *_) in zip(*results):
        assert all(map(torch.equal, mine, yours))


def test_no_hang_under_random_delays():
    seeds = list(range(100 if LONG else 8))
    results = launch(3, sync_worker.delayed, seeds, 15, timeout=240 + 3 * len(seeds))
    assert all(r == results[0] for r in results) and len(set(results[0])) == len(seeds)


def test_overlap_matches_blocking_bitwise(two_ranks):
    results = [r["params"] for r in two_ranks["overlap"][0]]
    for waited, hidden, held, held_hidden in (results[:4], results[4:]):
        assert waited == hidden
        assert held == held_hidden != waited


def test_synchronous_matches_ddp_bitwise(two_ranks):
    assert len({fingerprint for rank in two_ranks["DDP"] for fingerprint in rank}) == 1


def test_keep_ddp_local(two_ranks):
    for (wrapped, bare), refusals in two_ranks["DDP kept local"]:
        assert wrapped == bare
        assert "find_unused_parameters=False" in refusals[0] and "keep_ddp_local" in refusals[1]


def test_fsdp2_is_supported_and_fsdp1_raises(two_ranks):
    for plain, ours, sharded, refusals in two_ranks["FSDP"]:
        assert sharded == ("DTensor", "Tensor")
        for a, b in zip(plain, ours):
            torch.testing.assert_close(a, b)
        assert "ignored_params" in refusals[0]
        assert "FSDP2" in refusals[1] and "fully_shard" in refusals[1]


def test_mesh_dimensions_sync_independently():
    first, second, third, fourth = launch(4, sync_worker.in_parts, 6)
    assert first == second and third == fourth and first[0] != third[0]
    assert first[0] == first[1]


# ---- Failures --------------------------------------------------------------------------------------------------------


@pytest.mark.sample(4)
@pytest.mark.parametrize("how", ["killed", "stopped"])
@pytest.mark.parametrize("fields", [{"trigger": "noise_scale"}, {}, {"aggregation_mode": "synchronous"}], ids=str)
def test_failed_rank_is_named_and_gradients_kept(how, fields):
    timeout = 3.0
    results = launch(3, sync_worker.failing, how, timeout, fields, timeout=40, expect_dead=(2,))
    for result in results[:2]:
        assert result["missing"] == (2,), result["message"]
        assert {"killed": "rank 2 was killed", "stopped": "rank 2 did not respond"}[how] in result["message"]
        assert result["first"] == 2 and "are kept" in result["message"]
        assert result["took"] < timeout + 8.0
        # The state keeps held and in-flight gradients, one sample per step.
        kept = [norm for steps, norm in result["kept"] if steps]
        assert kept and all(norm > 0 for norm in kept)
        assert [steps for steps, _ in result["kept"]] == result["snapshots"]
        assert "after an earlier failure" in result["again"]


def test_router_mismatch_stops_all_ranks():
    modes = [{"trigger": "noise_scale"}, {}, {"decision_delay": 0}, {"aggregation_mode": "synchronous"}]
    for results in together(3, {str(fields): (sync_worker.mismatched, fields) for fields in modes}).values():
        assert len({r["step"] for r in results}) == 1 and 3 <= results[0]["step"] <= 6
        for result in results:
            assert "chose different adapters" in result["message"] and "rank 1 has" in result["message"]
            assert any(result["held"])


def test_config_mismatch_raises_on_all_ranks(two_ranks):
    for capacity, wire in two_ranks["configurations"]:
        assert capacity.startswith("the ranks differ in buffer_capacity: rank 0 has 6, rank 1 has 7. ")
        assert wire.startswith("the ranks differ in wire_dtype: rank 0 has 'int4', rank 1 has 'int8'. ")


# ---- Checkpoints -----------------------------------------------------------------------------------------------------


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "keywords",
    [
        {"fields": {"trigger": "noise_scale"}, "router": "loss_aware", "schedule": True},
        {"fields": {"buffer_convergence_eps": 5e-3}, "router": "loss_aware"},
        {"fields": {"aggregation_mode": "synchronous"}},
        {"fields": {"trigger": "noise_scale", "hold_action": "local"}},
        {"fields": {"trigger": "noise_scale", "wire_dtype": "int4"}, "in_parts": True},
    ],
    ids=str,
)
def test_resume_is_bitwise_identical(keywords):
    for whole, rest, same in launch(2, sync_worker.saved, {**keywords, "steps": 24}, 13):
        assert whole == rest and same


@pytest.mark.sample(2)
@pytest.mark.parametrize(("before", "after", "wire"), [(3, 2, "int4"), (2, 3, "int8"), (2, 1, "float32")])
def test_world_size_change_keeps_gradients(before, after, wire):
    keywords = {"fields": {"trigger": "noise_scale", "wire_dtype": wire}, "steps": 20}
    states = launch(before, sync_worker.stopped, keywords, 11)
    results = launch(after, sync_worker.resumed, keywords, states)
    assert len({r["params"] for r in results}) == 1
    held = 0
    for i in range(4):
        entries = [s["aggregator"]["adapters"][i] for s in states]
        if entries[0]["sum"] is not None:
            held += 1
            want = sum(e["sum"].double() for e in entries)
            torch.testing.assert_close(sum(r["sums"][i].double() for r in results), want, rtol=1e-6, atol=1e-7)
        torch.testing.assert_close(sum(r["stats"][i] for r in results), sum(e["stats"] for e in entries))
        if wire != "float32":
            want = sum(e["rest"][0].double() for e in entries)
            torch.testing.assert_close(sum(r["rests"][i].flat.double() for r in results), want, rtol=1e-6, atol=1e-9)
            assert bool(want.any()) and sum(r["rests"][i].weight for r in results) == sum(e["rest"][1] for e in entries)
    assert held > 0


# ---- Single process --------------------------------------------------------------------------------------------------


def plain_loop(steps, optimizer="adamw"):
    model = Toy()
    opt = make_optimizer(model.trained(), optimizer)
    for step in range(steps):
        model.active = list(round_robin(step))
        x, y = batch(0, 0, step)
        (model(x) - y).square().mean().backward()
        opt.step()
        opt.zero_grad()
    return fingerprint(model.trained())


@pytest.mark.parametrize("attached", [False, True])
@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
def test_single_rank_matches_plain_loop_bitwise(attached, optimizer):
    ours = train({"aggregation_mode": "synchronous"}, steps=15, attached=attached, optimizer=optimizer)
    assert ours["params"] == plain_loop(15, optimizer)


def one_step(model, aggregator, step, active=(0, 1), **keywords):
    return advance(aggregator, model, step, active=active, **keywords)


def test_held_parameters_do_not_move_under_adamw():
    model = Toy()
    opt = make_optimizer(model.trained())
    fields = {"lr_scaling": "none", "buffer_convergence_eps": NEVER, "stagger": False}
    aggregator = StepwiseAggregator(model.adapters(), config(**fields))
    # Build up momentum first, which would move parameters that have a zero gradient.
    one_step(model, aggregator, 0)
    aggregator.flush()
    opt.step()
    opt.zero_grad()
    start = fingerprint(model.trained())
    for step in range(1, 6):
        decisions = one_step(model, aggregator, step)
        assert [(d.fired, d.reason) for d in decisions] == [(False, "hold_variance")] * 2
        assert all(p.grad is None for p in model.trained())
        opt.step()
    assert fingerprint(model.trained()) == start
    one_step(model, aggregator, 6)
    opt.step()
    assert fingerprint(model.trained()) != start


def test_flush_includes_inactive_adapters():
    model = Toy()
    opt = make_optimizer(model.trained())
    aggregator = StepwiseAggregator(model.adapters(), config(buffer_convergence_eps=NEVER), optimizer=opt)
    one_step(model, aggregator, 0, (2, 3))
    for step in range(1, 4):
        one_step(model, aggregator, step, (0, 1))
    untouched = fingerprint(model.adapters()[2])
    assert aggregator.held == [3, 3, 1, 1]
    flushed = aggregator.flush()
    assert [(d.adapter_idx, d.fired, d.reason) for d in flushed] == [(i, True, "fire_flush") for i in range(4)]
    assert aggregator.held == [0] * 4 and fingerprint(model.adapters()[2]) != untouched
    assert aggregator.flush() == []


def test_fire_uses_scaled_lr_of_its_step():
    for scaling, factor in [("linear", 3.0), ("sqrt", math.sqrt(3.0)), ("none", 1.0)]:
        model = Toy()
        opt = torch.optim.SGD(model.trained(), lr=0.5)
        fields = {"lr_scaling": scaling, "buffer_capacity": 3, "buffer_convergence_eps": NEVER, "stagger": False}
        aggregator = StepwiseAggregator(model.adapters(), config(**fields), optimizer=opt)
        start = [p.detach().clone() for p in model.adapters()[0]]
        gradients = []
        for step in range(3):
            model.active = [0, 1]
            aggregator.before_step(step, (0, 1))
            x, y = batch(0, 0, step)
            (model(x) - y).square().mean().backward()
            gradients.append([p.grad.clone() for p in model.adapters()[0]])
            aggregator.after_backward(step, (0, 1))
        assert all(torch.equal(p, s) for p, s in zip(model.adapters()[0], start))  # in flight
        opt.param_groups[0]["lr"] = 1e6  # simulate a later scheduler step
        aggregator.before_step(3, (0, 1))
        for k, (p, s) in enumerate(zip(model.adapters()[0], start)):
            mean = sum(g[k] for g in gradients) / 3
            torch.testing.assert_close(p.detach(), s - 0.5 * factor * mean)
        assert opt.param_groups[0]["lr"] == 1e6 and len(opt.param_groups[0]["params"]) == 16
        assert aggregator.lr_factors[0] == factor


@pytest.mark.parametrize("amsgrad", [False, True])
@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
def test_adam_scaling_matches_formula(kind, amsgrad):
    lr, (b1, b2), decay, eps = 0.02, (0.8, 0.95), 0.1, 1e-8
    p = nn.Parameter(torch.linspace(-1.0, 1.0, 12).reshape(3, 4))
    opt = kind([p], lr=lr, betas=(b1, b2), weight_decay=decay, eps=eps, amsgrad=amsgrad)
    aggregator = StepwiseAggregator(
        [[p]], config(buffer_capacity=3, buffer_convergence_eps=NEVER, stagger=False), optimizer=opt
    )
    want, first, second, highest, t = p.detach().double(), 0.0, 0.0, torch.zeros(3, 4, dtype=torch.float64), 0
    generator = torch.Generator().manual_seed(0)
    step = 0
    for m in (3, 1, 2, 3, 3, 1, 1):  # windows below the capacity end with the flush
        held = 0.0
        for _ in range(m):
            aggregator.before_step(step, (0,))
            p.grad = torch.randn(3, 4, generator=generator)
            held = held + p.grad.double()
            aggregator.after_backward(step, (0,))
            step += 1
        aggregator.flush()
        t += m
        g = m**0.5 * held / m
        if kind is torch.optim.Adam:
            g = g + decay * m**0.5 * want
        else:
            want = want * (1 - lr * m * decay)
        first = b1**m * first + (1 - b1**m) * g
        second = b2**m * second + (1 - b2**m) * g**2
        highest = torch.maximum(highest, second) if amsgrad else second
        want = want - lr * m**0.5 * first / (1 - b1**t) / ((highest / (1 - b2**t)).sqrt() + eps)
        torch.testing.assert_close(p.detach().double(), want, rtol=1e-5, atol=1e-6)
        assert opt.state[p]["step"] == t
    group = opt.param_groups[0]
    assert (group["lr"], group["betas"], group["weight_decay"]) == (lr, (b1, b2), decay)


def test_adam_scaling_preserves_mean_and_spread():
    def moved(**fields):
        p = nn.Parameter(torch.zeros(5_000))
        opt = torch.optim.AdamW([p], lr=1e-3, betas=(0.9, 0.99), weight_decay=0.0)
        aggregator = StepwiseAggregator([[p]], config(**fields), optimizer=opt)
        generator = torch.Generator().manual_seed(0)
        for step in range(240):
            aggregator.before_step(step, (0,))
            p.grad = 0.1 + torch.randn(5_000, generator=generator)
            aggregator.after_backward(step, (0,))
            opt.step()
            opt.zero_grad()
        aggregator.flush()
        return p.detach().mean().item(), p.detach().std().item()

    mean, spread = moved(aggregation_mode="synchronous")
    held = {"buffer_capacity": 4, "buffer_convergence_eps": NEVER}
    adam = moved(**held)
    assert adam == (pytest.approx(mean, rel=0.05), pytest.approx(spread, rel=0.05))
    # Adam normalizes by the gradient magnitude, which halves in a mean of four.
    assert moved(**held, lr_scaling="linear")[0] / mean > 1.5


def test_lr_scaling_depends_on_optimizer():
    model = Toy()
    held = {"buffer_capacity": 3, "buffer_convergence_eps": NEVER, "stagger": False}
    for optimizer, factor in ((torch.optim.AdamW, math.sqrt(3.0)), (torch.optim.SGD, 3.0)):
        aggregator = StepwiseAggregator(model.adapters(), config(**held), optimizer=optimizer(model.trained(), lr=0.1))
        for step in range(3):
            one_step(model, aggregator, step)
        aggregator.flush()
        assert aggregator.lr_factors[0] == factor
    with pytest.raises(ValueError, match="lr_scaling is 'adam'.* but got SGD"):
        StepwiseAggregator(
            model.adapters(), config(lr_scaling="adam"), optimizer=torch.optim.SGD(model.trained(), lr=0.1)
        )
    with pytest.raises(ValueError, match="lr_scaling is 'adam'.* but the caller steps the optimizer"):
        StepwiseAggregator(model.adapters(), config(lr_scaling="adam"))


def test_clipping_is_per_adapter():
    model = Toy()
    opt = torch.optim.SGD(model.trained(), lr=1.0)
    aggregator = StepwiseAggregator(
        model.adapters(), config(aggregation_mode="synchronous"), optimizer=opt, max_grad_norm=1e-3
    )
    start = [p.detach().clone() for p in model.trained()]
    one_step(model, aggregator, 0)
    opt.step()  # one rank, nothing in flight
    for i in (0, 1):
        pairs = zip(model.adapters()[i], start[4 * i : 4 * i + 4])
        moved = torch.cat([(p.detach() - s).flatten() for p, s in pairs]).norm()
        assert moved.item() == pytest.approx(1e-3, rel=1e-3)


def test_nonfinite_step_is_skipped():
    model = Toy()
    aggregator = StepwiseAggregator(model.adapters(), config(lr_scaling="none", buffer_convergence_eps=NEVER))
    one_step(model, aggregator, 0)
    held = [a.flat.clone() for a in aggregator._adapters]
    found = torch.tensor(1.0)
    decisions = one_step(model, aggregator, 1, found_inf=found)
    assert [d.reason for d in decisions] == ["hold_nonfinite"] * 2 and found == 1.0
    assert aggregator.held == [1, 1, 0, 0] and all(p.grad is None for p in model.trained())
    assert all(torch.equal(a.flat, h) for a, h in zip(aggregator._adapters, held))
    # True skips only this rank's gradients, and counts them as non-finite.
    one_step(model, aggregator, 2, found_inf=True)
    assert [a.stats[0].item() for a in aggregator._adapters[:2]] == [1.0, 1.0]
    assert [BufferSums.of(a.stats).nonfinite.item() for a in aggregator._adapters[:2]] == [1.0, 1.0]
    assert all(torch.equal(a.flat, h) for a, h in zip(aggregator._adapters, held))
    # Without a scaler, the accumulate op detects the NaN.
    model.active = [0, 1]
    aggregator.before_step(3, (0, 1))
    x, y = batch(0, 0, 3)
    (model(x) - y).square().mean().backward()
    model.adapters()[0][0].grad[0, 0] = math.nan
    aggregator.after_backward(3, (0, 1))
    assert torch.equal(aggregator._adapters[0].flat, held[0])
    assert [a.stats[0].item() for a in aggregator._adapters] == [1.0, 2.0, 0.0, 0.0]


def test_single_rank_passes_gradients_through():
    model, heard = Toy(), []
    aggregator = StepwiseAggregator(model.adapters(), config(aggregation_mode="synchronous"))
    aggregator.on_agreed_loss = lambda *said: heard.append(said)
    assert [d.reason for d in one_step(model, aggregator, 0, loss=1.5)] == ["fire"] * 2
    assert [d.reason for d in one_step(model, aggregator, 1, loss=math.nan)] == ["fire"] * 2
    assert [d.reason for d in one_step(model, aggregator, 2, loss=2.5, weight=0.0)] == ["empty_buffer"] * 2
    assert heard == [(0, (0, 1), 1.5)] and all(p.grad is None for p in model.trained())
    assert [d.reason for d in one_step(model, aggregator, 3, found_inf=True)] == ["hold_nonfinite"] * 2
    model.active = [0, 1]
    aggregator.before_step(4, (0, 1))
    model(batch(0, 0, 4)[0]).sum().backward()
    model.adapters()[0][0].grad.fill_(math.nan)
    assert [d.reason for d in aggregator.after_backward(4, (0, 1), weight=0.0)] == ["empty_buffer"] * 2


def test_invalid_arguments_raise():
    model = Toy()
    opt = make_optimizer(model.trained())
    adapters = model.adapters()
    for arguments, said in [
        (([], config()), "adapters is empty"),
        (([adapters[0], []], config()), r"adapters\[1\] has no parameters"),
        (([adapters[0], adapters[0]], config()), "a parameter that appears twice"),
        ((adapters, config(hold_action="local")), "pass optimizer="),
    ]:
        with pytest.raises(ValueError, match=said):
            StepwiseAggregator(*arguments)
    with pytest.raises(ValueError, match=r"adapters\[2\] has parameters that the optimizer does not hold"):
        StepwiseAggregator(adapters, config(), optimizer=make_optimizer(adapters[0] + adapters[1]))
    with pytest.raises(ValueError, match="max_grad_norm is -1"):
        StepwiseAggregator(adapters, config(), optimizer=opt, max_grad_norm=-1.0)
    aggregator = StepwiseAggregator(adapters, config(max_hold_steps=1), optimizer=opt)  # fires at every step
    with pytest.raises(ValueError, match="no duplicate indices"):
        aggregator.before_step(0, (1, 1))
    with pytest.raises(ValueError, match="adapter indices from 0 to 3"):
        aggregator.before_step(0, (4,))
    with pytest.raises(ValueError, match="weight is -1"):
        one_step(model, aggregator, 0, weight=-1.0)
    one_step(model, aggregator, 0)
    with pytest.raises(ValueError, match="step is 0, expected a value greater than the previous step, 0"):
        aggregator.after_backward(0, (2, 3))
    with pytest.raises(ValueError, match="call before_step"):
        aggregator.after_backward(1, (1, 2))


@pytest.mark.filterwarnings("default:lr_scaling is")
def test_unapplied_lr_scaling_warns():
    with pytest.warns(UserWarning, match="lr_scaling is 'linear', but it has no effect when the caller steps"):
        StepwiseAggregator(Toy().adapters(), config())


def test_diagnostics_log_decisions(tmp_path):
    model = Toy()
    log = Diagnostics(tmp_path, rank=3)
    fields = {"buffer_capacity": 3, "buffer_convergence_eps": NEVER, "stagger": False}
    aggregator = StepwiseAggregator(
        model.adapters(), config(**fields), optimizer=make_optimizer(model.trained()), diagnostics=log
    )
    for step in range(4):
        one_step(model, aggregator, step)
    aggregator.flush()
    scalars = log.scalars()
    aggregator.close()
    rows = [json.loads(line) for line in (tmp_path / "decisions-rank3.jsonl").read_text().splitlines()]
    assert scalars["kpool/fire"] == 4 and scalars["kpool/hold"] == 6 and scalars["kpool/window"] == 2.0
    assert [r["reason"] for r in rows if r["adapter"] == 0] == [
        "hold_variance", "hold_variance", "fire_full", "hold_variance", "fire_flush",
    ]  # fmt: skip
    full = next(r for r in rows if r["reason"] == "fire_full")
    assert (full["step"], full["active"], full["m"], full["bytes"]) == (2, [0, 1], 3, 0)
    assert full["V"] > 0 and full["P"] > 0 and full["threshold"] == NEVER and full["statistic"] > NEVER
    assert set(rows[0]) == {
        "step", "active", "adapter", "decision", "reason", "V", "P", "signal", "statistic", "threshold", "m", "planned",
        "nonfinite", "bytes", "waited_ms",
    }  # fmt: skip
