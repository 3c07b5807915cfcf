"""A run knows its experiment: who joins, is refused, extends, fetches the result, or starts a run of their own."""

import pickle

import pytest
import torch

from support.elastic_actions import run_schedule
from support.simulated import MemoryStore, status
from support.simulated_trainers import Worker, rows, run
from support.sines import trained
from tsugi_kpool import SyncCallback, SyncConfig
from tsugi_kpool.runlog.client import Client
from tsugi_kpool.runlog.objects import MAGIC

pytestmark = pytest.mark.long("Trainer runs of several workers")

LEASING = {"rows", "wants", "chain"}
SAVING = dict(save_strategy="steps", save_steps=10)


@pytest.fixture
def world(trainer_world):
    return trainer_world


def bound(folder, data=None, overwrite=False, **settings):
    def sync():
        return SyncCallback(global_batch=True, overwrite=overwrite)

    return Worker(folder, data, sync=sync, **dict(max_steps=30) | settings)


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(4))
def test_actions_and_faults_lose_no_training(seed):
    assert run_schedule(seed)["finished"] >= 2


OTHERS = {
    "a different experiment, with learning_rate 0.01, not 0.02": dict(learning_rate=0.02),
    "a different experiment, with global batch size 4, not 8": dict(per_device_train_batch_size=8),
    "a different experiment, with other data": dict(data=rows(161)),
    "planned for 30 steps, not 20": dict(max_steps=20),
}


@pytest.mark.sample(4)
@pytest.mark.parametrize("reason", OTHERS)
@pytest.mark.parametrize("skew", [-86400, 86400])
def test_other_experiment_is_refused_by_name_whatever_its_clock(world, tmp_path, reason, skew, monkeypatch):
    live, other = bound(tmp_path), bound(tmp_path, **OTHERS[reason])
    monkeypatch.setattr("support.simulated.Process.unix_time", lambda self: world.now + skew * (self is other.process))
    run(world, live, other, delays=(0, 2))
    assert reason in str(other.error) and live.error is None and len(live.rates) == 30


@pytest.mark.sample(2)
@pytest.mark.parametrize("reason", OTHERS)
def test_other_experiment_starts_its_own_run_and_the_stopped_one_continues(world, tmp_path, reason):
    (first,) = run(world, bound(tmp_path, fail_at=22))
    (other,) = run(world, bound(tmp_path, **OTHERS[reason]))
    assert len(other.rates) == other.trainer.args.max_steps
    (again,) = run(world, bound(tmp_path))  # without a checkpoint
    assert 8 <= len(again.rates) <= 10
    assert set(first.samples + again.samples) == set(run(world, bound(tmp_path, overwrite=True))[0].samples)


def test_refusal_names_the_earlier_release_that_began_the_run(world, tmp_path):
    def worker(settings):
        return Worker(tmp_path, None, sync=lambda: SyncCallback(global_batch=True, experiment=settings), max_steps=30)

    earlier, today = worker({"--lora-r": 16, "data": "a"}), worker({"--lora-r": 16, "data": "b", "--goal": "memorize"})
    run(world, earlier, today, delays=(0, 2))
    assert "An earlier release began it" in str(today.error) and "--run-format 2" in str(today.error)


def test_same_experiment_fetches_or_extends_the_result(world, tmp_path):
    (first,) = run(world, bound(tmp_path, max_steps=10))
    (late,) = run(world, bound(tmp_path, max_steps=10))
    assert torch.equal(trained(late.model), trained(first.model)) and len(status(world).runs) == 1
    (longer,) = run(world, bound(tmp_path, max_steps=16))
    assert len(longer.rates) == 6 and not set(longer.samples) & set(first.samples)
    assert (status(world).state, status(world).steps, status(world).total_steps) == ("finished", 16, 16)


def test_overwrite_starts_again_and_a_second_machine_joins_it(world, tmp_path):
    run(world, bound(tmp_path / "old", fail_at=25, **SAVING))
    workers = [
        bound(tmp_path, overwrite=True, cost=0.2),
        bound(tmp_path, overwrite=True, cost=0.2),
        bound(tmp_path / "old"),
    ]
    first, second, stale = run(
        world, *workers, delays=(0, 2, 12), resume=(None, None, tmp_path / "old" / "checkpoint-20")
    )
    assert len(set(first.samples + second.samples)) == 120 and second.engine.ledger.id == first.engine.ledger.id
    assert "has started this experiment again" in str(stale.error)


@pytest.mark.parametrize("sync", [SyncCallback, lambda: SyncCallback(global_batch=True)], ids=["own batch", "global"])
def test_checkpoint_without_a_run_is_not_replaced_by_a_younger_run(world, tmp_path, sync):
    (alone,) = run(world, Worker(tmp_path / "alone", sync=None, max_steps=30, fail_at=21, **SAVING))
    eager, resumed = (Worker(tmp_path / name, sync=sync, max_steps=30, cost=0.2) for name in ("eager", "alone"))
    run(world, eager, resumed, delays=(0, 2), resume=(None, tmp_path / "alone" / "checkpoint-20"))
    assert eager.error is resumed.error is None and len(resumed.rates) <= 12 and len(eager.rates) <= 16
    assert not set(resumed.samples) & set(alone.samples[:80])
    assert torch.equal(trained(eager.model), trained(resumed.model))


def test_status_has_the_plan_and_the_time_left(world, tmp_path):
    seen = []
    world.main.spawn(lambda: (world.sleep(8), seen.append(status(world))))
    run(world, *(bound(tmp_path, cost=0.25) for _ in "ab"))
    assert seen[0].total_steps == 30 and seen[0].experiment["learning_rate"] == 0.01
    assert seen[0].seconds_left == pytest.approx((30 - seen[0].steps) * 0.5, rel=0.05)


@pytest.mark.parametrize("other", [dict(data=rows(100)), dict(learning_rate=0.02)], ids=["data", "rate"])
def test_script_without_a_binding_experiment_does_not_continue_an_unlike_run(world, tmp_path, other):
    run(world, Worker(tmp_path, max_steps=30, fail_at=20))
    assert len(run(world, Worker(tmp_path, max_steps=30, **other))[0].rates) == 30


def test_object_of_a_newer_format_stops_a_worker(world, tmp_path):
    run(world, bound(tmp_path, fail_at=4))
    newest = max(name for name in world.objects if "/log/" in name)
    world.objects[newest] = MAGIC + b"\x02" + world.objects[newest][len(MAGIC) + 1 :]
    assert "has format 2, and this version reads 1. Upgrade" in str(run(world, bound(tmp_path))[0].error)


def test_slow_download_of_the_adapter_is_not_a_timeout(world, tmp_path, monkeypatch):
    def slowly(store, name, *more, real=MemoryStore.wait):
        for _ in range(100 * name.startswith("index/")):
            world.sleep(1)
            store.transferred += rate
        return real(store, name, *more)

    run(world, Worker(tmp_path, max_steps=9, fail_at=4))
    monkeypatch.setattr(MemoryStore, "wait", slowly)
    for rate, error in ((0, "within 30 s (sync_timeout_s): no reply"), (10_000, "None")):  # noqa: B007
        (late,) = run(world, Worker(tmp_path, max_steps=9, sync=lambda: SyncCallback(SyncConfig(sync_timeout_s=30))))
        assert error in str(late.error)


def test_late_worker_with_its_own_data_takes_its_own_steps(world, tmp_path, recwarn):
    desk, laptop = run(world, Worker(tmp_path, max_steps=60), Worker(tmp_path, rows(90), max_steps=20), delays=(0, 6))
    assert len(laptop.rates) == 20 and laptop.rates[0] == desk.rates[0]
    assert any("counts this worker's own steps" in str(each.message) for each in recwarn)


def test_new_worker_continues_a_stopped_run(world, tmp_path):
    run(world, Worker(tmp_path, max_steps=30, fail_at=20))
    (again,) = run(world, Worker(tmp_path, max_steps=30))
    assert len(again.rates) < 30
    assert [each.steps >= 18 for each in status(world).runs] == [True]


def test_pickled_callback_of_3cd9813_trains(world, tmp_path):
    old = SyncCallback.__new__(SyncCallback)
    vars(old).update(config=None, flush_on_save=True, flush_on_evaluate=True, evaluate_whole_pool=True, pool=None)
    assert len(run(world, Worker(tmp_path, sync=lambda: pickle.loads(pickle.dumps(old)), max_steps=3))[0].rates) == 3


def test_worker_refuses_an_aggregator_that_leases_no_rows(world, tmp_path, monkeypatch):
    """The aggregator of 340339c ignores the fields that it does not know."""
    send = Client.send
    monkeypatch.setattr(
        Client, "send", lambda self, fields, *more: send(self, {k: fields[k] for k in fields.keys() - LEASING}, *more)
    )
    (worker,) = run(world, bound(tmp_path))
    assert "an older version aggregates run" in str(worker.error) and not worker.rates


@pytest.mark.filterwarnings("ignore:.*fork")
def test_forked_data_loaders_train_the_same_rows(world, tmp_path):
    (alone,) = run(world, bound(tmp_path, max_steps=20))
    (forked,) = run(world, bound(tmp_path, max_steps=20, overwrite=True, dataloader_num_workers=2))
    assert forked.error is None and forked.batches == alone.batches
