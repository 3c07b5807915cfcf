"""Cut the lines of a document into passages, which are the rows of plain text."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from ..rows.values import Cell
from .arrow import Row
from .folders import is_prose

#: The characters after which plain text is cut at the next paragraph. Twice as many cut it at the next line.
_PASSAGE = 1500


def read_whole(lines: Iterable[tuple[str, str]]) -> Iterator[Row]:
    """Cut only before a paragraph that is not indented, so that the rows can be joined to the document again."""
    passage, start, length = list[str](), "", 0
    for where, line in lines:
        line = line.rstrip("\0\n").rstrip()
        if length >= _PASSAGE and line[:1].strip() and not passage[-1]:
            yield start, ("text",), [Cell("\n".join(passage))]
            passage, length = [], 0
        start = start if length else where
        passage.append(line)
        length += len(line)
    if length:
        yield start, ("text",), [Cell("\n".join(passage))]


def read_passages(lines: Iterable[tuple[str, str]]) -> Iterator[Row]:
    passage = start = ""
    for where, line in lines:
        line = line.rstrip("\0\n").rstrip()
        if not passage:
            start = where
        if line or (passage and not passage.endswith("\n\n")):
            passage += line + "\n"
        if len(passage) >= (2 * _PASSAGE if line else _PASSAGE):
            yield start, ("text",), [Cell(passage)]
            passage = ""
    if passage:
        yield start, ("text",), [Cell(passage)]


def document_of(where: str) -> str:
    """Return the name of the document from which a passage is. A row of a table is a document of its own."""
    name = where.rpartition(", ")[0]
    return name if is_prose(Path(name)) else where
