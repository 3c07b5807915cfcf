"""The variance trigger between ranks: what arrives, what it costs, and when it is chosen."""

from __future__ import annotations

import copy
import json
import logging
import math
import time
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from support.sync_worker import together, without_lead
from tsugi_kpool import NonFiniteError, SyncConfig, attach
from tsugi_kpool.__main__ import main
from tsugi_kpool.comm import wire
from tsugi_kpool.comm.background import Transfer
from tsugi_kpool.comm.sparse_wire import sent_bytes
from tsugi_kpool.sync.budget import Budget
from tsugi_kpool.sync.variance import VarianceSync, plan_for

pytestmark = pytest.mark.long("three ranks run 17 scenarios")

RANKS, WIDTH, R = 3, 257, 31  # no size is a multiple of a block
NUMEL = 4 * WIDTH * R
DDP_BYTES = 2 * (RANKS - 1) / RANKS * 4 * NUMEL


def lora_model(dtype=torch.float32):
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    return get_peft_model(base, LoraConfig(r=R, target_modules=["0", "1"])).to(dtype)


def parameters(model):
    return [p for p in model.parameters() if p.requires_grad]


def weights(model):
    return nn.utils.parameters_to_vector(parameters(model)).detach().float()


def gradient(rank, step):
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(1000 * step + rank))


def train(sync, model, optimizer, steps, gradient_at, weight=lambda step: 1.0):
    for step in range(sync.current_step, sync.current_step + steps):
        with sync.step(weight=weight(step)):
            for p, grad in zip(parameters(model), gradient_at(step).chunk(4)):
                p.grad = grad.view_as(p).to(p.dtype)
        optimizer.step()


def attached(kind=torch.optim.SGD, dtype=torch.float32, **fields):
    model = lora_model(dtype)
    optimizer = kind(parameters(model), lr=1e-3)
    config = SyncConfig(**{"trigger": "variance", "compression": 100, "overlap": False, **fields})
    return attach(model, optimizer=optimizer, config=config), model, optimizer


def global_weights(sync):
    return torch.cat([f.global_params for f in sync._engine._fragments])


# ---- Scenarios, which run on every rank --------------------------------------------------------------------------------


def averaged(rank, few_ranks, fields):
    """The gradients do not depend on the weights, so the result must be the mean of what the ranks reach alone."""
    alone = lora_model()
    optimizer = torch.optim.Adam(parameters(alone), lr=1e-3)
    with mock.patch.object(wire, "FEW_RANKS", few_ranks):
        sync, model, local = attached(torch.optim.Adam, **fields)
        initial, scale = weights(model), sync._engine.lr_scaler
        with sync, without_lead():
            for _ in range(90):
                train(sync, model, local, 1, lambda step: gradient(rank, step), lambda step: 1.0 + rank)
                optimizer.param_groups[0]["lr"] = 1e-3 * scale.factor
                for p, source in zip(parameters(alone), parameters(model)):
                    p.grad = source.grad
                optimizer.step()
            before, sent, factor = global_weights(sync), sync._engine.payload_bytes, scale.factor
    return initial, weights(alone), before, weights(model), sent, factor


def with_equal_gradients(rank):
    sync, model, optimizer = attached(torch.optim.Adam)
    with sync:
        train(sync, model, optimizer, 20, lambda step: gradient(0, step))
        return sync.lr_factors[0]


def with_a_quiet_layer(rank, folder):
    """The last parameter drifts 1,000 times more slowly than the others, so only the sweep sends it."""
    sync, model, optimizer = attached(compression=40, diagnostics_dir=folder)
    scale = torch.ones(NUMEL).index_fill_(0, torch.arange(NUMEL * 3 // 4, NUMEL), 1e-3)
    with sync:
        moved = []
        for steps in (15, 85):
            train(sync, model, optimizer, steps, lambda step: gradient(rank, step) * scale)
            moved.append(global_weights(sync)[-NUMEL // 4 + 8 :].count_nonzero().item() / (NUMEL // 4 - 8))
        return moved, max(sync.held)


def resumed(rank, trigger):
    results = []
    sync, model, optimizer = attached(torch.optim.Adam, trigger=trigger)
    train(sync, model, optimizer, 21, lambda step: gradient(rank, step))
    saved = copy.deepcopy((sync.state_dict(), model.state_dict(), optimizer.state_dict()))
    for _ in range(2):
        train(sync, model, optimizer, 20, lambda step: gradient(rank, step))
        sync.close()
        results.append(weights(model))
        sync, model, optimizer = attached(torch.optim.Adam, trigger=trigger)
        model.load_state_dict(saved[1])
        optimizer.load_state_dict(copy.deepcopy(saved[2]))
        sync.load_state_dict(saved[0])
    sync.close()
    return results


def with_nan(rank, few_ranks, is_bad):
    def gradient_at(step):
        return gradient(rank, step) * (math.nan if rank == 1 and step in is_bad else 1.0)

    with mock.patch.object(wire, "FEW_RANKS", few_ranks), mock.patch("warnings.warn_explicit") as warn:
        sync, model, optimizer = attached(torch.optim.Adam, overlap=True, nonfinite_limit=20)
        try:
            with without_lead():
                train(sync, model, optimizer, 60, gradient_at)
        except NonFiniteError as error:
            sync.close(flush=False)
            return str(error)
        sync.close()
    return weights(model), [str(call.args[0]) for call in warn.call_args_list]


def running_out(rank):
    """Every step moves a weight by 1e-3. Only rank 0 has data after step 10, and none has in the last steps."""
    sync, model, optimizer = attached()
    initial = weights(model)

    def weight(step):
        return float(step < (300 if rank == 0 else 10))

    with sync:
        train(sync, model, optimizer, 303, lambda step: -torch.ones(NUMEL) * weight(step), weight)
    return weights(model) - initial


def in_bfloat16(rank):
    sync, model, optimizer = attached(torch.optim.Adam, torch.bfloat16)
    with sync:
        train(sync, model, optimizer, 20, lambda step: -gradient(0, 0).sign())
    return weights(model), weights(lora_model(torch.bfloat16))


def on_a_link(rank, bytes_per_step, fields):
    """Return the messages of the log, and the bytes per step at the end. A sync takes as long as the link needs."""

    def has_ended(transfer):
        transfer.wait()
        steps = sum(each.payload.bytes for each in engine._pending) / bytes_per_step
        transfer.seconds = 0.01 * steps
        return engine.step + 1 >= engine._pending[0].step + steps

    with (
        mock.patch.object(Transfer, "has_ended", has_ended),
        mock.patch("tsugi_kpool.comm.bandwidth.BandwidthLimit.step_s", 0.01),
        mock.patch.object(VarianceSync, "_measure_latency", return_value=0.0),
        mock.patch.object(logging.getLogger("tsugi_kpool.sync.budget"), "warning") as log,
    ):
        sync, model, optimizer = attached(**{"trigger": "auto", "compression": None, "overlap": True, **fields})
        engine = sync._engine
        with sync:
            train(sync, model, optimizer, 60, lambda step: gradient(rank, step))
            before = engine.payload_bytes
            train(sync, model, optimizer, 100, lambda step: gradient(rank, step))
            rate = (engine.payload_bytes - before) / 100
    return [call.args[0] for call in log.call_args_list], rate, weights(model)


def limited(rank):
    """Only rank 1 has a limit, which allows 1,000 bytes in a step of 10 ms."""
    with mock.patch("tsugi_kpool.comm.bandwidth.BandwidthLimit.step_s", 0.01):
        sync, model, optimizer = attached(compression=None, max_mbit_s=0.8 if rank == 1 else None)
        with sync:
            train(sync, model, optimizer, 5, lambda step: gradient(rank, step))  # until the ranks know the limit
            before = sync._engine.payload_bytes
            train(sync, model, optimizer, 100, lambda step: gradient(rank, step))
            return (sync._engine.payload_bytes - before) / 100


def with_sideband(rank):
    sync, model, optimizer = attached(sideband_enabled=True, sideband_addr="tcp://127.0.0.1:0")
    with sync, mock.patch.object(sync.sideband, "report_step", wraps=sync.sideband.report_step) as report:
        train(sync, model, optimizer, 3, lambda step: time.sleep(0.01) or gradient(rank, step))
        was_running = sync.sideband._running is not None
    return [call.args[:2] for call in report.call_args_list], was_running, sync.sideband._running


WIRES = {"all-gather": (4, {}), "overlapped": (4, {"overlap": True}), "relayed": (1, {"overlap": True})}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("diagnostics")


@pytest.fixture(scope="module")
def results(folder):
    calls = {name: (averaged, *arguments) for name, arguments in WIRES.items()}
    calls |= {
        "round-robin": (averaged, 4, {"trigger": "round_robin"}),
        "equal": (with_equal_gradients,),
        "quiet": (with_a_quiet_layer, folder),
        "resumed variance": (resumed, "variance"),
        "resumed round_robin": (resumed, "round_robin"),
        "nan 4": (with_nan, 4, [7]),
        "nan 1": (with_nan, 1, [7]),
        "always nan": (with_nan, 4, range(60)),
        "running out": (running_out,),
        "bfloat16": (in_bfloat16,),
        "slow": (on_a_link, 1500, {}),
        "fast": (on_a_link, 1e9, {}),
        "slow, pinned": (on_a_link, 1500, {"trigger": "round_robin"}),
        "limited": (limited,),
        "sideband": (with_sideband,),
    }
    return together(RANKS, calls, timeout=600.0)


def all_equal(tensors):
    return all(torch.equal(tensor, tensors[0]) for tensor in tensors)


@pytest.mark.parametrize("name", WIRES)
def test_global_weights_follow_the_mean_and_a_flush_loses_nothing(results, name):
    initial, alone, before, flushed, sent, factors = zip(*results[name])
    mean = sum((1 + rank) * each for rank, each in enumerate(alone)) / 6
    assert all_equal(before) and all_equal(flushed)
    assert (before[0] - mean).norm() < 0.8 * (initial[0] - mean).norm()
    assert (flushed[0] - mean).norm() < 1e-3 * (initial[0] - mean).norm()
    assert factors == pytest.approx([math.sqrt(36 / 14)] * RANKS, rel=0.1)  # pure noise, with weights 1, 2 and 3


@pytest.mark.parametrize("name", [*WIRES, "round-robin"])
def test_traffic_meets_the_budget(results, name):
    least = 0.0 if name in ("overlapped", "relayed") else 0.9  # a loaded host is a slow link
    assert least < results[name][0][4] / (90 * DDP_BYTES / 100) < 1.05


def test_equal_gradients_leave_the_learning_rate(results):
    assert results["equal"] == pytest.approx([1.0] * RANKS)


def test_small_drift_holds_until_the_sweep(results):
    (early, late), held = results["quiet"][0]
    assert early == 0 and late > 0.99 and 16 < held <= 100


def test_report_shows_which_layers_fire(results, folder):
    rows = [json.loads(line) for line in (folder / "decisions-rank0.jsonl").read_text().splitlines()]
    last = [row for row in rows if "layers" in row][-1]
    assert [layer[0] for layer in last["layers"].values()] == [NUMEL // 2] * 2 and last["threshold"] > 0
    assert last["layers"]["0"][1] > 1.5 * last["layers"]["1"][1]  # half of which is quiet
    assert last["fired"] == pytest.approx((last["layers"]["0"][1] + last["layers"]["1"][1]) / 2, abs=1e-3)
    assert main(["report", str(folder), "--out", str(folder / "report.html")]) == 0
    page = (folder / "report.html").read_text()
    assert "with the variance trigger from step 1" in page and "Drift against threshold" in page
    assert page.index('<th scope="row">0</th><td>15,934') < page.index('<th scope="row">1</th><td>15,934')


@pytest.mark.parametrize("trigger", ["variance", "round_robin"])
def test_resume_without_overlap_is_bitwise(results, trigger):
    assert all_equal([each for both in results[f"resumed {trigger}"] for each in both])


@pytest.mark.parametrize("few_ranks", [4, 1])
def test_diverged_rank_recovers(results, few_ranks):
    final, warnings = zip(*results[f"nan {few_ranks}"])
    assert all_equal(final) and final[0].isfinite().all()
    assert [sum("rank 1 has non-finite" in text for text in own) for own in warnings] == [0, 1, 0]


def test_persistent_nan_raises(results):
    assert all("rank 1 had no finite parameters" in error for error in results["always nan"])


def test_ranks_without_data_do_not_dilute_the_others(results):
    assert all_equal(results["running out"])
    assert results["running out"][0].mean().item() == pytest.approx(0.3, rel=0.1)


def test_bfloat16_weights(results):
    final, initial = zip(*results["bfloat16"])
    assert all_equal(final)
    assert ((final[0] - initial[0]) * gradient(0, 0).sign()).mean().item() == pytest.approx(0.02, rel=0.1)


def test_a_slow_link_switches_the_trigger_and_sets_the_budget(results):
    logs, rates, final = zip(*results["slow"])
    assert all(len(own) == 1 and "the link allows 1/" in own[0] for own in logs) and all_equal(final)
    assert 0.75 * 1500 < rates[0] < 1.05 * 1500
    assert results["fast"][0][0] == results["slow, pinned"][0][0] == []


def test_the_lowest_bandwidth_limit_sets_the_budget(results):
    assert results["limited"] == pytest.approx([1000] * RANKS, rel=0.1)


def test_sideband_runs_beside_it(results):
    steps, was_running, after = results["sideband"][0]
    assert [step for step, _ in steps] == [0, 1, 2] and steps[2][1] >= 10 and was_running and after is None


# ---- Planning ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ranks", [2, 4, 5, 64])
@pytest.mark.parametrize("blocks", [1, 100, 10**6])
def test_plans_stay_within_any_budget(ranks, blocks):
    for rate in (1e-3, 7.0, 1e3, 1e5, 1e12):
        plan = plan_for(rate, 8 * blocks * ranks, ranks)
        assert plan.nbytes >= 20 and sent_bytes(plan.nbytes, ranks) <= 1.0001 * rate * plan.interval
        assert 1 <= plan.interval <= plan.hold


@pytest.mark.parametrize(
    "fields, link, chosen",
    [
        ({}, 1e9, False), ({}, 4000, True), ({"compression": 100}, 1e9, True), ({"compression": 10}, 1e9, False),
        ({"overlap": False}, 4000, False), ({"overlap": False, "compression": 100}, 1e9, True),
        ({"wire_dtype": "float32"}, 4000, False), ({"trigger": "round_robin", "compression": 100}, 4000, False),
        ({"trigger": "variance"}, 1e9, True),
    ],
)  # fmt: skip
def test_choice_of_trigger(fields, link, chosen):
    assert Budget(SyncConfig(**fields), ddp_bytes=300_000, dense_bytes=10_000).fires_by_variance(link) == chosen


def test_variance_has_its_own_format():
    with pytest.raises(ValueError, match="wire_dtype is 'int8', expected the default, because trigger='variance'"):
        SyncConfig(trigger="variance", wire_dtype="int8")
