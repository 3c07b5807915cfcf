"""Rendezvous and connection setup, with one thread per rank."""

from __future__ import annotations

import io
import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from tsugi_kpool.autoload import _isolate_restart
from tsugi_kpool.comm import liveness as departures
from tsugi_kpool.comm import ranks as ranks_
from tsugi_kpool.comm.liveness import Failure, PeerMonitor, connect_all, listen
from tsugi_kpool.comm.rendezvous import ENDED, Rendezvous, RendezvousError, in_background, own_address


def in_threads(calls):
    """Run the calls concurrently and return each one's result or Absence."""

    def one(call):
        try:
            return call()
        except RendezvousError as absence:
            return absence

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(one, calls))


# ---- Rendezvous ------------------------------------------------------------------------------------------------------


def hold(store, ranks, came, seconds):
    """Join a rendezvous of ``ranks`` from each rank in ``came``. ``seconds`` is one timeout, or one per rank."""
    limits = seconds if isinstance(seconds, tuple) else (seconds,) * len(came)
    meetings = [Rendezvous(store, "here", ranks, rank) for rank in came]
    return in_threads([lambda m=m, s=s: m.hold(f"of {m._rank}", s) for m, s in zip(meetings, limits, strict=True)])


def test_rendezvous_gathers_all_values():
    began = time.monotonic()
    assert hold(dist.HashStore(), (0, 2, 5), (5, 0, 2), 30.0) == [{0: "of 0", 2: "of 2", 5: "of 5"}] * 3
    assert time.monotonic() - began < 10.0, "returns as soon as all ranks have joined"


def test_timeout_is_propagated_to_waiting_ranks():
    first, second = hold(dist.HashStore(), (0, 2, 5), (0, 5), (0.3, 30.0))
    why = Failure(2, "did not call attach within 0.3 s", silent=True)
    assert first == second == RendezvousError((2,), why)


class Slow:
    """A slow or failing store."""

    def __init__(self, seconds: float, error: Exception | None = None):
        self.seconds, self.error = seconds, error

    def set(self, *_):
        pass

    def check(self, _):
        time.sleep(self.seconds)
        if self.error is not None:
            raise self.error
        return False


@pytest.mark.parametrize(
    ("store", "limit", "gone"),
    [(Slow(3.0), 1.5, True), (Slow(0.0, RuntimeError("reset by peer")), 5.0, True), (Slow(0.3), 0.5, False)],
    ids=["unresponsive", "failing", "slow"],
)
def test_unresponsive_store_is_detected(store, limit, gone):
    (absence,) = hold(store, (0, 1), (0,), limit)
    assert absence.store_is_gone == gone and absence.missing == (0, 1)


def test_dead_rank_ends_rendezvous():
    sees = Rendezvous(dist.HashStore(), "here", (0, 2, 5), 0, has_ended=lambda rank: rank == 5)
    (absence,) = in_threads([lambda: sees.hold("of 0", 30.0)])
    assert absence.first == Failure(5, ENDED, silent=True)


def test_store_reconnect_respects_timeout():
    """Reconnecting blocks for torch's own timeout, which may be longer."""

    class Gone:
        def clone(self):
            time.sleep(30.0)

    began = time.monotonic()
    (absence,) = hold(Gone(), (0, 1), (1,), 2.0)
    assert absence.store_is_gone and time.monotonic() - began < 10.0


def test_ipv6_only_interface(monkeypatch):
    table = "fe80000000000000000000fffe000001 02 40 20 80 ib0\n20010db8000000000000000000000001 02 40 00 80 ib0\n"
    monkeypatch.setattr(
        "builtins.open", lambda *_: io.StringIO(table + table.splitlines()[0].replace("ib0", "ib1") + "\n")
    )
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib0")
    assert own_address(None) == "2001:db8::1"
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib1")
    assert own_address(None) == "fe80::ff:fe00:1%ib1"
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib2")
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    assert own_address(None) == "127.0.0.1", "an unknown interface is ignored"


def test_restart_ignores_stale_store_keys(monkeypatch):
    store = dist.HashStore()
    torchs = SimpleNamespace(_create_c10d_store=lambda: store)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    _isolate_restart(torchs, True)
    torchs._create_c10d_store().set("rank 0", "here")
    assert torchs._create_c10d_store().check(["rank 0"]) and not store.check(["rank 0"])
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "2")
    assert not torchs._create_c10d_store().check(["rank 0"])


def test_rendezvous_prefix_is_unique(monkeypatch):
    monkeypatch.setattr(ranks_, "_rendezvous_counts", type(ranks_._rendezvous_counts)())
    names = [ranks_._rendezvous_prefix(names) for names in ([0, 2], [0, 2], [0, 1])]
    assert names == [f"tsugi_kpool/meeting/{end}" for end in ("0-2/1", "0-2/2", "0-1/1")]


def test_background_call_outcomes():
    assert in_background(lambda: threading.current_thread().daemon, 5.0) is True
    with pytest.raises(KeyError, match="user code"):
        in_background(lambda: {}["user code"], 5.0)
    with pytest.raises(TimeoutError, match="timed out after 0.1 s"):
        in_background(lambda: time.sleep(1.0), 0.1)
    with pytest.raises(TimeoutError, match="aborted because"):
        in_background(lambda: time.sleep(1.0), 30.0, lambda: True)


@pytest.mark.parametrize(
    ("interface", "store", "master"),
    [
        ("lo,eth9", SimpleNamespace(host="nowhere.invalid"), "nowhere.invalid"),
        ("", SimpleNamespace(underlying_store=SimpleNamespace(host="127.0.0.1")), "nowhere.invalid"),
        ("", SimpleNamespace(), "127.0.0.1"),
    ],
    ids=["named interface", "route to store", "route to master"],
)
def test_own_address(monkeypatch, interface, store, master):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", interface)
    monkeypatch.setenv("MASTER_ADDR", master)
    monkeypatch.setattr(socket, "gethostname", lambda: "nowhere.invalid")
    assert own_address(store) == "127.0.0.1"


# ---- Connections -----------------------------------------------------------------------------------------------------


def connected(ranks, came, seconds, host="127.0.0.1"):
    """Run ``connect_all`` on each rank in ``came``; return the results and the servers."""
    servers = {rank: listen(host) for rank in ranks}
    addresses = {rank: server.getsockname()[:2] for rank, server in servers.items()}
    tokens = {rank: f"token{rank}" for rank in ranks}
    calls = [lambda r=r: connect_all(r, addresses, servers[r], tokens, seconds) for r in came]
    return in_threads(calls), servers


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_all_pairs_are_connected(host):
    if host == "::1" and not os.path.exists("/proc/net/if_inet6"):
        pytest.skip("this machine has no IPv6")
    began = time.monotonic()
    found, _ = connected((0, 2, 5), (0, 2, 5), 30.0, host)
    assert time.monotonic() - began < 10.0, "a rank must not wait for itself"
    assert [(sorted(lines), without) for lines, without in found] == [([2, 5], ()), ([0, 5], ()), ([0, 2], ())]
    for (a, b), text in zip([(0, 1), (1, 2)], (b"one", b"two")):
        names = (0, 2, 5)
        found[a][0][names[b]].sendall(text)
        assert found[b][0][names[a]].recv(10) == text
    for lines, _ in found:
        for line in lines.values():
            line.close()


def test_missing_rank_times_out():
    began = time.monotonic()
    (found, without), *_ = connected((0, 1), (0,), 0.3)[0]
    assert (found, without) == ({}, (1,)) and 0.25 < time.monotonic() - began < 5.0


def test_invalid_handshakes_are_rejected():
    server = listen("127.0.0.1")
    said = (b"other 1\n", b"token x\n", b"token 7\n", b"token 1\nrest")
    callers = [socket.create_connection(server.getsockname()) for _ in said]
    for line, words in zip(callers, said):
        line.sendall(words)
    ((rank, line),) = departures._accept_peers(server, "token", time.monotonic() + 0.9, {1})
    assert rank == 1 and line.recv(10) == b"rest", "data after the handshake stays unread"
    assert [caller.recv(1) for caller in callers[:3]] == [b""] * 3
    for each in (server, line, *callers):
        each.close()


def test_silent_clients_do_not_block(monkeypatch):
    """Idle connections, as left by a port scan, and one incomplete handshake. Waiting for any would take too long."""
    monkeypatch.setattr(departures, "_HANDSHAKE_TIMEOUT_S", 60.0)
    server = listen("127.0.0.1")
    strangers = [socket.create_connection(server.getsockname()) for _ in range(60)]
    strangers[0].sendall(b"t")
    caller = socket.create_connection(server.getsockname())
    caller.sendall(b"token 1\n")
    ((rank, line),) = departures._accept_peers(server, "token", time.monotonic() + 30.0, {1})
    assert rank == 1
    assert all(stranger.recv(1) == b"" for stranger in strangers[1:])
    for each in (server, line, caller, *strangers):
        each.close()


def test_unacknowledged_connection_is_dropped(monkeypatch):
    """Otherwise, its closing would be mistaken for a dead rank."""
    monkeypatch.setattr(departures, "_ACK_GRACE_S", 0.2)
    server = listen("127.0.0.1")  # listens but never acknowledges
    addresses = {0: server.getsockname(), 1: ("", 0)}
    assert connect_all(1, addresses, listen("127.0.0.1"), {0: "token"} | {1: ""}, 0.2) == ({}, (0,))
    server.close()


@pytest.mark.parametrize(("seconds", "least", "most"), [(5.0, 4.0, 5.0), (0.0, 0.1, 0.1)])
def test_connect_uses_remaining_timeout(monkeypatch, seconds, least, most):
    limits = []

    def create_connection(address, timeout):
        limits.append(timeout)
        raise OSError("nobody there")

    monkeypatch.setattr(departures.socket, "create_connection", create_connection)
    assert connect_all(1, {0: ("127.0.0.1", 9), 1: ("", 0)}, listen("127.0.0.1"), {1: ""}, seconds) == ({}, (0,))
    assert least <= limits[0] <= most


def test_close_in_forked_child_does_not_wait():
    mine, theirs = socket.socketpair()
    lines = PeerMonitor(0, {1: mine})
    assert lines._thread.daemon, "must not block process exit"
    if (child := os.fork()) == 0:
        began = time.monotonic()
        lines.close("closed its pool")
        os._exit(time.monotonic() - began > 0.5)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    theirs.close()
    lines.close("closed its pool")
