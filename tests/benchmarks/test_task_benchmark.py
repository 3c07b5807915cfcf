"""The benchmark of unseen rows, on tiny models."""

import contextlib
import csv
import io
import json

import pytest

from benches import __main__ as benches
from benches.finetuning import tasks, train_command
from support.causal_models import save_model
from support.encoders import labeled_rows, save_encoder
from tsugi_kpool.__main__ import main


def command(*arguments, module=None):
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert (train_command.run if module else main)([*map(str, arguments)]) == 0
    return output.getvalue()


@pytest.mark.sample(1, of="slow benchmarks")
@pytest.mark.long("runs of train")
@pytest.mark.usefixtures("brief_report")
def test_each_kind_of_task_is_trained_and_scored(tmp_path, monkeypatch, capsys):
    for name, seed in ("train.csv", 0), ("test.csv", 1):
        with (tmp_path / name).open("w", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *map(dict.values, labeled_rows(60, seed))])
    encoder, decoder = save_encoder(tmp_path / "encoder"), save_model(tmp_path / "decoder")
    small = {"labels": tasks.Task(encoder, "train.csv", "test.csv"), "faq": tasks.Task(decoder, 5)}
    for name, value in ("TASKS", small), ("ENCODER", encoder), ("command", command):
        monkeypatch.setattr(tasks, name, value)
    monkeypatch.setenv("PYTHONPATH", "")

    results = tmp_path / "runs.jsonl"
    benches.main(["tasks", str(tmp_path), "--seeds", "1", "--options", "--max-steps 10", "--json", str(results)])
    labels, facts = (json.loads(line)[-1] for line in results.read_text().splitlines())
    assert labels["baseline"] > 0.9 and labels["model"] > 0.5 and labels["commit"] and labels["peak_gb"] > 0.1
    assert facts["model"] == facts["in conversations"] == 0 and "reworded" in capsys.readouterr().out

    benches.main(["tasks", str(tmp_path), "--tasks", "labels", "--seeds", "1", "--options", "--max-steps 2", "--peft"])
    assert "0 of 12 LoRA layers accelerated" in capsys.readouterr().out

    with pytest.raises(SystemExit):
        benches.main(["tasks", "--tasks", "labels"])
    assert "must hold train.csv" in capsys.readouterr().err


def test_a_score_is_shown_although_some_runs_lack_it(capsys):
    tasks.show([["faq", "", 1, {"general": 0.8}], ["faq", "", 2, {"fresh": 0.5}]])
    assert " ".join(capsys.readouterr().out.split()) == "faq general 80.0% not run fresh not run 50.0%"
