"""How the runs of format 4 read an encoder's answers. Those that ``data/rows/targets`` has read stay as they are."""

import math
import re
import statistics
from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from ...data import DataError
from ...data.rows.report import counted, shorten
from ...data.rows.values import parsed
from ..errors import FinetuneError
from ..goal import Content, as_labels, in_order
from ..scoring.metrics import Kind, whole_number

_SEPARATORS = ",;|"
#: Fewer different numbers than these are labels, such as stars.
_MIN_FRACTIONS, _MIN_WHOLE_NUMBERS = 6, 21
_NUMBER = re.compile(r"[+-]?(\d+([.,]\d*)?|\.\d+)([eE][+-]?\d+)?%?")
_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}((,\d{3})+\.\d+|(,\d{3}){2,})")
_AMBIGUOUS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")
_ONE_LINE = "and accelerate it with tsugi_kpool.use_backend(model)"


def read_answers(answers: Counter[str], kind: Kind | None) -> Content:
    """Describe the answers as this kind, or as the kind that they look like."""
    if kind in (None, "label sets"):
        _refuse_spans(answers)
    sets = _as_sets(answers, is_chosen=kind is not None)
    has_several = any(len(labels_in(answer, sets)) != 1 for answer in answers)

    if kind == "label sets" or (kind is None and has_several):
        return sets
    if kind == "numbers" or (kind is None and _are_scores(answers)):
        numbers = [*map(number_in, answers.elements())]
        reason = f"the answers are numbers from {min(numbers):g} to {max(numbers):g}"
        return Content("numbers", 0.0, reason, ("score",), spread=statistics.pstdev(numbers) or 1.0)

    whole = [*map(whole_number, answers)]
    return as_labels(whole if all(label.lstrip("-").isdecimal() for label in whole) else answers)


def are_free_text(answers: Counter[str]) -> bool:
    """Return whether most answers are phrases that no other row has."""
    unique = [answer for answer, count in answers.items() if count == 1 and not isinstance(parsed(answer), list)]
    phrases = sum(" " in answer or not answer.isascii() for answer in unique)
    return phrases > 0.8 * answers.total()


def refusal_of_free_text(answers: Counter[str]) -> str:
    return (
        f"{len(answers):,} of the {answers.total():,} answers differ, so they are not labels. To write them, choose a "
        f"causal language model. To retrieve them, train with sentence-transformers, {_ONE_LINE}. To make each one a "
        "label, pass --problem-type single_label_classification"
    )


def labels_in(answer: str, content: Content) -> list[str]:
    """Return the sorted labels of an answer."""
    items = parsed(answer)
    if not isinstance(items, list):
        items = answer.split(content.separator) if content.separator else [answer]
    labels = [whole_number(str(item).strip()) for item in items]
    if content.is_multi_hot:
        labels = [str(index) for index, mark in enumerate(labels) if mark in ("1", "True")]
    return sorted(set(labels) - {""})


def number_in(answer: str) -> float:
    text = answer.strip()
    if _AMBIGUOUS.fullmatch(text):
        raise DataError(f"the comma in the answer {text} may mark thousands or decimals. Write numbers without commas")
    text = text.replace(",", "") if _GROUPED.fullmatch(text) else text
    if not _NUMBER.fullmatch(text) or math.isinf(number := float(text.replace(",", ".").removesuffix("%"))):
        raise DataError(f"the answer is {shorten(repr(answer))}, expected a number")
    return number


def _are_scores(answers: Counter[str]) -> bool:
    """A few answers such as "n/a" do not turn a column of scores into labels. They are errors."""
    numeric = [answer for answer in answers if _NUMBER.fullmatch(answer.strip()) or _GROUPED.fullmatch(answer)]
    if len(numeric) < max(_MIN_FRACTIONS, 0.9 * len(answers)):
        return False
    numbers = {*map(number_in, numeric)}
    if not all(number.is_integer() for number in numbers):
        return len(numbers) >= _MIN_FRACTIONS
    are_indexes = min(numbers) in (0, 1) and max(numbers) <= len(numbers)
    return len(numbers) >= max(_MIN_WHOLE_NUMBERS, answers.total() / 2) and not are_indexes


def _lists(answers: Collection[str]) -> list[list[object]]:
    return [value for value in map(parsed, answers) if isinstance(value, list)]


def _is_multi_hot(lists: list[list[object]]) -> bool:
    marks = {whole_number(str(item)) for items in lists for item in items}
    return len({*map(len, lists)}) == 1 and len(lists[0]) > 1 and marks <= {"0", "1", "False", "True"}


def _refuse_spans(answers: Collection[str]) -> None:
    lists = _lists(answers)
    is_nested = any(isinstance(item, list | tuple | dict) for items in lists for item in items)
    has_tag_per_word = 2 * sum(len({*map(str, items)}) < len(items) for items in lists) > len(answers)
    if is_nested or (has_tag_per_word and not _is_multi_hot(lists)):
        raise FinetuneError(
            f"the answers look like spans or tags of words, such as {shorten(max(answers, key=len))}, but an encoder "
            f"gives one answer for each row here. Train transformers' AutoModelForTokenClassification, {_ONE_LINE}"
        )


def _as_sets(answers: Collection[str], is_chosen: bool) -> Content:
    lists = _lists(answers)
    texts = {answer for answer in answers if not isinstance(parsed(answer), list)}
    separator = max(_SEPARATORS, key=lambda each: sum(each in text for text in texts))
    if lists or not (is_chosen or _separates_labels(separator, texts)):
        separator = ""

    form = Content("label sets", 0.0, "", separator=separator, is_multi_hot=not texts and _is_multi_hot(lists))
    found = (label for answer in answers for label in labels_in(answer, form))
    labels = in_order(map(str, range(len(lists[0]))) if form.is_multi_hot else found)
    return replace(form, reason=f"the answers are {counted(len(labels), 'label')}, several per row", labels=labels)


def _separates_labels(separator: str, answers: Collection[str]) -> bool:
    """Tell "red, blue" from a name with a comma, a path such as "home|garden", and a number with a decimal comma."""
    split = [[part.strip() for part in answer.split(separator)] for answer in answers]
    if all(map(_NUMBER.fullmatch, answers)):
        decimals = {parts[1] for parts in split if len(parts) > 1}
        if decimals <= {"0", "5"} or any(len(set(parts)) < len(parts) for parts in split):
            return False
    first = {parts[0] for parts in split}
    later = {part for parts in split for part in parts[1:]}
    return 2 * len(first & later) >= len(later) > 0 and len(first | later) < len(answers)
