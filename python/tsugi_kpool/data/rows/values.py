"""Convert the values of a row to text or to lists. Table cells are cleaned, and other strings are left as they are.

Strings in JSON and Parquet are trained exactly as they are. Table cells and text files are stripped and normalized to
NFC, and their no-break spaces become spaces; a block of indented lines keeps its indentation.
"""

import ast
import datetime
import decimal
import json
import re
import unicodedata
from typing import Any

from .json_values import DECODER, Number
from .report import MAX_ROW, TOO_LONG, DataError, SkipRow, shorten

_SPREADSHEET_ERRORS = ("#NAME?", "#REF!", "#VALUE!", "#DIV/0!", "#N/A", "#ERROR!")
_INVALID = re.compile("[\0\ud800-\udfff]")


class Cell(str):
    """Text from a table or a text file, where invisible differences are accidents of typing and saving."""


class CsvCell(Cell):
    """A cell that a spreadsheet has to interpret when it opens the file."""


class WorkbookCell(Cell):
    """The text that a workbook displays for a value of another type."""

    value: object
    number_format: str


def is_blank(value: Any) -> bool:
    """Return whether a value is missing or empty. pandas writes NaN for a missing value."""
    if isinstance(value, str):
        return not value.replace("\u200b", "").replace("\ufeff", "").strip()
    return value is None or (isinstance(value, float) and value != value) or (isinstance(value, list) and not value)


def as_text(value: Any, what: str) -> str:
    """Return a value as text, which is empty if the value is blank."""
    if isinstance(value, bytes):
        value = value.decode(errors="surrogateescape")
    if is_blank(value):
        return ""
    if isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, (int, float, decimal.Decimal, datetime.date, datetime.time, datetime.timedelta)):
        return str(value)
    if not isinstance(value, str):
        raise DataError(f"{what} is {shorten(repr(value))}, expected text")
    if len(value) > MAX_ROW:
        raise DataError(TOO_LONG)
    text = value.rstrip("\0")  # the padding of fixed-width exports
    if _INVALID.search(text):
        raise SkipRow("NUL or invalid Unicode character")
    return _clean(text) if isinstance(value, Cell) else text


def _clean(text: str) -> str:
    """Return text in NFC, with ordinary spaces and line ends, and without surrounding whitespace."""
    if text in _SPREADSHEET_ERRORS:
        raise SkipRow("a spreadsheet's error value")
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if not text.isascii():
        text = unicodedata.normalize("NFC", text).replace("\xa0", " ").replace("\ufeff", "")
    is_indented_block = text.lstrip("\n").startswith(("  ", "\t")) and re.search(r"\n[ \t]+\S", text)  # such as code
    return text.lstrip("\n").rstrip() if is_indented_block else text.strip()


def parsed(value: Any) -> Any:
    """Return the structure that a string holds in JSON or Python syntax, and any other value unchanged."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        for parse in (DECODER.decode, ast.literal_eval):
            try:
                return parse(value.strip())
            except (ValueError, SyntaxError, TypeError, RecursionError):
                continue
    return value


def as_list(value: Any, what: str) -> list[Any]:
    value = parsed(value)
    if not (isinstance(value, list) or is_blank(value)):
        raise DataError(f"{what} is {shorten(repr(value))}, expected a list")
    return value if isinstance(value, list) else []


def as_json(value: Any) -> Any:
    """Return a structure in JSON's own types."""
    if isinstance(value, dict):
        return {as_json(str(key)): as_json(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [as_json(item) for item in value]
    if isinstance(value, Number):
        return json.loads(value)
    if isinstance(value, str) and _INVALID.search(value):
        raise SkipRow("NUL or invalid Unicode character")
    return value if value is None or isinstance(value, (str, int, float)) else as_text(value, "a value")


def as_flag(value: Any) -> bool | None:
    """Return what a value says in any spelling of true and false, or None if it is neither."""
    word = str(value).strip().lower().removesuffix(".0")
    return True if word in ("true", "1") else False if word in ("false", "0") else None
