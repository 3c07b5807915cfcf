"""Sideband startup: rendezvous through the store and key files. Failures must not hang and must reach every rank."""

import math
import os
import secrets
import signal
import socket
import time
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from support import sideband_worker
from test_sideband import ALIVE, until
from tsugi_kpool import KPoolLoraConfig, Sideband
from tsugi_kpool.comm import key_exchange

pytestmark = pytest.mark.long("starts ranks, and waits for timeouts")

SLACK = 10  # seconds, for a loaded machine


@pytest.fixture(scope="module")
def ranks():
    workers = sideband_worker.launch(3, hosts=3)
    yield workers
    for worker in workers:
        worker.kill()


def key_file(folder, text=None, mode=0o600):
    path = folder / "key"
    path.write_text(secrets.token_hex(32) if text is None else text)
    path.chmod(mode)
    return str(path)


@pytest.mark.parametrize(
    ("beat", "dead", "expire"), [(50, 5000, 60_000), (1000, 8000, 60_000), (10_000, 80_000, 160_000)]
)
def test_timeouts_scale_with_heartbeat(beat, dead, expire):
    sideband = Sideband.from_config(KPoolLoraConfig(sideband_heartbeat_ms=beat))
    assert sideband._times == {"heartbeat_ms": beat, "dead_after_ms": dead, "expire_after_ms": expire}


def test_constructor_defaults_match_config():
    by_hand, configured = Sideband(), Sideband.from_config(KPoolLoraConfig())
    assert (by_hand._times, by_hand._timeout_s) == (configured._times, configured._timeout_s)


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [
        ("address", "h:65535", "h:65536"),
        ("heartbeat_ms", 1, 0),
        ("dead_after_ms", 2**63 - 1, 2**63),
        ("expire_after_ms", 1, True),
        ("timeout_s", 0.1, 0),
    ],
)
def test_argument_limits(name, valid, invalid):
    Sideband(**{name: valid})
    with pytest.raises(ValueError, match=f"^{name} (is|has) {invalid!r}, but"):
        Sideband(**{name: invalid})


@pytest.mark.parametrize(("given", "variable", "used"), [("a", "b", "a"), (None, "b", "b"), (None, "", None)])
def test_key_file_precedence(monkeypatch, given, variable, used):
    monkeypatch.setenv("KPOOL_PSK_FILE", variable)
    assert Sideband(psk_file=given)._psk_file == used


def test_snapshot_is_empty_before_start():
    seen = Sideband().snapshot()
    assert (seen["bytes_sent"], seen["bytes_received"], seen["refused"], seen["closed"]) == (0, 0, {}, {})
    assert all(len(value) == 0 for value in seen.values() if isinstance(value, np.ndarray))


class FixedSnapshot(Sideband):
    """A sideband with a fixed snapshot."""

    def __init__(self, drift_ms, bound_ms):
        super().__init__()
        self.fixed = {"drift_ms": np.array(drift_ms), "bound_ms": np.array(bound_ms)}

    def snapshot(self):
        return self.fixed


def test_furthest_peer():
    assert FixedSnapshot([math.nan, 20.0, -30.0], [1.0, 2.0, 3.0]).furthest() == (-30.0, 3.0)
    assert FixedSnapshot([math.nan, 0.5], [1.0, 2.0]).furthest() == (0.5, 2.0)
    assert FixedSnapshot([math.nan, 20.0, -30.0], [1.0, 2.0, 3.0]).max_drift_ms_across_peers() == 30.0
    assert (
        FixedSnapshot([math.nan], [1.0]).furthest()
        is None
        is FixedSnapshot([math.nan], [1.0]).max_drift_ms_across_peers()
    )


def test_report_step_defaults():
    calls, sideband = [], Sideband()
    sideband._agent = SimpleNamespace(forked=False, report_step=lambda *what: calls.append(what), stop=lambda: True)
    sideband.report_step(3)
    assert calls == [(3, 0.0, 0.0, 0, 0)]


@pytest.mark.parametrize(
    ("given", "leaders", "host"),
    [
        ("127.0.0.1", [0], "127.0.0.1"),
        ("127.0.0.1", [0, 2], "127.0.0.2"),
        ("0.0.0.0", [0, 2], "127.0.0.2"),
        ("127.0.0.3", [0, 2], "127.0.0.3"),
    ],
)
def test_listens_on_reachable_host_and_free_port(given, leaders, host):
    """``leaders`` has one rank per host. The requested port is already in use."""
    with socket.socket() as taken:
        taken.bind((host, 0))
        taken.listen()
        port = taken.getsockname()[1]
        sideband, began = Sideband(f"{given}:{port}"), []
        sideband._run = lambda agent, *known: (began.append(known), agent.stop())
        meeting = SimpleNamespace(exchange=lambda what, answer, ranks: dict.fromkeys(ranks, answer))
        sideband._start_as_leader(meeting, 0, leaders, "a key", "a job", 3, "127.0.0.2")
    ((node, nodes, key, job, epoch),) = began
    assert (node, key, job, epoch) == (0, "a key", "a job", 3) and len(nodes) == len(leaders) and len(set(nodes)) == 1
    name, _, number = nodes[0].rpartition(":")
    assert name == host and int(number) not in (port, 0) and int(number) > 1023


def call_all(workers, name, **options):
    """Make the same call on all of these ranks and return their results."""
    for rank in workers:
        rank.call(name, **options)
    return [rank.answer() for rank in workers]


@pytest.mark.parametrize("present", [(0,), (1,), (0, 2)])
def test_missing_rank_times_out_and_retry_succeeds(ranks, present):
    listening = [rank.do("listening") for rank in ranks]
    for rank in present:
        ranks[rank].call("start", timeout_s=1.5)
    absent = [rank for rank in range(3) if rank not in present]
    for rank in present:
        _, (kind, message, missing), seconds = ranks[rank].answer(SLACK)
        assert kind == "SyncError" and list(missing) == absent and 1.4 < seconds < 1.5 + SLACK
        assert f"{', '.join(map(str, absent))} did not join within 1.5 s" in message and "sideband_enabled" in message
    assert [rank.do("listening") for rank in ranks] == listening
    assert [answer[:2] for answer in call_all(ranks, "start", timeout_s=60.0)] == [(0, None), (1, None), (2, None)]
    assert all(rank.do("stop") for rank in ranks)


def test_hosts_get_a_new_key_that_is_not_in_the_store(ranks):
    earlier = set()
    for _ in range(2):
        keys, written = zip(*(answer[0] for answer in call_all(ranks, "start_and_show_secrets")))
        assert all(rank.do("stop") for rank in ranks)
        (key,) = set(keys) - earlier
        assert len(bytes.fromhex(key)) == 32 and key not in "".join(written) and key.encode().hex() not in written[0]
        earlier.add(key)


def test_only_the_recipient_decrypts_a_key():
    sender, recipient, other = (X25519PrivateKey.generate() for _ in range(3))

    def call_as(private_key, function, *arguments):
        with mock.patch.object(key_exchange, "_private_key", return_value=private_key):
            return function(*arguments)

    message = call_as(sender, key_exchange.encrypt, "a key", call_as(recipient, key_exchange.public_key))
    from_sender = message, call_as(sender, key_exchange.public_key)
    assert call_as(recipient, key_exchange.decrypt, *from_sender) == "a key"
    with pytest.raises(ValueError, match="meant for another process"):
        call_as(other, key_exchange.decrypt, *from_sender)


def test_ctrl_c_interrupts_start(ranks):
    ranks[1].call("start", timeout_s=600.0)
    time.sleep(0.5)
    os.kill(ranks[1].process.pid, signal.SIGINT)
    begun = time.monotonic()
    _, (kind, _, _), _ = ranks[1].answer(SLACK)
    assert kind == "KeyboardInterrupt" and time.monotonic() - begun < 2 + 2  # 2 s extra for a loaded machine


def test_failure_on_one_host_reaches_all(ranks, tmp_path):
    good, loose = key_file(tmp_path), tmp_path / "loose"
    loose.write_text(secrets.token_hex(32))
    loose.chmod(0o644)
    listening = [rank.do("listening") for rank in ranks]
    for rank, psk_file in zip(ranks, (good, good, str(loose))):
        rank.call("start", timeout_s=30.0, psk_file=psk_file)
    for rank, who in zip(ranks, ("the sideband of rank 2 could not start", "the sideband of rank 2", "sideband: key")):
        _, (kind, message, _), seconds = rank.answer()
        assert kind == "ValueError" and message.startswith(who) and "0644" in message and seconds < SLACK
    for rank, psk_file in zip(ranks, (good, None, good)):
        rank.call("start", timeout_s=30.0, psk_file=psk_file)
    for rank in ranks:
        _, (kind, message, _), _ = rank.answer()
        assert kind == "ValueError" and "rank 0 has a key file, but rank 1 does not" in message
    for rank, psk_file in zip(ranks, (None, good, good)):  # a rank with a key file never uses the store's key
        rank.call("start", timeout_s=30.0, psk_file=psk_file)
    for rank in ranks:
        _, (kind, message, _), _ = rank.answer()
        assert kind == "ValueError" and "rank 1 has a key file, but rank 0 does not" in message
    assert [rank.do("listening") for rank in ranks] == listening, "a failed start leaked a port"


def test_subgroups_start_independently(ranks):
    for members in ([0, 2], [0, 1]):
        call_all(ranks, "make_group", members=members)
    for members in ([0, 2], [0, 1], [0, 2]):
        some = [ranks[rank] for rank in members]
        assert [a[:2] for a in call_all(some, "start", members=members, timeout_s=30.0)] == [(0, None), (1, None)]
        assert all(rank.do("stop") for rank in some)


def test_unresponsive_store_times_out_and_is_interruptible(ranks):
    os.kill(ranks[0].process.pid, signal.SIGSTOP)  # rank 0 hosts the store
    try:
        ranks[1].call("start", timeout_s=1.5)
        ranks[2].call("start", timeout_s=600.0)
        _, (kind, message, _), seconds = ranks[1].answer(SLACK)
        assert kind == "SyncError" and "store did not respond within 1.5 s" in message and seconds < 1.5 + SLACK
        os.kill(ranks[2].process.pid, signal.SIGINT)
        begun = time.monotonic()
        assert ranks[2].answer(SLACK)[1][0] == "KeyboardInterrupt" and time.monotonic() - begun < 2 + 2
    finally:
        os.kill(ranks[0].process.pid, signal.SIGCONT)


def fifo(path):
    os.mkfifo(path, 0o600)


def unix_socket(path):
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))


def owned_by_other_user(path):
    if os.geteuid() != 0:
        pytest.skip("chown requires root")
    path.write_text(secrets.token_hex(32))
    path.chmod(0o600)
    os.chown(path, 65534, 65534)


@pytest.mark.parametrize(
    "make, reason",
    [
        (fifo, "it is a FIFO"),
        (lambda path: path.symlink_to("/dev/zero"), "it is a device"),
        (lambda path: path.symlink_to("/dev/tty"), "device"),
        (lambda path: path.mkdir(), "it is a directory"),
        (unix_socket, "socket"),
        (lambda path: None, "No such file"),
        (lambda path: path.symlink_to(path), "symbolic links"),
        (owned_by_other_user, "it belongs to user 65534"),
        (lambda path: (fifo(path.with_name("pipe")), path.symlink_to(path.with_name("pipe"))), "it is a FIFO"),
    ],
    ids=["fifo", "zero", "tty", "directory", "socket", "missing", "loop", "owner", "link-to-fifo"],
)
def test_invalid_key_file_fails_fast(tmp_path, reader, make, reason):
    path = tmp_path / "key"
    make(path)
    reader.call("read_key", path=str(path))
    result, error, _ = reader.answer(SLACK)  # times out if the read hangs
    assert result is None and error[0] == "ValueError", error
    assert str(path) in error[1] and (reason in error[1] or reason == "device" and "No such device" in error[1])


@pytest.fixture(scope="module")
def reader():
    worker = sideband_worker.Worker().up()
    yield worker
    worker.kill()


def test_one_agent_per_host(monkeypatch):
    monkeypatch.delenv("KPOOL_PSK_FILE", raising=False)
    workers = sideband_worker.launch(3, hosts=2)
    try:
        started = call_all(
            workers, "start", timeout_s=60.0, address="127.0.0.1:51820"
        )  # only one of the two agents gets this port
        assert [answer[:2] for answer in started] == [(0, None), (1, None), (0, None)]
        until(lambda: [worker.do("states") for worker in workers] == [[ALIVE], [ALIVE], []], 30)
        assert all(worker.do("stop") for worker in workers)
        assert [worker.do("states") for worker in workers] == [[], [], []]
    finally:
        for worker in workers:
            worker.kill()
