"""The text that Excel displays in the cells of a sheet."""

import datetime
import re
from collections.abc import Iterator
from typing import IO, Any, NamedTuple, Protocol

from ..rows.report import Report
from ..rows.values import Cell, WorkbookCell
from .number_formats import UnknownFormat, format_duration, format_number, general

_ESCAPED = re.compile(r"_x([0-9A-Fa-f]{4})_")
_MERGED = re.compile(rb"""<(?:\w+:)?mergeCell\s+ref=["']([A-Z]+)(\d+):[A-Z]+(\d+)["']""")


class SheetCell(Protocol):
    value: object
    number_format: str


class Merged(NamedTuple):
    """Cells that are merged downwards. Rows count from 1, and columns from 0."""

    column: int
    first_row: int
    last_row: int


def displayed(cell: SheetCell, report: Report, where: str) -> str:
    """Return a cell's text. Numbers follow their format, and dates become ISO dates."""
    value = cell.value
    if isinstance(value, str):
        return _ESCAPED.sub(lambda match: chr(int(match[1], 16)), value)
    if isinstance(value, bool) or not isinstance(value, int | float | datetime.timedelta):
        return plain_text(value)

    try:
        if isinstance(value, datetime.timedelta):
            return format_duration(value, cell.number_format)
        return format_number(value, cell.number_format)
    except (UnknownFormat, ArithmeticError):
        report.add("read", "cell", f"the number format {cell.number_format!r} is not understood", where)
        return plain_text(value)


def with_value(text: str, cell: SheetCell) -> Cell:
    if isinstance(cell.value, str | None):
        return Cell(text)
    result = WorkbookCell(text)
    result.value, result.number_format = cell.value, cell.number_format
    return result


def plain_text(value: object) -> str:
    """Return a cell's value without its number format."""
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        value = value.date()
    if isinstance(value, datetime.datetime | datetime.time) and not value.second:
        return str(value).removesuffix(":00")
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        return general(value)
    return "" if value is None else str(value)


def merged_cells(xml: IO[bytes]) -> Iterator[Merged]:
    """Find the merged cells in a sheet's XML. They come after its rows, so openpyxl does not report them in time."""
    rest = b""
    while chunk := xml.read(2**20):
        complete, bracket, rest = (rest + chunk).rpartition(b">")
        for letters, first, last in _MERGED.findall(complete + bracket):
            column = sum((letter - ord("A") + 1) * 26**power for power, letter in enumerate(letters[::-1]))
            if int(last) > int(first):
                yield Merged(column - 1, int(first), int(last))
        rest = rest[-256:]


def with_merged(rows: Iterator[tuple[int, list[str]]], merged: list[Merged]) -> Iterator[tuple[int, list[str]]]:
    """Repeat the text of a merged cell in each of its rows that has other text."""
    starting: dict[int, list[Merged]] = {}
    for each in merged:
        starting.setdefault(each.first_row, []).append(each)

    texts: dict[Merged, str] = {}
    for number, cells in rows:
        texts = {each: text for each, text in texts.items() if number <= each.last_row}
        for each, text in texts.items() if any(cells) else ():
            cells += [""] * (each.column + 1 - len(cells))
            cells[each.column] = text
        texts |= {each: cells[each.column] for each in starting.get(number, ()) if each.column < len(cells)}
        yield number, cells


def earlier_cell(cell: Any) -> str:
    """Return the text of a workbook's cell, as in the runs of formats 1 and 2."""
    value = cell.value
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return plain_text(value)
    layout = re.sub(r"\[\$([^-\]]*)[^\]]*\]|\[[^\]]*\]|[_*].|[\\\"]", r"\1", cell.number_format.split(";")[0])
    if not (match := re.fullmatch(r"([^#0?]*)([#,]*0[0,]*)(?:\.(0+))?([^#0?]*)", layout)):
        return f"{value:.15g}"
    before, whole, decimals, after = match.groups("")
    width = whole.count("0") + len(decimals) + bool(decimals)
    digits = format(abs(value) * (100 if "%" in layout else 1), f"0{width}{',' * (',' in whole)}.{len(decimals)}f")
    return f"{'-' * (value < 0)}{before}{digits}{after}"
