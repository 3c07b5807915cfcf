"""Write rows that were read from any source, with each value in the nearest type that the new file has."""

import datetime
import decimal
import itertools
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from ...util import system
from ...util.private_files import private
from ..rows.json_values import Number
from ..rows.values import WorkbookCell
from .spreadsheets import write_csv, write_workbook

SUFFIXES = (".csv", ".tsv", ".xlsx", ".jsonl")
#: Excel keeps 15 digits, so a longer whole number, which is usually an id, is written as text.
_MAX_WHOLE = 10**15


def write_rows(file: Path, names: Sequence[str], rows: Iterable[Mapping[str, object]], delimiter: str) -> None:
    """Stream the rows to a file that appears only when it is complete. ``delimiter`` is for a .csv file."""
    partial, suffix = file.with_name(f".{file.name}.partial"), file.suffix.lower()
    convert = _workbook_cell if suffix == ".xlsx" else _csv_cell
    cells = itertools.chain[Sequence[object]]([names], ([convert(row.get(name)) for name in names] for row in rows))
    try:
        if suffix == ".jsonl":
            with private(partial).open("w", encoding="utf-8", errors="backslashreplace", newline="") as text:
                text.writelines(f"{_json(row)}\n" for row in rows)
        elif suffix == ".xlsx":
            write_workbook(partial, cells)
        else:
            write_csv(partial, cells, "\t" if suffix == ".tsv" else delimiter)
        system.replace(partial, file)
    finally:
        partial.unlink(missing_ok=True)


def plain(value: object) -> object:
    """Return a value in Python's own types."""
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(plain, value)]
    if isinstance(value, Number):
        return json.loads(value)
    if isinstance(value, WorkbookCell):
        return value.value
    return str(value) if isinstance(value, str) else value


def _json(value: object) -> str:
    """Unlike ``json.dumps``, this keeps the digits of the numbers that were read from JSON."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_json(str(key))}: {_json(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_json, value)) + "]"
    if isinstance(value, WorkbookCell) and isinstance(value.value, int | float):
        return json.dumps(value.value)
    return value if isinstance(value, Number) else json.dumps(value, ensure_ascii=False, default=str)


def _csv_cell(value: object) -> object:
    if isinstance(value, dict | list):
        return _json(value)
    if isinstance(value, WorkbookCell) and type(value.value) in (int, float):
        has_leading_zeros = value.isdecimal() and int(value) == value.value
        return value if has_leading_zeros else value.value
    if isinstance(value, float | datetime.date) and value != value:  # pandas' missing values
        return None
    return value if isinstance(value, str | int | float | None) else str(value)


def _workbook_cell(value: object) -> object:
    value = plain(value) if isinstance(value, Number) else value
    if (isinstance(value, int) and abs(value) >= _MAX_WHOLE) or (isinstance(value, float) and math.isinf(value)):
        return str(value)
    has_type = isinstance(value, WorkbookCell | decimal.Decimal | datetime.date | datetime.time | datetime.timedelta)
    return value if has_type and value == value and getattr(value, "tzinfo", None) is None else _csv_cell(value)
