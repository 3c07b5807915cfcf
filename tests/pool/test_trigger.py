"""Python bindings of the trigger: statistics against the ops and NumPy, and threshold calibration."""

import pickle
import typing
from pathlib import Path

import numpy
import pytest
import torch

from tsugi_kpool import KPoolLoraConfig, _native, ops
from tsugi_kpool.pool.config import TRIGGERS
from tsugi_kpool.pool.stepwise import StepwiseAggregator

PAGE = Path(__file__).parents[2] / "docs" / "pool.md"


def rule(trigger="noise_scale", threshold=3.0, **fields):
    given = {"capacity": 8, "max_hold_steps": None, "max_drift_ms": 250.0, "world_size": 3, "numel": 40, **fields}
    return _native.TriggerRule(trigger, threshold, **given)


def buffer(snapshots, weights):
    """Return (m, n, n2, Q, ||S||^2), S, V and P, computed with the ops."""
    total, stats = [torch.zeros(40)], torch.zeros(8, dtype=torch.float64)
    for g, w in zip(snapshots, weights):
        ops.sideband_accumulate_(total, stats, [torch.tensor(g, dtype=torch.float32)], w)
    m, n, q, norm2, variance, power, *_ = ops.sideband_stats(total, stats).tolist()
    return (m, n, stats[2].item(), q, norm2), total[0], variance, power


def test_single_rank_fold_matches_op():
    random = numpy.random.default_rng(0)
    row, _, variance, power = buffer(random.normal(1.0, 2.0, (5, 40)), [1.0, 2.0, 3.0, 1.0, 1.0])
    m, folded_variance, signal, folded_power = _native.trigger_fold([row])
    assert folded_variance == pytest.approx(variance, rel=1e-12)
    assert folded_power == pytest.approx(power, rel=1e-12)
    assert m == pytest.approx(8.0**2 / 16.0)
    assert signal == pytest.approx(power - variance / m)


def test_pooled_statistics_match_numpy():
    random = numpy.random.default_rng(1)
    snapshots = random.normal(0.5, 1.0, (3, 2, 40))
    rows, sums = zip(*((row, s) for row, s, _, _ in (buffer(per_rank, [1.0, 1.0]) for per_rank in snapshots)))
    norm2 = sum(sums).double().square().sum().item()
    m, variance, signal, power = _native.trigger_pool(list(rows), norm2)
    everything = snapshots.reshape(6, 40)
    assert m == 2.0
    assert variance == pytest.approx(everything.var(axis=0, ddof=1).sum(), rel=1e-5)
    assert power == pytest.approx((everything.mean(axis=0) ** 2).sum(), rel=1e-5)
    assert signal == pytest.approx(power - variance / 6)


def test_empty_rank_is_ignored():
    row, *_ = buffer(numpy.random.default_rng(2).normal(size=(3, 40)), [1.0] * 3)
    nothing = (0.0,) * 5
    assert _native.trigger_fold([nothing, row, nothing]) == _native.trigger_fold([row])
    assert _native.trigger_pool([nothing, row], row[4]) == _native.trigger_pool([row], row[4])
    assert _native.trigger_fold([nothing, nothing]) == (0.0, None, None, 0.0)


def test_results_are_named_and_picklable():
    agreed = _native.trigger_fold([(2.0, 2.0, 2.0, 10.0, 16.0)])
    assert agreed == (2.0, 2.0, 3.0, 4.0) and (agreed.variance, agreed.signal, agreed.power) == (2.0, 3.0, 4.0)
    plan = rule().plan(None, agreed, 2, 1.0)
    assert (plan.trend.variance, plan.trend.signal, plan.length) == (2.0, 3.0, 1)
    assert pickle.loads(pickle.dumps(plan)) == plan
    assert isinstance(plan, _native.Plan) and isinstance(agreed, _native.Agreed)


@pytest.mark.parametrize(("fire_cost", "lengths"), [(2.0, [2, 3, 6, 12, 23, 32]), (8.0, [3, 6, 12, 23, 32, 32])])
def test_windows_settle_at_the_root_of_cost_times_noise_scale(fire_cost, lengths):
    settled = rule("noise_scale", fire_cost, capacity=32, world_size=1)
    # (m, V, ||E g||^2, P) of a window whose noise scale is b
    planned = [settled.plan(None, (1.0, b, 1.0, 1.0), 32, 1.0).length for b in (1, 4, 16, 64, 256, 1024)]
    assert planned == lengths


def test_invalid_arguments_raise():
    with pytest.raises(ValueError, match='trigger is "norm"'):
        rule("norm")
    with pytest.raises(ValueError, match="capacity is 0"):
        rule(capacity=0)


def test_every_trigger_runs_and_is_documented():
    rows = [line for line in PAGE.read_text().splitlines() if line.startswith("| `trigger=")]
    assert typing.get_args(typing.get_type_hints(KPoolLoraConfig)["trigger"]) == tuple(TRIGGERS)
    assert sorted(row.split('"')[1] for row in rows) == sorted(TRIGGERS)
    for trigger in TRIGGERS:
        config = KPoolLoraConfig(aggregation_mode="buffer_convergence", trigger=trigger, lr_scaling="none")
        aggregator = StepwiseAggregator([[torch.nn.Parameter(torch.zeros(3))]], config)
        aggregator.before_step(0, [0])
        assert [decision.adapter_idx for decision in aggregator.after_backward(0, [0])] == [0]
        aggregator.close()


@pytest.mark.parametrize("given, windows", [(True, [2, 2, 2, 4, 4]), (False, [2, 2, 2, 2, 2])])
def test_steps_trigger_follows_optimizer_lr(given, windows):
    parameter = torch.nn.Parameter(torch.ones(3))
    optimizer = torch.optim.SGD(
        [{"params": [torch.nn.Parameter(torch.ones(1))], "lr": 9.0}, {"params": [parameter]}], lr=0.4
    )
    config = KPoolLoraConfig(aggregation_mode="buffer_convergence", trigger="steps", stagger=False, lr_scaling="none")
    aggregator = StepwiseAggregator([[parameter]], config, optimizer=optimizer if given else None)
    fired = []
    for step in range(20):
        optimizer.param_groups[1]["lr"] = 0.4 if step < 5 else 0.1
        aggregator.before_step(step, [0])
        parameter.grad = torch.randn(3)
        fired += [step for decision in aggregator.after_backward(step, [0]) if decision.fired]
    aggregator.close()
    assert fired[0] == 0  # a first window has one step
    assert [after - before for before, after in zip(fired, fired[1:])][:5] == windows


def test_invalid_steps_config_raises():
    with pytest.raises(ValueError, match="hold_steps is 9, above buffer_capacity = 8"):
        KPoolLoraConfig(trigger="steps", hold_steps=9, buffer_capacity=8)
    with pytest.raises(ValueError, match="agreement is 'stepwise' with trigger='steps'"):
        KPoolLoraConfig(trigger="steps", agreement="stepwise")
