"""Where a field of a row comes from: a column, a key inside a column, or a format string over several columns."""

import functools
import json
import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ...util import shell
from .report import DataError, Unrecognized, shorten
from .values import as_flag, as_json, as_text, is_blank, parsed

_PIECES = re.compile(r"(\{\{|\}\}|\\n|\{[^{}]+\})")
_ESCAPES = {"{{": "{", "}}": "}", "\\n": "\n"}
#: The columns of the files in which ``train`` lists wrong answers.
FAILURE_COLUMNS = ("row", "question", "expected", "answer")


class UnknownLayout(Unrecognized):
    """The columns match no layout."""


@functools.lru_cache(1024)
def normalize(name: str) -> str:
    """Make a column name or a role independent of letter case, spacing and surrounding punctuation."""
    return "_".join(re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", name).casefold()))


def listed(names: Sequence[str]) -> str:
    return shorten(", ".join(map(repr, names)), 200) or "no columns"


class Reference(NamedTuple):
    """A column by its position, and the keys that lead to a value inside it."""

    column: int
    keys: tuple[str, ...] = ()

    def read(self, values: Sequence[object]) -> object:
        value = values[self.column]
        for key in self.keys:
            if is_blank(value := parsed(value)):
                return None
            if not isinstance(value, Mapping) or key not in value:
                raise DataError(f"--columns names the key {key!r}, but the value is {shorten(repr(value))}")
            value = value[key]
        return value


@dataclass(frozen=True)
class Field:
    """One reference, whose value is taken as it is, or a format string, whose pieces are joined to a text."""

    pieces: tuple[str | Reference, ...]
    is_format: bool = False

    @classmethod
    def of(cls, column: int) -> "Field":
        return cls((Reference(column),))

    @functools.cached_property
    def columns(self) -> list[int]:
        return [piece.column for piece in self.pieces if isinstance(piece, Reference)]

    def choice(self, names: Sequence[str]) -> str:
        """Return the value of ``--columns`` that means this field."""
        parts = []
        for piece in self.pieces:
            if isinstance(piece, str):
                parts.append(piece.replace("{", "{{").replace("}", "}}").replace("\n", "\\n"))
            else:
                path = ".".join([names[piece.column], *piece.keys])
                parts.append(f"{{{path}}}" if self.is_format else path)
        return "".join(parts)

    def read(self, values: Sequence[object]) -> object:
        found = [piece.read(values) if isinstance(piece, Reference) else piece for piece in self.pieces]
        if not self.is_format:
            return found[0]
        if all(is_blank(value) for piece, value in zip(self.pieces, found) if isinstance(piece, Reference)):
            return None
        return "".join(piece if isinstance(piece, str) else _text(value) for piece, value in zip(self.pieces, found))


@dataclass(frozen=True)
class Marks(Field):
    """One column for each label, which says whether that label applies. Its value is a list of labels."""

    labels: tuple[str, ...] = ()

    @staticmethod
    def choice_of(names: Sequence[str]) -> str:
        return "+".join(name.replace("+", " ") for name in names)

    def choice(self, names: Sequence[str]) -> str:
        return self.choice_of(self.labels)

    def read(self, values: Sequence[object]) -> list[str]:
        marked = []
        for label, column in zip(self.labels, self.columns):
            mark = as_mark(values[column])
            if mark is None:
                raise DataError(f"the column {label!r} has {shorten(repr(values[column]))}, expected 0 or 1")
            marked += [label] if mark else []
        return marked


def as_mark(value: object) -> bool | None:
    """Return whether a cell is ticked, or None if it holds something else."""
    word = "" if is_blank(value) else str(value).strip().lower()
    if word in ("yes", "y", "x", "✓", "✔"):
        return True
    return False if word in ("no", "n", "") else as_flag(word)


def _text(value: object) -> str:
    if isinstance(value, dict | list):
        return json.dumps(as_json(value), ensure_ascii=False)
    return as_text(value, "a value")


def as_option(choices: Mapping[str, str]) -> str:
    pairs = (f"{field}={name if '{' in name else name.replace(',', ' ')}" for field, name in choices.items())
    return f"--columns {shell.quote(','.join(pairs))}"


def chosen_fields(choice: str, names: Sequence[str]) -> list[Field]:
    """Return the fields that a value of ``--columns`` may mean. There are several if columns have the same name."""
    if marks := _marks(choice, names):
        return [marks]

    pieces = [piece for piece in _PIECES.split(choice) if piece]
    if choice in names or not any(map(_is_reference, pieces)):
        return [Field((reference,)) for reference in _references(choice, names)]

    resolved = [
        _references(piece[1:-1], names)[0] if _is_reference(piece) else _ESCAPES.get(piece, piece) for piece in pieces
    ]
    return [Field(tuple(resolved), is_format=True)]


def _marks(choice: str, names: Sequence[str]) -> Marks | None:
    """Read ``a+b+c``, unless that is the name of a column or a format string."""
    parts = choice.split("+")
    if len(parts) < 2 or "{" in choice or normalize(choice) in map(normalize, names):
        return None

    columns = [names.index(part) if part in names else _references(part, names)[0].column for part in parts]
    return Marks(tuple(map(Reference, columns)), labels=tuple(names[column].strip() for column in columns))


def _is_reference(piece: str) -> bool:
    return piece not in _ESCAPES and _PIECES.fullmatch(piece) is not None


def _references(name: str, names: Sequence[str]) -> list[Reference]:
    column, *keys = name.split(".")
    for wanted, path in (name, ()), (column, tuple(keys)):
        if found := [Reference(i, path) for i, each in enumerate(names) if normalize(each) == normalize(wanted)]:
            return found
    raise UnknownLayout(f"--columns names {normalize(name)!r}, but the columns are {listed(names)}")
