"""The status and history of elastic runs, in simulated time."""

from __future__ import annotations

import json

import pytest

from support.simulated import KEY, MemoryStore, Process, World
from test_run_log import join, train
from tsugi_kpool import SyncError
from tsugi_kpool.cli import coordinator, report
from tsugi_kpool.cli.report import runs
from tsugi_kpool.cli.status import _lines
from tsugi_kpool.runlog import status as status_
from tsugi_kpool.runlog.objects import Objects
from tsugi_kpool.runlog.reader import Run


@pytest.fixture(params=["coordinator", "bucket"])
def world(request):
    with World(0, embedded=request.param == "coordinator").running() as made:
        yield made


def stored(world, clock=None):
    return Run(Objects(MemoryStore(world.main), KEY, clock or world.main, print, retries=False))


def status_of(world, clock=None):
    return stored(world, clock).status()


def test_status_shows_each_worker(world, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "a-host-with-a-very-long-name")
    fast, slow, _, bad = (join(world, i) for i in range(4))
    for step in range(40):
        if step % 4 == 0:
            slow.step(weight=8)
        train(world, [fast], 1, weight=8)
    with pytest.raises(SyncError, match="rejected"):
        train(world, [fast, bad], 4, weight=8)
        for _ in range(4):
            bad.step(size=1000.0)
            train(world, [fast], 1, weight=8)
    status = status_of(world)
    assert status.state == "training" and status.steps == pytest.approx(fast.steps, abs=2)
    assert [w.state for w in status.workers] == ["training", "training", "idle", "rejected"]
    assert [w.samples_per_s for w in status.workers[:2]] == pytest.approx([40, 10])
    assert [w.share for w in status.workers[:2]] == pytest.approx([8 / 9, 1 / 9])
    lines = list(_lines(status))
    assert max(map(len, lines)) <= 80 and "(4) was rejected: its updates" in " ".join(lines)


@pytest.mark.parametrize("skew_s", [-100, 0, 3600])
def test_dead_run_is_stopped_whatever_the_clocks(world, skew_s):
    worker, reader = join(world, 0), Process(world)
    train(world, [worker], 10)
    reader.skew = worker.engine.ledger.unix_time - world.now - skew_s
    assert status_of(world, reader).state == "training"
    worker.process.kill()
    status = status_of(world, reader)
    assert (status.state, status.workers[0].state, status.samples_per_s) == ("stopped", "gone", 0)


@pytest.mark.long("long runs in simulated time")
def test_history_is_bounded_and_survives_a_change_of_aggregator(monkeypatch):
    monkeypatch.setattr(status_, "HISTORY_ROWS", 8)
    monkeypatch.setattr(status_, "_RECENT_ROWS", 4)
    written, put = [], MemoryStore.put
    monkeypatch.setattr(
        MemoryStore, "put", lambda self, name, *a, **k: written.append(name) or put(self, name, *a, **k)
    )
    with World(0, embedded=False).running() as world:
        first, second = join(world, 0), join(world, 1)
        train(world, [first, second], 100)
        if first.engine.client.id != first.engine.ledger.aggregator:
            first, second = second, first
        first.process.kill()
        train(world, [second], 300)
        second.engine.flush_and_close()
        assert status_of(world).state == "finished"
        rows = stored(world).history()
        assert 16 <= len(rows) <= 20 and rows[0]["steps"] == 0 and rows[-1]["steps"] == second.engine.ledger.steps
        assert {row["workers"] for row in rows} == {0, 1, 2}
        assert sum(name.endswith("/status") for name in written) <= world.now / status_.STATUS_S + 5
        assert sum(name.endswith("/history") for name in written) <= 8


@pytest.mark.parametrize("failure", ["raises", "hangs"])
def test_failing_status_does_not_stop_commits(world, monkeypatch, failure):
    put = MemoryStore.put

    def failing(self, name, data, exclusive=False):
        if not name.endswith("/status"):
            return put(self, name, data, exclusive)
        world.sleep(1e6 * (failure == "hangs"))
        raise OSError("refused")

    monkeypatch.setattr(MemoryStore, "put", failing)
    train(world, [worker := join(world, 0)], 20)
    assert worker.engine.ledger.steps >= 18
    worker.engine.flush_and_close()
    assert (status_of(world).state, status_of(world).steps) == ("finished", 20)


def test_status_reads_no_snapshot(world):
    train(world, [join(world, 0)], 40)
    read, get = [], MemoryStore.get
    found = stored(world)
    found._objects.store.get = lambda name, size: read.append(name) or get(found._objects.store, name, size)
    run = found.status().run
    assert f"{run}/status" in read and not any(name.startswith(f"index/{run}") for name in read)


def test_coordinator_log_has_the_metrics_of_each_run(world, tmp_path):
    log, seen, ids = tmp_path / "log.jsonl", {}, []
    log.write_text(json.dumps({"time": 100.0, "added": {"desktop": 30}}) + "\n")  # of an earlier release
    for steps in (4, 6):
        train(world, [worker := join(world, 0)], steps)
        worker.engine.flush_and_close()
        for _ in range(2):
            coordinator._append_rows(log, [worker.engine.ledger], seen)
        ids.append(worker.engine.ledger.id)
    sources = runs.read(log)
    assert [source.name for source in sources] == ["log", *(f"log, run {each}" for each in ids)]
    assert [source.metrics.get("steps") for source in sources] == [None, [(0, 4)], [(0, 6)]]
    assert report.page(sources).count("<h3>Throughput</h3>") == 2


def test_throughput_ignores_short_intervals():
    assert report._rates([(0, 0), (2, 160), (2.01, 168), (4, 320), (4.01, 328)], 1.0) == [(2, 80), (4, 80)]
