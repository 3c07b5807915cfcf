"""Score answers against the expected ones: as labels, numbers, JSON or text. Does not import torch."""

import json
import math
import re
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from ...util.pickles import FillsNewFields

#: A set of labels is spelled as a sorted JSON list.
Kind = Literal["labels", "label sets", "numbers", "json", "text", "passages"]
#: The kinds for which a prompt has more than one right answer. A passage is right if it contains what is expected.
OPEN_KINDS = ("text", "passages")
#: Each character of Chinese and Japanese counts as a word.
WORDS = re.compile(r"[\u3040-\u9fff]|[^\W\u3040-\u9fff]+")
_CONFUSIONS = 5
#: The most labels in a printed table.
_LISTED_LABELS = 12


@dataclass
class LabelMetrics:
    #: The rows that have the label. The precision is None if no answer has it, and the recall if no row does.
    rows: int
    precision: float | None
    recall: float | None

    @property
    def f1(self) -> float:
        return statistics.harmonic_mean([self.precision or 0, self.recall or 0])


@dataclass
class Metrics(FillsNewFields):
    """How well a model or a baseline answers some rows. Shares are between 0 and 1."""

    name: str
    #: The number of answers, the share that is right, and its 95% Wilson interval. JSON is compared after parsing.
    answers: int
    accuracy: float
    interval: tuple[float, float]
    #: The loss per trained token, or per row for an encoder. Baselines and servers have none.
    loss: float | None = None
    #: For labels: the mean F1 of those that the rows have, and the most frequent (expected, answer, count).
    macro_f1: float | None = None
    confusions: list[tuple[str, str, int]] = field(default_factory=list)
    #: For JSON: the share that parses, and the share of the expected or written fields that is right.
    parses: float | None = None
    right_fields: float | None = None
    #: For several labels per row: the F1 of all their decisions. ``accuracy`` counts the rows whose whole set is right.
    micro_f1: float | None = None
    #: For numbers: the root mean squared error, the mean absolute error, and the correlations, unless one is constant.
    rmse: float | None = None
    mae: float | None = None
    pearson: float | None = None
    spearman: float | None = None
    #: For one or several labels per row: the precision and the recall of each.
    labels: dict[str, LabelMetrics] = field(default_factory=dict)


def merit(metrics: Metrics) -> float:
    """Return the number by which a model is compared with others. Higher is better."""
    if metrics.rmse is not None:
        return -metrics.rmse
    return metrics.accuracy if metrics.micro_f1 is None else metrics.micro_f1


def headline(metrics: Metrics) -> tuple[str, str]:
    """Return the name and the text of that number."""
    if metrics.rmse is not None:
        return "RMSE", f"{metrics.rmse:.3g}"
    if metrics.micro_f1 is not None:
        return "Micro F1", f"{metrics.micro_f1:.3f}"
    return "Right answers", f"{metrics.accuracy:.1%} of {metrics.answers:,}"


def whole_number(label: str) -> str:
    """Spell 1.0 as 1, because pandas turns whole numbers into floats if their column has a gap."""
    return re.sub(r"\A(-?\d+)\.0\Z", r"\1", label)


def measure(
    name: str, kind: Kind, expected: Sequence[str], answers: Sequence[str], loss: float | None = None
) -> Metrics:
    if kind == "labels":
        expected, answers = [*map(whole_number, expected)], [*map(whole_number, answers)]
    pairs = list(zip(expected, answers, strict=True))
    right = sum(is_right(kind, *pair) for pair in pairs)
    metrics = Metrics(name, len(pairs), right / len(pairs), wilson_interval(right, len(pairs)), loss)

    if kind == "labels":
        _measure_labels(metrics, [({wanted}, {given}) for wanted, given in pairs])
        confused = Counter(pair for pair in pairs if pair[0] != pair[1])
        metrics.confusions = [(*pair, count) for pair, count in confused.most_common(_CONFUSIONS)]
    elif kind == "label sets":
        sets = [(set(json.loads(wanted)), set(json.loads(given))) for wanted, given in pairs]
        _measure_labels(metrics, sets)
        shared, total = sum(len(a & b) for a, b in sets), sum(len(a) + len(b) for a, b in sets)
        metrics.micro_f1 = 2 * shared / max(total, 1)
    elif kind == "numbers":
        _measure_numbers(metrics, [*map(float, expected)], [*map(float, answers)])
    elif kind == "json":
        metrics.parses = sum(as_structure(answer) is not None for answer in answers) / len(pairs)
        metrics.right_fields = _right_fields(pairs)
    return metrics


def _measure_labels(metrics: Metrics, sets: Sequence[tuple[set[str], set[str]]]) -> None:
    wanted, given, right = Counter[str](), Counter[str](), Counter[str]()
    for expected, answer in sets:
        wanted.update(expected)
        given.update(answer)
        right.update(expected & answer)

    for label in sorted(wanted | given):
        precision, recall = (right[label] / each[label] if each[label] else None for each in (given, wanted))
        metrics.labels[label] = LabelMetrics(wanted[label], precision, recall)
    metrics.macro_f1 = sum(metrics.labels[label].f1 for label in sorted(wanted)) / max(len(wanted), 1)


def _measure_numbers(metrics: Metrics, expected: Sequence[float], answers: Sequence[float]) -> None:
    from scipy import stats

    errors = [abs(answer - wanted) for wanted, answer in zip(expected, answers)]
    metrics.rmse = math.hypot(*errors) / math.sqrt(len(errors))
    metrics.mae = sum(errors) / len(errors)
    if len(set(expected)) > 1 and len(set(answers)) > 1:
        metrics.pearson = float(stats.pearsonr(expected, answers)[0])
        metrics.spearman = float(stats.spearmanr(expected, answers)[0])


def is_right(kind: Kind, expected: str, answer: str) -> bool:
    if kind == "json" and as_structure(expected) is not None:
        return _fields(expected) == _fields(answer) and type(as_structure(answer)) is type(as_structure(expected))
    if kind == "passages" and (words := WORDS.findall(expected.casefold())):
        return set(words) <= set(WORDS.findall(answer.casefold()))
    return expected.strip() == answer.strip()


def wilson_interval(right: int, count: int, z: float = 1.96) -> tuple[float, float]:
    center = (right + z**2 / 2) / (count + z**2)
    radius = z * math.sqrt(right * (count - right) / count + z**2 / 4) / (count + z**2)
    return max(center - radius, 0.0), min(center + radius, 1.0)


def as_structure(text: str) -> dict[str, object] | list[object] | None:
    """Return the JSON object or array that a text is, or None."""
    try:
        return json.loads(text) if text.lstrip().startswith(("{", "[")) else None
    except (ValueError, RecursionError):
        return None


def _right_fields(pairs: Sequence[tuple[str, str]]) -> float:
    right = total = 0
    for expected, answer in pairs:
        wanted, given = _fields(expected), _fields(answer)
        right += len(wanted.items() & given.items())
        total += len(wanted.keys() | given.keys())
    return right / total if total else 1.0


def _fields(text: str) -> dict[tuple[object, ...], str]:
    """Return the values in a JSON text by their paths."""

    def leaves(value: object, path: tuple[object, ...]) -> Iterator[tuple[tuple[object, ...], str]]:
        if value and isinstance(value, dict | list):
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                yield from leaves(item, (*path, key))
        elif path:
            yield path, json.dumps(value)

    return dict(leaves(as_structure(text), ()))


def as_table(rows: Sequence[Metrics], kind: Kind) -> str:
    """Return a header, and one line for each model or baseline."""
    extra = {
        "labels": {"macro F1": ("macro_f1", ".3f")},
        "label sets": {"micro F1": ("micro_f1", ".3f"), "macro F1": ("macro_f1", ".3f")},
        "numbers": {name: (name.lower(), "#.3g") for name in ("RMSE", "MAE", "Pearson", "Spearman")},
        "json": {"parses": ("parses", ".1%"), "right fields": ("right_fields", ".1%")},
        "text": {"loss": ("loss", ".3f")},
        "passages": {},
    }[kind]
    right = {"labels": "accuracy", "passages": "contain it"}.get(kind, "exact")
    cells = [["", "answers", right, "95% interval", *extra]]
    for row in rows:
        values = ((getattr(row, name), layout) for name, layout in extra.values())
        shown = ["" if value is None else format(value, layout) for value, layout in values]
        interval = f"{row.interval[0]:.0%} to {row.interval[1]:.0%}"
        cells.append([row.name, f"{row.answers:,}", f"{row.accuracy:.1%}", interval, *shown])
    if kind == "numbers":  # which are hardly ever exact
        cells = [line[:2] + line[4:] for line in cells]
    return _aligned(cells)


def labels_table(metrics: Metrics) -> str:
    """Return the precision and the recall of each label. Of many labels, those that cost the most rows are listed."""
    by_loss = sorted(metrics.labels, key=lambda label: -metrics.labels[label].rows * (1 - metrics.labels[label].f1))
    cells = [["", "rows", "precision", "recall"]]
    for label in sorted(by_loss[:_LISTED_LABELS]):
        own = metrics.labels[label]
        shares = ("-" if share is None else f"{share:.0%}" for share in (own.precision, own.recall))
        cells.append([" ".join(label.split())[:40], f"{own.rows:,}", *shares])

    others = len(by_loss) - _LISTED_LABELS
    return _aligned(cells) + f"\nand {others:,} with fewer mistakes, which the scores in JSON have" * (others > 0)


def _aligned(cells: Sequence[Sequence[str]]) -> str:
    first, *widths = (max(map(len, column)) for column in zip(*cells))
    lines = ("  ".join([name.ljust(first), *map(str.rjust, values, widths)]) for name, *values in cells)
    return "\n".join(line.rstrip() for line in lines)
