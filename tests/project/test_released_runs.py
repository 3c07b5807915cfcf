"""What 340339c stored keeps working: run logs of format 1, states of the variance trigger, and ``train`` folders.

runs.tar.xz has a coordinator's state folder with a finished and an unfinished run, its workers' checkpoints, and a ``train``
folder after Ctrl-C. expected.pt holds what their processes had in memory. train.tar.xz has a second interrupted folder, with
default options, a multimodal model, a template that prints the date, and rows that are read differently today.
"""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path

import pytest
import torch
from peft import PeftModel, get_peft_model_state_dict
from safetensors.torch import load_file
from torch import nn

import tsugi_kpool
from tsugi_kpool.__main__ import main
from tsugi_kpool.runlog.server import Server

HERE = Path(__file__).parents[1] / "released" / "340339c"
KEY = "0123456789abcdef" * 4

pytestmark = [pytest.mark.long("continues the runs of an earlier version"), pytest.mark.usefixtures("brief_report")]


def extract(name, tmp_path, monkeypatch):
    with tarfile.open(HERE / name) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def expected(tmp_path, monkeypatch):
    extract("runs.tar.xz", tmp_path, monkeypatch)
    next(Path("home/tsugi-kpool").glob("coordinator-*")).rename("state")
    return torch.load("expected.pt", weights_only=True)


def stored(folder):
    return load_file(f"{folder}/adapter_model.safetensors")


def distance(a, b):
    assert a.keys() == b.keys()
    return torch.cat([(a[name] - b[name]).flatten() for name in a]).norm()


def read_run(command, *options):
    assert main([command, "state", "--key-file", "home/tsugi-kpool/key", *map(str, options)]) == 0


@pytest.mark.parametrize("name", ["finished", "unfinished"])
def test_status_and_pull_read_the_run_log(expected, name, capsys):
    run = expected[name]
    read_run("status", "--run", run["id"], "--json")
    now = json.loads(capsys.readouterr().out)
    assert now.keys() >= run["status"].keys()
    assert all(now[key] == run["status"][key] for key in ("run", "version", "steps", "samples"))
    read_run("pull", "--run", run["id"], "--into", "new")
    assert distance(stored("new"), run["weights"]) == 0


def test_pull_replays_dense_and_sparse_entries(expected):
    for version in expected["unfinished"]["versions"]:
        read_run("pull", "--version", version, "--into", f"new-{version}")
        assert distance(stored(f"new-{version}"), stored(f"pulled/version-{version}")) == 0


def test_report_draws_the_run_log_and_the_diagnostics(expected):
    read_run("report", "--out", "run.html")
    assert main(["report", "elastic/log.jsonl", *map(str, Path().rglob("diagnostics")), "--out", "rest.html"]) == 0
    assert all("laptop" in Path(page).read_text(encoding="utf-8") for page in ("run.html", "rest.html"))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.head = nn.Linear(32, 96), nn.Linear(96, 32), nn.Linear(32, 4)
        self.load_state_dict(torch.load("base.pt", weights_only=True))

    def forward(self, x):
        return self.head(self.b(self.a(x).tanh()).tanh())


@pytest.mark.parametrize("folder", ["elastic/desk", "elastic/laptop", "variance-waits"])
def test_checkpoint_continues(expected, folder):
    """Workers rejoin the unfinished run, although the checkpoint of the first is older than the run."""
    server = Server("127.0.0.1", 0, bytes.fromhex(KEY), state=Path("state")) if "elastic" in folder else None
    model = PeftModel.from_pretrained(Net(), folder, is_trainable=True)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
    config = tsugi_kpool.SyncConfig(
        **{} if "desk" in folder else {"trigger": "variance", "compression": 20}, overlap=False
    )
    start = expected["unfinished"]["weights"] if server else expected[folder][0]["start"]
    try:
        address = server and f"127.0.0.1:{server.port}#{KEY}"
        with tsugi_kpool.attach(model, optimizer=optimizer, config=config, coordinator=address) as sync:
            optimizer.load_state_dict(torch.load(f"{folder}/optimizer0.pt", weights_only=True))
            sync.load(folder)
            assert sync.run_steps == expected["unfinished"]["steps"] if server else sync.current_step == 12
            assert distance(get_peft_model_state_dict(model), start) == 0
            with sync.step():
                model(torch.randn(8, 32)).square().mean().backward()
            optimizer.step()
    finally:
        server and server.close()
    assert 0 < distance(get_peft_model_state_dict(model), start) < float("inf")


def assert_resumes_as_it_did(command, end, results, capsys):
    start = {name: tensor.clone() for name, tensor in stored("adapter").items()}
    assert main(command.split()) == 0
    assert "resuming after step" in capsys.readouterr().out
    assert distance(stored("adapter"), end) < 0.02 * distance(end, start)
    now = json.loads(Path("adapter/train_results.json").read_text())
    assert now.keys() >= results.keys() and now["steps"] == results["steps"]
    for curve in ("loss", "held_out_loss"):
        torch.testing.assert_close(now[curve], results[curve], rtol=0.01, atol=0)


def test_train_folder_resumes(expected, monkeypatch, capsys):
    monkeypatch.chdir("train")
    command = "train model chats.jsonl --max-steps 12 --save-steps 3 --lr 5e-3 --lora-r 4 --dtype float32 --use-cpu"
    assert_resumes_as_it_did(command, expected["train"]["end"], expected["train"]["results"], capsys)
    Path("chats.jsonl").write_text('{"question": "a", "answer": "b"}')
    assert main(command.split()) == 1 and "other data" in capsys.readouterr().err


@pytest.mark.parametrize("copied_days_later", [0, 9])
def test_train_folder_resumes_with_its_own_rows_date_and_defaults(copied_days_later, tmp_path, monkeypatch, capsys):
    extract("train.tar.xz", tmp_path, monkeypatch)
    settings = Path("adapter/train_settings.json")
    os.utime(settings, (settings.stat().st_mtime + copied_days_later * 86400,) * 2)
    command = "train model chats.jsonl --lora-r 1 --dtype float32 --use-cpu --merge"
    assert_resumes_as_it_did(command, stored("end"), json.loads(Path("end/train_results.json").read_text()), capsys)
