"""The results of a stage: one JSON object per line, which several processes append to as they go."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

#: The variable that names the file of the running stage, for its jobs.
FILE_VARIABLE = "TSUGI_GPU_RESULTS"
#: A row has failed if it has the key "failure".
Row = Mapping[str, Any]


def append(path: Path, row: Row) -> None:
    """A single write in append mode is atomic, so rows of different processes do not mix."""
    with path.open("ab", buffering=0) as file:
        file.write(json.dumps(row).encode() + b"\n")


def record(**row: object) -> None:
    """Add a row to the results of the running stage. A job that was started by hand only prints it."""
    print(format_row(row), flush=True)
    if FILE_VARIABLE in os.environ:
        append(Path(os.environ[FILE_VARIABLE]), row)


def read(path: Path) -> list[Row]:
    """Return the complete rows. The first describes the machine and the build."""
    *lines, _unfinished = path.read_text().split("\n")
    return [json.loads(line) for line in lines]


def format_row(row: Row) -> str:
    """Leave out the tables and lists within a row."""
    scalars = {name: value for name, value in row.items() if not isinstance(value, dict | list)}
    return ", ".join(f"{name} {_format(value)}" for name, value in scalars.items())


def _format(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)
