"""What is fitted to held-out rows does not flatter their scores, and ``predict`` answers as the table was written."""

import csv
import json
import random
from pathlib import Path

import numpy as np
import pytest
import transformers
from sklearn import metrics

from support.encoders import WORDS, labeled_rows, save_encoder
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.scoring import doubts
from tsugi_kpool.finetuning.scoring.metrics import measure
from tsugi_kpool.finetuning.scoring.score import Pair, Score
from tsugi_kpool.finetuning.scoring.thresholds import Decision

ROWS = labeled_rows(300)
trains = pytest.mark.long("runs of finetune")


@pytest.fixture(scope="module")
def bert(tmp_path_factory):
    return save_encoder(tmp_path_factory.mktemp("bert"), auto_class=transformers.AutoModel)


def write(rows, name="rows.csv", delimiter=","):
    with open(name, "w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([[*rows[0]], *(row.values() for row in rows)])
    return name


def read(name, delimiter=","):
    with open(name, encoding="utf-8-sig", newline="") as file:
        return [*csv.DictReader(file, delimiter=delimiter)]


def uncertain_sets(rows):
    draw = np.random.default_rng(0)
    logits = draw.normal(-2, 1, (rows, 8))
    return logits, draw.random(logits.shape) < 1 / (1 + np.exp(-logits))


def test_threshold_is_near_the_best_one():
    """For calibrated probabilities, that is half of the best F1 (Lipton et al. 2014, arXiv:1402.1892)."""
    logits, wanted = uncertain_sets(5000)
    decision = Decision().fitted(logits, wanted)
    f1 = metrics.f1_score(wanted, decision.marks(logits), average="micro")
    assert decision.threshold == pytest.approx(f1 / 2, abs=0.03)
    assert Decision().fitted(9.0 * (2 * wanted - 1), wanted).threshold == 0.5
    assert Decision(0.99, needs_label=True).marks(logits).sum(1).tolist() == [1] * 5000


def test_no_answer_depends_on_the_labels_of_its_own_row():
    logits, wanted = uncertain_sets(40)
    changed = wanted.copy()
    changed[::10] = True
    before, after = (Decision().cross_fitted(logits, each) for each in (wanted, changed))
    assert (before[::10] == after[::10]).all() and (before != after).any()


def test_precision_and_recall_equal_those_of_scikit_learn():
    wanted, given = np.random.default_rng(0).random((2, 50, 3)) > 0.6
    sets = ([json.dumps([*map(str, np.flatnonzero(row))]) for row in each] for each in (wanted, given))
    found = [
        (each.precision, each.recall, each.f1, each.rows) for each in measure("", "label sets", *sets).labels.values()
    ]
    np.testing.assert_allclose(np.array(found).T, metrics.precision_recall_fscore_support(wanted, given))


def test_near_copies_and_a_label_that_is_never_given():
    def warnings(texts, answers):
        score = Score()
        for text, answer in zip(texts, answers):
            score.add_answer("", Pair(text, text, answer), "a")
        return "\n".join(doubts.about(score, "labels", trained))

    texts = [" ".join(random.Random(n).sample("abcdefghijklmnopqrstuvwxyz", 12)) for n in range(40)]
    trained = [Pair(f"{text} #{n}", "", "ab"[n % 2]) for n, text in enumerate(texts[:20])]
    assert warnings(texts[20:], "a" * 20) == ""
    assert "6 of the 20 scored rows are near copies" in warnings([f"{text}, ticket 7" for text in texts[14:]], "a" * 20)
    assert "never answers 'b', which 1 of" in warnings(texts[20:], "a" * 19 + "b")


@trains
def test_sets_get_a_threshold_and_keep_their_separator(train, bert, capsys):
    draw = random.Random(0)
    rows = [{"text": row["text"], "tags": " | ".join(draw.sample("abcdefgh", draw.randint(1, 2)))} for row in ROWS]
    result = train(bert, write(rows[:200]), eval_data=rows[200:], learning_rate=1e-9, verbose=True, merge=True)
    out = capsys.readouterr().out
    threshold = json.loads(Path("adapter/chat_settings.json").read_text())["decision"]["threshold"]
    assert threshold < 0.3 and f"a threshold of {threshold}" in out and "precision  recall" in out
    assert result.held_out_loss[3] == pytest.approx(result.held_out_loss[0], rel=1e-4)
    assert not any(word in out for word in ("memorize", "reproduced", "messages"))

    assert main(["predict", "adapter/merged", write(rows[200:], "new.csv"), "--probabilities"]) == 0
    served = transformers.pipeline("text-classification", "adapter/merged", top_k=None)
    for row in read("predictions.csv"):
        probabilities = {label: float(row[f"probability_{label}"]) for label in "abcdefgh"}
        assert probabilities == pytest.approx({x["label"]: x["score"] for x in served([row["text"]])[0]}, abs=1e-3)
        chosen = [label for label, value in probabilities.items() if value > threshold]
        assert row["prediction"] == (" | ".join(chosen) or max(probabilities, key=probabilities.get))


@trains
def test_prices_keep_their_decimal_comma(train, bert, capsys):
    prices = [1000 * (1 + [*WORDS].index(row["label"])) + n / 4 for n, row in enumerate(ROWS)]
    cells = [f"{price:,.2f} €".translate(str.maketrans(",.", ".,")) for price in prices]
    rows = [{"Titel": row["text"], "Preis": cell} for row, cell in zip(ROWS, cells)]
    train(bert, write(rows, delimiter=";"), learning_rate=1e-4, verbose=True)
    assert "numbers from 1000 to 3074.75" in (out := capsys.readouterr().out) and "€, written with a decimal" in out

    assert main(["predict", "adapter", "rows.csv"]) == 0
    found = [
        float(row["prediction"].replace(",", ".", 1))
        for row in read("predictions.csv", ";")
        if "," in row["prediction"]
    ]
    assert len(found) > 290 and 1000 < np.mean(found) < 3100
    with pytest.raises(FinetuneError, match="--probabilities needs an encoder that predicts labels"):
        predict("adapter", "rows.csv", probabilities=True)

    capsys.readouterr()
    assert (
        main(["evaluate", "adapter", write([{"Titel": "my red saw and axe", "Preis": "2.000"}], "new.csv"), "--json"])
        == 0
    )
    assert json.loads(capsys.readouterr().out)["scores"]["model"]["rmse"] < 1200


@trains
def test_rows_from_memory_are_repeated_with_their_kind(train, bert):
    rows = [{"text": row["text"], "label": f"${n % 30}"} for n, row in enumerate(ROWS)]
    train(bert, iter(rows), learning_rate=1e-4)
    again = finetune(FinetuneConfig.from_yaml("adapter/train_config.yaml", max_steps=4))
    assert again.scores["model"].rmse < 15 and [*again.loss] == [1, 2, 3, 4]


@trains
def test_pairs_are_compared_with_the_untrained_cosine(train, bert, capsys):
    model, tokenizer = transformers.AutoModel.from_pretrained(bert), transformers.AutoTokenizer.from_pretrained(bert)
    means = [model(**tokenizer(row["text"], return_tensors="pt"))[0][0].mean(0).detach() for row in ROWS]
    means = [mean / mean.norm() for mean in means]
    rows = [
        {"a": ROWS[n]["text"], "b": ROWS[-n]["text"], "score": 5 * float(means[n] @ means[-n])} for n in range(1, 200)
    ]

    result = train(bert, rows, verbose=True)
    assert result.scores["cosine"].spearman > 0.99 and "examples/embeddings.py" in capsys.readouterr().out
