"""Workers of ``finetune`` that a run cannot use stand by, and take over when it can. Time is simulated."""

import statistics
from unittest import mock

import pytest

from support.elastic_actions import simulated
from support.simulated import status
from tsugi_kpool.finetuning.console import Console
from tsugi_kpool.finetuning.training.parallel import elastic
from tsugi_kpool.runlog import aggregator

pytestmark = pytest.mark.long("Trainer runs of several workers")


def states(world):
    return sorted(worker.state for worker in status(world).workers)


def start(schedule, count, steps):
    schedule.planned[0] = steps
    return [schedule.start(0, machine, row_s=0.1) for machine in range(count)]


def finish(schedule):
    schedule.wait(lambda: not schedule.live)
    assert not schedule.world.errors


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("seed", "options", "count", "useful"),
    [
        (1, {"goal": "memorize"}, 5, 4),
        (2, {"goal": "generalize"}, 6, 4),
        (3, {"global_batch_size": 1}, 2, 1),
    ],
)
def test_surplus_workers_stand_by_and_get_the_result(seed, options, count, useful):
    with simulated(seed, **options) as schedule, mock.patch.object(Console, "say") as say:
        launches = start(schedule, count, 60)
        finish(schedule)

    assert [(each.outcome, each.result.steps) for each in launches] == [("finished", 60)] * count
    steps = sorted(len(each.sizes) for each in launches)
    assert steps[count - useful - 1] == 0 and steps[count - useful] > 45
    assert sum("this worker stands by" in call.args[1] for call in say.call_args_list) >= count - useful


@pytest.mark.sample(2, of="slow elastic runs")
@pytest.mark.parametrize("ending", ["kill", "interrupt"])
def test_one_worker_replaces_one_that_leaves(ending):
    with simulated(1, global_batch_size=4) as schedule:
        launches = start(schedule, 4, 120)
        schedule.world.sleep(8)
        assert states(schedule.world) == ["standby", "standby", "training", "training"]

        busiest = max(launches, key=lambda each: len(each.sizes))
        if ending == "kill":
            busiest.process.kill()
        else:
            schedule.stop([busiest])
        schedule.world.sleep(15)
        assert states(schedule.world)[1:] == ["standby", "training", "training"]
        finish(schedule)
    assert [each.outcome for each in launches].count("finished") == 3


@pytest.mark.exhaustive
def test_faster_worker_replaces_a_slow_one_which_can_be_interrupted():
    with simulated(1, global_batch_size=4) as schedule:
        slow = start(schedule, 2, 200)
        schedule.world.sleep(4)
        fast = schedule.start(0, 2, row_s=0.025)
        schedule.world.sleep(6)
        assert states(schedule.world) == ["standby", "training", "training"]

        waiting = min(slow, key=lambda each: each.began_at[-1])
        asked_at = schedule.world.now
        schedule.stop([waiting])
        assert waiting.outcome == "interrupted" and schedule.world.now < asked_at + 2
        finish(schedule)
    assert len(fast.sizes) > 150


@pytest.mark.exhaustive
def test_long_run_grows_its_batch_and_reports_the_steps_that_it_took(monkeypatch):
    monkeypatch.setattr(elastic, "TO_GENERALIZE", elastic.TO_GENERALIZE._replace(steps=100))
    with simulated(1, max_steps=None, num_train_epochs=4) as schedule:
        launches = start(schedule, 8, 200)
        finish(schedule)

    most = max(len(each.sizes) for each in launches)
    for each in launches:
        assert statistics.median(each.sizes) == 2
        assert each.result.planned_steps == 200
        assert most <= each.result.steps <= 1.05 * most


@pytest.mark.exhaustive
def test_all_train_if_the_aggregator_does_not_know_standby(monkeypatch):
    monkeypatch.setattr(aggregator, "_REPORTED", [name for name in aggregator._REPORTED if name != "stands_by"])
    with simulated(1, global_batch_size=4) as schedule:
        launches = start(schedule, 3, 30)
        finish(schedule)
    assert min(len(each.sizes) for each in launches) > 20
