"""The accuracy of pretrained ModernBERT under ``Trainer``, and of MPNet under sentence-transformers, beside PEFT's.

FOLDER holds Banking77, as for ``tasks``. Each model trains for 2 epochs on 40 rows of each of the first 10 intents
about cards, which are easy to confuse, and is scored on all their test rows. MPNet predicts the intent whose mean
embedding is nearest. The accelerated contenders use ``packing=True``.
"""

import argparse
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.nn.functional as F
import transformers
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import BatchHardSoftMarginTripletLoss
from torch import Tensor

from benches import measure
from benches.finetuning.tasks import read_table
from tsugi_kpool import use_backend
from tsugi_kpool.cli.workload import silence_transformers

CONTENDERS = {"PEFT": torch.float32, "float32": torch.float32, "bfloat16": torch.bfloat16}
_INTENTS, _ROWS = 10, 40
_RECIPE = dict(
    num_train_epochs=2,
    per_device_train_batch_size=16,
    learning_rate=1e-3,
    warmup_steps=5,
    use_cpu=True,
    save_strategy="no",
    disable_tqdm=True,
)


def rows_of(path: Path) -> Dataset:
    table = read_table(path)
    intents = sorted({intent for _, intent in table if "card" in intent})[:_INTENTS]
    texts = ([text for text, own in table if own == intent][:_ROWS] for intent in intents)
    return Dataset.from_list([{"text": text, "label": label} for label, own in enumerate(texts) for text in own])


class Classifier:
    name = "answerdotai/ModernBERT-base"

    def __init__(self, rows: Dataset, dtype: torch.dtype, folder: str):
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(self.name)
        auto_class = transformers.AutoModelForSequenceClassification
        base = auto_class.from_pretrained(self.name, num_labels=_INTENTS, dtype=dtype)
        self.trainer = transformers.Trainer(
            get_peft_model(base, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="SEQ_CLS")),
            transformers.TrainingArguments(folder, **_RECIPE),
            train_dataset=self._tokenized(rows),
            processing_class=self._tokenizer,
        )

    def _tokenized(self, rows: Dataset) -> Dataset:
        return Dataset.from_dict({**self._tokenizer([*rows["text"]]), "label": [*rows["label"]]})

    def predict(self, rows: Dataset) -> Tensor:
        return torch.from_numpy(self.trainer.predict(self._tokenized(rows)).predictions).argmax(1)


class Embedder:
    name = "sentence-transformers/all-mpnet-base-v2"

    def __init__(self, rows: Dataset, dtype: torch.dtype, folder: str):
        self._rows = rows
        model = SentenceTransformer(self.name, device="cpu", model_kwargs={"dtype": dtype})
        model.add_adapter(LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
        arguments = SentenceTransformerTrainingArguments(folder, **_RECIPE)
        self.trainer = SentenceTransformerTrainer(model, arguments, rows, loss=BatchHardSoftMarginTripletLoss(model))

    def predict(self, rows: Dataset) -> Tensor:
        known, new = (torch.from_numpy(self.trainer.model.encode([*each["text"]])) for each in (self._rows, rows))
        means = F.normalize(F.one_hot(torch.tensor([*self._rows["label"]])).float().T @ known)
        return (new @ means.T).argmax(1)


def compare(kind: type[Classifier | Embedder], train: Dataset, test: Dataset) -> Iterator[dict[str, object]]:
    seconds = {}
    for name, dtype in CONTENDERS.items():
        transformers.set_seed(0)
        with tempfile.TemporaryDirectory() as folder:
            task = kind(train, dtype, folder)
            task.trainer.remove_callback(transformers.PrinterCallback)
            report = use_backend(
                task.trainer.model, "peft" if name == "PEFT" else "auto", packing=name != "PEFT" or None
            )

            start = time.process_time()
            loss = task.trainer.train().training_loss
            seconds[name] = time.process_time() - start
            row = {"model": kind.name, "contender": name, "loss": loss, "computed": report.packed_share}
            accuracy = float((task.predict(test) == torch.tensor([*test["label"]])).float().mean())
        yield row | {"accuracy": accuracy, "speedup": seconds["PEFT"] / seconds[name]}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches scores", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)
    silence_transformers()

    train, test = (rows_of(options.folder / f"banking77-{part}.csv") for part in ("train", "test"))
    rows = (row for kind in (Embedder, Classifier) for row in compare(kind, train, test))
    measure.write(options.json, {"rows": measure.print_rows(rows)})
