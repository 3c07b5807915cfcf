"""Stream the rows of JSON and JSON Lines files."""

import json
import re
from collections.abc import Iterator
from typing import IO, Any

from ..rows.json_values import DECODER
from ..rows.report import DataError

_CHUNK = 2**16
#: The most characters in one value, which may wrap many rows.
_MAX_VALUE = 2**26
#: Whitespace, commas, byte order marks of concatenated files, comments and Markdown fences.
_FILLER = re.compile(r"(?:[\s,\ufeff\x1e]+|(?://|#|```).*)*")
_MESSAGE_LIST = re.compile(r'\[\s*\{\s*"(?:role|from|content|value)"', re.IGNORECASE)


def looks_like_json(start: str) -> bool:
    return re.match(r'[\[\s]*\{\s*"[^"\n]*"\s*:', start[_filler_end(start, 0) :]) is not None


def read_json(file: IO[str], name: str) -> Iterator[tuple[str, Any]]:
    """Yield the location and value of each row. Rows are the top-level values, or the items of top-level arrays."""
    cursor, array = _Cursor(file, name), None
    while character := cursor.peek():
        if character == "[" and array is None and not cursor.is_at_conversation():
            array = cursor.where
            cursor.advance(cursor.position + 1)
        elif character == "]" and array is not None:
            array = None
            cursor.advance(cursor.position + 1)
        else:
            yield cursor.where, cursor.decode()
    if array is not None:
        raise DataError(f"{array}: invalid JSON, this array is never closed. Is the file cut off?")


def _filler_end(text: str, position: int) -> int:
    match = _FILLER.match(text, position)
    return match.end() if match else position


class _Cursor:
    """A position in a file, of which only the current row is kept in memory."""

    def __init__(self, file: IO[str], name: str):
        self.file, self.name = file, name
        self.text, self.position, self.line = "", 0, 1

    @property
    def where(self) -> str:
        return f"{self.name}, line {self.line}"

    def advance(self, position: int) -> None:
        self.line += self.text.count("\n", self.position, position)
        self.position = position

    def peek(self) -> str:
        """Move to the next value or bracket, and return its first character. Return "" at the end of the file."""
        while (end := _filler_end(self.text, self.position)) > len(self.text) - 256 and self._read_more():
            pass
        self.advance(end)
        return self.text[end : end + 1]

    def is_at_conversation(self) -> bool:
        """Return whether the array that starts here holds messages instead of rows."""
        if not _MESSAGE_LIST.match(self.text, self.position):
            return False
        try:
            first, _ = DECODER.raw_decode(self.text, self.text.index("{", self.position))
        except ValueError:  # longer than the buffer
            return True
        keys = {key.lower() for key in first}
        return keys >= {"role", "content"} or keys >= {"from", "value"}

    def decode(self) -> Any:
        while True:
            try:
                value, end = DECODER.raw_decode(self.text, self.position)
            except json.JSONDecodeError as error:
                is_incomplete = error.pos > len(self.text) - 16 or error.msg.startswith("Unterminated")
                if not (is_incomplete and self._read_more()):
                    raise DataError(self._describe(error)) from None
            except RecursionError:
                raise DataError(f"{self.where}: invalid JSON, nested too deeply") from None
            else:
                self.advance(end)
                return value

    def _describe(self, error: json.JSONDecodeError) -> str:
        line = self.line + self.text.count("\n", self.position, error.pos)
        cause = error.msg.removesuffix(" at").removesuffix(" starting")
        if self.text[error.pos : error.pos + 1] == "\n":
            cause = "Unclosed quote, or a line break inside a string"
        near = self.text[max(self.position, error.pos - 20) : error.pos + 20].strip()
        later = f" on line {line}" if line != self.line else ""
        return f"{self.where}: invalid JSON{later}: {cause}, near {near!r}"

    def _read_more(self) -> bool:
        pending = len(self.text) - self.position
        if pending > _MAX_VALUE:
            raise DataError(f"{self.where}: one JSON value has over {_MAX_VALUE:,} characters. Write one row per line")
        more = self.file.read(max(_CHUNK, pending))
        if more:
            self.text, self.position = self.text[self.position :] + more, 0
        return bool(more)
