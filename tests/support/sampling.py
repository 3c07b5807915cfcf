"""Selects the cases of a parametrized sweep that CI runs. `make test-all` sets TSUGI_TEST_ALL=1 and runs every case.

``@pytest.mark.pairwise`` keeps cases until every pair of parameter values has occurred together.
``@pytest.mark.sample(n)`` keeps ``n`` cases, with as many different values and pairs as possible.
``@pytest.mark.sample(n, of="subject")`` keeps ``n`` cases among all tests that name this subject.
``@pytest.mark.exhaustive`` leaves out a test or a case whose subject a cheaper test covers.
With a seed, the long tests of most files take turns, so that each file runs with one of ``TURNS`` seeds in a row.

The choice depends only on the test's name and on TSUGI_TEST_SEED, so all of pytest-xdist's workers agree.
"""

from __future__ import annotations

import itertools
import os
import random
from collections import defaultdict
from pathlib import Path

EXHAUSTIVE = os.environ.get("TSUGI_TEST_ALL") == "1"
SEED = os.environ.get("TSUGI_TEST_SEED", "0")
TESTS = Path(__file__).parents[1]
TURNS = 5
#: These run with every seed: the comparisons of gradients, and the readers of stored data.
WITHOUT_TURNS = ("backend/", "gpu/", "project/test_released")


def choose(cases, name, count=None):
    """Return the indexes of ``count`` cases, or by default of enough to cover all pairs. A case is a set of values."""
    pairs = [set(map(frozenset, itertools.combinations(case, 2))) for case in cases]
    left = list(range(len(cases)))
    random.Random(f"{name} {SEED}").shuffle(left)
    chosen = []
    covered = set()

    def gain(index):
        return len(cases[index] - covered), len(pairs[index] - covered)

    while left and len(chosen) != count:
        best = max(left, key=gain)
        if count is None and gain(best) == (0, 0):
            break
        left.remove(best)
        chosen.append(best)
        covered |= cases[best] | pairs[best]
    return sorted(chosen)


def sample(values, count, name):
    """Return ``count`` of the values, for a sweep that a test or a fixture loops over."""
    values = list(values)
    if EXHAUSTIVE:
        return values
    return [values[index] for index in choose([{index} for index in range(len(values))], name, count)]


def files_that_wait(seed):
    """Return the files whose long tests do not have their turn with this seed."""
    if seed is None:
        return set()
    names = sorted(file.relative_to(TESTS).as_posix() for file in TESTS.rglob("test_*.py"))
    in_turn = (name for name in names if not name.startswith(WITHOUT_TURNS))
    return {TESTS / name for index, name in enumerate(in_turn) if index % TURNS != int(seed) % TURNS}


def omitted(items):
    """Return the collected tests that these markers leave out."""
    if EXHAUSTIVE:
        return set()

    left_out = {item for item in items if item.get_closest_marker("exhaustive")}
    waiting = files_that_wait(os.environ.get("TSUGI_TEST_SEED"))
    left_out |= {item for item in items if item.path in waiting and item.get_closest_marker("long")}

    sweeps = defaultdict(list)
    for item in items:
        marker = item.get_closest_marker("sample") or item.get_closest_marker("pairwise")
        if marker and item not in left_out:
            subject = marker.kwargs.get("of", item.nodeid.partition("[")[0])
            sweeps[(subject, *marker.args)].append(item)

    for (name, *count), tests in sweeps.items():
        cases = [_values(test) for test in tests]
        left_out |= set(tests) - {tests[index] for index in choose(cases, name, *count)}
    return left_out


def _values(test):
    """Return what tells a case from the others. Values need not be hashable, but the cases share the same objects."""
    parameters = test.callspec.params if hasattr(test, "callspec") else {}
    return {(argument, id(value)) for argument, value in parameters.items()} or {test.name}
