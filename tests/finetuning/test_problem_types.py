"""Pairs, sets of labels and numbers: all commands and the pipeline agree, and no score can see its answer."""

import json
import random
from pathlib import Path

import pytest
import torch
import transformers
from sklearn.linear_model import LogisticRegression

from support.causal_models import save_model
from support.encoders import WORDS, labeled_rows, save_encoder
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.tasks import encoder_batches

pytestmark = pytest.mark.long("runs of finetune")
ROWS = labeled_rows(360)
PAIRS = list(zip(ROWS, random.Random(0).sample(ROWS, len(ROWS))))


@pytest.fixture(scope="module")
def bert(tmp_path_factory):
    return save_encoder(tmp_path_factory.mktemp("bert"), auto_class=transformers.AutoModel)


@pytest.fixture
def evaluate(capsys):
    def run(rows, model="adapter"):
        Path("new.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        capsys.readouterr()
        assert main(["evaluate", model, "new.jsonl", "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return run


def pipeline():
    return transformers.pipeline("text-classification", "adapter/merged", truncation=True)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("names", "columns", "texts"),
    [
        ("premise hypothesis label", None, ["{0}", "{1}"]),
        ("question sentence label", None, ["{0}", "{1}"]),
        ("text response label", None, ["{0}"]),
        ("x y z", "text=y,text_pair=x,label=z", ["{1}", "{0}"]),
        ("subject body z", r"question={subject}\nthe {body},answer=z", ["{0} the {1}"]),
    ],
)
def test_all_commands_make_the_tokens_of_the_pipeline(train, bert, evaluate, monkeypatch, names, columns, texts):
    cells = [(a["text"], b["text"], a["label"]) for a, b in PAIRS[:11]] + [("cat " * 40, "saw axe", "tool")]
    rows = [dict(zip(names.split(), each)) for each in cells]
    seen, padded = set(), encoder_batches.padded

    def tokens(inputs):
        ids = inputs["input_ids"] + 1000 * inputs.get("token_type_ids", 0)
        return {tuple(row[mask == 1].tolist()) for row, mask in zip(ids, inputs["attention_mask"])}

    monkeypatch.setattr(encoder_batches, "padded", lambda *args: seen.update(tokens(padded(*args))) or padded(*args))
    train(bert, rows, columns=columns, max_steps=1, merge=True)
    inputs = [dict(zip(("text", "text_pair"), (text.format(*each) for text in texts))) for each in cells]
    classify = pipeline()
    expected = {row for each in inputs for row in tokens(classify.preprocess(each, truncation=True))}
    assert seen >= expected  # and scrambled copies

    seen.clear()
    finetune(FinetuneConfig.from_yaml("adapter/train_config.yaml", max_steps=2))
    assert seen >= expected

    new = [row | {"query": "dog", "context": "fig"} for row in rows]
    for command in evaluate, lambda rows: predict("adapter/merged", rows):
        seen.clear()
        command(new)
        assert seen == expected
    confidences = [row["confidence"] for row in predict("adapter", new)]
    assert confidences == pytest.approx([each["score"] for each in pipeline()(inputs)], abs=1e-3)


def test_several_labels(train, bert, evaluate):
    rows = [{"text": f"{a['text']} {b['text']}", "tags": f"{a['label']}; {b['label']}"} for a, b in PAIRS]
    result = train(bert, rows[:300], eval_data=rows[300:], max_steps=40, merge=True)
    assert result.scores["model"].micro_f1 > 0.95 and result.scores["baseline"].micro_f1 > 0.95
    assert evaluate(rows[300:])["scores"]["model"]["loss"] == pytest.approx(result.scores["model"].loss, abs=1e-4)

    texts = [row["text"] for row in rows[300:310]]
    threshold = json.loads(Path("adapter/merged/chat_settings.json").read_text())["decision"]["threshold"]
    for ours, theirs in zip(predict("adapter", texts), pipeline()(texts, top_k=None), strict=True):
        assert ours["prediction"] == sorted(each["label"] for each in theirs if each["score"] > threshold)


@pytest.mark.parametrize("unit", [1e-3, 1e4 / 3])
def test_numbers_of_any_size(train, bert, evaluate, unit):
    rows = [row | {"label": unit * (9 + [*WORDS].index(row["label"]) + random.gauss(0, 0.05))} for row in ROWS]
    result = train(bert, rows[:300], eval_data=rows[300:], max_steps=None, learning_rate=None, merge=True)
    score = result.scores["model"]
    assert score.rmse < min(0.4 * unit, result.scores["untrained"].rmse) and score.pearson > 0.95
    assert evaluate(rows[300:], "adapter/merged")["scores"]["model"]["rmse"] == pytest.approx(score.rmse, rel=0.01)

    [ours], [theirs] = predict("adapter", ["my cat"]), pipeline()("my cat")
    assert ours == {"text": "my cat", "prediction": pytest.approx(theirs["score"], rel=1e-3)}


ANSWERS = {
    "labels": lambda: random.choice("xy"),
    "sets": lambda: random.choice([["x"], ["x", "y"]]),
    "numbers": random.random,
    "json": lambda: {"a": random.choice("xy")},
}


@pytest.mark.parametrize("case", ["bert labels", "bert sets", "bert numbers", "llama labels", "llama json"])
def test_random_answers_score_at_chance(train, request, case):
    model, kind = case.split()
    rows = [row | {"label": ANSWERS[kind]()} for row in ROWS]
    result = train(request.getfixturevalue(model), rows[:160], eval_data=rows[160:], max_steps=40)
    for score in result.scores.values():
        assert score.rmse > 0.25 if kind == "numbers" else score.accuracy < 0.64

    if case in ("bert labels", "bert sets"):
        confidences = [row["confidence"] for row in predict("adapter", rows[160:])]
        assert sum(confidences) / len(confidences) < 0.62


def test_frozen_encoder_is_the_regression_on_mean_states(train, bert):
    def features(rows):
        inputs = transformers.AutoTokenizer.from_pretrained(bert)([row["text"] for row in rows], padding=True)
        inputs = inputs.convert_to_tensors("pt")
        states = transformers.AutoModel.from_pretrained(bert)(**inputs)[0].detach()
        return torch.nn.functional.normalize((states * inputs["attention_mask"][..., None]).sum(1)).numpy()

    means, labels = features(ROWS[:90]), [row["label"] for row in ROWS[:90]]
    means = (means - means[:6].mean(0)) / means[:6].var(0).sum() ** 0.5
    expected = LogisticRegression(C=24).fit(means[:6], labels[:6]).score(means[6:], labels[6:])
    assert train(bert, ROWS[:6], eval_data=ROWS[6:90]).scores["untrained"].accuracy == pytest.approx(expected)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_language_model_that_looks_ahead_is_refused(train, dtype, capsys):
    with pytest.raises(FinetuneError, match="is not causal"):
        train(save_model("base", is_causal=False), ROWS[:30], dtype=dtype)
    assert main(["evaluate", "base", "builtin:faq"]) == 1 and "is not causal" in capsys.readouterr().err


def test_embedding_models_and_retrieval_pairs_are_refused(train, bert):
    with pytest.raises(FinetuneError, match="is an embedding model.*sentence-transformers"):
        train(save_model("base", "gemma3_text", use_bidirectional_attention=True), ROWS)
    with pytest.raises(FinetuneError, match="30 of the 30 answers differ.*sentence-transformers"):
        train(bert, "builtin:faq")

    result = train(bert, "builtin:faq", problem_type="single_label_classification")
    assert any("does not know" in each and "multilingual" in each for each in result.warnings)


def test_adapter_of_format_2_is_evaluated_on_its_texts(train, evaluate):
    train(data=ROWS[:30], run_format=2)
    Path("adapter/chat_settings.json").write_text("{}")  # which had neither the format nor the columns
    texts = [{"text": row["text"]} for row in ROWS[:9]]
    assert evaluate(ROWS[:9])["loss"] == evaluate(texts)["loss"]
