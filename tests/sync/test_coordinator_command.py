"""Training scripts that use a coordinator as users do: in separate processes, with only the printed variable."""

from __future__ import annotations

import argparse
import contextlib
import errno
import json
import os
import re
import subprocess
import sys
import time
from unittest import mock

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file

import tsugi_kpool
from support import forked
from support.peft_models import tiny_llama
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli.common import CommandError
from tsugi_kpool.cli.coordinator import main as serve
from tsugi_kpool.runlog.address import load_key
from tsugi_kpool.runlog.server import Server

SCRIPT = """
import sys, time, torch
from peft import LoraConfig, get_peft_model
from transformers import Trainer, TrainingArguments
from support.peft_models import tiny_llama
from tsugi_kpool import SyncCallback

torch.manual_seed(0)
base = tiny_llama()
torch.manual_seed(int(sys.argv[1]))
model = get_peft_model(base, LoraConfig(r=4, target_modules="all-linear"))


class Slow(list):  # so that both train at the same time
    def __getitem__(self, i):
        time.sleep(0.02)
        return super().__getitem__(i)


rows = Slow({"input_ids": row, "labels": row} for row in torch.randint(64, (64, 16)))
args = TrainingArguments(sys.argv[2], max_steps=120, per_device_train_batch_size=2, report_to=[], save_strategy="no", use_cpu=True,
    disable_tqdm=True, learning_rate=1e-2)
Trainer(model, args, train_dataset=rows, callbacks=[SyncCallback()]).train()
model.save_pretrained(sys.argv[2])
"""


@pytest.fixture
def coordinator(tmp_path):
    """The variable that ``tsugi-kpool coordinator`` prints, as name and value, and its process."""
    environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path), "PYTHONUNBUFFERED": "1"}
    environment.pop("KPOOL_PSK_FILE", None)
    command = [sys.executable, "-m", "tsugi_kpool", "coordinator", "--port", "0", "--log", str(tmp_path / "log.jsonl")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        printed = ""
        while not (found := re.search(r"export (\w+)='(.+)'", printed)):
            line = process.stdout.readline()
            assert line, printed
            printed += line
        yield found.groups(), process
        process.terminate()
        process.stdout.close()


@pytest.mark.long("two workers train at a coordinator")
def test_two_scripts_end_with_one_adapter(coordinator, tmp_path):
    (name, value), process = coordinator
    assert name == "TSUGI_KPOOL_COORDINATOR"
    (tmp_path / "train.py").write_text(SCRIPT)
    folders = [tmp_path / "one", tmp_path / "two"]
    with contextlib.ExitStack() as stack:
        scripts = [
            stack.enter_context(forked.Python(tmp_path / "train.py", seed, folder, **{name: value}))
            for seed, folder in enumerate(folders)
        ]
        for done in map(forked.Python.wait, scripts):
            assert done.returncode == 0, done.stderr
    output = "".join(process.stdout.readline() for _ in range(6))
    assert output.count("joined.") == 2
    # The second worker starts from the first one's adapter. Trained alone, their A matrices would be unrelated.
    one, two = (load_file(folder / "adapter_model.safetensors") for folder in folders)
    assert one.keys() == two.keys()
    for key in one:
        if "lora_A" in key:
            assert torch.cosine_similarity(one[key].flatten(), two[key].flatten(), 0) > 0.9
    log, page = tmp_path / "log.jsonl", tmp_path / "report.html"
    while not log.exists():  # it is written every few seconds
        time.sleep(0.1)
    assert main(["report", str(log), "--out", str(page)]) == 0
    assert "Contribution per worker" in page.read_text()


def model():
    torch.manual_seed(0)
    return get_peft_model(tiny_llama(), LoraConfig(r=4, target_modules="all-linear"))


def adapter(trained):
    return torch.cat([v.flatten() for k, v in trained.state_dict().items() if "lora_" in k])


@pytest.mark.long("trains at a coordinator")
def test_joining_worker_gets_the_global_adapter_bitwise(monkeypatch):
    server, key = Server("127.0.0.1", 0, bytes(16)), "0" * 32
    value = f"127.0.0.1:{server.port}#{key}"
    monkeypatch.setenv("TSUGI_KPOOL_COORDINATOR", value)
    trained, other = model(), model()
    optimizer = torch.optim.AdamW([p for p in trained.parameters() if p.requires_grad], lr=0.1)
    with tsugi_kpool.attach(trained, optimizer=optimizer) as pool:
        for batch in torch.randint(64, (5, 2, 16)):
            with pool.step():
                trained(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        assert any(pool.held)
        pool.flush()
        assert not any(pool.held)
        monkeypatch.delenv("TSUGI_KPOOL_COORDINATOR")
        with tsugi_kpool.attach(other, coordinator=value):
            assert torch.equal(adapter(other), adapter(trained))
    server.close()
    assert not torch.equal(adapter(other), adapter(model()))


@pytest.mark.parametrize("writes_diagnostics", [False, True])
def test_loss_is_reported_for_a_model_without_logits(writes_diagnostics, tmp_path):
    trained = get_peft_model(tiny_llama(), LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM")).train()
    tsugi_kpool.use_backend(trained, logits=False)
    optimizer = torch.optim.AdamW([p for p in trained.parameters() if p.requires_grad])
    config = tsugi_kpool.SyncConfig(diagnostics_dir=tmp_path if writes_diagnostics else None)
    batch = torch.randint(64, (2, 16))

    with contextlib.closing(Server("127.0.0.1", 0, bytes(16))) as server:
        address = f"127.0.0.1:{server.port}#{'0' * 32}"
        with tsugi_kpool.attach(trained, optimizer=optimizer, config=config, coordinator=address) as sync:
            with sync.step():
                output = trained(input_ids=batch, labels=batch)
                output.loss.backward()
            optimizer.step()
        with tsugi_kpool.open_run(address) as run:
            (worker,) = run.status().workers

    assert output.logits is None
    assert worker.loss == pytest.approx(output.loss.item(), abs=1e-3)
    if writes_diagnostics:
        rows = [json.loads(line) for file in tmp_path.glob("*.jsonl") for line in file.read_text().splitlines()]
        assert [row["loss"] for row in rows if "loss" in row] == [pytest.approx(output.loss.item(), abs=1e-3)]


def test_invalid_coordinator_arguments_raise(monkeypatch):
    config = tsugi_kpool.KPoolLoraConfig(r=4, n_adapters=4, k_active=2, target_modules="all-linear")
    rotating = get_peft_model(tiny_llama(), config)
    with pytest.raises(ValueError, match="attach: coordinator is set, but a K-of-N pool cannot use a coordinator"):
        tsugi_kpool.attach(rotating, coordinator="desktop:1#" + "a" * 32)
    monkeypatch.setenv("TSUGI_KPOOL_COORDINATOR", "desktop")
    with pytest.raises(ValueError, match="TSUGI_KPOOL_COORDINATOR is 'desktop', expected host:port#key"):
        tsugi_kpool.attach(model())


@pytest.mark.parametrize("released_key", [None, "ab" * 32])
def test_default_key_outlives_the_cache(monkeypatch, tmp_path, released_key):
    monkeypatch.delenv("KPOOL_PSK_FILE", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    cached = tmp_path / "cache/tsugi-kpool/meet-key"
    if released_key:
        cached.parent.mkdir(parents=True)
        cached.touch(0o600)
        cached.write_text(released_key)
    key = load_key(None)
    cached.unlink(missing_ok=True)
    assert load_key(None) == load_key(None, create=False) == (released_key or key)


def test_coordinator_survives_output_that_cannot_be_written(monkeypatch, tmp_path):
    monkeypatch.setattr("builtins.print", mock.Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    monkeypatch.setattr("tsugi_kpool.cli.coordinator.time", mock.Mock(sleep=mock.Mock(side_effect=ZeroDivisionError)))
    options = argparse.Namespace(bucket=None, host="127.0.0.1", port=0, key_file=None, state=tmp_path, log=None)
    with pytest.raises(ZeroDivisionError):  # it has reached its main loop
        serve(options)


def test_coordinator_without_a_writable_home_asks_for_a_folder(monkeypatch, tmp_path):
    (tmp_path / "home").touch()  # no folder can be created below a file, not even by root
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("ab" * 32)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    settings = dict(bucket=None, host="127.0.0.1", port=0, key_file=tmp_path / "key", state=None, log=None)
    with pytest.raises(CommandError, match="cannot be used.*Choose another with --state"):
        serve(argparse.Namespace(**settings))
