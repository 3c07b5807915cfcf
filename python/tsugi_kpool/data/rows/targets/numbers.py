"""Read the numbers of a column, whose decimal mark and unit follow from all of its cells.

Libraries for this need a locale, or guess cell by cell, and so read 1.250 beside 950 as 1.25.
"""

import math
import re
import statistics
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ..report import DataError, shorten

_CURRENCY = r"[A-Z]{0,3}[$€£¥￥₹₩₽₺₪฿₫₱₦¢円元]|USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|SEK|PLN|Rs\.?|kr\.?|zł|Kč"
_WRITTEN = re.compile(
    rf"""(?P<parenthesis>\()? (?P<sign>[+−-])? \s* (?P<before>{_CURRENCY})? \s* (?P<inner_sign>[+−-])?
    (?P<digits>[0-9](?:[0-9.,'’\s]*[0-9])?\.?|[.,][0-9]+) (?P<exponent>[eE][+-]?[0-9]+)?
    \s* (?P<after>%|{_CURRENCY}|°?[^\W\d_]{{1,12}}\.?)? (?(parenthesis)\))""",
    re.VERBOSE,
)
#: Groups of three digits, or of two and then three as in India.
_WHOLE = re.compile(r"\d*|[1-9]\d{0,2}(?P<mark>\D)(\d{2,3}(?P=mark))*\d{3}")
_OTHER_MARK = {".": ",", ",": "."}


class Written(NamedTuple):
    """The parts of a cell that looks like a number."""

    digits: str
    exponent: str
    is_negative: bool
    unit: str
    has_unit_first: bool

    @classmethod
    def of(cls, text: str) -> "Written | None":
        match = _WRITTEN.fullmatch(text.strip())
        if match is None or (match["before"] and match["after"]):
            return None

        signs = (match["sign"] or "") + (match["inner_sign"] or "")
        is_negative = bool(match["parenthesis"] or signs.strip("+"))
        unit = match["before"] or match["after"] or ""
        written = cls(match["digits"], match["exponent"] or "", is_negative, unit, bool(match["before"]))
        return written if any(written.value(mark) is not None for mark in _OTHER_MARK) else None

    def value(self, decimal_mark: str) -> float | None:
        whole, _, fraction = self.digits.partition(decimal_mark)
        if not _WHOLE.fullmatch(whole) or (fraction and not fraction.isdecimal()):
            return None

        ungrouped = re.sub(r"\D", "", whole)
        number = float(f"{ungrouped or 0}.{fraction}{self.exponent}")
        if math.isinf(number):
            return None
        return -number if self.is_negative else number

    @property
    def has_leading_zero(self) -> bool:
        return re.match(r"0\d", self.digits) is not None


def is_currency(unit: str) -> bool:
    return re.fullmatch(_CURRENCY, unit) is not None


@dataclass(frozen=True)
class NumberForm:
    decimal_mark: str = "."
    unit: str = ""
    #: A cell whose comma may mark thousands or decimals, if no other cell tells which.
    ambiguous: str = ""

    @classmethod
    def of(cls, texts: Collection[str], like: "NumberForm | None" = None) -> "NumberForm":
        """``like`` is the form of the training data. It decides what these cells leave open."""
        numbers = [written for written in map(Written.of, texts) if written]
        units = Counter(written.unit for written in numbers)
        if "" in units and any(is_currency(unit) or unit == "%" for unit in units):
            del units[""]
        unit = max(units, key=units.__getitem__, default="")

        mark = _evident_mark(numbers) or (like.decimal_mark if like else _likely_mark(numbers, unit))
        ambiguous = "" if mark else next(written.digits for written in numbers if "," in written.digits)
        return cls(mark or ".", like.unit if like and like.unit else unit, ambiguous)

    def read(self, text: str) -> float:
        written = Written.of(text)
        if written is None:
            raise DataError(f"the answer is {shorten(repr(text))}, expected a number")
        if not self._has_unit(written):
            expected = f"one in {self.unit}" if self.unit else "one without a unit"
            raise DataError(f"the answer is {shorten(repr(text))}, expected {expected}, as in the other rows")

        values = (written.value(mark) for mark in (self.decimal_mark, _OTHER_MARK[self.decimal_mark]))
        return next(value for value in values if value is not None)

    def accepts(self, text: str) -> bool:
        written = Written.of(text)
        return written is not None and self._has_unit(written)

    def _has_unit(self, written: Written) -> bool:
        """Only a sign may be left out, because a letter may be a factor, as in 1.2K."""
        if not written.unit and (is_currency(self.unit) or self.unit == "%"):
            return True
        return written.unit.rstrip("s.") == self.unit.rstrip("s.")


def _evident_mark(numbers: Sequence[Written]) -> str | None:
    """Return the decimal mark with which more cells can be read, or which suits the cells that have no mark."""
    with_point, with_comma = (sum(each.value(mark) is not None for each in numbers) for mark in ".,")
    if with_point != with_comma:
        return "." if with_point > with_comma else ","

    mark, marked = _marked(numbers)
    plain = [abs(value) for each in numbers if each not in marked and (value := each.value(mark))]
    if not (marked and plain):
        return None
    if max(plain) >= 1000:
        return mark

    # A program that writes 950 for a whole number would not write 1.250 for a fraction.
    has_trailing_zero = any(each.digits.endswith("0") for each in marked)
    as_fractions = statistics.median(abs(each.value(mark) or 0) for each in marked)
    are_thousands = has_trailing_zero or statistics.median(plain) > 10 * as_fractions
    return _OTHER_MARK[mark] if are_thousands else mark


def _likely_mark(numbers: Sequence[Written], unit: str) -> str | None:
    """Decide for a column in which three digits follow every mark."""
    mark, marked = _marked(numbers)
    are_round = 2 * sum(each.digits.endswith("0") for each in marked) > len(marked)
    if are_round and (mark == "," or is_currency(unit)):
        return _OTHER_MARK[mark]
    if marked and is_currency(unit):
        return "." if any(each.has_unit_first for each in marked) else ","
    return "." if mark == "." else None


def _marked(numbers: Sequence[Written]) -> tuple[str, set[Written]]:
    """Return the mark that these cells have, and the cells whose value depends on its meaning."""
    marked = {each for each in numbers if each.value(".") != each.value(",")}
    return "," if any("," in each.digits for each in marked) else ".", marked
