"""The protocol of elastic runs, in simulated time: commits, weights, history and damaged objects."""

from __future__ import annotations

import math
import warnings

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from support.elastic_schedules import FRAGMENTS, CountingWorker, open_log, read_result, run_schedule, unscaled
from support.simulated import KEY, MemoryStore, Process, World
from tsugi_kpool import SyncConfig, SyncError
from tsugi_kpool.runlog import log as log_
from tsugi_kpool.runlog.codec import ENCODINGS, Part, encode, square_sum
from tsugi_kpool.runlog.ledger import WorkerRecord, mix
from tsugi_kpool.runlog.objects import Contents, seal, unseal
from tsugi_kpool.runlog.store import InvalidObject
from tsugi_kpool.sync.coordinator.worker import CoordinatorSync

STEP_S = 0.2


@pytest.fixture(params=["coordinator", "bucket"])
def world(request):
    with World(0, embedded=request.param == "coordinator").running() as made:
        yield made


@pytest.fixture
def counted():
    with unscaled():
        yield


def join(world, number, **config):
    """Return a worker whose steps the test takes. Its client runs in a process of its own."""
    process = Process(world)
    worker = CountingWorker(number, process.address, world.foreground(process), **config)
    worker.process = process
    return worker


def train(world, workers, steps, **step):
    for _ in range(steps):
        for worker in workers:
            worker.step(**step)
        world.sleep(STEP_S)


def counts(worker, count=2):
    worker.engine.flush()
    return worker.counts.mean(0)[:count].tolist()


def checkpoint(worker):
    worker.engine.flush()
    return worker.engine.state_dict(), worker.counts.clone()


def resume(worker, saved):
    with torch.no_grad():
        for p, values in zip(worker.params, saved[1]):
            p.copy_(values)
    worker.engine.resume(saved[0])
    return worker


def names(world, part):
    return sorted(name for name in world.objects if part in name)


# ---- Exactly once ------------------------------------------------------------------------------------------------------


@pytest.mark.long("simulates many schedules")
@pytest.mark.parametrize("first", [0, *(pytest.param(i, marks=pytest.mark.exhaustive) for i in (20, 40, 60))])
def test_each_delta_is_counted_once_under_faults(first):
    for seed in range(first, first + 20):
        assert sum(run_schedule(seed).values()) == 6


@pytest.mark.long("long runs in simulated time")
def test_paused_aggregator_cannot_fork_the_log(counted):
    """It wakes up inside the write of an entry that has since been written by another, and deleted."""
    with World(0, embedded=False).running() as world:
        first, second = join(world, 0), join(world, 1)
        train(world, [first, second], 3)
        sleeper = next(w for w in (first, second) if w.engine.client.id == w.engine.ledger.aggregator)
        other, store = second if sleeper is first else first, sleeper.engine.client.objects.store
        put, stale = store.put, []

        def put_late(name, data, exclusive=False):
            if "/log/" not in name or stale:
                return put(name, data, exclusive)
            stale.append(name)
            world.sleep(60)
            stale.append(put(name, data, exclusive))
            return stale[-1]

        store.put = put_late
        train(world, [sleeper], 2)
        train(world, [other], 320)
        assert stale[1] is True
        counts(sleeper)
        assert counts(other) == counts(sleeper) == [first.steps, second.steps]


@pytest.mark.long("long runs in simulated time")
@pytest.mark.sample(1)
def test_storage_is_bounded(world):
    workers = [join(world, 0), join(world, 1)]
    sizes = []
    for _ in range(8):
        train(world, workers, 40)
        sizes.append(len(world.objects))
    assert read_result(world).ledger.version > 300
    assert max(sizes) <= 2 * log_.SNAPSHOT_ENTRIES[0] + log_.EARLIER_SNAPSHOTS + 12


def test_catch_up_passes_compacted_entries_at_once(world, monkeypatch):
    worker = join(world, 0)
    reader = open_log(world)
    train(world, [worker], 60)
    worker.engine.flush()
    assert log_.Index.read(reader.objects).snapshots[reader.id][-2] > reader.state.ledger.version
    monkeypatch.setattr(log_, "CHECK_S", math.inf)
    assert not reader.follow()
    reader.catch_up()
    assert reader.state.ledger.steps == 60
    assert torch.equal(torch.cat(reader.state.weights), torch.cat(read_result(world).weights))


@pytest.mark.parametrize("wire_dtype", ["int4", "int8"])
def test_quantization_error_is_not_lost(world, counted, wire_dtype):
    workers, total = [join(world, i, wire_dtype=wire_dtype) for i in range(2)], 0
    for _ in range(20):
        for worker in workers:
            worker.step(size=0.0)
            for p, noise in zip(worker.params, change := torch.randn(worker.counts.shape)):
                p.data += noise
            total += change
        world.sleep(STEP_S)
    for worker in (*workers, workers[0]):
        worker.engine.flush()
    assert torch.equal(workers[0].counts, workers[1].counts)
    torch.testing.assert_close(workers[0].counts, total, atol=1e-3, rtol=0)


def test_store_that_ignores_conditions_is_refused(monkeypatch):
    put = MemoryStore.put
    monkeypatch.setattr(MemoryStore, "put", lambda self, name, data, exclusive=False: put(self, name, data))
    with World(0, embedded=False).running() as world, pytest.raises(SyncError, match="ignores conditional writes"):
        join(world, 0)


# ---- Weights of deltas -------------------------------------------------------------------------------------------------


def test_factors_follow_speed_staleness_and_weight():
    result = mix({"fast": WorkerRecord(step_s=0.1), "slow": WorkerRecord(step_s=0.4)})
    assert result.factors == pytest.approx({"fast": 8 / 9, "slow": 4 / 9})  # 8/9 + 4/9 / 4 = 1 step
    assert result.shares == pytest.approx({"fast": 8 / 9, "slow": 1 / 9})
    result = mix({"large": WorkerRecord(step_s=0.1, weight=3), "small": WorkerRecord(step_s=0.1, weight=1)})
    assert (result.factors, result.noise) == (pytest.approx({"large": 0.75, "small": 0.25}), pytest.approx(10 / 16))


@pytest.mark.long("long runs in simulated time")
@pytest.mark.sample(2)
@pytest.mark.parametrize("idles", [False, True])
def test_paused_workers_do_not_dilute_the_others(world, idles):
    workers = [join(world, i) for i in range(4)]
    train(world, workers, 20)
    before = [counts(worker, 4) for worker in workers][-1]
    assert before == pytest.approx([5] * 4, abs=1)
    for _ in range(100):
        for worker in workers[1:] if idles else ():
            worker.step(size=0.0, weight=0.0)
        train(world, workers[:1], 1)
    assert counts(workers[0])[0] - before[0] == pytest.approx(100, abs=5)
    assert len(workers[0].engine.peers) == 3


def test_workers_share_progress(world, caplog):
    fast, slow = join(world, 0), join(world, 1)
    for step in range(80):
        if step % 4 == 0:
            slow.step(weight=8)
        train(world, [fast], 1, weight=8)
    for worker in (fast, slow, fast):
        worker.engine.flush()
    assert [worker.engine.worker_index for worker in (fast, slow)] == [0, 1]
    assert (slow.engine.run_steps, slow.engine.run_samples) == (80, 800)
    assert (fast.engine.run_steps, fast.engine.run_samples) == (80, 800)
    assert caplog.text.count("4.0 times as long") == caplog.text.count("a batch size of 2 instead of 8") == 1


@pytest.mark.long("long runs in simulated time")
@pytest.mark.sample(3)
@pytest.mark.parametrize("noise", [0.0, 30.0])
@pytest.mark.parametrize("paces", [[1], [1, 1], [1, 1, 2, 4]])
def test_lr_factor_restores_the_noise_of_one_step(paces, noise):
    with World(0, embedded=True).running() as world:
        nodes = []
        for pace in paces:
            model, process = nn.ParameterList(nn.Parameter(torch.zeros(4096)) for _ in range(FRAGMENTS)), Process(world)
            optimizer = torch.optim.AdamW(model, weight_decay=0.0)
            given = {"model": model, "optimizer": optimizer, "clock": world.foreground(process)}
            engine = CoordinatorSync([[p] for p in model], SyncConfig(fragments_per_sync=1), process.address, **given)
            nodes.append((pace, engine, optimizer, model))
        for tick in range(60):
            for _, engine, optimizer, model in (each for each in nodes if tick % each[0] == 0):
                engine.before_step(tick)
                for p in model:
                    p.grad = 1 + noise * torch.randn(p.shape)
                engine.after_step(tick)
                optimizer.step()
            world.sleep(STEP_S)
        wanted = sum(pace**-1.5 for pace in paces) / math.sqrt(sum(pace**-2 for pace in paces)) if noise else 1.0
        assert [engine.lr_factors[0] for _, engine, _, _ in nodes] == pytest.approx([wanted] * len(paces), rel=0.2)
        world.down_until = math.inf
        for tick in range(60, 100):  # an isolated worker is not scaled
            nodes[0][1].before_step(tick)
            nodes[0][1].after_step(tick)
            world.sleep(STEP_S)
        assert nodes[0][1].lr_factors[0] == 1.0


@pytest.mark.parametrize("is_first", [False, True])
def test_worker_with_huge_deltas_is_rejected(world, counted, is_first):
    good, bad = join(world, 0), join(world, 1)
    train(world, [bad] if is_first else [good], 10, size=100.0 if is_first else 1.0)
    with pytest.raises(SyncError, match=r"rejected this worker: its updates are 1\d\d times as large.*learning rate"):
        for _ in range(30):
            bad.step(size=100.0)
            train(world, [good], 1)
    assert counts(good)[0] == good.steps
    assert is_first or counts(good)[1] == 0


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("numel", [300, 100_001])
def test_size_of_a_delta_is_estimated(encoding, numel):
    values = 3 * torch.randn(numel)
    assert square_sum(encode(0, values, encoding)[0], numel) == pytest.approx(9 * numel, rel=0.3)
    values[-1] = math.inf
    assert not math.isfinite(square_sum(encode(0, values, encoding)[0], numel))


@pytest.mark.long("long runs in simulated time")
def test_warmup_is_not_rejected(world):
    fast, slow = join(world, 0), join(world, 1)
    for step in range(200):
        if step % 16 == 0:
            slow.step(size=slow.steps)
        train(world, [fast], 1, size=fast.steps)
    assert fast.engine.flush() and slow.engine.flush()


# ---- Identity ----------------------------------------------------------------------------------------------------------


def test_finished_run_is_followed_by_a_new_one(world):
    first = join(world, 0)
    train(world, [first], 30)
    first.engine.flush_and_close()
    assert read_result(world).ledger.status == "finished"
    world.sleep(1)
    second = join(world, 1)
    assert counts(second) == [0, 0] and second.engine.worker_index == 0
    assert len(names(world, first.engine.ledger.id)) == 1 + len(names(world, f"{first.engine.ledger.id}/status"))


@pytest.mark.parametrize("end", ["kill", "error", "unflushed"])
def test_unfinished_run_is_continued(world, caplog, end):
    first = join(world, 0)
    train(world, [first], 30)
    first.engine.flush()
    first.step()
    first.process.kill() if end == "kill" else first.engine.close(KeyboardInterrupt() if end == "error" else None)
    world.sleep(86400 if not world.embedded else 700)
    assert counts(join(world, 1)) == [30, 0]
    assert [line for line in caplog.messages if "run" in line] == [
        f"continuing the unfinished run {first.engine.ledger.id} at memory, from its adapter of step 30. For a "
        "separate experiment, add a run name to the address"
    ]


@pytest.mark.parametrize("is_alive", [False, True])
def test_run_ends_with_its_last_live_worker(world, counted, caplog, is_alive):
    first, second = join(world, 0), join(world, 1)
    train(world, [first, second], 10)
    second.engine.flush()
    if not is_alive:
        second.process.kill()
    first.engine.flush_and_close()
    assert "1 more may still train, so its adapter is not final" in caplog.text
    assert counts(join(world, 2)) == ([10, 10] if is_alive else [0, 0])


def test_sleeper_continues_a_run_that_has_finished(world, counted):
    sleeper, other = join(world, 0), join(world, 1)
    train(world, [sleeper, other], 10)
    sleeper.process.paused_until = world.now + 20
    train(world, [other], 60)
    other.engine.flush_and_close()
    world.sleep(20)
    train(world, [sleeper], 5)
    assert counts(sleeper) == [15, 70]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_later_checkpoint_wins(world, order):
    first, saved = join(world, 0), []
    for steps in (5, 25):
        train(world, [first], steps)
        saved.append(checkpoint(first))
    first.engine.close()
    fresh = join(world, 3)
    workers = [resume(join(world, 1), saved[i]) for i in order]
    world.sleep(3)
    assert [counts(worker)[0] for worker in (*workers, fresh)] == [30] * 3
    assert workers[0].engine.ledger.version > first.engine.ledger.version


def test_checkpoint_of_another_run_is_refused(world):
    first = join(world, 0)
    train(world, [first], 30)
    saved = checkpoint(first)
    first.engine.close()
    other = join(world, 1)
    train(world, [other], 5)
    other.engine.flush()
    late = join(world, 0)
    with pytest.raises(SyncError, match=r"has step 30 of run \w+, but memory is training the unrelated run.*run name"):
        resume(late, saved)
    assert torch.equal(late.counts, saved[1]) and counts(other) == [0, 5]


def test_checkpoint_without_a_run_joins_with_a_warning(world):
    first = join(world, 0)
    train(world, [first], 5)
    state, weights = checkpoint(first)
    del state["run"]
    with pytest.warns(UserWarning, match="belongs to no elastic run, so its adapter was replaced"):
        assert counts(resume(join(world, 1), (state, weights + 1))) == [5, 0]


@pytest.mark.parametrize("kept", ["nothing", "a backup"])
def test_workers_restore_a_store_that_has_lost_the_run(world, counted, kept):
    stale, current = join(world, 0), join(world, 1)
    train(world, [stale, current], 10)
    stale.engine.flush()
    backup, stale.process.paused_until = dict(world.objects), world.now + 5
    train(world, [current], 20)
    current.engine.flush()
    current.process.paused_until = world.now + 10
    world.objects = backup if kept == "a backup" else {}
    if world.embedded:
        world.coordinator.kill()
        world.start_coordinator()
    world.sleep(40)
    train(world, [stale, current], 5)
    counts(stale)
    assert counts(current) == counts(stale) == [15, 35]


def test_conflicting_histories_are_both_kept(world):
    sleeper = join(world, 0)
    train(world, [sleeper], 30)
    sleeper.engine.flush()
    sleeper.process.paused_until, world.objects = world.now + 10, {}
    fresh = join(world, 1)
    train(world, [fresh], 100)
    with pytest.raises(SyncError, match="unrelated run.*This worker's adapter was saved to") as error:
        sleeper.step()
    saved = load_file(f"{str(error.value).rpartition(' to ')[2]}/parameters.safetensors")
    assert saved["0"][0] == sleeper.counts[0, 0] == 30 and counts(fresh) == [0, 100]


# ---- Invalid objects ---------------------------------------------------------------------------------------------------

DAMAGE = {
    "truncated": lambda name, data: data[: len(data) // 2],
    "empty": lambda name, data: b"",
    "oversized": lambda name, data: data + bytes(1 << 23),
    "another key": lambda name, data: b"".join(seal(b"another key", name, unseal(KEY, name, data))),
    "moved": lambda name, data: b"".join(seal(KEY, "elsewhere", unseal(KEY, name, data))),
}


@pytest.mark.long("long runs in simulated time")
@pytest.mark.pairwise
@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("kind", ["message", "entry", "snapshot", "header"])
def test_run_continues_after_an_invalid_object(world, counted, caplog, kind, damage):
    first = join(world, 0)
    train(world, [first], 21)
    first.engine.flush()
    first.engine.flush()
    world.sleep(0.1)
    if kind == "message":
        store, damaged = first.engine.client.objects.store, []
        put = store.put

        def put_damaged(name, data, exclusive=False):
            if "/inbox/" in name and not damaged:
                damaged.append(name)
                data = DAMAGE[damage](name, bytes(data))
            return put(name, data, exclusive)

        store.put = put_damaged
    else:
        damaged = names(
            world, {"entry": "/log/", "snapshot": "index/" + first.engine.ledger.id, "header": "index/000001"}[kind]
        )[-1:]
        world.objects[damaged[0]] = DAMAGE[damage](damaged[0], world.objects[damaged[0]])
    second = join(world, 1)
    train(world, [first, second], 10)
    counts(first)
    assert counts(second) == counts(first) == [31, 10]
    assert f"object {damaged[0]} at memory is invalid" in caplog.text + " ".join(world.announced)


@pytest.mark.parametrize("is_missing", [False, True])
def test_only_a_lost_entry_is_lost_when_everything_has_died(world, counted, caplog, monkeypatch, is_missing):
    monkeypatch.setattr(log_, "SNAPSHOT_ENTRIES", (512, 512))
    first = join(world, 0)
    train(world, [first], 12)
    first.engine.flush()
    first.process.kill()
    name = names(world, "/log/")[6]
    (lost,) = unseal(KEY, name, world.objects.pop(name)).parts
    if not is_missing:
        world.objects[name] = b"garbage"
    if world.embedded:
        world.coordinator.kill()
        world.start_coordinator()
    second = join(world, 1)
    expected = first.counts.clone()
    expected[lost.fragment] -= lost.data.clone().view(torch.float32)
    assert torch.equal(second.counts, expected) and name in caplog.text
    assert not read_result(world).is_damaged


def test_wrong_key_is_named_at_once():
    with World(0, embedded=False).running() as world:
        join(world, 0)
        process, started = Process(world), world.now
        with pytest.raises(SyncError, match=r"object index/\S+ at memory is invalid: .* different key. Check the key"):
            CountingWorker(1, process.address._replace(key=b"another key"), world.foreground(process))
        assert world.now - started < 1


def test_objects_are_encrypted_and_versioned():
    secret = torch.tensor(list(b"weights of the adapter" * 10), dtype=torch.uint8)
    data = bytearray().join(seal(KEY, "a/b", Contents({"host": "laptop"}, [Part(3, "int8", secret)])))
    head, (part,) = unseal(KEY, "a/b", data)
    assert head == {"host": "laptop"} and part[:2] == (3, "int8") and torch.equal(part.data, secret)
    assert b"weights" not in data and b"laptop" not in data
    for position in range(len(data)):
        data[position] ^= 2
        with pytest.raises(SyncError, match="format 3.*Upgrade") if position == 9 else pytest.raises(InvalidObject):
            unseal(KEY, "a/b", data)
        data[position] ^= 2


def test_flush_during_an_outage_keeps_the_local_weights(world):
    worker = join(world, 0)
    world.down_until = world.now + 10
    train(world, [worker], 10)
    with pytest.warns(UserWarning, match="unreachable, so this worker keeps its local weights"):
        assert worker.engine.flush() == []
    world.sleep(15)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert counts(worker) == [10, 0]
