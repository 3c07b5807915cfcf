"""What 02b2ae0 stored keeps working: ``train`` folders of format 4, and run logs of regressions and label sets.

train.tar.xz has a tiny Llama, a tiny BERT, model-written tables, and these:

    finished/   complete runs on text pairs, label sets, vectors of 0 and 1, scores and facts
    stopped/    runs with default options, after Ctrl-C
    ranks/      local SGD between two hosts, a job whose rank 0 stood by, and one whose rank 1 died
    home/       a coordinator's state with a finished and a stopped run
    elastic/    the folders of its workers

expected.pt holds how 02b2ae0 itself continued each in one process.
"""

# The fixtures are imported by name.
# ruff: noqa: F401, F811

import json
from pathlib import Path

import pytest
import torch

from support import forked
from test_released_runs import distance, stored
from test_released_train import IN_STEP, assert_ended_as_it_did, command, coordinator, expected, extracted, trained_rows
from tsugi_kpool import predict

ARCHIVE = Path(__file__).parents[1] / "released" / "02b2ae0" / "train.tar.xz"
LOCAL = "--dtype float32 --use-cpu"
KINDS = {
    "pairs": f"train encoder pairs.csv --lora-r 2 {LOCAL} --columns text=Head,text_pair=Tail,label=Team",
    "sets": f"train encoder sets.csv --lora-r 2 {LOCAL}",
    "marks": f"train encoder marks.jsonl --lora-r 2 {LOCAL}",
    "scores": f"train encoder scores.csv --lora-r 2 {LOCAL}",
    "facts": f"train model facts.jsonl --lora-r 2 {LOCAL}",
}
OF_RANKS = {
    "ranks/hosts": f"{KINDS['facts']} --epochs 6 --sync-method local-sgd",
    "ranks/standby": f"{KINDS['scores']} --global-batch-size 8 --max-steps 16 --sync-method local-sgd",
    "ranks/killed": f"{KINDS['pairs']} --epochs 8",
}
STOPPED = {f"stopped/{kind}": line for kind, line in KINDS.items() if kind != "marks"} | OF_RANKS
#: The share of its way by which an adapter may end elsewhere.
ROUNDING, LOCAL_SGD = 0.05, 0.7
#: Only rank 1 has the stored folder.
WITH_A_FOLDER_PER_RANK = """
import os, sys
from tsugi_kpool.__main__ import main
sys.exit(main(sys.argv[1:] + ["--out", "empty"] * (os.environ["RANK"] == "0")))
"""

pytestmark = pytest.mark.long("continues the runs of an earlier version")


@pytest.mark.sample(3)
@pytest.mark.parametrize("kind", KINDS)
def test_finished_folder_answers_as_it_did_and_is_kept(expected, trained_rows, kind, capsys):
    then, table = expected[folder := f"finished/{kind}"], KINDS[kind].split()[2]

    command(f"evaluate {folder} {table} {LOCAL} --json")
    now, before = json.loads(capsys.readouterr().out), then["answers"]["measured"]
    assert now.keys() >= before.keys() and now["trained_rows"] == before["trained_rows"]
    assert now["loss"] == pytest.approx(before["loss"], abs=0.01)
    for model in (folder, *Path(folder).glob("merged")):
        rows = predict(model, table, max_new_tokens=4, dtype="float32", use_cpu=True)
        for row, old in zip(rows, then["answers"]["rows"]):
            for name, value in old.items():
                assert row[name] == (pytest.approx(value, rel=0.005, abs=0.005) if type(value) is float else value)

    results = Path(folder, "train_results.json")
    curve = json.loads(results.read_text())["held_out_loss"]
    command(f"{KINDS[kind]} --max-steps 8 --out {folder}")
    assert not trained_rows.any() and json.loads(results.read_text())["held_out_loss"] == pytest.approx(curve, rel=0.01)
    torch.testing.assert_close(stored(folder), then["weights"], rtol=0.005, atol=0)


@pytest.mark.sample(3)
@pytest.mark.parametrize("from_config", [False, True])
@pytest.mark.parametrize("folder", STOPPED)
def test_stopped_folder_resumes(expected, trained_rows, folder, from_config):
    command(f"train --config {folder}/train_config.yaml" if from_config else f"{STOPPED[folder]} --out {folder}")
    assert torch.equal(trained_rows, expected[folder]["rows"])
    assert_ended_as_it_did(folder, expected[folder], ROUNDING)


@pytest.mark.sample(1)
@pytest.mark.parametrize("folder", OF_RANKS)
def test_two_ranks_resume_without_a_shared_folder(expected, folder):
    line = OF_RANKS[folder]
    for rank in forked.run_ranks(2, "-c", IN_STEP + WITH_A_FOLDER_PER_RANK, *line.split(), "--out", folder):
        assert rank.returncode == 0, rank.stderr
    assert_ended_as_it_did("empty", expected[folder], LOCAL_SGD if "local-sgd" in line else ROUNDING)


@pytest.mark.parametrize("name", ["finished", "stopped"])
def test_pull_writes_the_adapter(expected, name):
    run = expected["runs"][name]
    command(f"pull state --key-file home/tsugi-kpool/key --run {run['id']} --into new")
    assert distance(stored("new"), run["weights"]) == 0


def test_worker_completes_the_stopped_run(expected, trained_rows):
    with coordinator() as address:
        command(f"{KINDS['sets']} --epochs 10 --out elastic/host --coordinator {address}")
    assert torch.equal(trained_rows, expected["runs"]["stopped"]["rows"])
    assert_ended_as_it_did("elastic/host", expected["runs"]["stopped"], LOCAL_SGD)


def test_new_worker_takes_the_finished_regression(expected, trained_rows):
    with coordinator() as address:
        command(f"{KINDS['scores']} --epochs 4 --out new --coordinator {address}")
    assert not trained_rows.any() and distance(stored("new"), expected["runs"]["finished"]["weights"]) == 0
