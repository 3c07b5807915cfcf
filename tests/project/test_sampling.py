"""The markers that sample a sweep keep what they promise, and `make test-all` runs every case."""

import itertools

import pytest

from support import sampling

GRID = [set(enumerate(values)) for values in itertools.product(range(4), range(3), range(3), range(2))]


def pairs_in(cases):
    return {frozenset(pair) for case in cases for pair in itertools.combinations(case, 2)}


def test_pairwise_covers_every_pair_with_few_cases():
    chosen = [GRID[index] for index in sampling.choose(GRID, "name")]
    assert pairs_in(chosen) == pairs_in(GRID)
    assert len(chosen) <= len(GRID) // 4


def test_sample_covers_every_value_first():
    chosen = [GRID[index] for index in sampling.choose(GRID, "name", 4)]
    assert len(chosen) == 4
    assert set.union(*chosen) == set.union(*GRID)


def test_sample_depends_only_on_the_name_and_the_seed(monkeypatch):
    monkeypatch.setattr(sampling, "EXHAUSTIVE", False)
    first = sampling.sample(range(100), 5, "name")
    assert sampling.sample(range(100), 5, "name") == first

    monkeypatch.setattr(sampling, "SEED", "another")
    assert sampling.sample(range(100), 5, "name") != first

    monkeypatch.setattr(sampling, "EXHAUSTIVE", True)
    assert sampling.sample(range(100), 5, "name") == list(range(100))


def test_each_file_with_a_turn_runs_with_one_of_several_seeds_in_a_row():
    waiting = [sampling.files_that_wait(str(7 + turn)) for turn in range(sampling.TURNS)]
    files = set.union(*waiting)
    assert {sum(file in each for each in waiting) for file in files} == {sampling.TURNS - 1}
    assert sampling.TESTS / "cli/test_train.py" in files and sampling.TESTS / "backend/test_trl.py" not in files
    assert not sampling.files_that_wait(None)


@pytest.fixture(scope="module")
def seen():
    return []


@pytest.mark.sample(2)
@pytest.mark.parametrize("case", range(5))
def test_marker_limits_a_sweep(case, seen):
    seen.append(case)
    assert len(seen) <= (5 if sampling.EXHAUSTIVE else 2)


@pytest.fixture(scope="module")
def seen_together():
    return []


@pytest.mark.sample(1, of="one subject")
def test_subject_limits_several_tests(seen_together):
    seen_together.append("first")
    assert sampling.EXHAUSTIVE or seen_together == ["first"]


@pytest.mark.sample(1, of="one subject")
@pytest.mark.parametrize("case", range(2))
def test_subject_limits_several_sweeps(case, seen_together):
    seen_together.append(case)
    assert sampling.EXHAUSTIVE or seen_together == [case]
