"""Decide once for a column whether it holds one label, a set of labels or a number in each row.

- Sets. A comma, a semicolon, a vertical bar or a line break separates labels if they recur around it. A space, ``/``,
  ``+`` or ``&`` does so only if most cells combine others. An empty cell, ``[]`` and ``none`` mean that no label
  applies, so remove rows that you have not labeled yet.
- Numbers. They may have a currency or one other unit, thousands separators, and a decimal comma. ``12.5%`` is 12.5. A
  workbook gives its stored numbers, and not their rounded display. Of whole numbers, ``stars`` from 1 to 5 become
  labels, and so do 77 class indexes that occur about equally often. A ``price`` from 20 to 900 becomes a number.
- Missing values. An empty cell, and ``NA`` or the like among numbers, skip their row with a warning. So does a number
  that is the total of all others.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from ..fields import normalize
from ..report import DataError, shorten
from ..values import WorkbookCell, parsed
from .numbers import NumberForm, Written, is_currency
from .sets import SetForm, items_of, likeliest_separator, refuse_spans, without_zero_fraction

TargetKind = Literal["labels", "label sets", "numbers"]
#: The value of ``--problem-type`` for each kind.
PROBLEM_TYPES: dict[TargetKind, str] = {
    "labels": "single_label_classification",
    "label sets": "multi_label_classification",
    "numbers": "regression",
}
KINDS = {name: kind for kind, name in PROBLEM_TYPES.items()}

#: What programs write for a missing value, and what people write in place of a number.
_MISSING = ("", "na", "n/a", "n.a.", "nan", "null", "<na>", "#n/a", "\\n")
_NO_NUMBER = (*_MISSING, "none", "unknown", "tbd", "-", "--", "–", "—", "?", ".")
#: Fewer different numbers than these are labels, such as stars.
_MIN_FRACTIONS, _MIN_WHOLE_NUMBERS = 6, 21
#: From this many labels on, most rows must share theirs with another row.
_MIN_LABELS_TO_DOUBT = 20
_NAME_OF_CODES = re.compile(r"label|class|categor|code|intent|topic|cluster|group|(\b|_)(id|zip|type|tag)s?(\b|_)")
_NAME_OF_AMOUNTS = re.compile(
    r"score|rating|price|cost|amount|points|minutes|hours|duration|salary|revenue|votes|(\b|_)(age|count|weight)(\b|_)"
)


class TargetCell(NamedTuple):
    text: str
    #: The number behind the text that a workbook displays.
    stored: float | None = None


def stored_number(value: object) -> float | None:
    """A percentage counts as it is displayed, so that a workbook and its CSV file agree."""
    if not isinstance(value, WorkbookCell) or isinstance(value.value, bool) or not isinstance(value.value, int | float):
        return None
    return float(f"{value.value * (100 if '%' in value else 1):.15g}")


@dataclass(frozen=True)
class Target:
    """How the cells of a column are read."""

    kind: TargetKind
    numbers: NumberForm = NumberForm()
    sets: SetForm = SetForm()

    @classmethod
    def from_dict(cls, stored: Mapping) -> "Target":
        return cls(stored["kind"], NumberForm(**stored["numbers"]), SetForm(**stored["sets"]))


class Reading(NamedTuple):
    target: Target
    #: The answer of each cell: a label, a sorted list in JSON or a number. It is None if the value is missing.
    answers: dict[TargetCell, str | None]
    #: Another kind that the column may be.
    other: TargetKind | None = None


class CellError(DataError):
    """One cell does not fit its column."""

    def __init__(self, cell: TargetCell, cause: str):
        super().__init__(cause)
        self.cell = cell


def read_column(
    cells: Counter[TargetCell], name: str, kind: TargetKind | None = None, like: Target | None = None
) -> Reading:
    """Read the cells as this kind, as those of the training data ``like``, or else as what they look like."""
    kind = like.kind if like else kind
    texts = {cell.text for cell in cells}
    if kind in (None, "label sets"):
        refuse_spans(texts)

    other = None
    if kind is None:
        kind, other = _guess(cells, name)
    if kind == "numbers":
        return _as_numbers(cells, like)._replace(other=other)
    if kind == "label sets":
        return _as_sets(cells, like)._replace(other=other)
    return _as_labels(cells)._replace(other=other)


def _guess(cells: Counter[TargetCell], name: str) -> tuple[TargetKind, TargetKind | None]:
    """Return the likeliest kind, and another one if that is plausible too."""
    written = {cell.text for cell in cells if cell.stored is None and cell.text.lower() not in _NO_NUMBER}
    sets = SetForm.of(written, is_chosen=False)
    if any(len(sets.read(text)) != 1 for text in written):
        are_lists = any(isinstance(parsed(text), list) for text in written)
        return "label sets", None if are_lists else "labels"

    present = Counter({cell: count for cell, count in cells.items() if cell.stored is not None or cell.text in written})
    numbers = NumberForm.of(written)
    values = Counter[float]()
    for cell, count in present.items():
        if cell.stored is not None or numbers.accepts(cell.text):
            values[_number_of(cell, numbers)] += count

    if present and values.total() >= 0.9 * present.total():
        return _labels_or_numbers(present, values, normalize(name))
    return "labels", "label sets" if _may_be_sets(written) else None


def _labels_or_numbers(
    cells: Counter[TargetCell], values: Counter[float], name: str
) -> tuple[TargetKind, TargetKind | None]:
    """Decide for a column in which nearly all cells can be read as numbers."""
    written = [each for cell in cells if (each := Written.of(cell.text))]
    has_unit = any(each.unit for each in written)
    has_fractions = not all(value.is_integer() for value in values)
    is_amount = has_unit or _NAME_OF_AMOUNTS.search(name) is not None
    is_code = _NAME_OF_CODES.search(name) is not None and not is_amount
    hardly_repeat = 2 * len(values) >= values.total()

    # Such as 01.11, V58.61 among other diagnoses, or the sections 1.1 and 1.10.
    has_other_cells = values.total() < cells.total() or (has_fractions and _has_twins(written))
    if any(each.has_leading_zero for each in written) or (has_other_cells and not (hardly_repeat or is_amount)):
        return "labels", "numbers"

    are_tiers = any(is_currency(each.unit) for each in written) and not hardly_repeat
    if has_fractions and len(values) >= (_MIN_WHOLE_NUMBERS if are_tiers else _MIN_FRACTIONS):
        are_short = all(0 <= value == round(value, 2) for value in values)
        return "numbers", "labels" if (are_short or has_unit) and not hardly_repeat else None
    if len(values) < _MIN_WHOLE_NUMBERS:
        return "labels", "numbers" if len(values) > 3 else None

    are_indexes = min(values) in (0, 1) and max(values) <= len(values)
    if hardly_repeat and (has_unit or not are_indexes):
        return "numbers", None
    if is_amount or (_looks_measured(values) and not (are_indexes or is_code)):
        return "numbers", "labels"
    return "labels", "numbers"


def _has_twins(written: Collection[Written]) -> bool:
    """Return whether two spellings differ in a trailing zero, other than that of 1.0 beside 1."""
    spellings = {each.digits for each in written}
    return any(re.search(r"[.,]\d*[1-9]$", digits) and f"{digits}0" in spellings for digits in spellings)


def _looks_measured(values: Counter[float]) -> bool:
    """Amounts fill their range, and have rare extremes. Codes are scattered, or all frequent."""
    fill_their_range = len(values) >= (max(values) - min(values)) / 4
    return fill_their_range and 5 * sum(count <= 2 for count in values.values()) >= len(values)


def _may_be_sets(texts: Collection[str]) -> bool:
    separator = likeliest_separator(texts)
    parts = {part.strip() for text in texts if separator and separator in text for part in text.split(separator)}
    return not parts.isdisjoint(texts)


def _number_of(cell: TargetCell, form: NumberForm) -> float:
    return form.read(cell.text) if cell.stored is None else cell.stored


def _as_numbers(cells: Counter[TargetCell], like: Target | None) -> Reading:
    present = [cell for cell in cells if cell.stored is not None or cell.text.lower() not in _NO_NUMBER]
    written = [cell.text for cell in present if cell.stored is None]
    form = NumberForm.of(written, like.numbers if like else None)
    if not written:
        form = replace(form, unit=NumberForm.of([cell.text for cell in present]).unit)

    numbers: dict[TargetCell, float] = {}
    as_labels = "" if like else f", or pass --problem-type {PROBLEM_TYPES['labels']} if the answers are codes"
    for cell in present:
        if form.ambiguous and form.ambiguous in cell.text:
            cause = f"the comma in the answer {cell.text} may mark thousands or decimals. Write numbers without commas"
            raise CellError(cell, cause + as_labels)
        try:
            numbers[cell] = _number_of(cell, form)
        except DataError as error:
            raise CellError(cell, f"{error}. Correct it{as_labels}") from None

    answers = {cell: str(numbers[cell] + 0.0) if cell in numbers else None for cell in cells}
    return Reading(Target("numbers", numbers=form), answers)


def _as_sets(cells: Counter[TargetCell], like: Target | None) -> Reading:
    """An empty cell has no label. "NA" may be a label, unless all other cells are lists."""
    texts = {cell.text for cell in cells}
    missing = {text for text in texts if text and text.lower() in _MISSING}
    form = SetForm.of(texts - missing, is_chosen=True)
    if like:
        form = replace(form, separators=like.sets.separators or form.separators, is_multi_hot=like.sets.is_multi_hot)
    missing -= {label for text in texts - missing for label in form.read(text)}

    answers = {
        cell: None if cell.text in missing else json.dumps(form.read(cell.text), ensure_ascii=False) for cell in cells
    }
    return Reading(Target("label sets", sets=form), answers)


def _as_labels(cells: Counter[TargetCell]) -> Reading:
    """A cell such as "NA" is a label, unless all others are numbers."""
    labels = {cell.text: cell.text for cell in cells if cell.text}
    if all(map(_is_list_of_one, labels)):
        labels = {text: item for text in labels for item in items_of(text) or ()}

    known = {text: label for text, label in labels.items() if label.lower() not in _MISSING}
    if known and all(map(Written.of, known.values())):
        whole = {text: without_zero_fraction(label) for text, label in known.items()}
        labels = whole if all(label.lstrip("-").isdecimal() for label in whole.values()) else known
    return Reading(Target("labels"), {cell: labels.get(cell.text) for cell in cells})


def _is_list_of_one(text: str) -> bool:
    """A name such as "[Bug]" keeps its brackets."""
    return isinstance(parsed(text), list) and len(items_of(text) or ()) == 1


def total_among(answers: Counter[str]) -> str | None:
    """Return the number that is the sum of all others, as in the last row of a report."""
    if answers.total() < 10:
        return None
    largest = max(answers, key=lambda answer: abs(float(answer)))
    others = math.fsum(float(answer) * count for answer, count in answers.items() if answer != largest)
    is_total = answers[largest] == 1 and len(answers) > 3 and math.isclose(float(largest), others, rel_tol=1e-4)
    return largest if is_total else None


def doubt_about(answers: Counter[str], name: str) -> str | None:
    """Return why these labels cannot be what the table means, if they hardly repeat."""
    single = [answer for answer, count in answers.items() if count == 1]
    if len(answers) < _MIN_LABELS_TO_DOUBT or 2 * len(single) <= answers.total():
        return None

    counts = f"{len(answers):,} of the {answers.total():,} answers differ"
    cause = f"{counts} in {name!r}, such as {shorten(repr(single[0]))}, so they are not labels"
    anyway = f"To make each one a label, pass --problem-type {PROBLEM_TYPES['labels']}"
    separator = likeliest_separator(single)
    if separator and 2 * sum(separator in answer and not answer.endswith(".") for answer in single) > len(single):
        anyway = f"If a cell has several labels, pass --problem-type {PROBLEM_TYPES['label sets']}. {anyway}"
    if 2 * sum(len(answer.split()) > 2 or not re.search(r"\d", answer) for answer in single) <= len(single):
        return f"{cause}. If they are amounts, write all in one unit, and pass --problem-type regression. {anyway}"
    return (
        f"{cause}. To write them, choose a causal language model. To retrieve them, train with sentence-transformers, "
        f"and accelerate it with tsugi_kpool.use_backend(model). {anyway}"
    )
