"""Stream the rows of Parquet and Arrow files, and convert the values of data sets and data frames to JSON's types."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from ...util.texts import first_line
from ..rows.report import MAX_ROW, TOO_LONG, DataError, require

#: A row's location, column names and values.
Row = tuple[str, tuple[str, ...], Sequence[object]]
#: The names of the labels in each column of numbers that has them.
LabelNames = Mapping[str, Sequence[str]]
#: The first bytes of Arrow's stream format, which ``save_to_disk`` writes, and of its file format.
ARROW_STARTS = (b"\xff\xff\xff\xff", b"ARRO")


class _Schema(Protocol):
    names: list[str]
    metadata: dict[bytes, bytes] | None


class _Batch(Protocol):
    num_rows: int

    def slice(self, offset: int, length: int) -> "_Batch": ...
    def __getitem__(self, column: int) -> "_Batch": ...
    def to_pylist(self) -> list[object]: ...


def read_parquet(path: Path, names_labels: bool) -> Iterator[Row]:
    arrow, parquet = require("pyarrow", "Parquet"), require("pyarrow.parquet", "Parquet")
    try:
        with parquet.ParquetFile(path, buffer_size=2**20, pre_buffer=False) as file:
            for group in map(file.metadata.row_group, range(file.num_row_groups)):
                if group.total_byte_size > 4 * MAX_ROW * max(group.num_rows, 1):
                    raise DataError(f"{path}: {TOO_LONG}")
            yield from _rows(path, file.schema_arrow, file.iter_batches(1024, use_threads=False), names_labels)
    except MemoryError:
        raise
    except (arrow.ArrowException, UnicodeError) as error:
        raise DataError(f"{path} is not a valid Parquet file: {first_line(error)}") from None


def read_arrow(path: Path) -> Iterator[Row]:
    arrow = require("pyarrow", "Arrow")
    try:
        with arrow.memory_map(str(path)) as file:
            is_stream = file.read_at(4, 0) != b"ARRO"
            reader = arrow.ipc.open_stream(file) if is_stream else arrow.ipc.open_file(file)
            batches = reader if is_stream else map(reader.get_batch, range(reader.num_record_batches))
            yield from _rows(path, reader.schema, batches, names_labels=True)
    except MemoryError:
        raise
    except (arrow.ArrowException, UnicodeError) as error:
        raise DataError(f"{path} is not a valid Arrow file: {first_line(error)}") from None


def _rows(path: Path, schema: _Schema, batches: Iterable[_Batch], names_labels: bool) -> Iterator[Row]:
    names = tuple(schema.names)
    labels = _stored_label_names(schema) if names_labels else {}
    slices = (batch.slice(start, 1024) for batch in batches for start in range(0, batch.num_rows, 1024))
    rows = (row for each in slices for row in zip(*(each[column].to_pylist() for column in range(len(names)))))
    for number, values in enumerate(rows, 1):
        yield f"{path}, row {number}", names, converted(names, values, labels)


def _stored_label_names(schema: _Schema) -> LabelNames:
    try:
        features = json.loads((schema.metadata or {})[b"huggingface"])["info"]["features"]
        return {name: each["names"] for name, each in features.items() if isinstance(each, dict) and "names" in each}
    except (KeyError, ValueError, TypeError, AttributeError):
        return {}


def label_names(rows: object) -> LabelNames:
    """Return the names of the ``ClassLabel`` columns of a ``datasets.Dataset``."""
    features = getattr(rows, "features", None) or {}
    return {name: feature.names for name, feature in features.items() if hasattr(feature, "int2str")}


def converted(names: Iterable[str], values: Iterable[object], labels: LabelNames) -> list[object]:
    """Return a row's values without Arrow's padding, and with names for labels. The label -1 means that it has none."""
    found = []
    for name, value in zip(names, values):
        if name in labels and type(value) is int and value < len(labels[name]):
            value = None if value < 0 else labels[name][value]
        found.append(_unpadded(value))
    return found


def _unpadded(value: object, is_in_list: bool = False) -> object:
    """Remove the nulls with which Arrow gives all messages, tools and arguments the same keys."""
    if isinstance(value, dict) and is_in_list:
        return {key: _unpadded(item, True) for key, item in value.items() if item is not None}
    return [_unpadded(item, True) for item in value] if isinstance(value, list) else value


def without_arrays(value: object) -> object:
    """Convert the arrays that pandas makes of Arrow's lists, and NumPy's numbers."""
    if hasattr(value, "tolist"):
        return _unpadded(without_arrays(value.tolist()))
    if type(value) is dict:
        return {key: without_arrays(item) for key, item in value.items()}
    return [*map(without_arrays, value)] if type(value) is list else value
