"""What c60e533 stored keeps working: ``train`` folders of format 2, run logs with experiments, and a sync state.

train.tar.xz has a tiny model, a model-written table, and these folders:

    finished/      a complete run with its merged model
    interrupted/   a run with default options, after Ctrl-C
    ranks/         a run of two ranks, after Ctrl-C
    from-memory/   a run of ``finetune`` on a list of rows, after Ctrl-C
    home/          a coordinator's state with a finished and a stopped experiment
    elastic/       the folders of its workers
    sync/          the checkpoint of two ranks from ``attach``

expected.pt holds how c60e533 itself continued each. Every row has a token of its own, which shows the trained rows.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import tarfile
from pathlib import Path

import pytest
import torch
from peft import AutoPeftModelForCausalLM, PeftModel, get_peft_model_state_dict

import tsugi_kpool
from support import forked
from support.sync_worker import launch
from test_released_runs import KEY, Net, distance, stored
from tsugi_kpool.__main__ import main
from tsugi_kpool.runlog.server import Server

ARCHIVE = Path(__file__).parents[1] / "released" / "c60e533" / "train.tar.xz"
FIRST_ROW_TOKEN = 258
ROWS = 60
TRAIN = "train model chats.jsonl --lora-r 2 --dtype float32 --use-cpu"
FINISHED = f"{TRAIN} --out finished --max-steps 12 --lr 5e-3 --eval-fraction 0.1 --merge"
RUNS = {"finished": f"{TRAIN} --epochs 2 --lr 4e-3", "stopped": f"{TRAIN} --epochs 5 --lr 5e-3"}
#: With overlapped syncs, a rank trains more rows while the other is late, so the weights would depend on the load.
IN_STEP = """
import functools, tsugi_kpool
tsugi_kpool.SyncConfig.__init__ = functools.partialmethod(tsugi_kpool.SyncConfig.__init__, overlap=False)
"""

pytestmark = [pytest.mark.long("continues the runs of an earlier version"), pytest.mark.usefixtures("brief_report")]


@pytest.fixture(scope="module")
def extracted(tmp_path_factory, request):
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(request.module.ARCHIVE) as archive:
        archive.extractall(folder, filter="data")
    next(folder.glob("home/tsugi-kpool/coordinator-*")).rename(folder / "state")
    return folder


@pytest.fixture
def expected(extracted, tmp_path, monkeypatch):
    """Work in a fresh copy of the archive, whose absolute paths lead to that copy."""
    folder = shutil.copytree(extracted, tmp_path / "archive")
    monkeypatch.chdir(folder)
    for name in ("train_config.yaml", "train_settings.json", "adapter_config.json"):
        for file in folder.rglob(name):
            file.write_bytes(file.read_bytes().replace(b"/written-here", bytes(folder)))
    return torch.load("expected.pt", weights_only=True)


@pytest.fixture
def trained_rows(monkeypatch):
    """How often each row has been trained in this test."""
    counts = torch.zeros(ROWS)
    embedding = torch.nn.functional.embedding

    def counting(ids, *arguments):
        if torch.is_grad_enabled():
            counts.add_(torch.bincount(ids[ids >= FIRST_ROW_TOKEN] - FIRST_ROW_TOKEN, minlength=ROWS))
        return embedding(ids, *arguments)

    monkeypatch.setattr(torch.nn.functional, "embedding", counting)
    return counts


@contextlib.contextmanager
def coordinator(state="state"):
    with contextlib.closing(Server("127.0.0.1", 0, bytes.fromhex(KEY), state=Path(state))) as server:
        yield f"127.0.0.1:{server.port}#{KEY}"


def command(line):
    assert main(line.split()) == 0


def assert_ended_as_it_did(folder, then, tolerance):
    """``tolerance`` is relative to the distance that the weights moved."""
    assert distance(stored(folder), then["end"]) < tolerance * distance(then["end"], then["start"])
    results = json.loads(Path(folder, "train_results.json").read_text())
    assert results.keys() >= then["results"].keys()
    assert results["steps"] == then["results"]["steps"]


def test_peft_loads_the_adapters(expected):
    weights = {folder: expected[folder]["start"] for folder in ("interrupted", "ranks", "from-memory")}
    weights["finished"] = expected["finished"]["weights"]
    for folder, then in weights.items():
        model = AutoPeftModelForCausalLM.from_pretrained(folder)
        assert distance(get_peft_model_state_dict(model), then) == 0, folder


@pytest.mark.parametrize("model", ["finished", "finished/merged", "exported"])
def test_evaluate_and_chat_answer_as_they_did(expected, model, capsys):
    then = expected["finished"]["answers"]
    command("export finished exported --mode merged")
    capsys.readouterr()

    command(f"evaluate {model} chats.jsonl --dtype float32 --use-cpu --json")
    score = json.loads(capsys.readouterr().out)
    assert score.keys() >= set(then["keys"])
    assert score["loss"] == pytest.approx(then["loss"], abs=0.01)

    command(f"chat {model} <3> --max-new-tokens 8 --dtype float32 --use-cpu")
    assert capsys.readouterr().out == then["said"]


def test_finished_folder_is_kept_and_then_extended(expected, trained_rows):
    command(FINISHED)
    assert not trained_rows.any()
    assert distance(stored("finished"), expected["finished"]["weights"]) == 0

    command(f"{FINISHED} --max-steps 18")
    assert torch.equal(trained_rows, expected["extended"]["rows"])
    assert_ended_as_it_did("finished", expected["extended"], 0.02)


def test_config_file_repeats_the_run(expected):
    command("train --config finished/train_config.yaml --out again")
    now = json.loads(Path("again/train_results.json").read_text())["held_out_loss"]
    assert now == pytest.approx(expected["finished"]["results"]["held_out_loss"], rel=0.02)


def test_folder_resumes_with_its_own_defaults(expected, trained_rows):
    command(f"{TRAIN} --out interrupted")
    assert torch.equal(trained_rows, expected["interrupted"]["rows"])
    assert_ended_as_it_did("interrupted", expected["interrupted"], 0.02)


# Two ranks divided the rows by their speeds, and overlapped their syncs.
@pytest.mark.parametrize(("folder", "tolerance"), [("interrupted", 0.02), ("from-memory", 0.02), ("ranks", 0.6)])
def test_folder_resumes_from_its_config_file(expected, trained_rows, folder, tolerance, monkeypatch):
    monkeypatch.chdir(folder)
    command("train --config train_config.yaml")
    assert torch.equal(trained_rows, expected[folder]["rows"])
    assert_ended_as_it_did(".", expected[folder], tolerance)


def test_two_ranks_resume(expected):
    line = f"{TRAIN} --out ranks --epochs 3 --lr 5e-3"
    for rank in forked.run_ranks(2, "-m", "tsugi_kpool", *line.split()):
        assert rank.returncode == 0, rank.stderr
    assert_ended_as_it_did("ranks", expected["ranks"], 0.6)


@pytest.mark.parametrize("name", RUNS)
def test_status_and_pull_read_the_experiment(expected, name, capsys):
    run = expected["runs"][name]
    options = f"state --key-file home/tsugi-kpool/key --run {run['id']}"

    command(f"status {options} --json")
    now = json.loads(capsys.readouterr().out)
    assert now.keys() >= run["status"].keys()
    assert now["state"] == name
    assert now["experiment"].items() >= run["status"]["experiment"].items()
    for key in ("run", "version", "steps", "total_steps", "samples"):
        assert now[key] == run["status"][key], key

    command(f"pull {options} --into new")
    assert distance(stored("new"), run["weights"]) == 0


def test_report_draws_the_logs_and_the_diagnostics(expected):
    command("report state --key-file home/tsugi-kpool/key --out run.html")
    command("report elastic/log.jsonl sync/diagnostics --out rest.html")
    for page in ("run.html", "rest.html"):
        assert "laptop" in Path(page).read_text(encoding="utf-8")


def test_old_and_new_workers_fetch_the_finished_experiment(expected, trained_rows):
    with coordinator() as address:
        for out in ("elastic/done", "elastic/left", "elastic/new"):
            command(f"{RUNS['finished']} --out {out} --coordinator {address}")
            assert distance(stored(out), expected["runs"]["finished"]["weights"]) == 0
    assert not trained_rows.any()


# The checkpoint of "desk" is older than the run, and "new" has no optimizer state.
@pytest.mark.parametrize(
    ("worker", "state", "tolerance"),
    [("laptop", "state", 0.3), ("desk", "state", 0.6), ("new", "state", 0.9), ("laptop", "empty", 0.3)],
)
def test_worker_completes_the_stopped_experiment(expected, trained_rows, worker, state, tolerance):
    then = expected["runs"]["stopped"]
    with coordinator(state) as address:
        command(f"{RUNS['stopped']} --out elastic/{worker} --coordinator {address}")
    assert torch.equal(trained_rows, then["rows"])
    assert_ended_as_it_did(f"elastic/{worker}", then, tolerance)


def continue_sync(rank):
    data = torch.load("data.pt", weights_only=True)
    model = PeftModel.from_pretrained(Net(), "sync", is_trainable=True)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
    config = tsugi_kpool.SyncConfig(trigger="variance", compression=20, overlap=False)

    with tsugi_kpool.attach(model, optimizer=optimizer, config=config) as sync:
        optimizer.load_state_dict(torch.load(f"sync/optimizer{rank}.pt", weights_only=True))
        sync.load("sync")
        for step in range(sync.current_step, 20):
            x, labels = (data[name][rank, step % 10] for name in ("x", "labels"))
            with sync.step():
                (model(x) - labels).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    return get_peft_model_state_dict(model)


def test_two_ranks_continue_from_their_sync_state(expected):
    for end, then in zip(launch(2, continue_sync), expected["sync"], strict=True):
        # On another CPU, rounding may select other blocks.
        assert distance(end, then["end"]) < 0.05 * distance(then["end"], then["start"])
