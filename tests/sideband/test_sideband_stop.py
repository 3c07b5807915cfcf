"""Sideband shutdown: the port is free when stop() returns, and forked children inherit no sockets."""

import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import sideband_worker
from support.sideband_worker import open_links
from test_sideband import ALIVE, addresses, key, until  # noqa: F401 - key is a fixture
from tsugi_kpool import Sideband

pytestmark = pytest.mark.long("starts, forks and kills processes")

RESTARTS = 12


def bind_as_a_server(address):
    """Bind and listen with SO_REUSEADDR, like a typical server. Raises OSError if the port is in use."""
    host, port = address.rsplit(":", 1)
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((host, int(port)))
        server.listen()


def sockets():
    """Count this process's sockets, including the test runner's."""
    return sum(link.startswith("socket:") for link in open_links())


def flood(address, ended):
    host, port = address.rsplit(":", 1)
    while not ended.is_set():
        try:
            with socket.create_connection((host, int(port)), timeout=1) as flooder:
                flooder.sendall(os.urandom(50))
        except OSError:
            pass


@pytest.mark.parametrize("around", ["a peer", "nobody", "no such host", "a peer that is mute", "a flood"])
def test_stop_frees_port(key, around):  # noqa: F811
    first, own = addresses(2)
    before, ended = sockets(), threading.Event()
    peer = Sideband(first, [own], psk_file=key).start() if around in ("a peer", "a flood") else None
    mute = socket.create_server(("127.0.0.1", int(first.rsplit(":", 1)[1]))) if "mute" in around else None
    others = ["nowhere.invalid:1", "nor.here.invalid:1"] if around == "no such host" else [first]
    flooder = threading.Thread(target=flood, args=(own, ended))
    if around == "a flood":
        flooder.start()
    try:
        for turn in range(RESTARTS):
            sideband = Sideband(own, others, psk_file=key).start()  # fails if the previous agent is still listening
            if turn % 4 == 0 and peer is not None:
                until(lambda: sideband.snapshot()["state"][0] == ALIVE, 20)  # noqa: B023
            assert sideband.stop() and sideband.stop()
            bind_as_a_server(own)
    finally:
        ended.set()
        if flooder.ident:
            flooder.join()
        if peer is not None:
            assert peer.stop()
        if mute is not None:
            mute.close()
    until(lambda: sockets() == before, 20)  # a DNS lookup cannot be canceled and holds its own socket


def test_concurrent_stop_frees_port(key):  # noqa: F811
    first, own = addresses(2)
    for _ in range(10):
        sideband = Sideband(own, [first], psk_file=key).start()

        def stop(sideband=sideband):
            stopped = sideband.stop()
            with socket.socket() as probe:  # connect instead of bind: two concurrent binds would conflict
                return stopped, probe.connect_ex(("127.0.0.1", int(own.rpartition(":")[2]))) != 0

        with ThreadPoolExecutor(2) as pool:
            assert [each.result() for each in [pool.submit(stop) for _ in range(2)]] == [(True, True)] * 2
        bind_as_a_server(own)


def test_failed_start_frees_port(key):  # noqa: F811
    first, own = addresses(2)
    errors = []
    for options in ({"heartbeat_ms": 0}, {"dead_after_ms": 1}, {"psk_file": "/nowhere"}):
        try:
            Sideband(own, [first], **{"psk_file": key, **options}).start()
        except ValueError as error:
            errors.append(error)
        bind_as_a_server(own)
    assert len(errors) == 3


@pytest.fixture
def worker():
    worker = sideband_worker.Worker().up()
    yield worker
    worker.kill()


def test_forked_child_is_inert(key, worker, tmp_path):  # noqa: F811
    own, other, loose = addresses(3)
    report = tmp_path / "report"

    def reported(what):
        return [line for line in report.read_text().splitlines() if line.startswith(what)]

    with Sideband(other, [own], psk_file=key, dead_after_ms=3000) as sideband:
        node = int(own < other)  # the local node
        peer = lambda: {name: sideband.snapshot()[name][0] for name in ("node", "state", "step")}  # noqa: E731
        try:
            assert worker.do("fork_beside", own=own, other=other, key=key, loose=loose, report=str(report)) == 20
            until(lambda: len(reported("fine")) == 2 or reported("failed"), 60)
            assert not reported("failed")
            until(lambda: peer()["step"] == 41, 20)  # only the parent's step, not its children's
            assert peer() == {"node": 1 - node, "state": ALIVE, "step": 41}, "a child affected the node"
            # Kill the parent while its children live: the node must go down and its port must be free.
            worker.kill()
            bind_as_a_server(own)
            until(lambda: peer()["state"] != ALIVE, 10)
            alive = [line for line in reported("pid") if os.path.exists(f"/proc/{line.split()[1]}")]
            assert len(alive) > 20, "the children should outlive the parent"
        finally:
            for line in reported("pid") if report.exists() else ():
                os.kill(int(line.split()[1]), signal.SIGKILL)


def test_dataloader_workers_do_not_hold_port(key, worker):  # noqa: F811
    own, other = addresses(2)
    assert worker.do("load_data", own=own, other=other, key=key) == 2.0 * sum(range(64))


def test_interpreter_exits_with_running_agent(key):  # noqa: F811
    own, other = addresses(2)
    code = f"from tsugi_kpool import Sideband\nsideband = Sideband({own!r}, [{other!r}], psk_file={key!r}).start()"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=300)  # mostly spent importing torch
    bind_as_a_server(own)


@pytest.mark.parametrize("how", ["returns", "raises", "in a cycle", "killed"])
def test_process_exits_without_stop(key, worker, how):  # noqa: F811
    own, other = addresses(2)
    worker.call("end", own=own, other=other, key=key, how=how)
    worker.process.join(30)
    assert worker.process.exitcode == {"raises": 1, "killed": -signal.SIGTERM}.get(how, 0)
    bind_as_a_server(own)
