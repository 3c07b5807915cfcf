"""Stream the rows of a file, a folder, a data set on the Hugging Face Hub, or an object in memory."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ..util.texts import first_line
from .columns import Columns, UnknownLayout
from .decoding import find_encoding, lines_of, open_binary, open_text
from .json_files import looks_like_json, read_json
from .report import MAX_ROW, TOO_LONG, DataError, Report, require, shorten
from .tables import HEADER_LINES, Header, find_header, read_table
from .values import Cell
from .workbooks import is_workbook, read_workbook

#: A row's location, column names and values.
Row = tuple[str, tuple[str, ...], Sequence[Any]]

_FORMATS = {
    **dict.fromkeys((".csv", ".tsv", ".tab", ".psv"), "table"),
    **dict.fromkeys((".json", ".jsonl", ".ndjson"), "json"),
    **dict.fromkeys((".txt", ".text", ".md", ".rst"), "text"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    **dict.fromkeys((".xlsx", ".xlsm"), "workbook"),
}
_DAMAGED = ("error", "LZMAError", "ZstdError")
_NOT_DATA = re.compile(r"(readme|license|dataset_infos?|dataset_dict)(\.\w+)?", re.IGNORECASE)
#: The characters after which plain text is cut at the next paragraph. Twice as many cut it at the next line.
_PASSAGE = 1500


@dataclass
class Sources:
    columns: Columns
    report: Report
    encoding: str | None = None

    def folder(self, folder: Path, exclude: Path | None) -> Iterator[Row]:
        """Read all data files in the order of their names, except test and validation splits."""
        files = {}
        excluded = exclude.resolve() if exclude and folder.resolve() in exclude.resolve().parents else None
        for path in folder.rglob("*"):
            parts = path.relative_to(folder).parts
            is_hidden = any(part.startswith((".", "~$", "__MACOSX")) for part in parts)
            if not (is_hidden or path.is_dir() or excluded in path.resolve().parents):
                files[parts] = set(re.findall("[a-z]+", "/".join(parts).lower()))
        has_splits = any("train" in words for words in files.values())
        for parts, words in sorted(files.items()):
            path = folder.joinpath(*parts)
            if _format(path) is None or _NOT_DATA.fullmatch(path.name):
                self.report.add("ignored", "file", "not a data file", str(path))
            elif has_splits and "train" not in words and words & {"test", "val", "valid", "validation", "dev", "eval"}:
                self.report.add("ignored", "file", "not the training split, see --eval-data", str(path))
            else:
                yield from self.file(path)

    def file(self, path: Path) -> Iterator[Row]:
        try:
            with open_binary(path) as file:
                start = file.read(4)
            if start == b"PAR1" or _format(path) == "parquet":
                yield from _read_parquet(path)
            elif start == b"PK\x03\x04" and is_workbook(path):
                for where, names, cells in read_workbook(path, self.columns, self.report):
                    yield where, names, [*map(Cell, cells)]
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
        name, kind = str(path), _format(path)
        with open_text(path, find_encoding(path, self.encoding, self.report)) as file:
            start = file.read(2**18)
            file.seek(0)
            if not start.strip():
                self.report.add("ignored", "file", "empty", name)
                return
            if kind == "json" or looks_like_json(start):
                for where, value in read_json(file, name):
                    yield from self.json_rows(where, value)
                return
            lines = start.split("\n")[:HEADER_LINES]
            try:
                header = find_header(lines, name, self.columns)
            except DataError:
                if kind == "table":
                    raise
                header = None
            if header is not None and (kind == "table" or _is_certain(header, self.columns)):
                for where, cells in read_table(file, name, header, self.report):
                    yield where, header.names, [*map(Cell, cells)]
            elif kind == "text":
                yield from _read_passages(file, name)
            else:
                raise DataError(f"{path}: unknown format. Name the file .csv, .json, .jsonl, .parquet, .xlsx or .txt")

    def json_rows(self, where: str, value: Any) -> Iterator[Row]:
        if isinstance(value, list) and value and isinstance(value[0], dict):
            value = {"messages": value}
        if not isinstance(value, dict):
            raise DataError(f'{where}: the row is {shorten(repr(value))}, expected an object such as {{"text": ...}}')
        if not value:
            self.report.add("skipped", "row", "no fields", where)
            return
        names, values = zip(*((str(name), each) for name, each in getattr(value, "pairs", value.items())))
        lists = [each for each in values if isinstance(each, list) and each and isinstance(each[0], dict)]
        if len(lists) == 1 and not self._has_layout(names) and self._has_layout(tuple(lists[0][0])):  # {"data": [...]}
            for number, item in enumerate(lists[0], 1):
                yield from self.json_rows(f"{where}, item {number}", item)
        else:
            yield where, names, values

    def _has_layout(self, names: tuple[str, ...]) -> bool:
        try:
            self.columns.match(names)
        except DataError as error:
            return not isinstance(error, UnknownLayout)
        return True


def is_hub_name(name: str) -> bool:
    return re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", name) is not None and _format(Path(name)) is None


def read_hub(name: str, config: str | None, split: str) -> Iterator[Row]:
    datasets = require("datasets", "the Hub")
    try:
        rows = datasets.load_dataset(name, config, split=split)  # memory-mapped
    except Exception as error:  # the libraries' HTTP errors have no common base class
        raise DataError(
            f"{name} is not a file or folder, and could not be loaded from the Hub: {shorten(str(error), 400)}"
        ) from None
    for number, row in enumerate(rows, 1):
        yield f"{name}, row {number}", tuple(row), [*map(_unpadded, row.values())]


def read_rows(rows: Iterable[Any], sources: Sources) -> Iterator[Row]:
    """Read a list or any other iterable of rows, a ``datasets.Dataset`` or a pandas ``DataFrame``."""
    if hasattr(rows, "itertuples"):
        rows = rows.to_dict("records")  # type: ignore[attr-defined]
    if isinstance(rows, (Mapping, bytes)) or not isinstance(rows, Iterable):
        raise DataError(f"the data is {shorten(repr(rows))}, expected a path, a datasets.Dataset or a list of rows")
    is_arrow = hasattr(rows, "features")
    for number, row in enumerate(rows, 1):
        row = {key: _unpadded(value) for key, value in row.items()} if is_arrow else row
        yield from sources.json_rows(f"row {number}", dict(row) if isinstance(row, Mapping) else row)


def _unpadded(value: Any, is_in_list: bool = False) -> Any:
    """Remove the nulls with which Arrow gives all messages, tools and arguments the same keys."""
    if isinstance(value, dict) and is_in_list:
        return {key: _unpadded(item, True) for key, item in value.items() if item is not None}
    return [_unpadded(item, True) for item in value] if isinstance(value, list) else value


def _is_certain(header: Header, columns: Columns) -> bool:
    """Return whether a header makes a file a table, even though its name does not. Prose can contain one column name."""
    if not header.line:
        return columns.is_numbered
    return header.line <= 5 and (header.known > 1 or header.delimiter == "\t")


def _format(path: Path) -> str | None:
    return _FORMATS.get(Path(re.sub(r"\.(gz|xz|zstd?)$", "", path.name.lower())).suffix)


def _read_parquet(path: Path) -> Iterator[Row]:
    arrow, parquet = require("pyarrow", "Parquet"), require("pyarrow.parquet", "Parquet")
    try:
        with parquet.ParquetFile(path, buffer_size=2**20, pre_buffer=False) as file:
            names = tuple(file.schema_arrow.names)
            for group in map(file.metadata.row_group, range(file.num_row_groups)):
                if group.total_byte_size > 4 * MAX_ROW * max(group.num_rows, 1):
                    raise DataError(f"{path}: {TOO_LONG}")
            batches = file.iter_batches(1024, use_threads=False)
            rows = (row for batch in batches for row in zip(*(column.to_pylist() for column in batch.columns)))
            for number, values in enumerate(rows, 1):
                yield f"{path}, row {number}", names, [*map(_unpadded, values)]
    except MemoryError:
        raise
    except (arrow.ArrowException, UnicodeError) as error:
        raise DataError(f"{path} is not a valid Parquet file: {first_line(error)}") from None


def _read_passages(file: IO[str], name: str) -> Iterator[Row]:
    passage, start = "", 1
    for number, line in enumerate(lines_of(file, name), 1):
        line = line.rstrip("\0\n").rstrip()
        if not passage:
            start = number
        if line or (passage and not passage.endswith("\n\n")):
            passage += line + "\n"
        if len(passage) >= (2 * _PASSAGE if line else _PASSAGE):
            yield f"{name}, line {start}", ("text",), [Cell(passage)]
            passage = ""
    if passage:
        yield f"{name}, line {start}", ("text",), [Cell(passage)]
