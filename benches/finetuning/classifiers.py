"""Score ``train`` without options on public data, beside a textbook PEFT script and a regression on the frozen encoder.

FOLDER holds clones of the repositories in classifier_data.py, as OWNER/NAME. The seed also draws the training rows.
Both peers get all of them, including those that ``train`` holds out. The textbook script has a random head, cross
entropy and the model's dropout, at the rank, rate and steps of ``train``. The regression reads the normalized mean
hidden state, and gets the best of three penalties on the scored rows. ECE is the calibration error over 10 bins.
"""

import argparse
import functools
import itertools
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
import transformers
from peft import LoraConfig, get_peft_model
from sklearn.linear_model import LogisticRegression
from torch import Tensor

from benches import measure
from benches.finetuning.classifier_data import TUNED, UNTOUCHED, Row, sample
from tsugi_kpool import FinetuneConfig, FinetuneResult, finetune, predict
from tsugi_kpool.cli.workload import silence_transformers

_MODELS = {"MiniLM": "sentence-transformers/all-MiniLM-L6-v2", "DistilBERT": "distilbert/distilbert-base-uncased"}
_DATA = TUNED | UNTOUCHED
#: The label and the confidence of each row.
Answers = dict[Row, tuple[str, float]]
_tokenizer = functools.cache(transformers.AutoTokenizer.from_pretrained)


def passes(model: str, rows: Sequence[Row]) -> Iterator[tuple[list[Row], dict[str, Tensor]]]:
    ordered = sorted(rows, key=lambda row: sum(map(len, row[:-1])))
    for start in range(0, len(rows), 16):
        part = ordered[start : start + 16]
        *texts, _ = map(list, zip(*part))
        yield part, _tokenizer(model)(*texts, padding=True, truncation=True, return_tensors="pt")


def ours(model: str, train: list[Row], scored: list[Row], seed: int) -> tuple[FinetuneResult, Answers]:
    def texts(row: Row) -> dict[str, str]:
        return dict(zip(("text", "text_pair"), row[:-1]))

    with tempfile.TemporaryDirectory() as out:
        result = finetune(FinetuneConfig(model, [texts(row) | {"label": row[-1]} for row in train], out, seed=seed))
        found = predict(out, [*map(texts, scored)])
    return result, {row: (str(each["prediction"]), float(str(each["confidence"]))) for row, each in zip(scored, found)}


def textbook(name: str, train: list[Row], scored: list[Row], like: FinetuneResult) -> Answers:
    transformers.set_seed(like.config.seed)
    labels = sorted({row[-1] for row in train})
    base = transformers.AutoModelForSequenceClassification.from_pretrained(name, num_labels=len(labels))
    model = get_peft_model(base, LoraConfig(task_type="SEQ_CLS", r=16, lora_alpha=32, target_modules="all-linear"))
    optimizer = torch.optim.AdamW(model.parameters(), like.config.learning_rate or 0.0, weight_decay=0)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, like.steps // 20, like.steps)

    model.train()
    batches = (batch for _ in itertools.count() for batch in torch.randperm(len(train)).split(32))
    for batch in itertools.islice(batches, like.steps):
        for rows, inputs in passes(name, [train[index] for index in batch]):
            targets = torch.tensor([labels.index(row[-1]) for row in rows])
            (model(**inputs, labels=targets).loss * len(rows) / len(batch)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()

    merged, answers = model.merge_and_unload().eval().requires_grad_(False), Answers()
    for rows, inputs in passes(name, scored):
        for row, probabilities in zip(rows, merged(**inputs).logits.softmax(-1)):
            answers[row] = labels[probabilities.argmax()], probabilities.max().item()
    return answers


@functools.lru_cache(4)
def mean_states(name: str, rows: tuple[Row, ...]) -> tuple[np.ndarray, list[str]]:
    encoder, states, labels = transformers.AutoModel.from_pretrained(name).requires_grad_(False), [], []
    for part, inputs in passes(name, rows):
        states.append(F.normalize((encoder(**inputs)[0] * inputs["attention_mask"][..., None]).sum(1)))
        labels += [row[-1] for row in part]
    return torch.cat(states).numpy(), labels


def frozen_accuracy(name: str, train: list[Row], scored: list[Row]) -> float:
    known, asked = mean_states(name, tuple(train)), mean_states(name, tuple(scored))
    return max(LogisticRegression(C=value, max_iter=1000).fit(*known).score(*asked) for value in (1, 10, 100))


def scores(who: str, answers: Answers) -> dict[str, float]:
    right = np.array([label == row[-1] for row, (label, _) in answers.items()])
    confidence = np.array([each for _, each in answers.values()])
    gaps = np.bincount(np.minimum(10 * confidence, 9).astype(int), right - confidence)
    return {who: float(right.mean()), f"{who} ECE": float(np.abs(gaps).sum() / len(right))}


def run(folder: Path, split: str, model: str, size: str, data: str, seed: int) -> dict[str, float]:
    rows, name = _DATA[data].split(folder), _MODELS[model]
    train, scored = sample(rows["train"], size, seed), rows[split]
    result, answers = ours(name, train, scored, seed)

    found = scores("train", answers) | scores("textbook", textbook(name, train, scored, result))
    return {key: round(value, 4) for key, value in (found | {"frozen": frozen_accuracy(name, train, scored)}).items()}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches classifiers", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--data", nargs="+", default=[*TUNED], choices=_DATA)
    parser.add_argument("--models", nargs="+", default=[*_MODELS], choices=_MODELS)
    parser.add_argument("--sizes", nargs="+", default=["1000", "8x"], help="training rows, or 8x for 8 of each label")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--split", default="test", choices=("validation", "test"), help="the rows to score")
    parser.add_argument("--json", type=Path, help="JSONL results file; completed runs are skipped")
    options = parser.parse_args(arguments)
    for data in (_DATA[name] for name in options.data):
        if not (options.folder / data.folder).is_dir():
            parser.error(f"FOLDER is {options.folder}, but must hold {data.folder}")
    silence_transformers()

    cases = [*itertools.product([options.split], options.models, options.sizes, options.data)]
    jobs = [(*case, seed) for seed in options.seeds for case in cases]
    runs = measure.run_missing(options.json, jobs, functools.partial(run, options.folder))
    for case in cases:
        results = [result for *job, _, result in runs if tuple(job) == case]
        keys = "train", "textbook", "frozen", "train ECE", "textbook ECE"
        print(*case, *(f"{key} {statistics.fmean(each[key] for each in results):.3f}" for key in keys), sep="  ")
