"""Word the ``--columns`` that the values of a table suggest. ``targets/survey.py`` examines them."""

import re
import statistics
from collections.abc import Sequence

#: In scripts without spaces, two characters count as a word.
_WORDS = re.compile(r"[\u0e00-\u0e7f\u3040-\u9fff]{2}|(?<!\S)[^\W\d]")
_FRACTION = re.compile(r"-?\d+\.\d+")


def input_choices(texts: Sequence[str]) -> dict[str, str]:
    first, *others = texts
    second = others[0] if len(others) == 1 else "\\n".join(f"{{{name}}}" for name in others)
    return {"text": first, **({"text_pair": second} if others else {})}


def is_header(first: Sequence[str], others: Sequence[Sequence[str]]) -> bool:
    """Names are short, are not fractions, and do not recur in their columns."""
    recurs = any(cell.strip() and cell in column for cell, column in zip(first, zip(*others)))
    return not recurs and all(median_words([cell]) < 5 and not _FRACTION.fullmatch(cell) for cell in first)


def suggesting(message: str, option: str) -> str:
    return f"{message}. Judging by the values, this reads texts and their labels: {option}" if option else message


def median_words(values: Sequence[str]) -> float:
    return statistics.median(len(_WORDS.findall(value)) for value in values)
