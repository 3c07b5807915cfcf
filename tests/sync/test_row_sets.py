"""Sets of rows, against Python's sets, and the steps of an experiment."""

import json
import random

import pytest

from tsugi_kpool.runlog.experiment import Experiment
from tsugi_kpool.runlog.ledger import Ledger
from tsugi_kpool.runlog.rows import RowSet


def rows_at(positions):
    return RowSet((position, position + 1) for position in positions)


@pytest.mark.parametrize("seed", range(20))
def test_operations_are_those_of_sets(seed):
    draw = random.Random(seed)
    a, b = (set(draw.sample(range(40), draw.randrange(40))) for _ in "ab")
    x, y, count = rows_at(a), RowSet(json.loads(json.dumps(rows_at(b)))), draw.randrange(-2, 45)
    assert [each.positions() for each in (x | y, x - y, x & y)] == [sorted(a | b), sorted(a - b), sorted(a & b)]
    assert x.size == len(a) and x.first(count).positions() + x.skip(count).positions() == sorted(a)
    assert x.first(count).size == max(min(count, len(a)), 0)
    assert all(first[1] < second[0] for first, second in zip(x, x[1:]))


def test_last_step_needs_every_planned_row():
    plan = Experiment({}, "data", rows=10, batch_size=4, steps=5, counts_rows=True, is_binding=True)
    assert [plan.rows_at(step) for step in range(7)] == [0, 4, 8, 10, 14, 18, 20]
    assert [plan.step_of(RowSet.below(count)) for count in (3, 4, 9, 10, 17, 18)] == [0, 1, 2, 3, 4, 5]
    assert plan.step_of(RowSet([(0, 3), (4, 30)])) == 4


def test_run_of_an_earlier_release_has_trained_the_first_rows():
    ledger = Ledger("id", samples=50.0, samples_by_dataset={"a": 30.0, "b": 20.0})
    assert [ledger.trained_rows(name).size for name in ("a", "b", "c", "")] == [30, 20, 0, 50]
