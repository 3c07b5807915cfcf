"""The benchmark of classifiers, on a tiny encoder."""

import json
from collections import Counter

import pytest

from benches import __main__ as benches
from benches.finetuning import classifier_data, classifiers
from support.encoders import labeled_rows, save_encoder


@pytest.fixture
def folder(tmp_path):
    data = classifier_data.TUNED["mpqa"]
    (tmp_path / data.folder).mkdir(parents=True)
    lines = (f"{row['label']} {row['text']}\n" for row in labeled_rows(2200))
    (tmp_path / data.folder / data.train).write_text("".join(lines))
    return tmp_path


def test_splits_share_no_text(folder):
    splits = classifier_data.TUNED["mpqa"].split(folder)
    texts = [text for rows in splits.values() for text, _ in rows]
    assert len(texts) == len(set(texts)) and len(splits["train"]) == len(splits["test"]) == 1000
    assert [*Counter(label for _, label in classifier_data.sample(splits["train"], "8x", 1)).values()] == [8, 8, 8]


def test_calibration_error_does_not_cancel_between_bins():
    answers = {("a", "x"): ("x", 0.6), ("b", "x"): ("x", 0.6), ("c", "x"): ("y", 1.0), ("d", "x"): ("x", 1.0)}
    assert classifiers.scores("it", answers) == pytest.approx({"it": 0.75, "it ECE": (0.8 + 1) / 4})


@pytest.mark.long("trains two classifiers")
def test_train_and_its_peers_are_scored(folder, monkeypatch, capsys):
    monkeypatch.setattr(classifiers, "_MODELS", {"tiny": save_encoder(folder / "encoder")})
    options = "--data mpqa --sizes 8x --seeds 1 --split validation --json".split()
    benches.main(["classifiers", str(folder), *options, str(folder / "runs.jsonl")])
    result = json.loads((folder / "runs.jsonl").read_text())[-1]
    assert min(result["train"], result["textbook"], result["frozen"]) > 0.5

    with pytest.raises(SystemExit):
        benches.main(["classifiers", str(folder)])
    assert "must hold PolyAI-LDN" in capsys.readouterr().err


@pytest.mark.long("trains two encoders")
@pytest.mark.parametrize("are_sets", [True, False])
def test_sets_and_numbers_are_scored(tmp_path, are_sets):
    for seed, name in enumerate(("train.csv", "test.csv")):
        rows = labeled_rows(120, seed)
        sets = (f'{a["text"]} {b["text"]},"{a["label"]},{b["label"]}"' for a, b in zip(rows, sorted(rows, key=str)))
        numbers = (f"{row['text']},{n % 3 + n / 1000}" for n, row in enumerate(rows))
        (tmp_path / name).write_text("\n".join(["text,label", *(sets if are_sets else numbers)]))

    files = [str(tmp_path / name) for name in ("train.csv", "test.csv", "scores")]
    benches.main(["targets", *files[:2], "--model", save_encoder(tmp_path / "encoder"), "--jsonl", files[2]])
    scores = json.loads((tmp_path / "scores").read_text())[-1]
    assert min(scores[name] for name in ("train", "frozen", "TF-IDF")) > 0.7
