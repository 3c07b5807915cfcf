"""Quote the commands that are printed for a user to paste."""

import re
import shlex
from collections.abc import Iterable

from .system import is_windows


def quote(word: object) -> str:
    """Quote a word for this system's shell. Windows' cmd.exe knows only double quotes."""
    text = str(word)
    if not is_windows():
        return shlex.quote(text)
    if re.fullmatch(r"[\w./\\:+-]+", text):
        return text
    # A program reads a backslash before a quote as an escape, and two quotes as one.
    return '"' + re.sub(r'(\\*)("|\Z)', r"\1\1\2\2", text) + '"'


def join(words: Iterable[object]) -> str:
    return " ".join(map(quote, words))
