"""Elastic training over real connections to a coordinator. ``test_run_log.py`` tests the protocol."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from support.elastic_schedules import CountingWorker
from tsugi_kpool import SyncConfig, SyncError
from tsugi_kpool.runlog import objects
from tsugi_kpool.runlog.address import Address, BucketAddress, parse_address
from tsugi_kpool.runlog.server import Server
from tsugi_kpool.runlog.store import InvalidObject
from tsugi_kpool.sync.coordinator.worker import CoordinatorSync

KEY = b"0123456789abcdef"


@pytest.fixture
def server():
    made = Server("127.0.0.1", 0, KEY)
    yield made
    made.close()


def address_of(server, key=KEY, run="default"):
    return Address("127.0.0.1", server.port, key, run)


def test_wrong_key_is_rejected(server):
    with pytest.raises(SyncError, match="uses a different key"):
        CountingWorker(0, address_of(server, b"another key 1234"))


def test_different_adapter_is_named(server):
    first = CountingWorker(0, address_of(server))
    other = SimpleNamespace(a=nn.Parameter(torch.zeros(4)))
    config = SyncConfig(sync_timeout_s=20.0)
    with pytest.raises(
        SyncError,
        match=r"trains a different adapter from the others: 0 is of shape \[4\] here, and of shape \[64\] there",
    ):
        CoordinatorSync([[other.a]], config, address_of(server), model=nn.ParameterList([other.a]))
    first.engine.close()


def test_different_base_model_is_named(server):
    def worker(factor, dtype=torch.float32):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 4))
        model[0].requires_grad_(False).to(dtype).weight.mul_(factor)
        config = SyncConfig(sync_timeout_s=20.0)
        return CoordinatorSync([[model[1].weight]], config, address_of(server), model=model, extra=[model[1].bias])

    workers = [worker(1.0), worker(1.0, torch.bfloat16)]
    with pytest.raises(SyncError, match=r"a different base model from the others: 0\.weight differs"):
        worker(1.5)
    for each in workers:
        each.close()


def test_unreachable_coordinator_raises(monkeypatch, caplog):
    monkeypatch.setattr(objects, "UNREACHABLE_S", 0.0)
    server = Server("127.0.0.1", 0, KEY)
    address = address_of(server)
    server.close()
    config = SyncConfig(sync_timeout_s=0.5)
    with pytest.raises(
        SyncError,
        match=r"could not connect to the coordinator at 127\.0\.0\.1:\d+ within 0\.5 s .* Run `tsugi-kpool coordinator",
    ):
        CoordinatorSync([[nn.Parameter(torch.zeros(4))]], config, address, model=nn.Module())
    assert f"the coordinator at {address} is unreachable" in caplog.text


@pytest.mark.parametrize(
    "text, sentence",
    [
        ("desktop", "expected host:port#key"),
        ("desktop:99999#" + "a" * 32, "expected host:port#key"),
        ("desktop:29510", "with no key: copy the whole line"),
        ("desktop:29510/../up#" + "a" * 32, "expected host:port#key"),
        ("gs://bucket/run#" + "a" * 32, "s3://bucket/run#key"),
        ("s3://bucket/run", "with no key: append # and the output of"),
        ("desktop:29510#abcd", "a key of 4 digits, expected 32 or more"),
    ],
)
def test_invalid_address_raises_without_showing_the_key(text, sentence, monkeypatch):
    monkeypatch.delenv("KPOOL_PSK_FILE", raising=False)
    with pytest.raises(ValueError, match=sentence) as error:
        parse_address(text, "meet")
    assert "a" * 32 not in str(error.value)


def test_key_comes_from_address_or_file(monkeypatch, tmp_path):
    assert parse_address(" [fd00::1]:29510#" + KEY.hex(), "meet") == Address("fd00::1", 29510, KEY)
    assert parse_address("desktop:1/sweep-3#" + KEY.hex(), "meet") == Address("desktop", 1, KEY, "sweep-3")
    assert parse_address("s3://bucket/a/b/#" + KEY.hex(), "meet") == BucketAddress("s3://bucket/a/b", KEY)
    (tmp_path / "key").write_text("ab" * 32)
    (tmp_path / "key").chmod(0o600)
    monkeypatch.setenv("KPOOL_PSK_FILE", str(tmp_path / "key"))
    assert parse_address("desktop:1", "meet") == Address("desktop", 1, bytes.fromhex("ab" * 32))


SCRIPT = """
import sys, time, torch
from torch import nn
from tsugi_kpool import SyncConfig
from tsugi_kpool.runlog.address import parse_address
from tsugi_kpool.sync.coordinator.worker import CoordinatorSync

torch.manual_seed(int(sys.argv[1]))
p = nn.Parameter(torch.zeros(5000))
config = SyncConfig(fragments_per_sync=2, sync_timeout_s=60.0)
worker = CoordinatorSync([[p]], config, parse_address(sys.argv[2], "meet"), model=nn.ParameterList([p]))
for step in range(200):
    worker.before_step(step)
    with torch.no_grad():
        p.add_(torch.randn(5000))
    worker.after_step(step)
    time.sleep(0.005)
worker.flush()
worker.client.send({"is_done": True})
while sum(each.is_done for each in worker.ledger.workers.values()) < 2:
    time.sleep(0.1)
worker.flush()
print(torch.backends.cpu.get_cpu_capability(), hash(tuple(p.tolist())))
worker.close()
"""


@pytest.mark.long("a process for each kind of processor")
@pytest.mark.sample(1, of="workers of different builds")
def test_different_instruction_sets_agree_bitwise(server):
    where = f"127.0.0.1:{server.port}#{KEY.hex()}"
    runs = [
        subprocess.Popen(
            [sys.executable, "-c", SCRIPT, str(seed), where],
            env=os.environ | {"ATEN_CPU_CAPABILITY": kind, "OMP_NUM_THREADS": "1"},
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed, kind in enumerate(("default", "avx2"))
    ]
    outputs = [run.communicate(timeout=600)[0].split() for run in runs]
    assert outputs[0][0] == "DEFAULT"
    assert outputs[0][1] == outputs[1][1]


def test_run_survives_a_restart_of_the_coordinator(tmp_path):
    server = Server("127.0.0.1", 0, KEY, state=tmp_path)
    worker = CountingWorker(0, address_of(server))
    for _ in range(5):
        worker.step()
    server.close()
    server = Server("127.0.0.1", server.port, KEY, state=tmp_path)
    worker.engine.flush()
    worker.engine.close(KeyboardInterrupt())
    server.close()
    server = Server("127.0.0.1", 0, KEY, state=tmp_path)
    later = CountingWorker(1, address_of(server))
    assert later.counts[:, 0].tolist() == [5, 5, 5]
    later.engine.close()
    server.close()


def test_named_runs_are_independent(server):
    workers = [CountingWorker(i, address_of(server, run=run)) for i, run in enumerate(["a", "b"])]
    for worker in (*workers, *workers):
        worker.step()
        worker.engine.flush()
    assert [worker.counts[0, :2].tolist() for worker in workers] == [[2, 0], [0, 2]]
    for worker in workers:
        worker.engine.close()


def test_state_folder_has_one_coordinator(server):
    with pytest.raises(SyncError, match="is in use by another coordinator"):
        Server("127.0.0.1", 0, KEY, state=server.folder)


def test_remote_store(server):
    store, data = address_of(server).open(), os.urandom(3_000_000)
    assert store.put("a/b", data, exclusive=True) and not store.put("a/b", b"other", exclusive=True)
    assert bytes(store.get("a/b", len(data))) == data and store.list("a") == ["b"]
    with pytest.raises(InvalidObject, match="it has 3,000,000 bytes, expected at most 10"):
        store.get("a/b", 10)
    with pytest.raises(OSError, match="a/b"):  # the folder's name is taken
        store.put("a/b/c", data)
    for name in ("../up", "a/../../up", "/up"):
        with pytest.raises(SyncError, match="invalid request"):
            store.put(name, data)
    store.delete("a/b")
    assert store.wait("a/b", 10, 0.01) is None
    store.close()


def test_released_worker_is_told_the_protocol(server):
    with socket.create_connection(("127.0.0.1", server.port), 10) as sock:
        sock.sendall(b"tsugi-kpool machines 1\n")
        assert sock.recv(100) == b"tsugi-kpool machines 2\n"
