"""Diagnostics log files and scalars: integrity, size limit and I/O errors."""

import json
import os
import pathlib
import warnings

import pytest
import torch

from support.pool_models import pool_model
from support.sync_worker import Toy, advance, buffered, config, make_optimizer
from tsugi_kpool import attach
from tsugi_kpool.diagnostics import journal
from tsugi_kpool.diagnostics.journal import Journal
from tsugi_kpool.diagnostics.metrics import Diagnostics
from tsugi_kpool.pool.buffers import Decision
from tsugi_kpool.pool.records import row_of
from tsugi_kpool.pool.stepwise import StepwiseAggregator


def row(step=0, decision="FIRE"):
    counted = {"m": 2, "bytes": 10, "waited_ms": 1.0, "nonfinite": 1}
    return {"step": step, "decision": decision, "adapter": 0, "statistic": 1.0, "threshold": 2.0, **counted}


@pytest.mark.parametrize("how", ["full", "closed", "denied", "a file is in the way", "short write"])
def test_write_error_warns_once_and_retries(tmp_path, monkeypatch, how):
    log = Diagnostics(tmp_path / "logs")
    log.write(row(0))
    real = Journal._ensure_open

    class Half:
        def __init__(self, file):
            self.file = file

        def fileno(self):
            return self.file.fileno()

        def write(self, line):
            return self.file.write(line[: len(line) // 2])

        def truncate(self, size):
            return self.file.truncate(size)

    def failing(self, path):
        if how == "short write":
            return Half(real(self, path))
        raise {
            "full": OSError(28, "No space left on device"),
            "closed": ValueError("I/O operation on closed file"),
            "denied": PermissionError(13, "Permission denied"),
            "a file is in the way": NotADirectoryError(20, "Not a directory"),
        }[how]

    monkeypatch.setattr(Journal, "_ensure_open", failing)
    with pytest.warns(RuntimeWarning, match="could not write to .*decisions-rank0.jsonl"):
        log.write(row(1))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        log.decisions._retry_at = 0.0
        log.write(row(2))
        monkeypatch.setattr(Journal, "_ensure_open", real)
        log.write(row(3))  # dropped: the retry delay has not passed
        log.decisions._retry_at = 0.0
        log.write(row(4))
        log.close()
        log.write(row(5))
    assert [line.split(b'"step": ')[1][:1] for line in log.decisions.path.read_bytes().splitlines()] == [b"0", b"4"]
    scalars = log.scalars()
    assert (scalars["kpool/fire"], scalars["kpool/nonfinite"], scalars["kpool/dropped_lines"]) == (6.0, 6.0, 4.0)


def test_deleted_or_blocked_directory(tmp_path):
    log = Diagnostics(tmp_path / "logs")
    log.write(row(0))
    log.decisions.path.unlink()
    log.decisions.path.parent.rmdir()
    log.write(row(1))
    assert log.decisions.path.read_bytes().count(b"\n") == 1 and log.decisions.dropped == 0
    (tmp_path / "file").write_text("")
    with pytest.warns(RuntimeWarning, match="could not write to"):
        blocked = Diagnostics(tmp_path / "file" / "logs")
    blocked.write(row(0))
    assert blocked.decisions.dropped == 1


def test_journal_without_path_drops_nothing():
    nowhere = Journal(None)
    nowhere.write(row())
    assert nowhere.append(b"line") and nowhere.dropped == 0


@pytest.mark.parametrize(
    "fields", [{}, {"aggregation_mode": "buffer_convergence", "trigger": "steps", "hold_steps": 2}]
)
def test_row_lists_active_adapters_of_its_step(tmp_path, fields):
    model = pool_model(n=6, k=2, diagnostics_dir=str(tmp_path), **fields)
    active = {}
    with attach(model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1)) as pool:
        for step in range(9):
            with pool.step() as active[step]:
                model(torch.randn(2, 12)).square().mean().backward()
    rows = [json.loads(line) for line in (tmp_path / "decisions-rank0.jsonl").read_text().splitlines()]
    rows = [row for row in rows if row["reason"] != "fire_flush"]
    assert len(rows) >= 9 and all(tuple(row["active"]) == active[row["step"]] for row in rows)


@pytest.mark.parametrize("planned", [0, 5])
def test_decision_row_fields(planned):
    a = buffered()
    a.planned, a.held = planned, 3
    line = row_of(a, 7, (0, 2), Decision(False, "hold_variance"))
    assert (line["step"], line["active"], line["m"], line["planned"]) == (7, [0, 2], 3, planned or None)
    assert (line["nonfinite"], line["bytes"], line["waited_ms"]) == (0, 0, 0.0)


def test_rows_include_sender_if_set(tmp_path):
    log = Diagnostics(tmp_path)
    log.write(row(0))
    log.sender_id = "node-7"
    log.write(row(1))
    lines = [json.loads(line) for line in log.decisions.path.read_text().splitlines()]
    assert [line.get("sender") for line in lines] == [None, "node-7"] and "sender" not in lines[0]


def test_full_disk_does_not_affect_training(tmp_path):
    if not pathlib.Path("/dev/full").exists():
        pytest.skip("no /dev/full")
    (tmp_path / "decisions-rank0.jsonl").symlink_to("/dev/full")

    def trained(log):
        model = Toy()
        opt = make_optimizer(model.trained())
        aggregator = StepwiseAggregator(model.adapters(), config(trigger="noise_scale"), optimizer=opt, diagnostics=log)
        for step in range(6):
            advance(aggregator, model, step)
        aggregator.flush()
        return torch.cat([p.detach().flatten() for p in model.trained()])

    with pytest.warns(RuntimeWarning, match="No space left"):
        log = Diagnostics(tmp_path)
        ours = trained(log)
    assert torch.equal(ours, trained(None)) and log.decisions.dropped > 0 and log.scalars()["kpool/fire"] > 0


def test_truncated_file_is_still_downsampled(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "MOST_BYTES", 5_000)
    (tmp_path / "decisions-rank0.jsonl").write_bytes(b'{"step": 1}\n' * 2_000)
    log = Diagnostics(tmp_path)
    log.write(row(0))
    os.truncate(log.decisions.path, 12)
    for step in range(1, 400):
        log.write(row(step))
    log.close()
    assert log.decisions.path.stat().st_size < 40_000


def test_earlier_runs_are_preserved(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "MOST_BYTES", 20_000)
    monkeypatch.setattr(journal, "_CHUNK_BYTES", 7_000)
    old = b"".join(b'{"step": %d, "of": "another run"}\n' % step for step in range(3000))
    (tmp_path / "decisions-rank0.jsonl").write_bytes(old)
    for _ in range(2):
        log = Diagnostics(tmp_path)
        for step in range(2000):
            log.write(row(step))
        log.close()
        new = log.decisions.path.read_bytes()
        assert new.startswith(old) and 5_000 < len(new) - len(old) <= 20_000
        assert json.loads(new.splitlines()[-1])["step"] > 1900
        old = new


def test_file_size_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "MOST_BYTES", 40_000)
    log = Diagnostics(tmp_path)
    log.begin({"trigger": "variance"})
    for step in range(5000):
        log.write({**row(step), "adapter": step % 4})
        log.end_step(step, 2.0, None)
    log.close()
    rows = {}
    for name in ("steps", "decisions"):
        text = (tmp_path / f"{name}-rank0.jsonl").read_text()
        assert 10_000 < len(text) <= 40_000
        rows[name] = [json.loads(line) for line in text.splitlines()]
    assert "run" in rows["steps"][0] and (rows["steps"][-1]["step"], rows["steps"][-1]["bytes"]) == (4999, 50_000)
    kept = [row["adapter"] for row in rows["decisions"]]
    assert all(0.2 < kept.count(adapter) / len(kept) < 0.3 for adapter in range(4))
    places = [row["step"] for row in rows["steps"][1:]]
    assert max(b - a for a, b in zip(places, places[1:])) < 3 * 5000 / len(places), "spread evenly over the run"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["decisions-rank0.jsonl", "steps-rank0.jsonl"]


def test_downsampling_is_uniform_and_nested():
    kept = [{step for step in range(64) if journal._is_sampled(step, halvings)} for halvings in range(4)]
    assert [len(steps) for steps in kept] == [64, 32, 17, 9] and kept[1] > kept[2] > kept[3]
    assert sorted(kept[3]) == [0, 5, 13, 18, 26, 34, 39, 47, 60]
    assert not journal._is_sampled(2**31, 1)
    assert journal._is_sampled(None, 32), "rows without a step are always kept"


def test_step_row_fields(tmp_path):
    log = Diagnostics(tmp_path / "runs" / "today", rank=2)
    log.end_step(0, torch.tensor(0.5), (3.0, 1.0))
    log.write(row(0))
    log.end_step(1, None, None)
    log.end_step(2, float("inf"), None)
    log.close()
    lines = (tmp_path / "runs" / "today" / "steps-rank2.jsonl").read_text().splitlines()
    names = ("step", "loss", "drift_ms", "bound_ms", "bytes", "waited_ms")
    assert [tuple(json.loads(line)[name] for name in names) for line in lines] == [
        (0, 0.5, 3.0, 1.0, 10, 1.0),
        (1, None, None, None, 10, 1.0),
        (2, None, None, None, 10, 1.0),
    ]


def test_scalars(tmp_path):
    names = ("fire", "hold", "window", "steps_a_fire", "bytes_sent", "bytes_saved", "waited_ms", "nonfinite")
    log = Diagnostics(None)
    assert log.scalars() == {f"kpool/{name}": 0.0 for name in names}
    log.load_state_dict({})
    assert log.scalars() == {f"kpool/{name}": 0.0 for name in names}
    for adapter, m, statistic in ((0, 3, 9.0), (1, 2, 1.0), (1, 4, 4.0), (2, 3, 0.0)):
        log.write({**row(), "adapter": adapter, "m": m, "statistic": statistic})
    log.write({**row(decision="HOLD"), "adapter": 3, "statistic": float("inf")})
    values = {
        "fire": 4,
        "hold": 1,
        "window": 3,
        "steps_a_fire": 3,
        "bytes_sent": 50,
        "bytes_saved": 80,
        "waited_ms": 5,
        "nonfinite": 5,
    }
    expected = {f"kpool/{name}": float(value) for name, value in values.items()}
    assert log.scalars() == {**expected, "kpool/over_threshold": (4.5 + 2.0 + 0.0) / 3}
    resumed = Diagnostics(tmp_path)
    resumed.load_state_dict(log.state_dict())
    resumed.close()
    resumed.write(row())
    resumed.begin({})
    assert resumed.scalars()["kpool/dropped_lines"] == 2.0
    assert resumed.scalars()["kpool/window"] == (12 + 2) / 5 and resumed.scalars()["kpool/bytes_saved"] == 90.0
    assert resumed.scalars()["kpool/nonfinite"] == 6.0
