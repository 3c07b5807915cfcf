"""Single-process tests of window planning and loss accumulation."""

from __future__ import annotations

import math
import warnings

import pytest
import torch

from support.sync_worker import buffered, config
from tsugi_kpool._native import trigger_fold, trigger_pool
from tsugi_kpool.comm.records import StepInfo, header_at
from tsugi_kpool.pool.buffers import Contribution, Decision, Trend, WindowStats
from tsugi_kpool.pool.records import AdapterStats, FireRecord
from tsugi_kpool.pool.windows import Planned

NAN = math.nan
WINDOW = WindowStats(m=4.0, variance=2.0, signal=0.5, power=0.7)
MOMENT = StepInfo(epoch=0, step=7, active=(0, 1), router=99, drift_ms=NAN, scaled=1.0)
PART = AdapterStats(m=4.0, n=4.0, n2=4.0, q=9.0, norm2=6.0, left_out=0.0, sent=4.0)


def fire(lr=NAN, drift_ms=NAN, added=0.0, step_s=NAN, link_s=NAN):
    return FireRecord(header_at(MOMENT)._replace(drift_ms=drift_ms), PART, 0.0, added, lr, step_s, link_s)


def test_lr_comes_from_first_parameter():
    a, other = buffered(), buffered()
    groups = [{"params": other.params, "lr": 0.3}, {"params": a.params[:1], "lr": 0.1}, {"params": a.params[1:]}]
    planned = Planned(config(), torch.optim.SGD(groups, lr=0.2))
    assert (planned.lr(a), planned.lr(other)) == (0.1, 0.3)
    assert math.isnan(Planned(config()).lr(a))
    assert math.isnan(Planned(config(), torch.optim.SGD(other.params, lr=0.2)).lr(a))


@pytest.mark.parametrize(
    ("highest", "rates", "length"),
    [
        (0.0, [0.1, 0.2], 4),  # first known learning rate
        (0.4, [0.2, NAN], 6),  # half the rate: sqrt(2) times longer
        (0.4, [0.8, 0.8], 4),
        (0.4, [NAN, NAN], 4),
        (0.0, [0.0, 0.0], 4),
        (4.0, [2.0, 2.0], 6),
    ],
    ids=str,
)
def test_windows_grow_as_lr_decays(highest, rates, length):
    a = buffered()
    a.highest_lr = highest
    Planned(config()).next_window(a, WINDOW, 4, [], [fire(lr) for lr in rates])
    assert a.planned == a.wanted == length
    assert a.highest_lr == max(highest, *(rate for rate in rates if rate == rate), 0.0)
    assert a.trend == Trend(variance=2.0, signal=0.5) and a.agreed == WINDOW


@pytest.mark.parametrize(
    ("steps", "links", "length"),
    [
        ([0.5, 0.5], [NAN, NAN], 4),  # no limit
        ([NAN, NAN], [5.0, 5.0], 4),  # no step yet
        ([0.5, 0.5], [NAN, 1.6], 4),
        ([0.5, 0.5], [2.1, 1.0], 5),  # the slowest link
        ([0.001, 0.5], [2.1, NAN], 5),  # a fast rank waits for the slow one
        ([0.0, 0.0], [2.1, 2.1], 4),
    ],
)
def test_slowest_link_and_rank_set_window_length(steps, links, length):
    a, fires = buffered(), [fire(step_s=step_s, link_s=link_s) for step_s, link_s in zip(steps, links)]
    Planned(config(buffer_capacity=20)).next_window(a, WINDOW, 4, [], fires)
    assert a.planned == a.wanted == length


def test_bandwidth_limit_applies_to_open_windows():
    a, other, planned = buffered(), buffered(), Planned(config())
    other.planned, other.held, other.bound = 1, 4, 16
    assert planned.decide(other, 3, flush=False).fires
    planned.next_window(a, WINDOW, 1, [], [fire(step_s=0.5, link_s=2.1)])
    assert not planned.decide(other, 3, flush=False).fires and planned.decide(other, 3, flush=True).fires
    other.held = 5
    assert planned.decide(other, 4, flush=False).fires


def test_unattainable_bandwidth_limit_warns_once():
    a, planned = buffered(), Planned(config(buffer_capacity=20))
    fires = [fire(step_s=0.5, link_s=10.4)]
    with pytest.warns(UserWarning, match=r"max_mbit_s .* 21 steps of 0\.5 s, but buffer_capacity is 20, "):
        planned.next_window(a, WINDOW, 4, [], fires)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        planned.next_window(a, WINDOW, 4, [], fires)
    assert a.wanted == 20


def test_largest_drift_is_used():
    a = buffered()
    Planned(config()).next_window(a, WINDOW, 4, [], [fire(drift_ms=3.0), fire(drift_ms=5.0), fire()])
    assert a.drift_ms == 5.0


@pytest.mark.parametrize(("planned", "held", "left"), [(9, 2, 7), (9, 8, 1), (4, 6, 0)])
def test_windows_are_staggered(planned, held, left):
    a, other = buffered(), buffered()
    a.wanted, other.wanted, other.planned, other.held = 5, 4, planned, held
    Planned(config(stagger=True)).place(a, [other])
    assert a.planned == a.rule.apart(5, [(left, 4)])
    Planned(config(stagger=False)).place(a, [other])
    assert a.planned == 5


def test_stagger_depends_on_remaining_steps():
    """Check that the previous test is sensitive to the remaining steps."""
    apart = buffered().rule.apart
    assert apart(4, [(0, 4)]) != apart(4, [(7, 4)]) and apart(5, [(0, 4)]) != apart(5, [(1, 4)])


@pytest.mark.parametrize("values", [[3.0, 4.0, 1.0], [2.0], [], [0.1, 0.1]], ids=str)
def test_window_statistics_use_reduced_sum(values):
    fires, planned = [fire(added=0.25), fire(added=0.5)], Planned(config())
    squares = max(sum(torch.tensor(v).double().item() ** 2 for v in values) - 0.75, 0.0)
    whole = torch.tensor(values, dtype=torch.float32)
    assert planned.window(fires, whole) == WindowStats(*trigger_pool([PART.buffer] * 2, squares))
    assert planned.window(fires, None) == WindowStats(*trigger_fold([PART.buffer] * 2))
    assert planned.window([], whole) == WindowStats(*trigger_fold([]))


def test_deadline_includes_first_step():
    a = buffered(max_hold_steps=3)
    a.first_step, a.held, a.bound, a.planned = 5, 1, 20, 20
    decisions = [Planned(config()).decide(a, step, flush=False) for step in (5, 6, 7)]
    assert [decision.fires for decision in decisions] == [False, False, True]
    assert isinstance(decisions[2], Decision) and decisions[2].reason == "fire_deadline"


def test_loss_is_weighted_and_skips_nonfinite():
    a = buffered()
    for weight, loss, left_out in ((0.5, 3.0, False), (2.0, torch.tensor(1.0), False), (1.0, NAN, False)):
        a.keep_loss(Contribution(weight, loss, left_out))
    for unused in (Contribution(1.0, None, False), Contribution(0.0, 5.0, False), Contribution(1.0, 5.0, True)):
        a.keep_loss(unused)
    assert a.loss.tolist() == [3.5, 2.5]
