"""The plan of a job and the division of its steps follow from the ranks' speeds, the link and the batch."""

import dataclasses

import pytest

from tsugi_kpool.finetuning.training.parallel.sync_method import describe
from tsugi_kpool.finetuning.training.parallel.sync_plan import Job, Link, choose_plan, steps_per_exchange
from tsugi_kpool.finetuning.training.parallel.throughput import Speed, Throughput, divide


def job(row_s, link_s, per_host=1, fixed_s=0.0, **options):
    hosts = [tuple(range(first, first + per_host)) for first in range(0, len(row_s), per_host)]
    return Job([Speed(each, fixed_s) for each in row_s], hosts, Link(link_s), 8, **{"useful_workers": 4} | options)


@pytest.mark.parametrize(
    ("given", "workers", "seconds"),
    [
        (job([1, 1], 0.1), [(0, 1)], 4.1),
        (job([1, 4], 0.1), [(0, 1)], 7.1),
        (job([1, 1], 9), [(0,), (1,)], 4.4),
        (job([8, 1], 9), [(1,)], 8),
        (job([1, 1], 4000), [(0,)], 8),
        (job([1] * 4, 9, per_host=2), [(0, 1), (2, 3)], 2.2),
        (job([1] * 8, 9), [(0,), (1,), (2,), (3,)], 2.2),
        (job([1, 1, *[50] * 6], 1.75, useful_workers=1), [(0, 1)], 5),
        (job([1, 1], 9, method="ddp"), [(0, 1)], 13),
        (job([1, 1], 0, per_host=2, method="local-sgd"), [(0,), (1,)], 4.4),
        (job([1, 1], 0, per_host=2, method="coordinator"), [(0, 1)], 4),
        (job([1, 2], 9, has_equal_shares=True), [(0,), (1,)], 8.8),
    ],
)
def test_the_fastest_plan_is_chosen(given, workers, seconds):
    assert choose_plan(given)[:2] == (workers, pytest.approx(seconds))


@pytest.mark.parametrize(
    ("given", "lines"),
    [
        (job([1] * 2, 0), ["expect 2.0x the speed of the fastest rank"]),
        (job([1] * 16, 0), ["8.0x the speed of the fastest rank; 8 ranks will stand by", "-size 16 would give 16.0x"]),
        (job([1] * 8, 0, 8, fixed_s=100), ["expect 1.1x", "--global-batch-size 128 would give 2.0x"]),
    ],
)
def test_the_description_has_the_speedup_and_a_batch_that_would_use_the_ranks(given, lines):
    _, *found = describe(given, choose_plan(given), None).splitlines()
    assert all(part in line for part, line in zip(lines, found, strict=True)), found


def test_a_larger_batch_is_suggested_for_facts_only_with_its_cost():
    given = job([1] * 16, 0)
    assert describe(given, choose_plan(given), None, memorizes=True).endswith("steps, which learn fewer facts")


def test_speed_survives_a_timing_in_which_more_rows_were_faster():
    assert Speed.through((1, 3.0), (4, 6.0)) == (1, 2)
    noisy = Speed.through((1, 7.0), (4, 6.0))
    assert noisy.row_s > 0 and noisy.seconds(4) == 6


def test_similar_ranks_get_equal_parts_in_a_fixed_order():
    speeds = Throughput([Speed(1.1), Speed(1.0)]).speeds(4)
    assert divide([1.0] * 4, speeds) == [[0, 2], [1, 3]]


def test_a_rank_that_was_too_slow_for_any_row_is_tried_again_at_little_cost():
    throughput, times = Throughput([Speed(1.0), Speed(1.0)]), []
    for step in range(1300):
        slowdowns = 1, 30 if step < 1000 else 1
        rows = [*map(len, divide([1.0] * 8, throughput.speeds(8)))]
        throughput.record([slowdown * bool(count) for slowdown, count in zip(slowdowns, rows)])
        times.append(max(slowdown * count for slowdown, count in zip(slowdowns, rows)))
    assert sum(times[10:1000]) < 1.03 * 8 * 990 and times[-1] == 4


def test_a_slow_rank_is_expected_to_take_the_short_rows():
    even, uneven = (choose_plan(job([1, 9], 0, unevenness=value)) for value in (0, 0.5))
    assert (even.busy_ranks, uneven.busy_ranks) == (1, 2) and uneven.seconds < even.seconds


def test_ranks_exchange_their_logs_less_often_over_a_long_distance():
    far = dataclasses.replace(job([1, 8], 0), link=Link(60, latency=2))
    assert steps_per_exchange(far, choose_plan(far), 0.01) == 25


def test_a_larger_batch_is_not_promised_more_workers_than_it_has_rows_for():
    grown = job([1] * 32, 99, useful_workers=16, rows_per_worker=2)
    assert "--global-batch-size 64 would give 29.1x" in describe(grown, choose_plan(grown), None)
