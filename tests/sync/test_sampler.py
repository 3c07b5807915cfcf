"""``BalancedBatchSampler``, the controller of its batch size, and the division of the data."""

from __future__ import annotations

import random
import statistics
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader

from support.pool_models import two_linears
from support.simulated import Process, World
from support.sines import adamw, batch, loss_of, trained
from support.sync_worker import launch
from tsugi_kpool import BalancedBatchSampler, SyncConfig, attach
from tsugi_kpool.runlog.ledger import Ledger, WorkerRecord
from tsugi_kpool.sync import batch_sizer
from tsugi_kpool.sync.batch_sizer import BatchSizer, Pace
from tsugi_kpool.sync.coordinator import worker as worker_
from tsugi_kpool.sync.data_share import DataShare
from tsugi_kpool.sync.handle import Sync

# ---- The size ----------------------------------------------------------------------------------------------------------


def simulate(costs, max_sizes=None, noise=0.0, steps=600):
    """Return each worker's size at every step. ``costs`` are functions of the size and the step."""
    sizers, generator = [BatchSizer(n) for n in max_sizes or [16] * len(costs)], random.Random(0)
    times, sizes, reported = [[] for _ in costs], [[] for _ in costs], {}
    for step in range(steps):
        for i, (sizer, cost) in enumerate(zip(sizers, costs)):
            size = sizer.size
            sizes[i].append(size)
            times[i].append(cost(size, step) * generator.lognormvariate(0, noise))
            sizer.update(Pace(size, times[i][-1]), [pace for k, pace in reported.items() if k != i])
            reported[i] = Pace(size, statistics.median_low(times[i][-5:]))
    return sizes


def linear(per_sample, fixed=0.0):
    return lambda size, step: fixed + per_sample * size


def test_sizes_follow_the_speeds_within_a_few_steps():
    sizes = simulate([linear(cost) for cost in (1, 2, 4, 8, 100)])
    assert [each[6] for each in sizes] == [statistics.mode(each) for each in sizes] == [16, 8, 4, 2, 1]
    assert all(each.count(each[6]) > 0.9 * len(each) for each in sizes)


@pytest.mark.parametrize("noise, mean_size", [(0.05, 15.9), (0.2, 15), (0.4, 13)])
@pytest.mark.parametrize("fixed", [0, 16, 1000])
def test_noise_does_not_shrink_the_batches_of_equal_workers(noise, mean_size, fixed):
    for sizes in simulate([linear(1, fixed)] * 8, noise=noise):
        assert statistics.mean(sizes[300:]) > mean_size


def test_noisy_slow_workers_match_the_fast_one():
    fast, *slow = simulate([linear(1), *[linear(8)] * 7], noise=0.2)
    assert statistics.mean(fast) > 15.5 and all(1.7 < statistics.mean(each[10:]) < 2.6 for each in slow)


def test_fixed_cost_of_a_step_is_taken_into_account():
    assert statistics.mode(simulate([linear(1, 4), linear(3, 8)])[1]) == 4


def test_batch_is_kept_if_a_smaller_one_is_no_faster():
    assert statistics.mean(simulate([linear(0.001, 1), linear(0.001, 2)])[1]) > 14


@pytest.mark.parametrize("per_sample, fixed", [(1, 0), (1, 16), (0.1, 16)])
def test_batch_recovers_after_a_slow_phase(per_sample, fixed):
    def cost(size, step):
        return fixed + per_sample * size + 10 * size * (step < 100)

    first, second = simulate([linear(per_sample, fixed), cost])
    assert set(first) == {16} and min(second) <= 2 and set(second[300:]) == {16}


def test_worker_with_the_highest_throughput_sets_the_time():
    """A slow worker with a small batch has shorter steps, but must not shrink the batch of a fast one."""
    assert [set(each) for each in simulate([linear(1), linear(4)], [32, 2])] == [{32}, {2}]
    assert [statistics.mode(each) for each in simulate([linear(1), linear(2)], [8, 64])] == [8, 4]


def test_shares_are_disjoint_complete_and_proportional():
    shares = [DataShare({i}) for i in (0, 2, 5)]
    rates = {0: 6.0, 2: 2.0, 5: 0.0}
    workers = {str(i): WorkerRecord("", i, status="training", step_s=1.0, batch_size=rate) for i, rate in rates.items()}
    for share in shares:
        share.follow(Ledger("run", workers=workers))
    owned = [[x for x in range(1000, 1120) if x in share] for share in shares]
    assert sorted(sum(owned, [])) == list(range(1000, 1120))
    assert [len(each) for each in owned] == pytest.approx([60, 20, 40], abs=2)


# ---- The sampler -------------------------------------------------------------------------------------------------------


def lora_model():
    torch.manual_seed(0)
    return get_peft_model(two_linears(), LoraConfig(r=2, target_modules="all-linear"))


def train_epoch(sampler, model, optimizer, spend, length):
    batches = []
    for indices in DataLoader(range(length), batch_sampler=sampler):
        with sampler.step(len(indices)):
            loss_of(model, batch(int(indices[0]), 0)).backward()
            spend(len(indices))
        optimizer.step()
        optimizer.zero_grad()
        batches.append(indices.tolist())
    return batches


def test_one_process_shuffles_every_epoch_and_resumes():
    model = lora_model()
    with attach(model) as sync:
        sampler = BalancedBatchSampler(range(10), 4, sync, seed=3)
        first, second = (train_epoch(sampler, model, adamw(model), lambda n: None, 10) for _ in range(2))
        assert [len(each) for each in first] == [4, 4, 2] and len(sampler) == 3 and first != second
        assert sorted(sum(first, [])) == sorted(sum(second, [])) == list(range(10))
        third = list(sampler)
        with sampler.step(4):
            pass
        assert list(BalancedBatchSampler(range(10), 4, sync, seed=3)) == third[1:]


@pytest.mark.long("long runs in simulated time")
def test_elastic_workers_cover_an_epoch_at_equal_step_times():
    results = {}

    def work(process, cost, delay):
        world.sleep(delay)
        model = lora_model()
        optimizer = adamw(model)
        with mock.patch.object(worker_, "Clock", lambda: process):
            sync = Sync(model, SyncConfig(), optimizer, None, (process.address, None))
        with sync:
            sampler = BalancedBatchSampler(range(2000), 16, sync)
            batches = train_epoch(sampler, model, optimizer, lambda n: world.sleep(n * cost), 2000)
        results[cost] = batches, world.now

    with World(0, embedded=True).running() as world:
        for cost, delay in ((0.02, 0), (0.04, 0.5), (0.08, 5)):
            (process := Process(world)).spawn(lambda args=(process, cost, delay): work(*args))
        world.sleep(60)
    assert {cost: statistics.mode(map(len, each)) for cost, (each, _) in results.items()} == {
        0.02: 16,
        0.04: 8,
        0.08: 4,
    }
    seen = [index for batches, _ in results.values() for each in batches for index in each]
    assert set(seen) == set(range(2000)) and len(seen) < 2100
    assert max(end for _, end in results.values()) < 30  # the fastest alone needs 40 s


def unequal_ranks(rank):
    model, clock, weights = lora_model(), SimpleNamespace(now=0.0), []
    optimizer = adamw(model)

    def spend(samples):
        clock.now += samples * (1 + 3 * rank)

    with attach(model, optimizer=optimizer, config=SyncConfig(sync_timeout_s=60.0)) as sync:
        end, gather = sync.end, mock.Mock(wraps=sync.engine.ranks.gather)
        sync.end = lambda step, active, weight: (weights.append(weight), end(step, active, weight))
        sync.engine.ranks.gather = gather
        sampler = BalancedBatchSampler(range(960), 16, sync)
        with mock.patch.object(batch_sizer, "time", SimpleNamespace(perf_counter=lambda: clock.now)):
            batches = train_epoch(sampler, model, optimizer, spend, 960)
    return batches, weights, gather.call_count, trained(model)


@pytest.mark.long("two ranks")
def test_ranks_take_equally_many_steps_of_equal_duration():
    (fast, _, gathers, first), (slow, weights, _, second) = launch(2, unequal_ranks, timeout=240.0)
    assert len(fast) == len(slow) == 30 and gathers == 6 and torch.equal(first, second)
    assert {len(each) for each in fast} == {16} and statistics.mode(map(len, slow)) == 4
    assert weights == [len(each) ** 0.5 for each in slow]
    assert not set(sum(fast, [])) & set(sum(slow, []))


def test_loop_that_is_not_measured_warns():
    with attach(lora_model()) as sync, pytest.warns(UserWarning, match=r"with sampler\.step"):
        for _ in BalancedBatchSampler(range(8), 4, sync):
            with sync.step():
                pass


def test_invalid_arguments_are_named():
    with attach(lora_model()) as sync:
        with pytest.raises(ValueError, match="batch_size is 0, expected an integer of at least 1"):
            BalancedBatchSampler(range(8), 0, sync)
        with pytest.raises(TypeError, match="dataset is a range_iterator, expected one with a length"):
            BalancedBatchSampler(iter(range(8)), 4, sync)
        with pytest.raises(TypeError, match="sync is a NoneType"):
            BalancedBatchSampler(range(8), 4, None)
        with pytest.raises(ValueError, match="samples is -1"), BalancedBatchSampler(range(8), 4, sync).step(-1):
            pass
