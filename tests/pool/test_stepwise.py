"""The backward-compatible stepwise and discard modes."""

from __future__ import annotations

import math

import pytest
import torch

from support.sync_worker import Toy, config, make_optimizer, round_robin
from tsugi_kpool._native import trigger_fold
from tsugi_kpool.comm.records import StepInfo
from tsugi_kpool.pool.buffers import Contribution, WindowStats
from tsugi_kpool.pool.holding import Deferred, Local
from tsugi_kpool.pool.stepping import SCALINGS
from tsugi_kpool.pool.stepwise import Discard, Stepwise, StepwiseAggregator, _upgrade_record
from tsugi_kpool.pool.windows import Planned, Synchronous

SYNCHRONOUS = {"aggregation_mode": "synchronous"}
MOMENT = StepInfo(epoch=2, step=7, active=(1, 3), router=99, drift_ms=4.5, scaled=1.0)


def made(**fields):
    model = Toy()
    return StepwiseAggregator(model.adapters(), config(**fields), optimizer=make_optimizer(model.trained()))


@pytest.mark.parametrize(
    ("fields", "windows", "hold"),
    [
        ({"trigger": "variance"}, Stepwise, Deferred),
        ({"trigger": "noise_scale", "agreement": "stepwise", "hold_action": "local"}, Stepwise, Local),
        ({"trigger": "steps", "hold_action": "discard"}, Planned, Discard),
        ({"trigger": "variance", "agreement": "planned"}, Planned, Deferred),
        ({"trigger": "steps", "hold_action": "local"}, Planned, Local),
        ({"hold_action": "discard", **SYNCHRONOUS}, Synchronous, Deferred),
    ],
    ids=str,
)
def test_mode_selection(fields, windows, hold):
    aggregator = made(**fields)
    assert (type(aggregator._windows), type(aggregator._adapters[0])) == (windows, hold)
    if hold is Discard:
        assert aggregator._adapters[0]._scaling is SCALINGS["none"]


@pytest.mark.parametrize(
    ("loss", "weight", "told"),
    [(3.0, 0.5, (1.5, 0.5)), (torch.tensor(3.0), 2.0, (6.0, 2.0)), (None, 1.0, (0, 0)), (3.0, 0.0, (0, 0)), (math.inf, 1.0, (0, 0))],
    ids=str,
)  # fmt: skip
def test_record_carries_weighted_loss(loss, weight, told):
    aggregator = made(trigger="variance")
    aggregator._accumulate([aggregator._adapters[1]], MOMENT, Contribution(weight, loss, False), [])
    assert aggregator._loss == told and aggregator._adapters[1].loss.tolist() == [0.0, 0.0]


def test_record_reflects_buffers_and_is_consumed():
    aggregator = made(trigger="variance")
    for value, a in enumerate(aggregator._adapters[:2], 1):
        for p in a.params:
            p.grad = torch.full_like(p, value)
    aggregator._accumulate(aggregator._adapters[:2], MOMENT, Contribution(2.0, 3.0, False), [])
    aggregator._send_record(MOMENT, aggregator._adapters[:1])
    record = aggregator._record
    (header,), parts = record.headers, [record.parts(i)[0] for i in range(4)]
    assert header[:3] == (2.0, 7.0, 2.0) and header[4:] == (1.0, 4.5, 6.0, 2.0)
    assert (parts[0].m, parts[0].n) == (1.0, 2.0) and parts[1] == parts[3] == (0.0,) * 7
    aggregator._adapters[1].agreed = "of the step before"
    aggregator._receive_record()
    assert aggregator._record is None and aggregator._stepwise.drift_ms == 4.5
    assert aggregator._adapters[1].agreed is None and aggregator._losses == [(7, (1, 3), 3.0)]
    aggregator._send_record(StepInfo(2, 8, (0, 1), 99, math.nan, 1.0), aggregator._adapters[:1])
    aggregator._receive_record()
    assert aggregator._adapters[0].agreed == WindowStats(*trigger_fold([parts[0].buffer]))


def test_discard_applies_only_last_step():
    model = Toy()
    aggregator = StepwiseAggregator(
        model.adapters(), config(trigger="steps", hold_steps=3, hold_action="discard", stagger=False)
    )
    applied = []
    for step in range(10):
        active = round_robin(step)
        aggregator.before_step(step, active)
        for i in active:
            for p in model.adapters()[i]:
                p.grad = torch.full_like(p, float(step))
        for decision in aggregator.after_backward(step, active):
            if decision.fired:
                applied.append(
                    (step, {g for p in model.adapters()[decision.adapter_idx] for g in p.grad.unique().tolist()})
                )
    assert applied and all(grads == {float(step)} for step, grads in applied)
    held = [i for i, steps in enumerate(aggregator.held) if steps]
    assert held and [(d.adapter_idx, d.fired) for d in aggregator.flush()] == [(i, False) for i in held]
    assert aggregator.held == [0] * 4


def test_version_1_records_are_upgraded():
    parts = [[1.0, 2.0, 3.0, 4.1, 5.0, 7.0], [8.0, 9.0, 10.0, 11.0, 12.0, 14.0], [0.0] * 6]
    old = [2.0, 7.0, 55.0, 4.5, 6.0, 3.0, *parts[0], *parts[1], *parts[2]]
    step, active, (row,) = _upgrade_record((7, (1, 3, 4), [old]), adapters=5)
    assert (step, active, row[:4], row[5:8]) == (7, [1, 3, 4], [2.0, 7.0, 3.0, 55.0], [4.5, 6.0, 3.0]) and math.isnan(
        row[4]
    )
    assert row[8 + 7 : 8 + 14] == [1.0, 2.0, 3.0, 4.1, 5.0, 0.0, 7.0] and row[8:15] == [0.0] * 7
    assert _upgrade_record([7, [1], [row]], 5)[2] == [row] and _upgrade_record(None, 5) is None
    with pytest.raises(ValueError, match="not valid records for 1 adapters: the state is corrupted"):
        _upgrade_record([7, [1], [row[1:]]], 5)
