"""Key files: which contents, modes, owners and file types are accepted."""

from __future__ import annotations

import os
import socket

import pytest

from tsugi_kpool.comm.keyfile import read_key

KEY = "0f1e2d3c4b5a69788796a5b4c3d2e1f0" * 2


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "key"
    path.write_text(KEY)
    path.chmod(0o600)
    return path


@pytest.mark.parametrize("text", [KEY, f"{KEY}\n", f"{KEY}\r\n", f"  {KEY}\t\n\n", KEY.upper(), KEY.center(256)])
def test_valid_key(path, text):
    path.write_bytes(text.encode())
    assert read_key(path) == read_key(str(path)) == KEY


@pytest.mark.parametrize(
    "content, message",
    [
        ("", "it is empty"),
        ("\n", "it is empty"),
        (KEY[1:], "63 hexadecimal digits"),
        (f"{KEY}0", "65 hexadecimal digits"),
        (f"\ufeff{KEY}", "byte order mark"),
        (KEY.encode("utf-16"), "byte order mark"),
        (f"# key\n{KEY}", "2 lines"),
        (f"{KEY}\n{KEY}", "2 lines"),
        (f"{KEY} # key", "character 65"),
        (f"0x{KEY}", "character 2"),
        (f"{KEY[1:]}é", "character 64"),
        ("0" * 64, "the same"),
        (KEY.center(257), "more than 256 bytes"),
        (b"\xff" * 64, "not text"),
    ],
)
def test_invalid_key_is_explained_and_not_shown(path, content, message):
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ValueError, match=message) as error:
        read_key(path)
    assert str(path) in str(error.value) and KEY[8:32] not in str(error.value)


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604, 0o660, 0o601, 0o610, 0o400, 0o600, 0o700])
def test_only_the_owner_may_have_access(path, mode):
    link = path.with_name("link")
    link.symlink_to(path)
    path.chmod(mode)
    for name in path, link:
        if mode & 0o077:
            with pytest.raises(ValueError, match=f"{mode:04o}.*chmod 600"):
                read_key(name)
        else:
            assert read_key(name) == KEY


def test_file_of_another_user_is_rejected(path, monkeypatch):
    if os.geteuid() == 0:
        os.chown(path, 7, -1)
    monkeypatch.setattr(os, "geteuid", lambda: path.stat().st_uid + 1)
    with pytest.raises(ValueError, match=f"belongs to user {path.stat().st_uid}"):
        read_key(path)


def test_mode_is_ignored_on_windows(path, monkeypatch):
    path.chmod(0o666)
    monkeypatch.delattr(os, "geteuid")
    monkeypatch.delattr(os, "O_NONBLOCK")
    assert read_key(path) == KEY


def test_only_regular_files_are_opened(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # socket paths must be short
    os.mkfifo("fifo")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("socket")
    for name, kind in {".": "directory", os.devnull: "device", "socket": "socket", "fifo": "FIFO"}.items():
        with pytest.raises(ValueError, match=f"a {kind}, not a regular file"):
            read_key(name)
    with pytest.raises(FileNotFoundError, match="missing"):
        read_key("missing")
