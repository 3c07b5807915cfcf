"""``Trainer`` with a coordinator: one schedule, one end, divided data. Workers run in simulated time unless they are ranks."""

from __future__ import annotations

import os
import statistics
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch.utils.data import DataLoader

from support.simulated_trainers import RATE, Stream, Worker, rows, run
from support.sines import trained
from support.sync_worker import launch
from tsugi_kpool import SyncCallback, SyncConfig
from tsugi_kpool.hf_trainer.shared_run import SharedRun
from tsugi_kpool.runlog.server import Server

pytestmark = pytest.mark.long("Trainer runs of several workers")


@pytest.fixture
def world(trainer_world):
    return trainer_world


ALONE = {
    "steps": dict(max_steps=9, warmup_steps=2),
    "epochs": dict(num_train_epochs=2.5, gradient_accumulation_steps=2, lr_scheduler_type="cosine"),
    "drop_last": dict(num_train_epochs=2, dataloader_drop_last=True),
    "stream": dict(max_steps=9, data=Stream(18)),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ALONE)
def test_one_worker_equals_plain_trainer(world, tmp_path, name):
    settings = {"data": rows(18)} | ALONE[name]
    plain, worker = Worker(tmp_path, sync=None, **settings), Worker(tmp_path, **settings)
    run(world, plain), run(world, worker)
    assert worker.rates == plain.rates and worker.batches == plain.batches
    assert worker.trainer.state.epoch == plain.trainer.state.epoch
    torch.testing.assert_close(trained(worker.model), trained(plain.model), atol=1e-4, rtol=0)
    assert worker.engine.ledger.status == "finished"


@pytest.mark.sample(2)
@pytest.mark.parametrize("order", ["random", "group_by_length", "sequential"])
def test_an_epoch_counts_the_samples_of_all_workers(world, tmp_path, order):
    settings = dict(num_train_epochs=1, train_sampling_strategy=order)
    first, second = run(world, Worker(tmp_path, **settings), Worker(tmp_path, **settings))
    samples = first.samples + second.samples
    assert 160 <= len(samples) <= 176 and len(set(samples)) == 160
    assert first.engine.ledger.samples == len(samples)
    assert max(first.rates[-1], second.rates[-1]) < 0.15 * RATE
    assert torch.equal(trained(first.model), trained(second.model))


def test_workers_divide_a_stream(world, tmp_path):
    first, second = run(world, *(Worker(tmp_path, Stream(400), max_steps=20) for _ in range(2)))
    assert len(set(first.samples) & set(second.samples)) <= 8 and max(first.samples + second.samples) < 180


def test_custom_loader_is_left_unchanged_and_identical_data_is_reported(world, tmp_path):
    workers = [Worker(tmp_path, num_train_epochs=1) for _ in range(2)]
    for worker in workers:
        worker.trainer.get_train_dataloader = lambda: list(DataLoader(rows(80), 4))
    with pytest.warns(UserWarning, match="began with the same batch"):
        run(world, *workers)
    assert all(worker.samples[:8] == list(range(8)) and 10 <= len(worker.batches) <= 12 for worker in workers)


def test_slow_and_late_workers_follow_the_run_and_end_with_it(world, tmp_path, caplog):
    settings = dict(max_steps=40, save_strategy="steps", eval_strategy="steps", save_steps=50, eval_steps=50)
    workers = [
        Worker(tmp_path / str(i), rows(400), cost, load_best_model_at_end=True, **settings)
        for i, cost in enumerate((0.05, 0.2, 0.05))
    ]
    fast, slow, late = run(world, *workers, delays=(0, 0, 6))
    assert len(fast.rates) >= 38 and len(slow.rates) <= 12 and 9 <= len(late.rates) <= 13
    assert late.rates[0] == pytest.approx(fast.rates[-len(late.rates)], abs=0.06 * RATE)
    for worker in workers:
        state = worker.trainer.state
        assert state.best_model_checkpoint.endswith(f"checkpoint-{state.global_step}")
        assert [row["run_step"] for row in state.log_history if "loss" in row][-1] == 40
        assert torch.equal(trained(worker.model), trained(fast.model))
    assert fast.seconds < 12 and "not final" not in caplog.text


def test_workers_with_their_own_datasets_train_on_all_of_them(world, tmp_path):
    shards = rows(120)[:60], rows(120)[60:]
    workers = run(world, *(Worker(tmp_path / str(i), shard, num_train_epochs=1) for i, shard in enumerate(shards)))
    for i, worker in enumerate(workers):
        assert len(worker.samples) == 60 and len(set(worker.samples) & set(range(60 * i, 60 * i + 60))) >= 52


def test_worker_with_a_shorter_schedule_is_told_and_does_not_wait(world, tmp_path, caplog):
    short, _ = run(world, Worker(tmp_path, max_steps=5), Worker(tmp_path, max_steps=30))
    assert short.seconds < 4 and "its adapter is not final" in caplog.text


def test_evaluation_by_epoch_follows_the_run(world, tmp_path):
    for worker in run(world, *(Worker(tmp_path, rows(64), num_train_epochs=2, eval_strategy="epoch") for _ in "ab")):
        epochs = [row["epoch"] for row in worker.trainer.state.log_history if "eval_loss" in row]
        assert epochs == pytest.approx([1, 2], abs=0.2)


def test_deltas_are_weighted_by_trained_tokens(world, tmp_path):
    (worker,) = run(world, Worker(tmp_path, max_steps=2, gradient_accumulation_steps=3))
    (record,) = worker.engine.ledger.workers.values()
    assert (record.batch_size, record.weight) == (12, 6.0)  # the square root of 36 tokens, for Adam


def test_each_worker_has_its_own_random_seed(world, tmp_path):
    seeds = []
    for _ in range(3):  # each fails, so that the next one continues the run
        run(world, Worker(tmp_path, max_steps=9, fail_at=1))
        seeds.append(torch.initial_seed())
    assert seeds[0] == 42 and len(set(seeds)) == 3


def test_balanced_batches_take_equally_long(world, tmp_path):
    def sync():
        return SyncCallback(balance_batches=True)

    settings = dict(sync=sync, num_train_epochs=1, per_device_train_batch_size=8)
    fast, slow = run(world, *(Worker(tmp_path, rows(400), cost, **settings) for cost in (0.025, 0.1)))
    assert [statistics.mode(map(len, each.batches)) for each in (fast, slow)] == [8, 2]
    assert len(set(fast.samples + slow.samples)) > 370 and fast.engine.ledger.samples < 430


SAVING = dict(max_steps=30, save_strategy="steps", save_steps=5)


def test_one_worker_resumes_with_the_same_rates_and_batches(world, tmp_path):
    (whole,) = run(world, Worker(tmp_path, rows(18), **SAVING | dict(max_steps=9, save_steps=3)))
    (rest,) = run(world, Worker(tmp_path, rows(18), **SAVING | dict(max_steps=9)), resume=[tmp_path / "checkpoint-6"])
    assert rest.rates == whole.rates[6:] and rest.batches == whole.batches[6:]


def test_checkpoint_of_another_worker_resumes_at_the_step_of_the_run(world, tmp_path, recwarn):
    first, second = Worker(tmp_path / "a", **SAVING), Worker(tmp_path / "b", **SAVING)
    run(world, first, second, delays=(0, 4), resume=(None, tmp_path / "a" / "checkpoint-5"))
    assert second.error is None and second.rates[0] < 0.5 * RATE and second.engine.ledger.id == first.engine.ledger.id
    assert torch.equal(trained(first.model), trained(second.model))
    assert not [warning for warning in recwarn if "checkpoint" in str(warning.message)]


def test_checkpoint_of_an_unrelated_run_is_a_conflict(world, tmp_path):
    run(world, Worker(tmp_path / "old", **SAVING | dict(max_steps=5)))
    live, stale = Worker(tmp_path / "live", max_steps=30), Worker(tmp_path / "old", **SAVING)
    run(world, live, stale, delays=(0, 2), resume=(None, tmp_path / "old" / "checkpoint-5"))
    assert "is training the unrelated run" in str(stale.error) and live.error is None and len(live.rates) == 30


def test_exception_leaves_the_run_unfinished(world, tmp_path):
    """The step that fails follows a checkpoint, so nothing is unsent."""
    worker = Worker(tmp_path, fail_at=6, **SAVING | dict(max_steps=8))

    def train_twice(checkpoint, train=worker.trainer.train):
        with pytest.raises(ZeroDivisionError):
            train()
        worker.first_run = worker.engine.ledger.id
        train()

    worker.trainer.train = train_twice
    run(world, worker)
    assert worker.engine.ledger.id == worker.first_run and len(worker.rates) == 6 + 3


def job(rank, folder, address):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")  # fmt: skip

    def sync():
        return SyncCallback(SyncConfig(sync_timeout_s=120.0), coordinator=address)

    settings = dict(sync=sync, ddp_backend="gloo", save_strategy="steps", save_steps=4, num_train_epochs=2)
    results, real = [], SharedRun._progress
    # One rank sees the run further along, as if a third worker's delta had reached it first.
    ahead = lambda self, own: real(self, own) + 4 * (rank == 1 and own > 5)  # noqa: E731
    for checkpoint, progress in ((None, ahead), (str(folder / "checkpoint-4"), real)):
        worker = Worker(folder, rows(48), 0.01, time.sleep, **settings)
        with mock.patch.object(SharedRun, "_progress", progress):
            worker.trainer.train(checkpoint)
        results.append((worker.trainer.state.global_step, worker.batches, trained(worker.model)))
        dist.barrier()
    return results


def test_ranks_of_a_job_stop_together_and_resume(tmp_path):
    server = Server("127.0.0.1", 0, key := b"0123456789abcdef")
    try:
        ranks = launch(2, job, tmp_path, f"127.0.0.1:{server.port}#{key.hex()}", timeout=300.0)
    finally:
        server.close()
    for (steps, batches, weights), (other_steps, other_batches, other_weights) in zip(*ranks):
        assert steps == other_steps and torch.equal(weights, other_weights)
        assert batches[0] != other_batches[0]
    (first_steps, *_), (steps, batches, weights) = ranks[0]
    assert first_steps < 12 and (steps, len(batches)) == (12, 8)
    saved = load_file(tmp_path / "checkpoint-12" / "adapter_model.safetensors")
    assert torch.equal(torch.cat([value.flatten() for value in saved.values()]), weights)
