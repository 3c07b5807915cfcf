"""State file naming, per-rank selection and I/O errors."""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

import pytest
import torch

from tsugi_kpool.checkpoints import state as state_


@pytest.mark.parametrize(
    ("saved", "path", "rank", "ranks", "wanted"),
    [
        # A directory, with the same, a larger or a smaller world size.
        (2, "", 1, 2, [1]),
        (3, "", 1, 2, [0, 1, 2]),
        (2, "", 3, 4, [0, 1]),
        (2, "", 0, 1, [0, 1]),
        (1, "", 0, 1, [0]),
        (1, "", 2, 3, [0]),
        # A file name, including one rank's own file.
        (2, "a.pt", 1, 2, [1]),
        (2, "a.pt", 0, 1, [0, 1]),
        (2, "a_rank1.pt", 0, 1, [1]),
        (1, "a.pt", 0, 1, [0]),
        (1, "a.pt", 1, 2, [0]),
    ],
)
def test_files_read_per_rank(monkeypatch, tmp_path, saved, path, rank, ranks, wanted):
    names = [state_.file_of(tmp_path / path.replace("_rank1", ""), each, saved) for each in range(saved)]
    for name in names:
        name.touch()
    monkeypatch.setattr(state_, "read", lambda file: {"aggregator": {"world_size": saved}, "file": Path(file)})
    found = state_.read_all(tmp_path / path, rank, ranks)
    assert [each["file"] for each in found] == [names[each] for each in wanted]
    assert [each["file"] for each in state_.read_all(names, rank, ranks)] == names


def test_missing_own_file_raises(tmp_path, monkeypatch):
    whole = {"aggregator": {"world_size": 2}}
    monkeypatch.setattr(state_, "checked", lambda state, source: whole)
    torch.save({}, state_.file_of(tmp_path, 0, 2))
    assert state_.read_all(tmp_path, 0, 2) == [whole]
    with pytest.raises(FileNotFoundError, match="kpool_state_rank1.pt"):
        state_.read_all(tmp_path, 1, 2)


@pytest.mark.parametrize(
    ("error", "data", "said"),
    [
        (RuntimeError("\n" + "x" * 130 + "\nmore"), b"PK\3\4", f"is truncated or corrupted ({'x' * 120}): "),
        (EOFError(), b"more", "is truncated or was not written by pool.save() (EOFError): "),
    ],
)
def test_torch_load_error_is_summarized(monkeypatch, tmp_path, error, data, said):
    def load(*_, **__):
        raise error

    monkeypatch.setattr(torch, "load", load)
    (tmp_path / "a.pt").write_bytes(data)
    with pytest.raises(ValueError, match=re.escape(f"{tmp_path}/a.pt {said}")):
        state_.read(tmp_path / "a.pt")


@pytest.mark.parametrize(
    ("error", "number", "said"),
    [
        (OSError("the network is gone"), errno.EIO, "the network is gone"),
        (OSError(errno.ENOSPC, "full"), errno.ENOSPC, "full"),
    ],
)
def test_io_error_names_file(monkeypatch, tmp_path, error, number, said):
    def fail(*_):
        raise error

    file = tmp_path / "new" / "folder" / "a.pt"
    state_.write({"a": 1}, file)
    assert torch.load(file) == {"a": 1}
    monkeypatch.setattr(os, "fsync", fail)
    monkeypatch.setattr(Path, "read_bytes", fail)
    for do, what in [(lambda: state_.write({}, file), "written to"), (lambda: state_.read(file), "read from")]:
        with pytest.raises(OSError, match=re.escape(f"could not be {what} {file} ({said});")) as caught:
            do()
        assert caught.value.errno == number
    assert os.listdir(file.parent) == ["a.pt"]


def test_non_file_and_long_name_raise(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for path, number in [(tmp_path, errno.EISDIR), (tmp_path / "pipe", errno.EINVAL)]:
        with pytest.raises(OSError, match="not a file") as caught:
            state_.read(path)
        assert caught.value.errno == number
    with pytest.raises(OSError, match="the pool's state could not be written to .*File name too long"):
        state_.write({}, tmp_path / ("x" * 300))
