"""What an encoder makes of a column of answers, and the metrics of each kind."""

import itertools
import json
from collections import Counter

import numpy as np
import pytest
from sklearn import metrics

from tsugi_kpool import DataError, FinetuneError
from tsugi_kpool.finetuning.scoring.metrics import as_table, measure
from tsugi_kpool.finetuning.tasks.answer_kinds import number_in, read_answers

HALVES = [str(n / 2) for n in range(11)]


@pytest.mark.parametrize(
    ("answers", "kind", "labels"),
    [
        (["a", "b, a", "c,b", "c"], "label sets", "a b c"),
        (["a|b", "a", "b"], "label sets", "a b"),
        (["['a', 'b']", "[]", '["b"]'], "label sets", "a b"),
        (["[0, 1, 1]", "[0.0, 0.0, 1.0]"], "label sets", "0 1 2"),
        (["2", "27", "2,10", "10", "10,27"], "label sets", "2 10 27"),
        (["food,drink", "rent", "food"], "labels", "food food,drink rent"),
        ([*map("|".join, itertools.product("ab", "xyz"))], "labels", "a|x a|y a|z b|x b|y b|z"),
        (["1.0", "1", "10.0", "2"], "labels", "1 2 10"),
        (["1.0", "1.5"], "labels", "1.0 1.5"),
        ([*map(str, range(77))], "labels", " ".join(map(str, range(77)))),
        (HALVES, "numbers", "score"),
        ([each.replace(".", ",") for each in HALVES], "numbers", "score"),
        ([f"{n // 10},{n % 10}" for n in range(50)], "numbers", "score"),
        ([str(n * n) for n in range(40)], "numbers", "score"),
    ],
)
def test_kind_follows_from_the_answers(answers, kind, labels):
    content = read_answers(Counter(answers), None)
    assert (content.kind, content.labels) == (kind, tuple(labels.split()))


def test_chosen_kind_wins():
    assert read_answers(Counter(HALVES), "labels").labels == tuple(HALVES)
    assert read_answers(Counter("15"), "numbers").spread == 2
    assert read_answers(Counter(["a;b", "c"]), "label sets").labels == ("a", "b", "c")


@pytest.mark.parametrize("answer", ['[[0, 4, "ITEM"]]', '[{"start": 0}]', '["O", "B-PER", "O"]'])
def test_spans_are_refused(answer):
    with pytest.raises(FinetuneError, match="AutoModelForTokenClassification"):
        read_answers(Counter([answer]), None)


def test_numbers_are_never_guessed():
    assert [*map(number_in, ["-3,50", "1,234.5", "1e-3", "12%"])] == [-3.5, 1234.5, 0.001, 12]
    for answer in "1,234", "n/a", "nan", "1e999":
        with pytest.raises(DataError, match=answer):
            read_answers(Counter([*HALVES, answer]), None)


def test_metrics_equal_those_of_scikit_learn():
    wanted, given = np.random.default_rng(0).random((2, 50, 3))
    sets = ([json.dumps(np.flatnonzero(row > 0.6).tolist()) for row in each] for each in (wanted, given))
    found = measure("model", "label sets", *sets)
    expected = [metrics.f1_score(wanted > 0.6, given > 0.6, average=each) for each in ("micro", "macro")]
    assert [found.micro_f1, found.macro_f1] == pytest.approx(expected)

    pair = wanted[:, 0], given[:, 0]
    found = measure("model", "numbers", *([*map(str, each)] for each in pair))
    expected = metrics.mean_squared_error(*pair), metrics.mean_absolute_error(*pair), np.corrcoef(*pair)[0, 1]
    assert (found.rmse**2, found.mae, found.pearson) == pytest.approx(expected)
    assert as_table([found], "numbers").split()[:5] == ["answers", "RMSE", "MAE", "Pearson", "Spearman"]
