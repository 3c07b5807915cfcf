"""Single-process tests of how an aggregator applies and saves FIREs."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from support.sync_worker import Toy, config, make_optimizer
from tsugi_kpool.comm.consistency import check_ranks_match
from tsugi_kpool.comm.records import StepInfo, header_at
from tsugi_kpool.ops.statistics import BufferSums
from tsugi_kpool.pool import aggregator as aggregator_
from tsugi_kpool.pool.buffers import AdapterBuffer, Contribution, Decision, PendingFire, Residual
from tsugi_kpool.pool.checkpoint import saved_adapter
from tsugi_kpool.pool.records import AdapterStats, FireRecord, FireResult, unpack_fires
from tsugi_kpool.pool.stepwise import StepwiseAggregator

MOMENT = StepInfo(epoch=0, step=3, active=(0, 2), router=0, drift_ms=math.nan, scaled=1.0)
PART = AdapterStats(m=2.0, n=2.0, n2=2.0, q=9.0, norm2=6.0, left_out=0.0, sent=2.0)


@pytest.fixture
def aggregator():
    model = Toy()
    made = StepwiseAggregator(model.adapters(), config(hold_steps=4), optimizer=make_optimizer(model.trained()))
    made._adapters[0].held = 2
    return made


def flight_of(rest=None):
    payload = SimpleNamespace(residual=rest, bytes=24)
    return PendingFire(MOMENT, Decision(True, "fire"), payload, [1e-2])


def arrival_of(aggregator, finite=True, fingerprints=(0.0,)):
    body = torch.ones(aggregator._adapters[0].numel)
    fires = [FireRecord(header_at(MOMENT), PART, each, 0.0, 1e-2) for each in fingerprints]
    return FireResult(fires, body, finite, waited_ms=0.0)


def test_sum_overflow_counts_as_nonfinite(aggregator):
    a = aggregator._adapters[0]
    assert aggregator._nonfinite.judge(a, 3, [PART], sum_is_finite=False) == "hold_nonfinite"
    assert (a.left_out, a.came_to_nothing) == (2, True) and a.rows_without_finite == [2]


@pytest.mark.parametrize("rest", [None, 0.5])
def test_apply_leaves_buffer_intact(aggregator, rest):
    """A later exception in the step rolls back, and the buffer must be applied again."""
    a = aggregator._adapters[0]
    a.flat.fill_(2.0)
    a.rest = None if rest is None else Residual(torch.full_like(a.flat, rest), 1.0)
    payload = aggregator._pack_flight(a, Decision(True, "fire"), MOMENT, aggregator._wire).payload
    arrival = replace(arrival_of(aggregator), body=payload.receive(aggregator._ranks)[1])
    assert arrival.body.eq(2.0 + (rest or 0.0)).all()
    a.apply([1e-2], arrival, [])
    assert a.flat.eq(2.0).all() and (rest is None or a.rest.flat.eq(rest).all())


def test_buffer_reuse_respects_rollback(aggregator):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    first, second = (aggregator._adapters[i] for i in (0, 2))
    second.held = 1
    aggregator._receive = lambda a, flight: arrival_of(aggregator)
    sums = first.flat.fill_(3.0), second.flat.fill_(4.0)
    aggregator._finish(first, flight_of())
    assert first.flat is not sums[0] and first.flat.eq(0).all()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(aggregator, "_log_decisions", interrupt)
        aggregator._finish(second, flight_of())
    assert second.flat is sums[1] and second.flat.eq(4.0).all() and second.held == 1
    aggregator._finish(second, flight_of())
    assert second.flat.eq(0).all() and second.flat is not first.flat


@pytest.mark.parametrize(("wire_dtype", "same"), [("float32", True), ("int4", False)])
def test_flush_uses_exact_wire(wire_dtype, same):
    flushing = StepwiseAggregator(Toy().adapters(), config())
    flushing.world_size = 2
    flushing.use_wire(wire_dtype)
    assert flushing._flush_wire.exact and (flushing._flush_wire is flushing._wire) == same


@pytest.mark.parametrize("error", [ValueError("r is 0"), KeyboardInterrupt()], ids=str)
def test_invalid_arguments_close_ranks(error):
    closed = []

    def refuse():
        raise error

    ranks = SimpleNamespace(size=1, close=closed.append, gather_objects=lambda *_: [None])
    adapters = Toy().adapters()
    with pytest.raises(type(error)):
        check_ranks_match(ranks, adapters, None, model=None, optimizer=None, settings=refuse)
    assert closed == [None if isinstance(error, ValueError) else error]
    check_ranks_match(
        ranks, adapters, None, model=None, optimizer=None, settings=dict
    )  # a single rank does not read the config


@pytest.mark.parametrize("weight", [0.0, 2.0])
@pytest.mark.parametrize("there", [False, True])
@pytest.mark.parametrize("left_out", [False, True])
def test_accumulate_requires_weight_and_gradients(aggregator, weight, there, left_out):
    a = aggregator._adapters[1]
    for p in a.params if there else ():
        p.grad = torch.ones_like(p)
    aggregator._accumulate([a], MOMENT, Contribution(weight, None, left_out), [])
    kept = BufferSums.of(a.stats)
    taken = weight > 0 and there and not left_out
    assert torch.equal(a.flat, torch.full_like(a.flat, weight if taken else 0.0)) and kept.m == taken
    assert kept.nonfinite == (weight > 0 and left_out) and (a.held, a.first_step) == (1, 3)


@pytest.mark.parametrize("measures", [False, True])
@pytest.mark.parametrize("before", [None, 0.5])
@pytest.mark.parametrize("left", [None, 0.25])
def test_fire_includes_residual(aggregator, measures, before, left):
    a, packed, sent = aggregator._adapters[0], [], []
    a.buffer.flat.fill_(2.0)
    a.rest = None if before is None else Residual(torch.full((a.numel,), before), 3.0)
    rest = None if left is None else torch.full((a.numel,), left)
    records = []
    payload = SimpleNamespace(residual=rest, two_phase=False, attach_record=records.append, send=sent.append)
    aggregator.world_size, aggregator._windows.measures_sums = 2, measures
    wire = SimpleNamespace(pack=lambda *arguments: packed.append(arguments) or payload, bytes=24)
    flight = aggregator._fire({a: Decision(True, "fire")}, MOMENT, wire)[a]
    assert sent == [aggregator._ranks] and flight is a.flight
    assert packed[0][1] is (a.rest and a.rest.flat)
    whole = 2.0 + (before or 0.0) - (left or 0.0)
    (fire,), _ = unpack_fires(records[0].view(torch.uint8), a.flat)
    assert fire.added == (a.numel * (whole**2 - 2.0**2) if measures else 0.0)


def test_record_is_received_before_fire(aggregator):
    taken = []
    aggregator._receive_record = lambda: taken.append("record")
    aggregator._receive = lambda a, flight: taken.append("fire") or arrival_of(aggregator)
    for awaited in (3, 2):
        aggregator._record = SimpleNamespace(step=awaited)
        aggregator._finish(aggregator._adapters[0], flight_of())
    assert taken == ["record", "fire", "fire"]


def test_wait_time_in_milliseconds(aggregator, monkeypatch):
    a = aggregator._adapters[0]
    flight = aggregator._pack_flight(a, Decision(True, "fire"), MOMENT, aggregator._wire)
    monkeypatch.setattr(aggregator_, "time", SimpleNamespace(perf_counter=iter([1.0, 1.25]).__next__))
    assert aggregator._receive(a, flight).waited_ms == 250.0


def test_sparse_gradient_raises():
    a = AdapterBuffer(2, Toy().adapters()[0], None, 1)
    a.begin_step(0, [])
    a.params[1].grad = torch.eye(*a.params[1].shape).to_sparse()
    with pytest.raises(ValueError, match="adapter 2 has a sparse gradient"):
        a.begin_step(1, [])


def test_saved_adapter_fields(aggregator):
    full, empty = aggregator._adapters[:2]
    full.rest, full.flight = Residual(torch.ones(full.numel), 3.0), flight_of()
    nothing = saved_adapter(empty, with_flight=True)
    assert [nothing[name] for name in ("sum", "flight", "rest", "anchor")] == [None] * 4
    saved = saved_adapter(full, with_flight=True)
    assert torch.equal(saved["sum"], full.flat) and torch.equal(saved["rest"][0], full.rest.flat)
    assert saved["rest"][1] == 3.0
    assert saved["flight"] == {"step": 3, "active": [0, 2], "decision": list(full.flight.decision), "rates": [1e-2]}
    assert saved_adapter(full, with_flight=False)["flight"] is None
