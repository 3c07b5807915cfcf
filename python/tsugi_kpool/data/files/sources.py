"""Stream the rows of a file, a folder, a data set on the Hugging Face Hub, or an object in memory."""

import dataclasses
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ..rows.columns import Columns, UnknownLayout
from ..rows.dialects import squad_rows
from ..rows.report import DataError, Report, require, shorten
from ..rows.suggestions import suggesting
from ..rows.values import Cell, CsvCell, is_blank
from . import arrow, documents, folders, spreadsheets
from .arrow import Row
from .decoding import find_encoding, lines_of, open_binary, open_text
from .json_files import looks_like_json, read_json
from .left_out import check_share, unsupported
from .prose import read_passages, read_whole
from .tables import HEADER_LINES, Header, NoHeader, find_header, is_unquoted, read_table
from .workbooks import is_workbook, read_workbook

_DAMAGED = ("error", "LZMAError", "ZstdError")


@dataclass
class Sources:
    columns: Columns
    report: Report
    encoding: str | None = None
    split: str = "train"
    #: For ``--goal answer``, which reads a folder's documents beside its tables, and its own table of questions.
    is_for_answers: bool = False
    keeps_personal_data: bool = False

    def folder(self, folder: Path, exclude: Path | None) -> Iterator[Row]:
        """Read the data files of the split, in the order of their names."""
        files = folders.visible_files(folder, exclude)
        reads_documents = self.columns.format.reads_documents and not self.columns.is_for_prompts
        if reads_documents and not self._has_tables(files):
            yield from self._documents(folder, files)
            return

        if not self.columns.format.reads_splits:
            chosen = folders.legacy_files(folder, files, self.report)
        else:
            chosen = folders.files_of_split(folder, files, self.split, self.report, self.is_for_answers)

        has_pages = folders.is_documentation(files)
        for path in chosen:
            if has_pages and folders.format_of(path) == "json" and not self._is_data(self._quiet().file(path), 1):
                self.report.add("ignored", "file", "no known layout, in a folder of documents", str(path))
            else:
                yield from self.file(path)

    def _has_tables(self, files: list[Path]) -> bool:
        """Return whether a folder is about its tables. A few of an unknown layout may lie among its documents."""
        own = [path for path in files if not folders.is_about_the_folder(path)]
        tables = [path for path in own if folders.format_of(path) and not folders.is_prose(path)]
        if tables and len(tables) >= sum(map(folders.is_prose, own)):
            return True
        return any(self._is_data(self._quiet().file(path), 1) for path in tables)

    def _documents(self, folder: Path, files: list[Path]) -> Iterator[Row]:
        """Read a folder without tables. A PDF, Word or HTML file that cannot be read does not stop the others."""
        read, causes = list[Path](), list[str]()
        left = [path for path in files if not (folders.is_prose(path) or folders.is_about_the_folder(path))]
        for path in folders.files_of_split(folder, files, self.split, self.report, with_documents=True):
            if not folders.is_prose(path):
                self.report.add("ignored", "file", "no known layout, in a folder of documents", str(path))
                continue
            try:
                yield from self.file(path)
                read.append(path)
            except DataError as error:
                if not folders.document_format_of(path):
                    raise
                self.report.add("ignored", "document", "it cannot be read", str(error))
                left.append(path)
                causes.append(str(error))
        check_share(folder, read, left, causes)

    def _quiet(self) -> "Sources":
        return dataclasses.replace(self, report=Report())

    def _is_data(self, rows: Iterator[Row], count: int | None = None) -> bool:
        """Return whether the first ``count`` rows, or all of them, can be read and have a layout."""
        try:
            return all(self._has_layout(names) for _, names, _ in itertools.islice(rows, count))
        except DataError:
            return False

    def file(self, path: Path) -> Iterator[Row]:
        try:
            with open_binary(path) as file:
                start = file.read(4)
            if start == b"PAR1" or folders.format_of(path) == "parquet":
                yield from arrow.read_parquet(path, names_labels=self.columns.format.reads_tasks)
            elif start in arrow.ARROW_STARTS and folders.format_of(path) == "arrow":
                yield from arrow.read_arrow(path)
            elif start == b"PK\x03\x04" and is_workbook(path):
                for where, names, cells in read_workbook(path, self.columns, self.report):
                    yield where, names, [cell if isinstance(cell, Cell) else Cell(cell) for cell in cells]
            elif kind := documents.kind_of(path, start):
                yield from self._prose(documents.read_document(path, kind, self.encoding, self.report))
            else:
                yield from self._text_file(path)
        except MemoryError:
            raise DataError(f"{path} has a row that does not fit in memory. Split it into smaller rows") from None
        except Exception as error:
            # Each decompressor has its own exception, without a common base class.
            if not isinstance(error, (OSError, EOFError)) and type(error).__name__ not in _DAMAGED:
                raise
            raise DataError(f"{path} could not be read: {getattr(error, 'strerror', None) or error}") from None

    def _text_file(self, path: Path) -> Iterator[Row]:
        """Read a file by its content: spreadsheets export tables as .txt, and JSON Lines is often named .json."""
        name, kind = str(path), folders.format_of(path)
        with open_text(path, find_encoding(path, self.encoding, self.report)) as file:
            start = file.read(2**18)
            if not start.strip():
                self.report.add("ignored", "file", "empty", name)
                return

            # A page may begin with an example in JSON or with a table, and go on in prose.
            rows = self._quiet()._structured(file, name, kind, start) if kind == "document" else None
            is_prose = rows is not None and not self._is_data(rows)
            if not is_prose and (rows := self._structured(file, name, kind, start)) is not None:
                yield from rows
                return
            if kind not in ("text", "document"):
                advice = "unknown format. Name the file .csv, .json, .jsonl, .parquet, .xlsx or .txt"
                raise DataError(f"{path}: {unsupported(path) or advice}")

            file.seek(0)
            lines = enumerate(lines_of(file, name), 1)
            yield from self._prose((f"{name}, line {number}", line) for number, line in lines)

    def _prose(self, lines: Iterable[tuple[str, str]]) -> Iterator[Row]:
        if self.columns.is_for_prompts:
            return ((where, ("text",), [Cell(line.rstrip("\n"))]) for where, line in lines)
        return read_whole(lines) if self.is_for_answers else read_passages(lines)

    def _structured(self, file: IO[str], name: str, kind: str | None, start: str) -> Iterator[Row] | None:
        """Return the rows of a JSON file or a table, or None if the file is neither."""
        file.seek(0)
        if kind == "json" or looks_like_json(start):
            return (row for where, value in read_json(file, name) for row in self.json_rows(where, value))
        try:
            header = find_header(start.split("\n")[:HEADER_LINES], name, self.columns)
        except NoHeader as error:
            if kind == "table":
                raise
            if error.option and kind == "text":
                self.report.label_option = error.option
                self.report.warn(suggesting(f"{name} is read as plain text, but looks like a table", error.option))
            return None
        return self._table(file, name, header) if kind == "table" or _is_certain(header, self.columns) else None

    def _table(self, file: IO[str], name: str, header: Header) -> Iterator[Row]:
        if self.columns.format.reads_tasks and is_unquoted(file, name, header):
            header = dataclasses.replace(header, is_unquoted=True)
        is_escaped = spreadsheets.is_escaped(header.names) and self.columns.format.reads_tasks
        is_escaped |= self.is_for_answers and header.names == spreadsheets.QUESTION_COLUMNS
        if header.delimiter in ";|" or (header.delimiter == "\t" and name.lower().endswith(".csv")):
            self.report.delimiter = header.delimiter

        for where, cells in read_table(file, name, header, self.report, self.columns.is_for_prompts):
            yield where, header.names, [CsvCell(spreadsheets.unescape(cell) if is_escaped else cell) for cell in cells]

    def json_rows(self, where: str, value: Any) -> Iterator[Row]:
        if isinstance(value, list) and value and isinstance(value[0], dict):
            value = {"messages": value}
        elif isinstance(value, list | tuple) and (self.columns.is_numbered or len(value) == 2):
            numbers = map(str, itertools.count(1))
            value = dict(zip(numbers if self.columns.is_numbered else ("question", "answer"), value))
        if not isinstance(value, dict):
            raise DataError(f'{where}: the row is {shorten(repr(value))}, expected an object such as {{"text": ...}}')
        if not value:
            if self.columns.is_for_prompts:
                yield where, (), ()
            else:
                self.report.add("skipped", "row", "no fields", where)
            return
        names, values = zip(*((str(name), each) for name, each in getattr(value, "pairs", value.items())))
        if self._has_layout(names) or (items := self._wrapped_rows(where, value)) is None:
            yield where, names, values
            return
        for number, item in enumerate(items, 1):
            yield from self.json_rows(f"{where}, item {number}", item)

    def _wrapped_rows(self, where: str, value: dict[str, Any]) -> Iterable[Any] | None:
        """Return the rows in an object such as ``{"data": [...]}`` or ``{"train": [...], "test": [...]}``, or None."""
        if (rows := squad_rows(value)) is not None:
            return rows

        lists = {key: each for key, each in value.items() if each and isinstance(each, list)}
        lists = {key: each for key, each in lists.items() if isinstance(each[0], dict | list)}
        if splits := folders.spellings_of(self.split, lists):
            for key in sorted(lists.keys() - splits):
                self.report.add("ignored", "key", f"not the {self.split} split", f"{where}: {key!r}")
            return itertools.chain.from_iterable(lists[key] for key in sorted(splits))

        objects = [each for each in lists.values() if isinstance(each[0], dict)]
        return objects[0] if len(objects) == 1 and self._has_layout(tuple(objects[0][0])) else None

    def _has_layout(self, names: tuple[str, ...]) -> bool:
        try:
            self.columns.match(names)
        except DataError as error:
            return not isinstance(error, UnknownLayout)
        return True


def is_hub_name(name: str) -> bool:
    is_file = folders.format_of(Path(name)) or folders.document_format_of(Path(name))
    return re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", name) is not None and not is_file


def read_hub(name: str, config: str | None, sources: Sources) -> Iterator[Row]:
    datasets = require("datasets", "the Hub")
    try:
        rows = datasets.load_dataset(name, config, split=sources.split)  # memory-mapped
    except Exception as error:  # the libraries' HTTP errors have no common base class
        raise DataError(
            f"{name} is not a file or folder, and could not be loaded from the Hub: {shorten(str(error), 400)}"
        ) from None
    labels = arrow.label_names(rows) if sources.columns.format.reads_tasks else {}
    for number, row in enumerate(rows, 1):
        yield f"{name}, row {number}", tuple(row), arrow.converted(row, row.values(), labels)


def read_rows(rows: Iterable[Any], sources: Sources) -> Iterator[Row]:
    """Read a list or any other iterable of rows, a ``datasets.Dataset`` or a pandas ``DataFrame``."""
    if hasattr(rows, "itertuples"):
        rows = rows.to_dict("records")  # type: ignore[attr-defined]
    if isinstance(rows, (Mapping, bytes)) or not isinstance(rows, Iterable):
        raise DataError(f"the data is {shorten(repr(rows))}, expected a path, a datasets.Dataset or a list of rows")
    is_arrow = hasattr(rows, "features")
    labels = arrow.label_names(rows) if is_arrow and sources.columns.format.reads_tasks else {}
    for number, row in enumerate(rows, 1):
        if is_arrow:
            row = dict(zip(row, arrow.converted(row, row.values(), labels)))
        elif sources.columns.is_for_prompts and (isinstance(row, str) or is_blank(row)):
            row = {"text": row}
        yield from sources.json_rows(
            f"row {number}", arrow.without_arrays(dict(row) if isinstance(row, Mapping) else row)
        )


def _is_certain(header: Header, columns: Columns) -> bool:
    """Return whether a header makes a file a table, even though its name does not. Prose can contain one column name."""
    if columns.takes_any:
        return header.known > 1
    if not header.line:
        return columns.is_numbered
    return header.line <= 5 and (header.known > 1 or header.delimiter == "\t")
