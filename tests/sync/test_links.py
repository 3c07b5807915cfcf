"""The coordinator's connections on slow and crowded links, and its state folder and waits on other platforms."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tsugi_kpool.runlog import connection as connection_module
from tsugi_kpool.runlog import server as server_module
from tsugi_kpool.runlog import store as store_module
from tsugi_kpool.runlog.clock import Clock
from tsugi_kpool.runlog.connection import HELLO, Connection, RemoteStore
from tsugi_kpool.runlog.server import Server
from tsugi_kpool.runlog.store import FolderStore, check_conditional_writes

KEY = bytes(range(16))
#: Ends a test that would otherwise hang.
PATIENCE_S = 60.0


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def server(tmp_path, stack) -> Server:
    return stack.enter_context(contextlib.closing(Server("127.0.0.1", 0, KEY, state=tmp_path)))


def open_store(port: int, stack: contextlib.ExitStack) -> RemoteStore:
    return stack.enter_context(contextlib.closing(RemoteStore("127.0.0.1", port, KEY, "default", "the coordinator")))


def dial(server: Server, stack: contextlib.ExitStack, source: str = "127.0.0.1") -> socket.socket:
    return stack.enter_context(socket.create_connection(("127.0.0.1", server.port), PATIENCE_S, (source, 0)))


def tunnel(server: Server, stack: contextlib.ExitStack, before_chunk: Callable[[bool, int], object]) -> int:
    """Return a port that forwards to ``server``, calling ``before_chunk(is_upload, bytes_so_far)`` for every 16 KiB."""

    def forward(source: socket.socket, target: socket.socket, is_upload: bool) -> None:
        total = 0
        with contextlib.suppress(OSError):
            while chunk := source.recv(1 << 14):
                before_chunk(is_upload, total := total + len(chunk))
                target.sendall(chunk)
            target.shutdown(socket.SHUT_WR)

    def listen() -> None:
        with contextlib.suppress(OSError):
            while True:
                near, far = stack.enter_context(listener.accept()[0]), dial(server, stack)
                for arguments in ((near, far, True), (far, near, False)):
                    threading.Thread(target=forward, args=arguments, daemon=True).start()

    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.settimeout(PATIENCE_S)
    threading.Thread(target=listen, daemon=True).start()
    return listener.getsockname()[1]


# ---- Slow links --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("direction", ["upload", "download"])
def test_progress_is_visible_during_a_transfer(server, stack, direction):
    def before_chunk(is_upload: bool, total: int) -> None:
        if total > 1_000_000 and not seen:
            Clock().wait(lambda: store.transferred > 500_000, PATIENCE_S)
            seen.append((store.transferred, store.is_uploading))

    data, seen = os.urandom(2_000_000), []
    store = open_store(tunnel(server, stack, before_chunk), stack)
    (store if direction == "upload" else open_store(server.port, stack)).put("blob", data)
    assert store.get("blob", len(data)) == data
    assert seen[0][0] > 500_000 and seen[0][1] == (direction == "upload")
    assert store.transferred > len(data) * (1 + (direction == "upload")) and not store.is_uploading


def test_upload_that_a_slow_tunnel_buffers_eventually_succeeds(server, stack, monkeypatch):
    monkeypatch.setattr(connection_module, "SILENCE_S", 0.2)
    monkeypatch.setattr(store_module, "UPLOAD_RATE", math.inf)
    store = open_store(tunnel(server, stack, lambda is_upload, total: time.sleep(0.1 * (total > 1000))), stack)
    for _ in range(10):
        with contextlib.suppress(TimeoutError):
            assert store.put("blob", bytes(100_000))
            return
    pytest.fail("every attempt timed out")


def test_stalled_download_times_out(server, stack, monkeypatch):
    open_store(server.port, stack).put("blob", bytes(100_000))
    stack.callback((finished := threading.Event()).set)
    store = open_store(tunnel(server, stack, lambda is_upload, total: total > 50_000 and finished.wait()), stack)
    monkeypatch.setattr(connection_module, "SILENCE_S", 0.2)
    with pytest.raises(TimeoutError):
        store.get("blob", 100_000)


def test_upload_timeout_doubles_up_to_a_limit_and_recovers(tmp_path, monkeypatch):
    def upload(size: int, seconds: float = math.inf) -> float:
        with store._upload(size, 30.0) as timeout:
            assert store.is_uploading == (size > 4096)
            now[0] += min(seconds, timeout)
        return timeout

    now, store = [0.0], FolderStore(tmp_path)
    monkeypatch.setattr(store_module, "time", type("Time", (), {"monotonic": lambda: now[0]}))
    assert [upload(200_000) for _ in range(5)] == [30, 60, 120, 240, 240]
    assert [upload(100) for _ in range(2)] == [30, 30], "a small upload that times out has stalled"
    assert [upload(200_000, 1.0) for _ in range(2)] == [240, 30]
    assert upload(168_000_000) == 1920


# ---- Unauthenticated connections ---------------------------------------------------------------------------------------


def test_idle_connections_do_not_keep_a_worker_out(server, stack, monkeypatch):
    monkeypatch.setattr(server_module, "_HANDSHAKE_S", 10 * PATIENCE_S)
    monkeypatch.setattr(server_module, "_MAX_HANDSHAKES", 4)
    joined = open_store(server.port, stack)
    joined.put("blob", b"kept")
    idle = [dial(server, stack) for _ in range(12)]
    assert open_store(server.port, stack).get("blob", 4) == b"kept"
    assert [sock.recv(1) for sock in idle[:9]] == [b""] * 9
    assert joined.get("blob", 4) == b"kept", "an authenticated connection is never evicted"


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_busiest_address_loses_its_connections_first(server, stack, monkeypatch):
    monkeypatch.setattr(server_module, "_HANDSHAKE_S", 10 * PATIENCE_S)
    monkeypatch.setattr(server_module, "_MAX_HANDSHAKES", 4)
    slow_worker = Connection(dial(server, stack))
    idle = [dial(server, stack, "127.0.0.2") for _ in range(12)]
    assert [sock.recv(1) for sock in idle[:9]] == [b""] * 9
    slow_worker.greet(KEY, "the coordinator")
    slow_worker.send({"call": "list", "run": "default", "name": "index"})
    assert slow_worker.receive() == {"result": []}


def test_handshake_has_a_total_deadline(server, stack, monkeypatch):
    monkeypatch.setattr(server_module, "_HANDSHAKE_S", 0.5)
    sock = dial(server, stack)
    with pytest.raises(ConnectionError):
        for byte in HELLO + bytes(32):
            sock.sendall(bytes([byte]))
            time.sleep(0.1)


# ---- Other platforms ---------------------------------------------------------------------------------------------------


def test_state_folder_needs_no_hard_links(tmp_path, stack, monkeypatch):
    def link(*arguments, **options) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    server = stack.enter_context(contextlib.closing(Server("127.0.0.1", 0, KEY, state=tmp_path)))
    stores = [open_store(server.port, stack) for _ in range(4)]
    check_conditional_writes(stores[0])
    with ThreadPoolExecutor(4) as writers:
        for name in (f"race/{number}" for number in range(20)):
            created = list(writers.map(lambda writer: stores[writer].put(name, bytes([writer]), True), range(4)))
            assert sum(created) == 1 and stores[0].get(name, 1) == bytes([created.index(True)])
    (tmp_path / "runs/default/probe/._attributes").touch()
    assert stores[0].list("probe") == []


def test_long_wait_is_sliced_so_that_windows_can_interrupt_it(monkeypatch):
    clock, slices = Clock(), []
    monkeypatch.setattr(clock._changed, "wait", slices.append)
    assert clock.wait(lambda: len(slices) == 3, math.inf)
    assert max(slices) <= 1.0
    assert not clock.wait(lambda: False, 0.0) and len(slices) == 3
