"""Score ``train`` without options on sets of labels or on numbers, beside TF-IDF and the frozen encoder.

TRAIN and TEST are CSV files with the columns text and label. The score is micro F1, or Spearman's correlation.
Each peer is a linear model of all training rows, and gets the best of its penalties and class weights on TEST.
"""

import argparse
import csv
import itertools
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TypeAlias

import numpy as np
from scipy import sparse, stats
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import f1_score
from sklearn.multiclass import OneVsRestClassifier
from sklearn.preprocessing import MultiLabelBinarizer

from benches import measure
from benches.finetuning.classifier_data import Row
from benches.finetuning.classifiers import mean_states
from tsugi_kpool import FinetuneConfig, finetune, predict
from tsugi_kpool.cli.workload import silence_transformers
from tsugi_kpool.finetuning.tasks.defaults import ENCODER

Features: TypeAlias = np.ndarray | sparse.csr_matrix
_INVERSE_PENALTIES = (0.1, 1, 10, 100)


def rows_of(file: Path) -> tuple[Row, ...]:
    with file.open(encoding="utf-8", newline="") as text:
        return tuple((row["text"], row["label"]) for row in csv.DictReader(text))


class Scorer:
    def __init__(self, cells: Sequence[str], are_sets: bool):
        self.are_sets = are_sets
        self._binarizer = MultiLabelBinarizer().fit(cell.split(",") for cell in cells) if are_sets else None

    def targets(self, answers: Sequence[object]) -> np.ndarray:
        if self._binarizer is None:
            return np.array(answers, float)
        return self._binarizer.transform(each.split(",") if isinstance(each, str) else each for each in answers)

    def score(self, wanted: np.ndarray, given: np.ndarray) -> float:
        return float(f1_score(wanted, given, average="micro") if self.are_sets else stats.spearmanr(wanted, given)[0])

    def best(self, known: tuple[Features, list[str]], asked: tuple[Features, list[str]]) -> float:
        targets, wanted = self.targets(known[1]), self.targets(asked[1])
        return max(self.score(wanted, model.fit(known[0], targets).predict(asked[0])) for model in self._models())

    def _models(self) -> Iterator[OneVsRestClassifier | Ridge]:
        if not self.are_sets:
            yield from (Ridge(1 / value) for value in _INVERSE_PENALTIES)
            return
        for value, weights in itertools.product(_INVERSE_PENALTIES, (None, "balanced")):
            yield OneVsRestClassifier(LogisticRegression(C=value, class_weight=weights, solver="liblinear"))


def run(model: str, train_file: Path, test_file: Path, seed: int) -> dict[str, float]:
    train, test = rows_of(train_file), rows_of(test_file)
    with tempfile.TemporaryDirectory() as out:
        result = finetune(FinetuneConfig(model, train_file, out, seed=seed))
        answers = [row["prediction"] for row in predict(out, test_file)]

    (texts, cells), (asked, expected) = (map(list, zip(*rows)) for rows in (train, test))
    scorer = Scorer(cells + expected, are_sets=isinstance(answers[0], list))
    vectorizer = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5), sublinear_tf=True).fit(texts)
    printed = result.scores["model"]
    return {
        "train": scorer.score(scorer.targets(expected), scorer.targets(answers)),
        "printed": (printed.micro_f1 if scorer.are_sets else printed.spearman) or 0.0,
        "frozen": scorer.best(mean_states(model, train), mean_states(model, test)),
        "TF-IDF": scorer.best((vectorizer.transform(texts), cells), (vectorizer.transform(asked), expected)),
    }


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches targets", description=__doc__)
    parser.add_argument("train", type=Path, metavar="TRAIN")
    parser.add_argument("test", type=Path, metavar="TEST")
    parser.add_argument("--model", default=ENCODER, help="default: %(default)s")
    parser.add_argument("--seed", type=int, default=42, help="default: %(default)s")
    parser.add_argument("--jsonl", type=Path, help="append the scores to this file")
    options = parser.parse_args(arguments)
    silence_transformers()

    scores = run(options.model, options.train, options.test, options.seed)
    print(measure.format_row(scores))
    measure.append_run(options.jsonl, [options.train.stem, options.seed, scores])
