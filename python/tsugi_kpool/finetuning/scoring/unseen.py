"""Score a model on rows that it was not trained on, beside the untrained model and a baseline.

Held-out rows are never training rows: copies of them are dropped, and for labels and JSON so are rows with the same
prompt. Labels are held out in proportion, and each keeps at least one training row. Of ``--eval-data``, up to 5,000
rows are scored, without those that were trained.
"""

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...data import Example
from ...data.tokens.store import hash_of
from ...util.private_files import private
from ..console import Console
from . import baselines
from .metrics import OPEN_KINDS, Kind, Metrics, as_table, labels_table, measure, merit
from .score import Pair, Score, identity_of, pairs_of, sample_rows

#: Beside an adapter: what ``evaluate`` needs to know about its training rows. It is never uploaded.
TRAINED_ROWS = "train_rows.json"
#: The most rows and characters from which a baseline learns.
_MAX_ROWS, _MAX_CHARACTERS = 20_000, 4_000_000
EMBEDDING_ADVICE = (
    "For the similarity of two texts, tune the embeddings with sentence-transformers instead: "
    "https://github.com/tsugiai/tsugi-kpool/blob/main/examples/embeddings.py"
)


@dataclass(frozen=True)
class TrainedRows:
    kind: Kind
    #: The hashes of all rows, as ``score.identity_of`` identifies them.
    hashes: frozenset[int]
    #: A sample for the baselines. The file has none of people's messages.
    pairs: Sequence[Pair]

    @classmethod
    def of(cls, kind: Kind, examples: Iterable[Example], count: int) -> "TrainedRows":
        hashes, pairs = set(), list[Pair]()
        chosen = sample_rows(range(count), _MAX_ROWS)
        for index, example in enumerate(examples):
            hashes.add(hash_of(identity_of(example, kind not in OPEN_KINDS)))
            pairs += pairs_of(example) if index in chosen else ()

        characters = sum(len(pair.prompt) + len(pair.answer) for pair in pairs)
        return cls(kind, frozenset(hashes), pairs[:: characters // _MAX_CHARACTERS + 1])

    @classmethod
    def beside(cls, model: str) -> "TrainedRows | None":
        """Return the rows that ``train`` has recorded for an adapter, or for the merged model in its folder."""
        folder = Path(model).expanduser().resolve()
        file = (folder.parent if folder.name == "merged" else folder) / TRAINED_ROWS
        if not file.is_file():
            return None
        stored = json.loads(file.read_bytes())
        return cls(
            stored["kind"], frozenset(stored["hashes"]), [Pair(text, "", answer) for text, answer in stored["pairs"]]
        )

    def save(self, folder: Path, with_pairs: bool) -> None:
        pairs = [(pair.prompt, pair.answer) for pair in self.pairs] if with_pairs else []
        text = json.dumps({"kind": self.kind, "hashes": sorted(self.hashes), "pairs": pairs})
        private(folder / TRAINED_ROWS).write_text(text + "\n", encoding="utf-8")

    def __contains__(self, example: Example) -> bool:
        return hash_of(identity_of(example, self.kind not in OPEN_KINDS)) in self.hashes


def generated_for(kind: Kind, otherwise: float) -> float:
    """Return how many wrong answers must be complete. Only text is not scored in parts, so it needs none."""
    return otherwise if kind == "text" else math.inf


def metrics_of(name: str, kind: Kind, score: Score) -> Metrics:
    return measure(name, kind, [pair.answer for pair in score.pairs], score.given, score.loss)


def best_baseline(kind: Kind, trained: Sequence[Pair], asked: Sequence[Pair]) -> Metrics:
    """Return the best of the baselines. Without training rows, that is the most frequent of the expected answers."""
    expected, prompts = [pair.answer for pair in asked], [pair.prompt for pair in asked]
    if trained:
        answers = baselines.baseline_answers(trained, prompts, kind)
    else:
        answers = baselines.constant_answer(asked, len(asked), kind)
    return max((measure(name, kind, expected, each) for name, each in answers.items()), key=merit)


def show(scores: dict[str, Metrics], kind: Kind, console: Console, label: str) -> None:
    console.say(label, as_table(list(scores.values()), kind), wrap=False)
    if scores["model"].labels:
        console.say("by label", labels_table(scores["model"]), wrap=False)
    if confusions := scores["model"].confusions[:3]:
        console.say("confused", "\n".join(f"{wanted} as {given} ({count})" for wanted, given, count in confusions))


def winner(scores: dict[str, Metrics], kind: Kind) -> Metrics | None:
    """Return the best of the others, if the model has lost to it. Open-ended answers match by chance, if at all."""
    if not scores:
        return None
    model, best = scores["model"], max(scores.values(), key=merit)
    has_lost = best.interval[0] > model.interval[1] if kind in OPEN_KINDS else merit(best) > merit(model)
    return best if has_lost else None
