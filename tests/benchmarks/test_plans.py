"""The chosen plans of a seeded grid of jobs, in simulated time."""

import statistics

from benches.elastic import plans


def test_no_plan_is_much_slower_than_the_best_host_alone():
    speedups = [*map(plans.simulated_speedup, range(150))]
    assert min(speedups) > 1 / 1.05 and statistics.median(speedups) > 1.2
