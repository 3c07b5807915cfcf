"""Read text files in any Unicode encoding, with or without a byte order mark, and shorten error messages."""

import io
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def encoding_of(path: Path) -> str:
    """Detect UTF-8, UTF-16 or UTF-32 from the file's first bytes."""
    with path.open("rb") as file:
        return json.detect_encoding(file.read(4))


def read_text(path: Path) -> str:
    """Read a text file in its detected encoding, with universal newlines.

    Raises:
        ValueError: the file is not valid in that encoding.
        OSError: the file cannot be read.
    """
    encoding, data = encoding_of(path), path.read_bytes()
    try:
        return io.StringIO(data.decode(encoding), newline=None).read()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"{path} is not {encoding.removesuffix('-sig').upper()} (line {line}). If it is Windows ANSI, convert it: "
            f"iconv -f WINDOWS-1252 -t UTF-8 '{path}' > utf8.txt"
        ) from None


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, or its type if the message is empty."""
    return next((line.strip() for line in str(error).splitlines() if line.strip()), type(error).__name__)


def other_setting(stored: Mapping[str, Any], own: Mapping[str, Any]) -> str | None:
    """Name the first of the settings ``own`` that differs in ``stored``, so as to follow "a run with"."""
    hashed = {"data": "other data", "chat template": "another chat template", "adapter": "another initial adapter"}
    if "--thinking" not in stored:
        hashed["--thinking"] = "the chat template's own mode of thinking"
    hashed["--run-format"] = f"the held-out rows of another release (--run-format {_format_of(stored)})"
    for name, value in json.loads(json.dumps(own)).items():
        is_later = name in ("--goal", "--replay") and name not in stored  # earlier releases' runs have neither
        if stored.get(name) != value and not is_later:
            return hashed.get(name, f"{name} {stored.get(name)}, not {value}")
    return None


def _format_of(settings: Mapping[str, Any]) -> int:
    return settings.get("--run-format", 3 if "--goal" in settings else 2)


def is_run_address(text: str) -> bool:
    """Return whether ``text`` has the form of a URL or of ``host:port``."""
    return re.match(r"\w+://|(\[.*\]|[^/\\:#]+):[0-9]+($|[/#])", text) is not None


def without_key(text: str) -> str:
    """Remove anything from an address that could be a key."""
    return re.sub("[0-9a-fA-F]{32,}", "...", text.partition("#")[0])
