"""Stream the rows of Excel workbooks, with each cell as Excel displays it."""

import datetime
import itertools
import re
import warnings
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..util.texts import first_line
from .columns import Columns
from .report import MAX_ROW, TOO_LONG, DataError, Report, require
from .tables import HEADER_LINES, choose_header

#: openpyxl keeps the table of distinct strings in memory.
_MAX_STRING_BYTES = 2**29
Rows = Iterator[tuple[str, tuple[str, ...], list[str]]]


def is_workbook(path: Path) -> bool:
    try:
        with zipfile.ZipFile(path) as archive:
            return "xl/workbook.xml" in archive.namelist()
    except zipfile.BadZipFile:
        return False


def read_workbook(path: Path, columns: Columns, report: Report) -> Rows:
    """Yield the location, column names and cells of each row, from all visible sheets that have a known layout."""
    openpyxl = require("openpyxl", "Excel files")
    try:
        _check_sizes(path)
        with path.open("rb") as file, warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="openpyxl")  # about styles and extensions
            yield from _read_sheets(openpyxl.load_workbook(file, read_only=True, data_only=True), path, columns, report)
    except DataError:
        raise
    except (zipfile.BadZipFile, KeyError, ValueError, TypeError, SyntaxError) as error:
        raise DataError(f"{path} is not a valid Excel file: {first_line(error)}. Save it again, or as CSV") from None


def _read_sheets(workbook: Any, path: Path, columns: Columns, report: Report) -> Rows:
    errors, is_read = [], False
    for sheet in workbook.worksheets:
        name = f"{path}, sheet {sheet.title!r}" if len(workbook.worksheets) > 1 else str(path)
        sheet.reset_dimensions()  # some programs store a wrong size
        rows = enumerate(([_displayed(cell) for cell in row] for row in sheet.iter_rows()), 1)
        rows_with_text = ((number, cells) for number, cells in rows if "".join(cells).strip())
        if not (start := list(itertools.islice(rows_with_text, HEADER_LINES))):
            continue
        try:
            if sheet.sheet_state != "visible":
                raise DataError(f"{name} is hidden")
            header = choose_header([(number, "", tuple(cells)) for number, cells in start], f"{name}, row", columns)
            if is_read and not header.line:
                raise DataError(f"{name} has no header")
        except DataError as error:
            errors.append(error)
            report.add("ignored", "sheet", "hidden, or without known columns", name)
            continue
        is_read = True
        for number, cells in itertools.chain(start, rows_with_text):
            where = f"{name}, row {number}"
            if not header.line and number == start[0][0]:
                report.add("read", "table", header.remark, where)
            if number < header.line:
                report.add("ignored", "row", "above the header", where)
            elif number > header.line and tuple(cells) == header.names:
                report.add("skipped", "row", "repeats the header", where)
            elif number > header.line:
                if "".join(cells[len(header.names) :]).strip():
                    report.add("kept", "row", "cells to the right of the header are ignored", where)
                yield where, header.names, (cells + [""] * len(header.names))[: len(header.names)]
    if errors and not is_read:
        raise errors[0]


def _check_sizes(path: Path) -> None:
    """Refuse a row or a string that would fill the memory, before the XML parser collects it."""
    with zipfile.ZipFile(path) as archive:
        for member in archive.infolist():
            if member.file_size < MAX_ROW or not re.search("sheet|strings", member.filename, re.IGNORECASE):
                continue
            with archive.open(member) as file:
                pending = 0
                while chunk := file.read(2**20):
                    pending = 0 if re.search(rb"</(\w+:)?(row|si)>", chunk) else pending + len(chunk)
                    if pending > 4 * MAX_ROW:
                        raise DataError(f"{path}: {TOO_LONG}")
                    if "strings" in member.filename.lower() and member.file_size > _MAX_STRING_BYTES:
                        raise DataError(f"{path} holds {member.file_size:,} bytes of text. Save it as CSV")


def _displayed(cell: Any) -> str:
    """Return a cell's text. A number keeps its decimals, its percent sign and its currency."""
    value = cell.value
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        value = value.date()
    if isinstance(value, (datetime.datetime, datetime.time)) and not value.second:
        return str(value).removesuffix(":00")
    if isinstance(value, bool):
        return str(value).upper()
    if not isinstance(value, (int, float)):
        return "" if value is None else str(value)
    layout = re.sub(r"\[\$([^-\]]*)[^\]]*\]|\[[^\]]*\]|[_*].|[\\\"]", r"\1", cell.number_format.split(";")[0])
    if not (match := re.fullmatch(r"([^#0?]*)([#,]*0[0,]*)(?:\.(0+))?([^#0?]*)", layout)):
        return f"{value:.15g}"
    before, whole, decimals, after = match.groups("")
    width = whole.count("0") + len(decimals) + bool(decimals)
    digits = format(abs(value) * (100 if "%" in layout else 1), f"0{width}{',' * (',' in whole)}.{len(decimals)}f")
    return f"{'-' * (value < 0)}{before}{digits}{after}"
