"""A lead is bounded in time, and shrinks if it is over a host that is always slower. The reports are made up."""

import math

import pytest

from tsugi_kpool.sync.pacing import Pacing
from tsugi_kpool.sync.reports import Report, Status


def report(step, step_s, weight=1.0, status=Status.TRAINING):
    return Report(weight, 0.0, 0.0, step, 1, 0, math.nan, math.nan, step_s, 0, status)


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
    speeds = pacing_after(*[[report(20, 1.0), report(10, 3.0), report(5, 1.0), report(20, 3.0)]] * 5).speeds
    assert [speeds.pause_s(rank) for rank in range(4)] == [2.75, 0.0, 0.0, 0.0]


@pytest.mark.parametrize(
    "times",
    [[1.1] * 20, [1.0] * 20 + [3.0] * 10, [3.0] * 20 + [1.0], [3.0] * 2],
    ids=["nearly equal", "a slow phase", "has recovered", "too early"],
)
def test_other_leads_are_kept(times):
    assert pacing_after(*[[report(50, 1.0), report(10, seconds)] for seconds in times]).speeds.pause_s(0) == 0.0


def test_no_rank_pauses_for_one_that_has_run_out():
    syncs = [[report(20, 1.0), report(10, 3.0)]] * 5 + [[report(21, 1.0), report(10, 3.0, 0.0, Status.CLOSING)]]
    assert pacing_after(*syncs).speeds.pause_s(0) == 0.0
