"""Terminal output. Under ``torchrun``, only the first process of each machine prints."""

from __future__ import annotations

import os
import shutil
import sys
import textwrap
import time
from collections.abc import Iterable, Iterator
from typing import TextIO, TypeVar

T = TypeVar("T")
_LABEL_WIDTH = 10


def is_printing() -> bool:
    return os.environ.get("LOCAL_RANK", "0") in ("0", "-1")


def say(label: str, text: str, file: TextIO | None = None) -> None:
    """Print labeled text. On a terminal, it wraps below itself."""
    file = file or sys.stdout
    if is_printing():
        width = shutil.get_terminal_size().columns - _LABEL_WIDTH - 1 if file.isatty() else sys.maxsize
        wrapper = textwrap.TextWrapper(max(width, 20), break_long_words=False, break_on_hyphens=False)
        lines = [part for line in text.split("\n") for part in wrapper.wrap(line) or [""]]
        print(label.ljust(_LABEL_WIDTH) + f"\n{'':{_LABEL_WIDTH}}".join(lines), file=file, flush=True)


def counting(rows: Iterable[T], label: str) -> Iterator[T]:
    """Show a row count on a terminal, once ``rows`` has taken a second."""
    due, line = time.monotonic() + 1 if is_printing() and sys.stderr.isatty() else float("inf"), ""
    try:
        for count, row in enumerate(rows):
            if time.monotonic() > due:
                due, line = time.monotonic() + 0.2, f"{label} ... {count:,} rows"
                print(f"\r{line}", end="", file=sys.stderr, flush=True)
            yield row
    finally:
        if line:
            print(f"\r{' ' * len(line)}\r", end="", file=sys.stderr, flush=True)
