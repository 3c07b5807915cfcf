"""One global batch that workers and ranks divide: the same steps and every row, for any number of workers."""

import os
import statistics
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from support.pool_models import two_linears
from support.simulated_trainers import RATE, Stream, Worker, rows, run
from support.sines import adamw, batch, loss_of, trained
from support.sync_worker import launch
from tsugi_kpool import BalancedBatchSampler, SyncCallback, SyncConfig, attach
from tsugi_kpool.sync import batch_sizer

pytestmark = pytest.mark.long("Trainer runs of several workers")


def worker(folder, count=320, config=None, **settings):
    usual = dict(num_train_epochs=1, per_device_train_batch_size=8)
    return Worker(folder, rows(count), sync=lambda: SyncCallback(config, global_batch=True), **usual | settings)


def mean_size(each):
    return statistics.fmean(map(len, each.batches[len(each.batches) // 2 : -2]))


@pytest.mark.parametrize("settings", [{}, dict(gradient_accumulation_steps=2, num_train_epochs=2.5, warmup_steps=2)])
def test_one_worker_equals_plain_trainer(trainer_world, tmp_path, settings):
    ours = worker(tmp_path, 42, **settings)
    plain = Worker(tmp_path, rows(42), sync=None, **dict(num_train_epochs=1, per_device_train_batch_size=8) | settings)
    run(trainer_world, plain), run(trainer_world, ours)
    assert ours.rates == plain.rates and ours.batches == plain.batches
    assert ours.trainer.state.num_train_epochs == plain.trainer.state.num_train_epochs
    torch.testing.assert_close(trained(ours.model), trained(plain.model), atol=1e-4, rtol=0)


@pytest.mark.sample(1)
@pytest.mark.parametrize("costs, sizes", [((0.1, 0.1), (4, 4)), ((0.1, 0.2, 0.4), (32 / 7, 16 / 7, 8 / 7))])
def test_workers_divide_each_step_by_throughput(trainer_world, tmp_path, caplog, costs, sizes):
    workers = run(trainer_world, *(worker(tmp_path, cost=cost) for cost in costs))
    samples = [sample for each in workers for sample in each.samples]
    assert set(samples) == set(range(320)) and len(samples) <= 330
    assert [mean_size(each) for each in workers] == pytest.approx(sizes, abs=0.3)
    assert len(workers[0].rates) == pytest.approx(40, abs=3) and workers[0].engine.ledger.steps == 40
    assert workers[0].rates[20] == pytest.approx(RATE / 2, abs=RATE / 15)
    assert all(torch.equal(trained(each.model), trained(workers[0].model)) for each in workers)
    assert "grown" not in caplog.text and "not final" not in caplog.text


@pytest.mark.sample(1)
@pytest.mark.parametrize("dies_at", [5, 30, 38])
def test_rows_of_a_dead_worker_are_trained_by_another(trainer_world, tmp_path, dies_at):
    survivor, victim = worker(tmp_path), worker(tmp_path)

    class Kill(TrainerCallback):
        def on_step_begin(self, args, state, *_, **__):
            if state.global_step == dies_at:
                victim.process.kill()

    victim.trainer.add_callback(Kill)
    run(trainer_world, survivor, victim)
    assert set(survivor.samples + victim.samples[: 4 * dies_at]) == set(range(320))
    assert survivor.engine.ledger.status == "finished" and survivor.engine.ledger.steps == 40
    assert dies_at > 5 or mean_size(survivor) == 8


@pytest.mark.sample(2)
@pytest.mark.parametrize("count, fixed, grows", [(960, 1.0, True), (320, 1.0, False), (960, 0.02, False)])
def test_batch_grows_only_in_a_long_run_of_inefficient_shares(trainer_world, tmp_path, caplog, count, fixed, grows):
    workers, used = [worker(tmp_path, count, cost=0.02, fixed=fixed, lr_scheduler_type="constant") for _ in "ab"], []
    with mock.patch("tsugi_kpool.sync.engine.estimate_factor", return_value=1.0):
        workers[0].trainer.create_optimizer().register_step_post_hook(
            lambda o, *_: used.append(o.param_groups[0]["lr"])
        )
        run(trainer_world, *workers)
    assert sum(map(mean_size, workers)) == pytest.approx(16 if grows else 8, abs=0.5)
    assert used[-5] == pytest.approx(RATE * (2**0.5 if grows else 1), rel=0.05)
    assert caplog.text.count("the global batch has grown from 8 to about") == 2 * grows


def test_batch_grows_with_more_workers_than_rows(trainer_world, tmp_path, caplog):
    workers = run(trainer_world, *(worker(tmp_path, 120, per_device_train_batch_size=2, cost=0.3) for _ in range(4)))
    assert {mean_size(each) for each in workers} == {1} and "grown from 2 to about 4" in caplog.text


@pytest.mark.sample(2, of="slow elastic runs")
def test_batch_grows_on_a_link_that_is_too_slow_for_shorter_steps(trainer_world, tmp_path, caplog):
    trainer_world.latency_s = 1.5
    workers = run(trainer_world, *(worker(tmp_path, 3200, cost=0.02, logging_steps=1000) for _ in "ab"))
    assert mean_size(workers[0]) > 6 and "has grown" in caplog.text
    assert {sample for each in workers for sample in each.samples} == set(range(3200))


def test_checkpoint_of_two_workers_continues_alone(trainer_world, tmp_path, monkeypatch):
    saving = dict(save_strategy="steps", save_steps=20, fail_at=21)
    first, second = run(trainer_world, worker(tmp_path / "a", **saving), worker(tmp_path / "b", **saving))
    monkeypatch.delenv("TSUGI_KPOOL_COORDINATOR")
    (alone,) = run(trainer_world, worker(tmp_path / "a"), resume=[tmp_path / "a" / "checkpoint-20"])
    before = [sample for each in (first, second) for batch in each.batches[:20] for sample in batch]
    assert set(before + alone.samples) == set(range(320)) and len(alone.rates) == pytest.approx(20, abs=1)
    assert alone.rates[0] == pytest.approx(RATE / 2, abs=RATE / 30) and 0 < alone.rates[-1] <= RATE / 40


def test_stream_has_no_global_batch(trainer_world, tmp_path):
    stream = Worker(tmp_path, Stream(8), sync=lambda: SyncCallback(global_batch=True), max_steps=2)
    with pytest.raises(ValueError, match="global_batch=True needs a dataset with a length"):
        stream.trainer.train()


def unequal_ranks(rank, folder):
    """Rank 1 is three times slower, first under ``Trainer`` and then with the sampler."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")  # fmt: skip
    clock, config = SimpleNamespace(now=0.0), SyncConfig(sync_timeout_s=120.0)

    def spend(seconds):
        clock.now += seconds

    with mock.patch.object(batch_sizer, "time", SimpleNamespace(perf_counter=lambda: clock.now)):
        each = worker(
            folder, 157, config, cost=1 + 2 * rank, sleep=spend, per_device_train_batch_size=4, ddp_backend="gloo"
        )
        each.trainer.train()
        torch.manual_seed(0)
        model, batches = get_peft_model(two_linears(), LoraConfig(r=2, target_modules="all-linear")), []
        with attach(model, optimizer=(optimizer := adamw(model)), config=config) as sync:
            sampler = BalancedBatchSampler(range(157), 8, sync, global_batch=True)
            for indices in DataLoader(range(157), batch_sampler=sampler):
                with sampler.step(len(indices)):
                    loss_of(model, batch(0, 0)).backward()
                    spend(len(indices) * (1 + 2 * rank))
                optimizer.step()
                batches.append(indices.tolist())
    return (each.batches, trained(each.model)), (batches, trained(model))


def test_ranks_divide_each_step_by_throughput(tmp_path):
    for (fast, first), (slow, second) in zip(*launch(2, unequal_ranks, tmp_path, timeout=300.0)):
        assert len(fast) == len(slow) == 20 and torch.equal(first, second)
        assert sorted(sum(fast + slow, [])) == list(range(157))
        assert (len(fast[10]), len(slow[10])) == (6, 2)
