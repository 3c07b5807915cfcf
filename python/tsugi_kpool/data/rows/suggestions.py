"""Suggest ``--columns`` from the values of a table, where the names of its columns do not decide."""

import re
import statistics
from collections.abc import Iterable, Sequence

from .fields import as_option
from .values import is_blank

SAMPLE_ROWS = 200
_MIN_ROWS, _MAX_CHARACTERS = 6, 200
#: In scripts without spaces, two characters count as a word.
_WORDS = re.compile(r"[\u0e00-\u0e7f\u3040-\u9fff]{2}|(?<!\S)[^\W\d]")
_NUMBER = re.compile(r"-?\d+\.\d+")


class Sample:
    """The first rows of a table."""

    def __init__(self, rows: Iterable[tuple[Sequence[str], Sequence[object]]] = ()):
        self._columns: dict[str, list[str]] = {}
        self._rows = 0
        for names, values in rows:
            self.add(names, values)

    def add(self, names: Sequence[str], values: Sequence[object]) -> None:
        self._rows += 1
        if self._rows > SAMPLE_ROWS:
            return
        for name, value in zip(names, values):
            if name.strip() and isinstance(value, str | int | float) and not is_blank(value):
                self._columns.setdefault(name, []).append(str(value)[:_MAX_CHARACTERS])

    def texts(self) -> list[str]:
        """Return the columns that hold sentences, or at least titles."""
        filled = self._filled()
        return [name for name, values in filled.items() if _words(values) >= (5 if _repeats(values) else 2)]

    def labels(self) -> list[str]:
        """Return the columns that could be predicted, with the likeliest first."""
        texts = self.texts()
        others = {name: values for name, values in reversed(self._filled().items()) if name not in texts}
        repeating = [name for name, values in others.items() if _repeats(values)]
        numbers = [name for name, values in others.items() if any(map(_NUMBER.fullmatch, values))]
        # A table that is sorted by its labels starts with a single one.
        return sorted(dict.fromkeys(repeating + numbers), key=lambda name: (len({*others[name]}) == 1, name in numbers))

    def option(self) -> str:
        """Return the option that trains a classifier on this table, or "" if it has no text or no label."""
        texts, labels = self.texts(), self.labels()
        return classifier_option(texts, labels[0]) if texts and labels else ""

    def _filled(self) -> dict[str, list[str]]:
        return {name: values for name, values in self._columns.items() if len(values) >= _MIN_ROWS}


def classifier_option(texts: Sequence[str], label: str) -> str:
    first, *others = texts
    second = others[0] if len(others) == 1 else "\\n".join(f"{{{name}}}" for name in others)
    return as_option({"text": first, **({"text_pair": second} if others else {}), "label": label})


def option_for_table(rows: Sequence[Sequence[str]]) -> str:
    """Like :meth:`Sample.option` for rows of equal width, of which the first may be a header."""
    first, *others = rows
    numbers = [str(number) for number in range(1, len(first) + 1)]
    has_header = not any(cell.strip() and cell in column for cell, column in zip(first, zip(*others)))
    if has_header and max(_words([cell]) for cell in first) < 5:
        return Sample((first, row) for row in others).option()
    return Sample((numbers, row) for row in rows).option()


def suggesting(message: str, option: str) -> str:
    return f"{message}. Judging by the values, this reads texts and their labels: {option}" if option else message


def _words(values: Sequence[str]) -> float:
    return statistics.median(len(_WORDS.findall(value)) for value in values)


def _repeats(values: Sequence[str]) -> bool:
    return len(set(values)) <= 0.7 * len(values)
