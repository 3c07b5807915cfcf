"""Write each row of a table as a statement in which every cell has the name of its column."""

import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from .blocks import Table, plain
from .negations import NEGATION
from .sentences import LONG_ANSWER, SHORT_ANSWER

#: A column's name that is not marked as one has at most this many characters.
_MAX_NAME = 40
_NUMBER = re.compile(r"\W*(?!(19|20)\d\d$)\d[\d\W]*")
_PERMISSION = re.compile(
    r"(?i)(what.s |what is |you )?(do|dos|may|can|allowed|permitted|covered|included|acceptable)\b"
)


#: Returns the statements of a cell's text.
ReadCell = Callable[[str], list[str]]


class _Cell(NamedTuple):
    #: The name of its column with a colon, if it has one.
    label: str
    text: str
    markup: str


def statements_in(table: Table, read_cell: ReadCell) -> Iterator[tuple[str, str]]:
    """Yield the title of each row's section, which a row with a single cell gives, and the statement."""
    rows = [[*map(plain, row)] for row in table.rows]
    has_names = len(rows) > 1 and (table.has_header or _looks_like_header(rows[0]))
    labels = [f"{name.rstrip(':')}: " if name else "" for name in rows[0]] if has_names else []

    section = ""
    for index in range(has_names, len(rows)):
        if _is_title(rows[index]) and index + 1 < len(rows) and not _is_title(rows[index + 1]):
            section = rows[index][0]
            continue
        cells = map(_Cell, itertools.chain(labels, itertools.repeat("")), rows[index], table.rows[index])
        filled = [cell for cell in cells if cell.text]
        yield from ((section, statement) for statement in _statements_of_row(filled, read_cell))


def _looks_like_header(cells: Sequence[str]) -> bool:
    """Two columns usually hold names and values, unless they are such as "Do" and "Don't"."""
    are_names = all(cells[1:]) and not any(len(cell) > _MAX_NAME or _NUMBER.fullmatch(cell) for cell in cells)
    is_contrast = len(cells) == 2 and _PERMISSION.match(cells[0]) and NEGATION.search(cells[1])
    return are_names and (len(cells) > 2 or bool(is_contrast))


def _is_title(cells: Sequence[str]) -> bool:
    return len(cells) > 1 and 0 < len(cells[0]) <= SHORT_ANSWER and not any(cells[1:])


def _statements_of_row(cells: list[_Cell], read_cell: ReadCell) -> Iterator[str]:
    """A long row becomes several statements, each of which begins with its first cell."""
    is_pair = len(cells) == 2 and not (cells[0].label or cells[1].label)
    separator = ": " if is_pair else "; "
    whole = separator.join(cell.label + cell.text.rstrip(":") for cell in cells)
    if len(whole) <= LONG_ANSWER:
        yield whole
        return

    first, *others = cells
    has_key = bool(others) and len(first.text) <= LONG_ANSWER
    key = f"{first.label}{first.text}{separator}" if has_key else ""
    for cell in others if has_key else cells:
        yield from (key + cell.label + statement for statement in read_cell(cell.markup))
