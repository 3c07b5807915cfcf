"""Score answers against the expected ones: as labels, as JSON or as text. Does not import torch."""

import json
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

Kind = Literal["labels", "json", "text"]
_CONFUSIONS = 5


@dataclass
class Metrics:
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


def measure(
    name: str, kind: Kind, expected: Sequence[str], answers: Sequence[str], loss: float | None = None
) -> Metrics:
    pairs = list(zip(expected, answers, strict=True))
    right = sum(is_right(kind, *pair) for pair in pairs)
    metrics = Metrics(name, len(pairs), right / len(pairs), wilson_interval(right, len(pairs)), loss)

    if kind == "labels":
        from sklearn.metrics import f1_score

        labels = sorted(set(expected))
        metrics.macro_f1 = float(f1_score(expected, answers, labels=labels, average="macro", zero_division=0))
        confused = Counter(pair for pair in pairs if pair[0] != pair[1])
        metrics.confusions = [(*pair, count) for pair, count in confused.most_common(_CONFUSIONS)]
    elif kind == "json":
        metrics.parses = sum(as_structure(answer) is not None for answer in answers) / len(pairs)
        metrics.right_fields = _right_fields(pairs)
    return metrics


def is_right(kind: Kind, expected: str, answer: str) -> bool:
    if kind == "json" and as_structure(expected) is not None:
        return _fields(expected) == _fields(answer) and type(as_structure(answer)) is type(as_structure(expected))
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
        "json": {"parses": ("parses", ".1%"), "right fields": ("right_fields", ".1%")},
        "text": {"loss": ("loss", ".3f")},
    }[kind]
    cells = [["", "answers", "accuracy" if kind == "labels" else "exact", "95% interval", *extra]]
    for row in rows:
        values = ((getattr(row, name), layout) for name, layout in extra.values())
        shown = ["" if value is None else format(value, layout) for value, layout in values]
        interval = f"{row.interval[0]:.0%} to {row.interval[1]:.0%}"
        cells.append([row.name, f"{row.answers:,}", f"{row.accuracy:.1%}", interval, *shown])

    first, *widths = (max(map(len, column)) for column in zip(*cells))
    lines = ("  ".join([name.ljust(first), *map(str.rjust, values, widths)]) for name, *values in cells)
    return "\n".join(line.rstrip() for line in lines)
