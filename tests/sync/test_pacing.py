"""A lead is bounded in time, and shrinks if it is over a host that is always slower. The reports are made up."""

import itertools
import math

import pytest

from tsugi_kpool.sync.pacing import Pacing
from tsugi_kpool.sync.reports import Report, Status
from tsugi_kpool.sync.speeds import Speeds


def report(step, step_s, weight=1.0, status=Status.TRAINING, usual_s=None):
    return Report(weight, 0.0, 0.0, step, 1, 0, math.nan, math.nan, step_s, 0, status, usual_s or step_s)


def pacing_after(*syncs):
    pacing = Pacing(timeout_s=600.0)
    pacing.restart(0)
    for reports in syncs:
        pacing.update(reports, sent=1000, cost=1.0)
    return pacing


@pytest.mark.parametrize(
    ("reports", "lead"),
    [
        ([report(1, math.nan), report(1, math.nan)], 2),
        ([report(1, 15.0), report(1, math.nan)], 2),
        ([report(1, 15.0), report(1, 30.0)], 4),
        ([report(9, 1.0), report(1, 30.0, weight=0.0)], 4),  # it stalls
        ([report(1, 15.0), report(1, 500.0)], 2),
        ([report(1, 0.01), report(1, 0.01)], 258),
    ],
)
def test_a_lead_takes_the_slowest_rank_at_most_two_minutes(reports, lead):
    assert pacing_after().last_step == 2
    assert pacing_after(reports).last_step == 1 + lead


def test_only_a_rank_that_leads_a_host_that_is_always_slower_pauses():
    speeds = pacing_after([report(20, 1.0), report(10, 3.0), report(5, 1.0), report(20, 3.0)]).speeds
    assert [speeds.pause_s(rank) for rank in range(4)] == [2.75, 0.0, 0.0, 0.0]


@pytest.mark.parametrize(
    ("times", "pauses"),
    [
        pytest.param([3.0] * 4, True, id="always slower"),
        pytest.param([1.1] * 20, False, id="nearly equal"),
        pytest.param([4.0, 4.0, 1.0, 4.0], False, id="stalls"),
        pytest.param([1.0] * 20 + [3.0] * 40, False, id="a slow phase"),
        pytest.param([3.0] * 60 + [1.0], False, id="has recovered"),
        pytest.param([3.0] * 3, False, id="too early"),
    ],
)
def test_other_leads_are_kept(times, pauses):
    behind = Speeds()
    for now in itertools.accumulate([0.0, *times]):
        behind.begin_step(now)
    speeds = pacing_after([report(90, 1.0), report(10, times[-1], usual_s=behind.usual_s)]).speeds
    assert (speeds.pause_s(0) > 0) == pauses


def test_no_rank_pauses_for_one_that_has_run_out():
    assert pacing_after([report(21, 1.0), report(10, 3.0, 0.0, Status.CLOSING)]).speeds.pause_s(0) == 0.0
