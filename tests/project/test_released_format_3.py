"""What e27c224 stored keeps working: ``train`` folders of format 3, run logs with labels, and a pickled model.

train.tar.xz has a tiny Llama, a tiny BERT, model-written tables, and these:

    finished/       complete runs on facts, on labels with the Llama, and on labels with BERT
    stopped/        the same with default options, after Ctrl-C
    ranks/          runs of two ranks after Ctrl-C: DDP, DDP with a batch per rank, and local SGD with a rank on standby
    home/           a coordinator's state with a finished classifier and a stopped run
    elastic/        the folders of its workers
    pulled/         what ``pull`` wrote of both
    backend.pickle  a model that was pickled with ``prepack=True``

expected.pt holds how e27c224 itself continued each.
"""

# The fixtures are imported by name.
# ruff: noqa: F401, F811

import dataclasses
import json
from pathlib import Path

import pytest
import torch
from transformers import AutoTokenizer

from support import forked
from test_released_runs import distance, stored
from test_released_train import IN_STEP, assert_ended_as_it_did, command, coordinator, expected, extracted, trained_rows
from tsugi_kpool import check_backend, predict, use_backend

ARCHIVE = Path(__file__).parents[1] / "released" / "e27c224" / "train.tar.xz"
LOCAL = "--dtype float32 --use-cpu"
KINDS = {
    "facts": f"train model facts.jsonl --lora-r 2 {LOCAL}",
    "labels": f"train model tickets.csv --lora-r 2 {LOCAL}",
    "encoder": f"train encoder tickets.csv --lora-r 2 {LOCAL}",
}
FINISHED = {
    "facts": "--max-steps 12 --merge",
    "labels": "--max-steps 60 --lr 1e-2",
    "encoder": "--max-steps 12 --merge",
}
#: The command and the tolerance.
OF_RANKS = {
    "ranks/ddp": (f"{KINDS['facts']} --epochs 6", 0.05),
    "ranks/batch-per-rank": (f"{KINDS['encoder']} --epochs 3 --batch-size 4", 0.05),
    "ranks/standby": (f"{KINDS['facts']} --epochs 6 --sync-method local-sgd", 0.9),
}
#: The batch on which e27c224 ran the pickled model.
SENTENCES = (
    "What is the name of the longest river? How many days are there in a week? Why do birds fly south in winter? "
    "Who wrote this book, and when? Give me a quick tip for cooking rice. Which planet is next to the sun? "
    "Explain how a zebra jumps."
).split("? ")

pytestmark = pytest.mark.long("continues the runs of an earlier version")


def assert_predicts_as_it_did(folder, table, then):
    rows = predict(folder, table, max_new_tokens=4, dtype="float32", use_cpu=True)
    for row, old in zip(rows, then["rows"], strict=True):
        assert {name: row[name] for name in old} == pytest.approx(old, abs=0.02)


@pytest.mark.parametrize("kind", KINDS)
def test_finished_folder_answers_as_it_did_and_is_kept(expected, trained_rows, kind, capsys):
    then = expected[folder := f"finished/{kind}"]
    trained, new = ("facts.jsonl", "facts.jsonl") if kind == "facts" else ("tickets.csv", "new.csv")

    command(f"evaluate {folder} {trained} {LOCAL} --json")
    now, before = json.loads(capsys.readouterr().out), then["answers"]["measured"]
    assert now.keys() >= before.keys() and now["trained_rows"] == before["trained_rows"]
    assert now["loss"] == pytest.approx(before["loss"], abs=0.01)
    for model in (folder, *Path(folder).glob("merged")):
        assert_predicts_as_it_did(model, new, then["answers"])

    command(f"{KINDS[kind]} {FINISHED[kind]} --out {folder}")
    assert not trained_rows.any() and distance(stored(folder), then["weights"]) == 0


@pytest.mark.sample(3)
@pytest.mark.parametrize("from_config", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_stopped_folder_resumes(expected, trained_rows, kind, from_config):
    then = expected[folder := f"stopped/{kind}"]
    command(f"train --config {folder}/train_config.yaml" if from_config else f"{KINDS[kind]} --out {folder}")
    assert torch.equal(trained_rows, then["rows"])
    assert_ended_as_it_did(folder, then, 0.05)


@pytest.mark.sample(1)
@pytest.mark.parametrize("folder", OF_RANKS)
def test_two_ranks_resume(expected, folder):
    line, tolerance = OF_RANKS[folder]
    program = IN_STEP + "from tsugi_kpool.__main__ import main; raise SystemExit(main())"
    for rank in forked.run_ranks(2, "-c", program, *line.split(), "--out", folder):
        assert rank.returncode == 0, rank.stderr
    assert_ended_as_it_did(folder, expected[folder], tolerance)


@pytest.mark.parametrize(("name", "file"), [("finished", "labels.json"), ("stopped", "chat_template.jinja")])
def test_pull_writes_the_adapter_with_its_files(expected, name, file):
    run = expected["runs"][name]
    command(f"pull state --key-file home/tsugi-kpool/key --run {run['id']} --into new")
    assert distance(stored("new"), run["weights"]) == 0
    assert Path("new", file).read_bytes() == Path("pulled", name, file).read_bytes()


def test_worker_completes_the_stopped_run(expected, trained_rows):
    then = expected["runs"]["stopped"]
    with coordinator() as address:
        command(f"{KINDS['facts']} --epochs 8 --out elastic/desk --coordinator {address}")
    assert torch.equal(trained_rows, then["rows"])
    assert_ended_as_it_did("elastic/desk", then, 0.3)


def test_new_worker_takes_the_finished_classifier(expected, trained_rows):
    with coordinator() as address:
        command(f"{KINDS['encoder']} --epochs 4 --out new --coordinator {address}")
    assert not trained_rows.any() and distance(stored("new"), expected["runs"]["finished"]["weights"]) == 0


def test_pickled_model_is_checked_with_the_released_fields(expected):
    then, model = expected["backend"]["pickled"], torch.load("backend.pickle", weights_only=False)
    batch = AutoTokenizer.from_pretrained("model")(SENTENCES, padding=True, return_tensors="pt")
    batch["labels"] = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)

    use_backend(model, packing=True, logits=False, prepack=True)
    check = check_backend(model, batch)
    assert check.agrees and [check.loss, check.peft_loss] == pytest.approx(then["losses"][:2], rel=0.005)
    assert [field.name for field in dataclasses.fields(check)][: len(then["fields"])] == then["fields"]
