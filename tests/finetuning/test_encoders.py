"""Encoders train as classifiers, and what is saved gives the reported score without this package."""

import contextlib
import itertools
import json
import random
import re
import signal
from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from support import forked
from support.encoders import FAMILIES, WORDS, labeled_rows, save_encoder
from tsugi_kpool import DataError, FinetuneError, open_run, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.tasks.classification import Classification
from tsugi_kpool.runlog.calibration import StoredCalibration
from tsugi_kpool.runlog.server import Server

pytestmark = pytest.mark.long("runs of finetune")
ROWS, NEW = labeled_rows(90), labeled_rows(30, seed=1)
TEXTS = [row["text"] for row in NEW]


@pytest.fixture(scope="module")
def bert(tmp_path_factory):
    return save_encoder(tmp_path_factory.mktemp("bert"), auto_class=transformers.AutoModel)


def write(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


def weights(out="adapter"):
    return load_file(f"{out}/adapter_model.safetensors")


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "family", [*list(FAMILIES)[:4], *(pytest.param(name, marks=pytest.mark.exhaustive) for name in list(FAMILIES)[4:])]
)
def test_adapter_and_merged_model_give_the_reported_score(train, family):
    result = train(save_encoder("base", family), ROWS, eval_data=NEW, max_steps=30, learning_rate=3e-3, merge=True)
    ours = predict("adapter", TEXTS)
    accuracy = sum(row["prediction"] == new["label"] for row, new in zip(ours, NEW)) / len(NEW)
    assert accuracy == pytest.approx(result.scores["model"].accuracy) and accuracy > 0.85
    losses = list(result.loss.values())
    assert sum(losses[-3:]) < 0.8 * sum(losses[:3])  # of the last and the first epoch

    labels = dict(enumerate(json.loads(Path("adapter/labels.json").read_text())["id2label"].values()))
    adapted = peft.AutoPeftModelForSequenceClassification.from_pretrained("adapter", id2label=labels)
    card = {}
    exec(re.search("```python(.*?)```", Path("adapter/README.md").read_text(), re.S)[1], card)
    for model in (adapted, card["model"], "adapter/merged"):
        theirs = transformers.pipeline("text-classification", model, tokenizer="adapter")(TEXTS)
        assert [each["label"] for each in theirs] == [row["prediction"] for row in ours]
        assert [each["score"] for each in theirs] == pytest.approx([row["confidence"] for row in ours], abs=1e-3)


def test_evaluate_repeats_the_scores_of_training(train, bert, capsys):
    result = train(bert, ROWS, eval_data=NEW, merge=True)
    assert [each.name for each in result.scores.values()] == ["this model", "frozen encoder", "TF-IDF"]
    assert result.scores["model"].loss < result.held_out_loss[3]  # which is from before the calibration

    assert main(["evaluate", "adapter", write("new.jsonl", NEW)]) == 0
    assert " per row\n" in capsys.readouterr().out

    def evaluate(model, rows):
        assert main(["evaluate", model, write("new.jsonl", rows), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    found = evaluate("adapter", NEW)["scores"]
    for name, metrics in result.scores.items():
        assert (found[name]["accuracy"], found[name]["loss"]) == pytest.approx(
            (metrics.accuracy, metrics.loss), abs=1e-4
        )
    found = evaluate("adapter/merged", [*ROWS[:2], {"text": "cat", "label": "unknown"}])
    assert (found["trained_rows"], found["answers"], list(found["scores"])) == (2, 3, ["model", "baseline"])
    assert "unknown" in [failure["expected"] for failure in found["failures"]]


def test_interrupted_run_resumes_exactly(train, bert):
    def interrupt(args, state, *_, **__):
        if state.global_step == 2:
            signal.raise_signal(signal.SIGINT)

    train(bert, ROWS, out="whole", max_steps=6)
    with pytest.raises(KeyboardInterrupt):
        train(bert, ROWS, max_steps=6, on_optimizer_step=interrupt)
    train(bert, ROWS, max_steps=6)
    torch.testing.assert_close(weights(), weights("whole"), atol=0, rtol=0)


def test_two_ranks_and_a_coordinator_train_the_head_too(train, bert):
    arguments = ["train", bert, write("rows.jsonl", ROWS), "--max-steps", "20", "--lr", "3e-3", "--use-cpu"]
    for rank in forked.run_ranks(2, "-m", "tsugi_kpool", *arguments):
        assert rank.returncode == 0, rank.stderr
    results = json.loads(Path("adapter/train_results.json").read_text())
    assert results["held_out_loss"]["20"] < results["held_out_loss"]["0"]

    with contextlib.closing(Server("127.0.0.1", 0, key := b"0123456789abcdef")) as server:
        address = f"127.0.0.1:{server.port}#{key.hex()}"
        for out in ("first", "late"):
            result = train(bert, ROWS, out=out, max_steps=8, coordinator=address)
            assert result.scores["model"].loss < result.held_out_loss[8]  # it is calibrated
        with open_run(address) as run:
            run.pull("pulled")
    for out in ("late", "pulled"):
        torch.testing.assert_close(weights(out), weights("first"))
    assert predict("pulled", TEXTS) == predict("first", TEXTS)


def test_calibration_that_the_coordinator_does_not_store_gives_a_warning(train, bert, monkeypatch):
    def refuse(*_):
        raise OSError("the disk is full")

    monkeypatch.setattr(StoredCalibration, "write", refuse)
    with contextlib.closing(Server("127.0.0.1", 0, key := b"0123456789abcdef")) as server:
        result = train(bert, ROWS, coordinator=f"127.0.0.1:{server.port}#{key.hex()}")
    assert any("without its calibration: the disk is full" in warning for warning in result.warnings)
    assert result.scores["model"].loss < result.held_out_loss[3]


@pytest.mark.parametrize(("run_format", "rows"), [(4, "1,000"), (None, "1,080")])
def test_calibration_uses_the_rows_of_its_format(train, bert, capsys, run_format, rows):
    unseen = [row for row in labeled_rows(1100, seed=5) if row not in ROWS][:1080]
    train(bert, ROWS, eval_data=unseen, run_format=run_format, verbose=True)
    assert f"from the {rows} held-out rows" in " ".join(capsys.readouterr().out.split())


def test_adapter_continues_on_its_own_labels(train, bert):
    train(bert, ROWS)
    train("adapter", [row for row in NEW if row["label"] != "tool"], out="second")
    assert Path("second/labels.json").read_text() == Path("adapter/labels.json").read_text()
    with pytest.raises(FinetuneError, match="has no label 'car'"):
        train("adapter", [{"text": "red", "label": "car"}], out="third")


def test_classifier_gets_new_labels_and_long_rows_are_cut(train):
    base = save_encoder("base", "roberta", transformers.AutoModelForSequenceClassification, num_labels=5)
    result = train(base, [*ROWS, {"text": "cat " * 99, "label": "=pet"}])
    assert result.warnings[0] == "truncated 1 row: longer than 32 tokens (row 91)"
    assert predict("adapter", ["dog " * 99])[0]["prediction"] in WORDS
    assert predict(base, ["dog"])[0]["prediction"].startswith("LABEL_")


def test_dry_run_shows_the_target_the_plan_and_the_label(bert, capsys):
    assert main(["train", bert, write("rows.jsonl", ROWS), "--dry-run"]) == 0
    out = capsys.readouterr().out
    assert "the answers are 3 labels\nlabels    fruit (30), tool (30), =pet (30)\n" in out
    assert "--goal" not in out and "--columns" not in out
    assert "80 steps (26.7 epochs), learning rate 0.001" in out and re.search(r"\[SEP\] \[\[(fruit|tool|=pet)\]\]", out)


def test_what_an_encoder_cannot_do_is_explained(train, bert, capsys):
    with pytest.raises(FinetuneError, match="has only 'text', but an encoder needs texts and their labels"):
        train(bert, [{"text": "cat"}])
    with pytest.raises(FinetuneError, match="has 1 distinct answer, but an encoder needs from 2"):
        train(bert, ROWS[::3])
    with pytest.raises(DataError, match="row 91: an encoder needs one label for each row"):
        train(bert, [*ROWS, {"text": "cat"}], run_format=4)
    assert "skipped 1 row: no answer (row 91)" in train(bert, [*ROWS, {"text": "cat"}], out="other").warnings
    with pytest.raises(FinetuneError, match="is an encoder without labels"):
        predict(bert, ["cat"])
    assert main(["chat", bert, "cat"]) == 1 and "tsugi-kpool predict" in capsys.readouterr().err

    tensors = load_file(file := f"{save_encoder('base')}/model.safetensors")
    save_file({name: each.clone() for name, each in tensors.items() if "1.output.dense.bias" not in name}, file)
    with pytest.raises(FinetuneError, match="1 missing weight, such as bert.encoder.layer.1.output.dense.bias"):
        train("base", ROWS)


def test_interrupted_prediction_keeps_its_answers_apart(train, bert, monkeypatch):
    train(bert, ROWS)
    whole, answer = predict("adapter", TEXTS, "labels.jsonl"), Classification.answer
    before = Path("labels.jsonl").read_text()

    def interrupted(*arguments):
        yield from list(answer(*arguments))[:3]
        raise KeyboardInterrupt

    monkeypatch.setattr(Classification, "answer", interrupted)
    with pytest.raises(KeyboardInterrupt):
        predict("adapter", TEXTS, "labels.jsonl")
    rows = [*map(json.loads, Path("labels-incomplete.jsonl").read_text().splitlines())]
    assert rows[:3] == whole[:3] and [row["prediction"] for row in rows[3:]] == [None] * (len(TEXTS) - 3)
    assert Path("labels.jsonl").read_text() == before


@pytest.mark.exhaustive
def test_pretrained_encoder_beats_its_frozen_self(train):
    """The label says who acts. That depends on the order of the words, which a sentence embedding blurs."""
    animals, people = "dog cat horse goat goose fox bear wolf".split(), "baker nurse pilot farmer judge".split()
    rows = []
    for animal, person, verb in itertools.product(animals, people, ("chased", "followed")):
        for label, (first, second) in {"animal": (animal, person), "person": (person, animal)}.items():
            rows.append({"text": f"The {first} {verb} the {second}.", "label": label})
            rows.append({"text": f"The {second} was {verb} by the {first}.", "label": label})
    random.Random(0).shuffle(rows)

    result = train(
        "sentence-transformers/all-MiniLM-L6-v2", rows[80:], eval_data=rows[:80], max_steps=40, learning_rate=None
    )
    trained, frozen = result.scores["model"], result.scores["untrained"]
    assert trained.accuracy > max(0.95, frozen.accuracy) and trained.loss < frozen.loss / 2
