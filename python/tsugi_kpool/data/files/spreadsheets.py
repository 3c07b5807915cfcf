"""Write tables so that a spreadsheet shows their text as text, and never runs it as a formula."""

import csv
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from ...util.private_files import private
from ..rows.fields import FAILURE_COLUMNS
from ..rows.report import DataError, require
from ..rows.values import CsvCell, WorkbookCell

PREDICTION = "prediction"
#: The columns of the table that ``--goal answer`` writes.
QUESTION_COLUMNS = ("question", "answer")
#: Text that starts like a formula, also after apostrophes, so that escaping can be undone. Negative numbers stay.
_FORMULA = re.compile(r"(?!-\d+(\.\d+)?\Z)'*\s*[=+\-@]")
#: Numbers with a sign, in any locale.
_SIGNED_NUMBER = re.compile(r"[+-][.,]?\d[\d.,]*([eE][+-]?\d+)? ?%?")
#: What a formula needs in order to call a function, a program or another file.
_ACTIVE = re.compile(r"\A['\s]*=|\A'|[(|\[]|!\$?\w")
#: Characters that XML cannot hold, and text that looks like the way in which Excel spells those.
_NOT_IN_XML = r"[\x00-\x08\x0b-\x1f\ud800-\udfff\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)"
_MAX_CELL = 32_767


def escape(text: str) -> str:
    """Put an apostrophe before a formula, as a person does who types it as text.

    The cells of the user's own CSV file stay as they were, such as ``@name`` or a phone number, unless they could run.
    """
    is_harmless = _SIGNED_NUMBER.fullmatch(text) or (isinstance(text, CsvCell) and not _ACTIVE.search(text))
    return f"'{text}" if _FORMULA.match(text) and not is_harmless else text


def unescape(text: str) -> str:
    return text[1:] if text.startswith("'") and _FORMULA.match(text[1:]) else text


def is_escaped(names: Sequence[str]) -> bool:
    """Return whether this package has written the table that has these columns."""
    return tuple(names) == FAILURE_COLUMNS or PREDICTION in names


def write_csv(path: Path, rows: Iterable[Sequence[object]], delimiter: str = ",") -> None:
    """Write UTF-8 with the byte order mark that Excel needs."""
    with private(path).open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as file:
        writer = csv.writer(file, delimiter=delimiter)
        writer.writerows([escape(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)


def write_workbook(path: Path, rows: Iterable[Sequence[object]]) -> None:
    openpyxl = require("openpyxl", "Excel files")
    workbook = openpyxl.Workbook(write_only=True)
    sheet = workbook.create_sheet("predictions")

    def cell_of(value: object) -> object:
        if isinstance(value, WorkbookCell):
            cell = openpyxl.cell.WriteOnlyCell(sheet, value.value)
            cell.number_format = value.number_format
            return cell
        if not isinstance(value, str):
            return value
        if not value:
            return None
        text = re.sub(_NOT_IN_XML, lambda match: f"_x{ord(match[0]):04X}_", value)
        if len(text) > _MAX_CELL:
            raise DataError(
                f"a cell has {len(text):,} characters, but Excel takes {_MAX_CELL:,}. Write CSV or JSON Lines"
            )
        cell = openpyxl.cell.WriteOnlyCell(sheet, text)
        cell.data_type = "s"
        return cell

    for row in rows:
        sheet.append([*map(cell_of, row)])
    workbook.save(private(path))
