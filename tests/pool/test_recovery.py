"""Recovery from a rank that dies before or during a checkpoint."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import warnings
from pathlib import Path

import pytest
import torch

from support.sync_worker import launch
from test_state import HELD, Run
from test_state_ranks import LIMIT, flat, train
from test_trainer import train_ranks
from tsugi_kpool.checkpoints import state as state_
from tsugi_kpool.comm.errors import SyncError

pytestmark = pytest.mark.long("runs of several processes, killed and resumed")

EVERY, END = 5, 20
SETTINGS = {"synchronous": dict(), "held": HELD | dict(trigger="steps", hold_steps=3)}


def save_model(run: Run, folder: Path) -> None:
    """Save the model after the pool state, as docs/pool.md recommends. Each rank saves its own optimizer."""
    if run.pool.rank == 0:
        torch.save(run.model.state_dict(), folder / "model.new")
        os.replace(folder / "model.new", folder / "model.pt")
    torch.save(run.optimizer.state_dict(), folder / f"optimizer{run.pool.rank}.pt")


def run_on(rank, folder, settings, victim=None, moment=""):
    """Resume from ``folder`` if possible, and checkpoint there. Rank ``victim`` is killed during its second save.

    Returns:
        The first step, the warnings from ``load`` and the final parameters, or the error message.
    """
    folder, run, warned = Path(folder), Run(**settings), []
    if (folder / "model.pt").exists():
        run.restore_weights([torch.load(folder / name) for name in ("model.pt", f"optimizer{rank}.pt")])
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            run.pool.load(folder)
    start = run.pool.current_step
    try:
        while run.pool.current_step < END:
            train(run, 1)
            if run.pool.current_step % EVERY == 0:
                dies = rank == victim and run.pool.current_step == start + 2 * EVERY
                if dies and moment == "before":
                    os.kill(os.getpid(), signal.SIGKILL)
                run.pool.save(folder)
                if dies:
                    os.kill(os.getpid(), signal.SIGKILL)
                save_model(run, folder)
        run.pool.flush()
    except SyncError as error:
        return str(error)
    return start, [str(each.message) for each in warned if "pool.load" in str(each.message)], flat(run.model)


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", SETTINGS)
def test_rank_death_during_save_keeps_checkpoint(name, tmp_path):
    (_, _, whole), _ = launch(2, run_on, str(tmp_path / "whole"), SETTINGS[name], timeout=LIMIT)

    # Rank 1 has no pool or optimizer state for the step at which rank 0 saved the model.
    folder = str(tmp_path / "state is missing")
    killed, _ = launch(2, run_on, folder, SETTINGS[name], 1, "before", timeout=LIMIT, expect_dead=(1,))
    assert "rank 1 was killed" in killed
    (start, warned, end), (_, others_warned, other) = launch(2, run_on, folder, SETTINGS[name], timeout=LIMIT)
    assert start == 2 * EVERY and torch.equal(end, other)
    if warned or name != "synchronous":  # in synchronous mode the last gradients may have arrived before the rank died
        assert len(warned) == len(others_warned) == 1 and "the gradients that rank 1 held at step 10" in warned[0]
    assert (end - whole).norm() < 0.2 * whole.norm()

    # Both ranks repeatedly save a state newer than the model, and must resume from the previous one.
    folder = str(tmp_path / "model is missing")
    launch(2, run_on, folder, SETTINGS[name], 0, "after", timeout=LIMIT, expect_dead=(0,))
    launch(2, run_on, folder, SETTINGS[name], 0, "after", timeout=LIMIT, expect_dead=(0,))
    (start, warned, end), _ = launch(2, run_on, folder, SETTINGS[name], timeout=LIMIT)
    assert start == 2 * EVERY and not warned and torch.equal(end, whole)


def survive(rank, folder, settings):
    """Kill rank 1 mid-step. The survivors save their states to separate folders, and rank 2 provides the model."""
    run = train(Run(**settings), 7)
    with contextlib.suppress(SyncError):
        while True:
            if rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            train(run, 1)
    run.pool.save(Path(folder) / str(rank))
    return run.pool.current_step, [a.flat.clone() for a in run.pool._aggregator._adapters], run.others()


def resume(rank, folder, settings, others):
    run = Run(**settings).restore_weights(others)
    with pytest.warns(UserWarning, match="the gradients that rank 1 held at step .* Training resumes without them"):
        run.pool.load(Path(folder) / str(rank))
    found = run.pool.current_step, [a.flat.clone() for a in run.pool._aggregator._adapters]
    train(run, 5).pool.flush()
    return *found, flat(run.model)


def test_survivors_save_their_full_state(tmp_path):
    saved = launch(3, survive, str(tmp_path), SETTINGS["held"], timeout=LIMIT, expect_dead=(1,))
    again = launch(3, resume, str(tmp_path), SETTINGS["held"], saved[2][2], timeout=LIMIT)
    assert [step for step, *_ in again] == [max(saved[0][0], saved[2][0])] * 3
    for rank in (0, 2):
        assert all(torch.equal(before, after) for before, after in zip(saved[rank][1], again[rank][1]))
    assert not any(held.any() for held in again[1][1])
    assert all(torch.equal(end, again[0][2]) for *_, end in again)


def test_trainer_checkpoint_resumes_from_one_rank_state(tmp_path):
    """Held gradients are flushed before a checkpoint, so a killed rank has no state that the others lack."""
    training = dict(save_strategy="steps", save_steps=4, max_steps=8)
    whole, _ = launch(2, train_ranks, str(tmp_path), HELD, training, None, {}, timeout=LIMIT)
    os.remove(tmp_path / "checkpoint-4" / "kpool_state_rank1.pt")
    resume = str(tmp_path / "checkpoint-4")
    for ends in launch(2, train_ranks, str(tmp_path), HELD, training, resume, {}, timeout=LIMIT):
        assert torch.equal(ends["ours"], whole["ours"])


# ---- single process --------------------------------------------------------------------------------------------------


def test_state_without_saved_model_is_skipped(tmp_path):
    """Holds for any number of consecutive incomplete checkpoints."""
    run = Run(**HELD).train(4)
    run.pool.save(tmp_path)
    others = run.others()
    for _ in range(3):
        run.train(3)
        run.pool.save(tmp_path)
        run = Run(**HELD).restore_weights(others)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            run.pool.load(tmp_path)
        assert run.pool.current_step == 4
    run.train(3)
    run.pool.save(tmp_path)
    run.pool.load(tmp_path)
    assert run.pool.current_step == 7


def test_corrupt_file_raises_despite_backup(tmp_path):
    run = Run(**HELD).train(4)
    run.pool.save(tmp_path / "state.pt")
    others = run.others()
    run.train(2).pool.save(tmp_path / "state.pt")
    os.truncate(tmp_path / "state.pt", 1000)
    with pytest.raises(ValueError, match="state.pt is truncated or corrupted"):
        Run(**HELD).restore_weights(others).pool.load(tmp_path / "state.pt")
    os.remove(tmp_path / "state.pt")
    again = Run(**HELD).restore_weights(others)
    again.pool.load(tmp_path / "state.pt")
    assert again.pool.current_step == 4


def disk_full(*_):
    raise OSError(errno.ENOSPC, "no room")


@pytest.mark.parametrize("links", [True, False])
def test_previous_file_is_kept_as_backup(links, tmp_path, monkeypatch):
    if not links:
        monkeypatch.setattr(os, "link", disk_full)
    file = tmp_path / "a.pt"
    for number in range(3):
        state_.write({"number": number}, file)
    assert [torch.load(each)["number"] for each in (file, state_.backup_path(file))] == [2, 1]
    state_.write({"number": 3}, file, keep=False)
    assert [torch.load(each)["number"] for each in (file, state_.backup_path(file))] == [3, 1]
    assert len(os.listdir(tmp_path)) == 2
    replace = os.replace
    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", lambda a, b: disk_full() if a.suffix == ".partial" else replace(a, b))
        with pytest.raises(OSError, match="any existing file is unchanged"):
            state_.write({"number": 4}, file)
    assert torch.load(file)["number"] == 3 and os.listdir(tmp_path) == ["a.pt"]


def test_files_read_by_each_rank(tmp_path, monkeypatch):
    monkeypatch.setattr(state_, "read", lambda file: file.name)
    for name in (
        "s_rank0.pt",
        "s_rank1.pt",
        ".s_rank1.pt.before",
        ".s_rank3.pt.before",
        "s_rank2.pt.partial",
        "s_rankx.pt",
    ):
        (tmp_path / name).touch()

    def names(rank, ranks):
        return list(state_.read_candidates(tmp_path / "s.pt", rank, ranks).values())

    assert names(0, 2) == [["s_rank0.pt"]]
    assert names(1, 2) == [["s_rank1.pt", ".s_rank1.pt.before"], [".s_rank3.pt.before"]]
    assert names(2, 4) == []
    assert state_.read_candidates(tmp_path / "nowhere" / "s.pt", 0, 1) == {}
    assert list(state_.read_candidates([tmp_path / "s_rank1.pt"], 0, 1)) == [tmp_path / "s_rank1.pt"]
