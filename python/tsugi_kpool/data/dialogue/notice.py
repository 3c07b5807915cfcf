"""Warn when what is trained as plain text looks like dialogue or like a table."""

from collections import Counter
from collections.abc import Sequence

from ..files.arrow import Row
from ..files.prose import document_of
from ..rows.fields import as_option
from ..rows.report import Report
from ..rows.suggestions import is_header
from .files import read_lines
from .records import file_of, read_records
from .utterances import Speakers

#: The start of each file that is examined, in rows and in characters, and the files that get a warning.
_ROWS, _CHARACTERS, _WARNINGS = 200, 30_000, 3
_MIN_LINES = 4


class Watcher:
    """Receives the rows that are read as plain text."""

    def __init__(self, report: Report):
        self._report, self._warnings = report, 0
        self._file = ""
        self._rows: list[Row] = []
        self._characters, self._is_whole = 0, True

    def add(self, row: Row, text: str) -> None:
        file = file_of(row[0])
        if file != self._file:
            self.finish()
            self._file, self._characters = file, 0

        self._is_whole = len(self._rows) < _ROWS and self._characters < _CHARACTERS
        if self._is_whole:
            self._rows.append(row)
            self._characters += len(text)

    def finish(self) -> None:
        rows, self._rows = self._rows, []
        if rows and self._warnings < _WARNINGS and (remark := self._remark_on(rows)):
            self._warnings += 1
            start = f"{self._file or 'the data'} is read as plain text, but looks like"
            self._report.withdraw(start)  # the comma after each date makes a chat look like a table
            self._report.warn(f"{start} {remark}")

    def _remark_on(self, rows: Sequence[Row]) -> str:
        lines = []
        if document_of(rows[0][0]) == self._file and rows[0][1] == ("text",):
            lines = [(where, line) for where, _, (text,) in rows for line in str(text).splitlines()]
        utterances = read_lines(lines, self._file) if lines else read_records(rows, {}, Report())
        speakers = Speakers(utterances)
        is_log = bool(lines and speakers.counts) and utterances[0].time is not None
        if speakers.recur or is_log:
            return f"dialogue. {speakers.how_to_choose(self._is_whole)}"

        option = "" if self._report.label_option else _option_for_table([line for _, line in lines if line.strip()])
        return option and f"a table. To train its rows as conversations, pass {option}"


def _option_for_table(lines: Sequence[str]) -> str:
    """Prose has commas, but not the same number in each line."""
    for delimiter in "\t;|,":
        rows = [line.split(delimiter) for line in lines]
        widths = Counter(len(cells) for cells in rows if len(cells) > 1 and cells[0].strip())
        for width, count in widths.most_common(1):
            if count >= max(0.9 * len(lines), _MIN_LINES if delimiter == "\t" else 3 * _MIN_LINES):
                first, *others = (cells for cells in rows if len(cells) == width)
                is_named = is_header(first, others) and all(cell.strip().replace("_", "").isalnum() for cell in first)
                question, answer = first[:2] if is_named else ("1", "2")
                return as_option({"question": question.strip(), "answer": answer.strip()})
    return ""
