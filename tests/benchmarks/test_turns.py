"""The processes of a benchmark run one at a time."""

import functools
import itertools
import time

import pytest

from benches.turns import Turns


def load_step(log, name):
    def step():
        end = time.thread_time() + 0.2
        with open(log, "a", buffering=1) as file:
            while time.thread_time() < end:
                print(name, file=file)
                sum(range(20_000))

    return step


@pytest.mark.sample(1, of="slow benchmarks")
@pytest.mark.long("starts new interpreters")
def test_steps_take_turns_and_a_failure_is_raised(tmp_path):
    log = tmp_path / "log"
    with Turns() as turns:
        times = turns.time({name: functools.partial(load_step, log, name) for name in "ab"}, seconds=0)
        assert {name: len(own) for name, own in times.items()} == {"a": 2, "b": 2}
        assert min(times["a"] + times["b"]) > 0.19
        assert len([*itertools.groupby(log.read_text().split())]) > 12

        with pytest.raises(RuntimeError, match="has failed"):
            turns.time({"a": functools.partial(load_step, tmp_path / "missing" / "log", "a")}, seconds=0)
