"""Open text files in their encoding."""

from __future__ import annotations

import codecs
import gzip
import io
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

from .report import DataError, Report

_CHUNK = 2**16
#: The first bytes of files that are not text.
_BINARY = {
    b"PK\x03\x04": "an Excel, Word or ZIP file. Save it as CSV or text, or unpack it",
    b"\xd0\xcf\x11\xe0": "an Excel or Word file. Save it as CSV or text",
    b"%PDF-": "a PDF file. Extract its text first",
    b"{\\rtf": "an RTF file. Save it as plain text",
    b"version https://git-lfs": "a Git LFS pointer. Run `git lfs pull`",
}
#: What other code pages look like when they are decoded as Windows-1252.
_NOT_WESTERN = re.compile(
    r"[\ufffd¤¦¨¯¸ƒˆ˜]"  # undefined or hardly used
    r"|[À-ÿ]{4}|(?<![A-Za-zÀ-ÿ])[À-ÿ]{3}(?![A-Za-z])|[^\x00-\x7f\xa0…–—•]{5}"  # other scripts
    r"|[a-z][À-ÖØ-ÞŠŒŽŸ‚„†‡‰‹]"  # Mac Roman and DOS accents
    r"|[A-Za-z][¡-¬±-³¶¹-¿”][a-z]"  # a symbol inside a word
)


def open_binary(path: Path) -> IO[bytes]:
    return cast(IO[bytes], gzip.open(path)) if path.suffix.lower() == ".gz" else path.open("rb")


def open_text(path: Path, encoding: str) -> IO[str]:
    return io.TextIOWrapper(open_binary(path), "utf-8-sig" if encoding == "utf-8" else encoding)


def find_encoding(path: Path, given: str | None, report: Report) -> str:
    """Return an encoding in which the whole file is valid.

    Unicode is recognized. Other files are in the ``given`` encoding, or else in Windows-1252 if they look like it.
    """
    with open_binary(path) as file:
        start = file.read(_CHUNK)
    for magic, kind in _BINARY.items():
        if start.startswith(magic):
            raise DataError(f"{path} is {kind}")
    encoding = json.detect_encoding(start)
    line = _first_invalid_line(path, encoding)
    if line is None:
        return encoding
    if given is not None:
        if (line := _first_invalid_line(path, given)) is None:
            return given
        raise DataError(f"{path}, line {line}: not valid in --encoding {given}")
    if encoding == "utf-8" and (word := _western_word(path)):
        report.add("decoded", "file", "Windows-1252 assumed, change it with --encoding", f"{path}: {word!r}")
        return "cp1252"
    raise DataError(
        f"{path}, line {line}: not valid {encoding.removesuffix('-sig').upper()}. Save the file as UTF-8, or pass its "
        "encoding, such as --encoding cp1250, cp1251, mac-roman, shift-jis or gbk"
    )


def _chunks(path: Path) -> Iterator[bytes]:
    with open_binary(path) as file:
        while chunk := file.read(_CHUNK):
            yield chunk


def _first_invalid_line(path: Path, encoding: str) -> int | None:
    try:
        for _ in codecs.iterdecode(_chunks(path), encoding):
            pass
    except UnicodeError:
        codecs.register_error("tsugi-mark", lambda error: ("\udc00", cast(UnicodeDecodeError, error).end))
        with io.TextIOWrapper(open_binary(path), encoding, "tsugi-mark") as file:
            try:
                return next(number for number, line in enumerate(file, 1) if "\udc00" in line)
            except UnicodeError:  # UTF-16 without its byte order mark
                return 1
    return None


def _western_word(path: Path) -> str | None:
    """Return the first word that is not ASCII, or None if the file does not look like Windows-1252."""
    word = None
    for chunk in _chunks(path):
        text = chunk.decode("cp1252", "replace")
        is_partly_utf8 = re.search(rb"[\xc2\xc3][\x80-\xbf]|\xe2\x80[\x90-\xa6]|\xf0\x9f", chunk)
        if is_partly_utf8 or _NOT_WESTERN.search(text):
            return None
        if word is None and (found := re.search(r"\w{0,20}[^\x00-\x7f]\w{0,20}", text)):
            word = found.group()
    return word
