"""Stream the rows of CSV and TSV files. A row that does not fit the header is an error.

A TSV file may leave quotation marks unquoted. A table of two columns whose first cell is a sentence is read as
questions and answers without a header.
"""

import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import IO

from ..rows.columns import Columns, UnknownLayout, normalize
from ..rows.report import MAX_ROW, DataError, Report, Unrecognized, counted, shorten
from ..rows.suggestions import is_header, suggesting
from ..rows.targets.survey import Survey
from .decoding import lines_of

_DELIMITERS = ",;\t|"
#: The delimiter of a table with one column, where commas are part of the text.
_NO_DELIMITER = "\x1f"
#: The lines at the start of a table in which the header is searched.
HEADER_LINES = 100
#: Blank rows, DOS end-of-file marks and Markdown fences.
_NO_CONTENT = re.compile(r"[\s\x1a]*|```")
#: A field that starts with a quotation mark, but is not a quoted field.
_STRAY_QUOTE = re.compile(r'(?!"[^"]*(?:""[^"]*)*" *$)"')
_QUOTING = 'Put the field in double quotes, and write each quote inside it as ""'


@dataclass(frozen=True)
class Header:
    #: The line's number, or 0 if the table has no header.
    line: int
    delimiter: str
    names: tuple[str, ...]
    #: The number of columns that belong to the layout.
    known: int
    remark: str = ""
    #: Whether quotation marks are ordinary characters.
    is_unquoted: bool = False


class NoHeader(Unrecognized):
    """No line names known columns. ``option`` is the ``--columns`` that the values suggest, if any."""

    def __init__(self, message: str, option: str = ""):
        super().__init__(suggesting(message, option))
        self.option = option


def find_header(lines: Sequence[str], name: str, columns: Columns) -> Header:
    """Return the header among the first ``lines`` of a file, with its delimiter."""
    declared = re.match(r'"?sep=(.)', lines[0], re.IGNORECASE) if lines else None  # written for Excel
    candidates = []
    for number, line in enumerate(lines, 1):
        delimiters = [d for d in (declared.group(1) if declared else _DELIMITERS) if d in line]
        for delimiter in delimiters or [_NO_DELIMITER]:
            cells = csv.reader([line[:10_000].replace("\0", "")], delimiter=delimiter, skipinitialspace=True)
            candidates.append((number, delimiter, tuple(next(cells, ()))))
    return choose_header(candidates, f"{name}, line", columns)


def choose_header(candidates: Sequence[tuple[int, str, tuple[str, ...]]], place: str, columns: Columns) -> Header:
    """Return the first candidate (line, delimiter and cells) that names the most known columns."""
    headers, errors = [], []
    rows = [candidate for candidate in candidates if "".join(candidate[2]).strip()]
    if columns.takes_any:
        return _likeliest_header(rows, place)

    for number, delimiter, names in candidates:
        if columns.is_numbered and rows and number > rows[0][0]:  # numbers further down are data
            break
        try:
            headers.append(Header(number, delimiter, names, len(columns.match(names).fields)))
        except DataError as error:
            rank = not isinstance(error, UnknownLayout), min(sum(map(bool, names)), 2), -number, len(names)
            errors.append((rank, f"{place} {number}: {error}"))
    if errors and columns.format.reads_tasks:
        headers = [header for header in headers if not _is_among_rows(header, rows)]
    best = max(headers, key=lambda header: header.known, default=None)
    is_ambiguous = any(rank[0] for rank, _ in errors)
    if best is None and rows and not is_ambiguous:
        best = _without_header(rows, columns)
    if best is None or (is_ambiguous and len(best.names) == 1):  # a title such as "Text" is not the header
        is_open = not (columns.is_chosen or columns.is_for_prompts)
        raise NoHeader(max(errors)[1], _option_for(rows) if is_open else "")
    return best


def _likeliest_header(rows: Sequence[tuple[int, str, tuple[str, ...]]], place: str) -> Header:
    """Find the first row of a table by its shape alone. A title is narrower, as are the lines of a quoted text."""
    shapes = Counter((delimiter, len(cells)) for _, delimiter, cells in rows if len(cells) > 1)
    usual_delimiter, usual_width = max(shapes, key=shapes.__getitem__, default=("", 0))
    plausible = {shape for shape, count in shapes.items() if 5 * count >= shapes[usual_delimiter, usual_width]}
    plausible |= {shape for shape in shapes if shape[0] == usual_delimiter and shape[1] > usual_width}

    wide = [row for row in rows if sum(bool(cell.strip()) for cell in row[2]) > 1]
    # The rows of a workbook have no delimiter, and end with their last cell.
    starts = [row for row in wide if not row[1] or (row[1], len(row[2])) in plausible] or wide
    if not starts:
        raise NoHeader(f"{place} 1: found one column, expected one of texts and one of labels or numbers")

    number, delimiter, names = min(starts, key=lambda row: (row[0], -shapes[row[1], len(row[2])], row[1] == ","))
    others = [cells for line, own, cells in rows if line > number and (own, len(cells)) == (delimiter, len(names))]
    is_regular = len(others) + 1 >= 0.8 * len({line for line, *_ in rows})
    known = len(names) if is_regular else 1
    if is_header(names, others):
        return Header(number, delimiter, names, known)
    return Header(0, delimiter, _numbers(len(names)), known)


def _option_for(rows: Sequence[tuple[int, str, tuple[str, ...]]]) -> str:
    shapes = Counter((delimiter, len(cells)) for _, delimiter, cells in rows if len(cells) > 1)
    for shape, count in shapes.most_common(1):
        if count >= 0.8 * len({number for number, *_ in rows}):
            return _option_for_table([cells for _, delimiter, cells in rows if (delimiter, len(cells)) == shape])
    return ""


def _option_for_table(rows: Sequence[tuple[str, ...]]) -> str:
    first, *others = rows
    names, rows = (first, others) if is_header(first, others) else (_numbers(len(first)), rows)
    survey = Survey(len(rows))
    for row in rows:
        survey.add(names, row)
    return survey.option()


def _numbers(width: int) -> tuple[str, ...]:
    return tuple(str(number) for number in range(1, width + 1))


def _is_among_rows(header: Header, rows: Sequence[tuple[int, str, tuple[str, ...]]]) -> bool:
    """Return whether a line with one known name continues the rows above it, as "text" does in a list of words."""
    shape = header.delimiter, sum(map(bool, header.names))
    above = sum(
        number < header.line and (delimiter, sum(map(bool, cells))) == shape for number, delimiter, cells in rows
    )
    return header.known == 1 and above > (0 if shape[1] > 1 else 3)


def _without_header(rows: Sequence[tuple[int, str, tuple[str, ...]]], columns: Columns) -> Header | None:
    """Name the columns by number if the user does, or as question and answer if the first of two cells is a sentence."""
    shapes = Counter((delimiter, len(cells)) for _, delimiter, cells in rows)
    firsts = [(delimiter, cells) for number, delimiter, cells in rows if number == rows[0][0]]
    delimiter, cells = max(firsts, key=lambda first: (shapes[first[0], len(first[1])], first[0] != ","))
    if columns.is_numbered:
        names = _numbers(len(cells))
    elif len(cells) == 2 and not columns.is_chosen and re.search(r"\S\s.*[?.!]$|[？。]$", cells[0].strip()):
        names = ("question", "answer")
    else:
        return None
    try:
        known = len(columns.match(names).fields)
    except UnknownLayout:
        return None
    return Header(0, delimiter, names, known, f"no header, so {shorten(repr(cells[0]), 40)} starts the first example")


def is_unquoted(file: IO[str], name: str, header: Header) -> bool:
    """Return whether this is a TSV file with one row per line, in which a field starts with a stray quotation mark."""
    if header.delimiter != "\t":
        return False
    try:
        has_stray_quote = False
        for line in itertools.islice(lines_of(file, name), header.line, None):
            cells = line.rstrip("\n").split("\t")
            if line.strip() and len(cells) != len(header.names):
                return False
            has_stray_quote |= '"' in line and any(map(_STRAY_QUOTE.match, cells))
        return has_stray_quote
    finally:
        file.seek(0)


def read_table(
    file: IO[str], name: str, header: Header, report: Report, keeps_all: bool = False
) -> Iterator[tuple[str, list[str]]]:
    """Yield the location and the cells of each row below the header. ``keeps_all`` includes empty rows before others."""
    if not header.line:
        report.add("read", "table", header.remark, name)
    lines = lines_of(file, name)
    for number in range(1, header.line + 1):
        if next(lines, "").strip(_DELIMITERS + ' "\n') and number < header.line:
            report.add("ignored", "line", "above the header", f"{name}, line {number}")
    width = max(i for i, column in enumerate(header.names, 1) if column.strip())
    keys = [normalize(column) for column in header.names[:width]]
    first_of_kind: dict[bool, tuple[str, list[str]]] = {}
    for where, cells in _with_content(_split_rows(lines, name, header), header, keeps_all):
        if not cells:
            yield where, [""] * len(header.names)
            continue
        if len(cells) < width or any(cell.strip() for cell in cells[width:]):
            raise _wrong_width(where, cells, width, header)
        # An empty extra field may have been shifted there, unless every row has it and no column is optional.
        first_of_kind.setdefault(len(cells) > len(header.names), (where, cells))
        if len(first_of_kind) > 1 or (True in first_of_kind and width > min(header.known, 2)):
            raise _wrong_width(*first_of_kind[True], width, header)
        may_repeat = header.line and not (keeps_all and width == 1)
        if may_repeat and all(len(cell) < 100 and normalize(cell) == key for cell, key in zip(cells, keys)):
            report.add("skipped", "row", "repeats the header", where)
            continue
        if any(_holds_rows(cell, header.delimiter, width) for cell in cells):
            report.add("kept", "row", "a quoted field seems to contain other rows, check for stray quotes", where)
        yield where, (cells + [""] * len(header.names))[: len(header.names)]


def _with_content(
    rows: Iterator[tuple[str, list[str]]], header: Header, keeps_empty: bool
) -> Iterator[tuple[str, list[str]]]:
    """An empty row that is kept has no cells. An empty line is a row only in a table of one column."""
    has_one_column, empty = len(header.names) == 1, list[str]()
    for where, cells in rows:
        content = "".join(cells)
        is_markdown_rule = header.delimiter == "|" and "---" in content and not content.strip(" :-")
        is_quoted_gap = keeps_empty and has_one_column and cells == [""]  # as pandas writes it, also at the end
        if is_quoted_gap or not (is_markdown_rule or _NO_CONTENT.fullmatch(content)):
            yield from ((each, []) for each in empty)
            empty.clear()
            yield where, cells
        elif keeps_empty and not content.strip() and (has_one_column or len(cells) > 1):
            empty.append(where)


def _split_rows(file: Iterator[str], name: str, header: Header) -> Iterator[tuple[str, list[str]]]:
    csv.field_size_limit(max(csv.field_size_limit(), MAX_ROW))
    last_line = ""

    def lines() -> Iterator[str]:
        nonlocal last_line
        for last_line in file:
            yield last_line.lstrip("\ufeff")

    quote = None if header.is_unquoted else '"'
    reader = csv.reader(lines(), delimiter=header.delimiter, quotechar=quote, skipinitialspace=True, strict=True)
    while True:
        start = reader.line_num + 1
        where = f"{name}, line {header.line + start}"
        try:
            cells = next(reader, None)
        except csv.Error as error:
            if "NUL" in str(error):  # Python 3.10
                raise DataError(f"{where}: a NUL character; remove it") from None
            if reader.line_num > start or "expected after" not in str(error):
                raise DataError(f"{where}: a quote in this row is not closed. {_QUOTING}") from None
            if (cells := _split_leniently(last_line, header.delimiter)) is None:
                raise DataError(f"{where}: text follows a closing quote. {_QUOTING}") from None
        if cells is None:
            return
        yield where, cells


def _split_leniently(line: str, delimiter: str) -> list[str] | None:
    """Split a line with spaces after a closing quote, or with a field that merely starts with a quotation."""
    other = f"[^{re.escape(delimiter)}]"
    quoted, quotation = r'"((?:[^"]|"")*)" *', rf'"(?:(?!"){other})+"{other}*?(?![" ]){other} *'
    field = re.compile(rf' *(?:{quoted}|({quotation}|(?![" ]){other}*))(?:({re.escape(delimiter)})|$)')
    cells, position, line = [], 0, line.rstrip("\n")
    while match := field.match(line, position):
        cells.append(match[2] if match[1] is None else match[1].replace('""', '"'))
        if match[3] is None:
            return cells
        position = match.end()
    return None


def _holds_rows(cell: str, delimiter: str, width: int) -> bool:
    """Return whether all further lines of a cell look like rows, as they do between two stray quotes."""
    if "\n" not in cell or width < 2:
        return False
    return all(len(re.findall(rf"{re.escape(delimiter)}\S", line)) == width - 1 for line in cell.split("\n")[1:])


def _wrong_width(where: str, cells: list[str], width: int, header: Header) -> DataError:
    problem = f"{where}: {counted(len(cells), 'field')}, but the {'header' if header.line else 'first row'} has {width}"
    if len(cells) < width:
        missing = header.names[len(cells)].strip()
        return DataError(f"{problem}, so {missing!r} is missing. Add it, or quote a field that spans lines")
    extra = shorten(header.delimiter.join(cells[width:]))
    return DataError(f"{problem}; {extra!r} is extra. Put fields that contain {header.delimiter!r} in double quotes")
