"""Elastic training on real stores, with real processes that fail."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time

import pytest
import torch
from peft import LoraConfig, get_peft_model

import tsugi_kpool
from support.elastic_faults import FAULTS, STORES, run_schedules
from support.peft_models import tiny_llama
from support.seaweed import SeaweedFS
from tsugi_kpool.runlog.bucket import BucketStore
from tsugi_kpool.runlog.clock import Clock
from tsugi_kpool.runlog.log import Index, RunLog
from tsugi_kpool.runlog.objects import Objects

pytestmark = [
    pytest.mark.long("starts servers and waits for timeouts"),
    pytest.mark.skipif(sys.platform != "linux" or sys.version_info < (3, 11), reason="needs Linux and obstore"),
]
KEY = b"0123456789abcdef"


@pytest.mark.parametrize("store", STORES)
@pytest.mark.sample(1)
def test_each_delta_is_counted_once_under_faults(store):
    results = [result for _, result in run_schedules(store, [0, 5, 9], jobs=3)]
    assert [result.get("error") for result in results] == [None] * 3
    assert {fault for result in results for fault in result["faults"]} == set(FAULTS)


class Worker:
    def __init__(self, address: str, seed: int):
        torch.manual_seed(0)
        self.model = get_peft_model(tiny_llama(), LoraConfig(r=4, target_modules="all-linear"))
        self.params = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = torch.optim.AdamW(self.params, lr=1e-2)
        config = tsugi_kpool.SyncConfig(sync_timeout_s=120)
        self.sync = tsugi_kpool.attach(self.model, optimizer=self.optimizer, config=config, coordinator=address)
        self.data = torch.Generator().manual_seed(seed)
        self.steps = 0

    def step(self) -> None:
        batch = torch.randint(64, (2, 16), generator=self.data)
        with self.sync.step():
            self.model(input_ids=batch, labels=batch).loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.steps += 1

    @property
    def adapter(self) -> torch.Tensor:
        return torch.cat([p.detach().flatten() for p in self.params])


@pytest.mark.sample(2, of="slow elastic runs")
def test_workers_take_over_aggregation_on_a_bucket(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(SeaweedFS(tmp_path))
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        address = f"{server.url('run')}#{KEY.hex()}"
        command = [sys.executable, "-m", "tsugi_kpool", "coordinator", address]
        coordinator = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(coordinator.kill)
        assert any(f"TSUGI_KPOOL_COORDINATOR='{address}'" in line for line in coordinator.stdout)

        def start(seed: int) -> Worker:
            worker = Worker(address, seed)
            stack.callback(worker.sync.close)
            return worker

        def train_until(is_reached, *workers: Worker) -> None:
            deadline = time.monotonic() + 120
            while not is_reached(log.state.ledger):
                assert time.monotonic() < deadline, log.state.ledger
                for worker in workers:
                    worker.step()
                time.sleep(0.05)
                log.follow()

        workers, objects = [start(0), start(1)], Objects(BucketStore(server.url("run")), KEY, Clock(), print)
        log, initial = RunLog.open(objects, Index.read(objects)), workers[0].adapter
        train_until(lambda ledger: ledger.aggregator == "coordinator" and ledger.steps > 8, *workers)
        coordinator.kill()
        train_until(lambda ledger: ledger.aggregator in ledger.workers, *workers)

        index = log.state.ledger.workers[log.state.ledger.aggregator].worker_index
        leaving, staying = workers[index], workers[1 - index]
        leaving.sync.flush()
        leaving.sync.close()
        staying.step()
        staying.sync.flush()
        log.catch_up()
        records = log.state.ledger.workers
        assert records[log.state.ledger.aggregator].worker_index == 1 - index
        assert {w.worker_index: w.steps for w in records.values()} == {i: w.steps for i, w in enumerate(workers)}
        assert torch.equal(staying.adapter, torch.cat(log.state.weights))
        assert torch.equal(staying.adapter, start(2).adapter)
        assert not torch.equal(staying.adapter, initial)
