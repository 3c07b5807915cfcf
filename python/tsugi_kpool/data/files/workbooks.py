"""Stream the rows of Excel workbooks, with each cell as Excel displays it."""

import itertools
import re
import warnings
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ...util.texts import first_line
from ..rows.columns import Columns
from ..rows.report import MAX_ROW, TOO_LONG, DataError, Report, require
from .cells import SheetCell, displayed, earlier_cell, merged_cells, with_merged, with_value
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
        rows = _texts(sheet, name, columns, report)
        rows_with_text = ((number, cells) for number, cells in rows if "".join(cells).strip())
        if not (start := list(itertools.islice(rows_with_text, HEADER_LINES))):
            continue
        try:
            if sheet.sheet_state != "visible":
                raise DataError(f"{name} is hidden")
            header = choose_header(
                [(number, "", tuple(map(str, cells))) for number, cells in start], f"{name}, row", columns
            )
            if is_read and not header.line:
                raise DataError(f"{name} has no header")
        except DataError as error:
            errors.append(error)
            report.add("ignored", "sheet", "hidden, or without known columns", name)
            continue
        is_read = True
        rows = itertools.chain(start, rows_with_text)
        for number, cells in _with_gaps(rows, header.line) if columns.is_for_prompts else rows:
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


def _with_gaps(rows: Iterator[tuple[int, list[str]]], header: int) -> Iterator[tuple[int, list[str]]]:
    """Add the empty rows that stand between the header and the last row."""
    last = header
    for number, cells in rows:
        yield from ((empty, []) for empty in range(last + 1, number))
        yield number, cells
        last = max(last, number)


def _texts(sheet: Any, name: str, columns: Columns, report: Report) -> Iterator[tuple[int, list[str]]]:
    """Return the number and the texts of each row."""
    rows = enumerate(sheet.iter_rows(), 1)
    if not columns.format.reads_tasks:
        return ((number, [*map(earlier_cell, row)]) for number, row in rows)

    def text_of(cell: SheetCell, number: int) -> str:
        return with_value(displayed(cell, report, f"{name}, row {number}"), cell)

    with sheet._get_source() as xml:
        merged = list(merged_cells(xml))
    texts = ((number, [text_of(cell, number) for cell in row]) for number, row in rows)
    return with_merged(texts, merged)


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
