"""Convert a table of HTML to Markdown, in which a cell that spans several rows or columns stands in each."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from .elements import attribute, select

if TYPE_CHECKING:
    from justhtml import Node

#: Wider spans and longer texts are not repeated, so that the result grows only with the table.
_MAX_COLUMNS, _MAX_REPEATED = 50, 400


class _Cell(NamedTuple):
    text: str
    is_header: bool
    #: The number of the first row that it does not reach.
    end: int


def layout_tables(root: Node) -> set[int]:
    """Return the IDs of the tables that only lay out a page, and of other elements around tables, code or headings."""
    found = set[int]()
    for element in select(root, "table, pre, h1, h2, h3"):
        parent = element.parent
        while parent and id(parent) not in found:
            found.add(id(parent))
            parent = parent.parent
    return found


def markdown_of_table(table: Node, text_of: Callable[[Node], str]) -> list[str]:
    """Return the caption and the table, or nothing if it has only one column."""
    rows = [row for row in _grid(table, text_of) if any(cell.text for cell in row)]
    if max(map(len, rows), default=0) < 2:
        return []

    header = list(itertools.takewhile(_is_header, rows[:-1]))
    # A title across all columns is a caption.
    titles = [row[0].text for row in itertools.takewhile(_is_one_cell, header)]
    names = [_name_of(column) for column in itertools.zip_longest(*header[len(titles) :])]
    lines = [_line(names), _line(["---"] * len(names))] if names else []
    for row in rows[len(header) :]:
        lines.append(_line([row[0].text, ""] if _is_one_cell(row) else [cell.text for cell in row]))

    caption = " ".join([*map(text_of, select(table, "caption")), *titles]).rstrip(":")
    return [*([f"{caption}:"] if caption else []), "\n".join(lines)]


def _grid(table: Node, text_of: Callable[[Node], str]) -> Iterator[list[_Cell]]:
    above = list[_Cell]()
    for number, element in enumerate(select(table, "tr")):
        spanning = {column: _repeated(cell) for column, cell in enumerate(above[:_MAX_COLUMNS]) if cell.end > number}
        row = list[_Cell]()
        for own in select(element, "td, th"):
            while len(row) in spanning:
                row.append(spanning[len(row)])
            text = text_of(own)
            is_bold = bool(text) and _is_bold(own)
            cell = _Cell(text, own.name == "th" or is_bold, number + _span(own, "rowspan"))
            row.append(cell)
            row += [_repeated(cell)] * min(_span(own, "colspan") - 1, _MAX_COLUMNS - len(row))

        row += [spanning.get(column, _Cell("", False, 0)) for column in range(len(row), max(spanning, default=-1) + 1)]
        above = row
        yield row


def _is_bold(cell: Node) -> bool:
    bold = "".join(each.to_text() for each in select(cell, "b, strong")[:_MAX_COLUMNS])
    return "".join(bold.split()) == "".join(cell.to_text().split())


def _repeated(cell: _Cell) -> _Cell:
    return cell if len(cell.text) <= _MAX_REPEATED else cell._replace(text="")


def _span(cell: Node, name: str) -> int:
    value = attribute(cell, name).strip()
    return max(int(value), 1) if value.isdecimal() and len(value) < 6 else 1


def _is_header(row: list[_Cell]) -> bool:
    """A row whose only text is in its first cell may be one without values."""
    return all(cell.is_header for cell in row if cell.text) and any(cell.text for cell in row[1:])


def _is_one_cell(row: list[_Cell]) -> bool:
    return len(row) > 1 and all(cell is row[0] for cell in row)


def _name_of(column: tuple[_Cell | None, ...]) -> str:
    return " ".join(dict.fromkeys(cell.text for cell in column if cell and cell.text))


def _line(texts: list[str]) -> str:
    return "| " + " | ".join(text.replace("|", "\\|") for text in texts) + " |"
