"""Open text files in their compression and encoding, and bound the length of their lines."""

import codecs
import contextlib
import io
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

from ..rows.report import MAX_ROW, TOO_LONG, DataError, Report, Unrecognized, require

_CHUNK = 2**16
_ZSTD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"
#: The first bytes of compressed files, and the module that opens each.
_COMPRESSED = {b"\x1f\x8b": "gzip", b"\xfd7zXZ": "lzma", b"\x28\xb5\x2f\xfd": _ZSTD, b"\x50\x2a\x4d\x18": _ZSTD}
#: The first bytes of files that are not text.
_BINARY = {
    b"\xd0\xcf\x11\xe0": "an old or encrypted Excel or Word file. Save it as .xlsx or .docx, without a password",
    b"BZh91AY": "a bzip2 file. Unpack it",
    b"%PDF-": "a compressed PDF file. Unpack it",
    b"{\\rtf": "an RTF file. Save it as plain text",
    b"version https://git-lfs": "a Git LFS pointer. Run `git lfs pull`",
}


def open_binary(path: Path) -> IO[bytes]:
    with path.open("rb") as file:
        start = file.read(8)
    module = next((module for magic, module in _COMPRESSED.items() if start.startswith(magic)), None)
    return path.open("rb") if module is None else cast(IO[bytes], require(module, path.name).open(path))


def lines_of(file: IO[str], name: str) -> Iterator[str]:
    for number, line in enumerate(iter(lambda: file.readline(MAX_ROW + 1), ""), 1):
        if len(line) > MAX_ROW:
            raise DataError(f"{name}, line {number}: {TOO_LONG}")
        yield line


def open_text(path: Path, encoding: str) -> IO[str]:
    return io.TextIOWrapper(open_binary(path), "utf-8-sig" if encoding == "utf-8" else encoding)


def find_encoding(path: Path, given: str | None, report: Report) -> str:
    """Return an encoding in which the whole file is valid.

    Unicode is recognized. Other files are in the ``given`` encoding, or else in the one that chardet names.
    """
    with open_binary(path) as file:
        start = file.read(_CHUNK)
    for magic, kind in _BINARY.items():
        if start.startswith(magic):
            raise DataError(f"{path} is {kind}")
    if start.startswith(b"PK\x03\x04"):  # which may be the export of a chat
        raise Unrecognized(
            f"{path} is an OpenDocument, PowerPoint or ZIP file. Save it as .docx, .xlsx, PDF or CSV, or unpack it"
        )

    encoding = json.detect_encoding(start)
    line = _first_invalid_line(path, encoding)
    if line is None:
        return encoding
    if given is not None:
        if (line := _first_invalid_line(path, given)) is None:
            return given
        raise DataError(f"{path}, line {line}: not valid in --encoding {given}")
    _first_invalid_line(path, "latin-1")  # reads to the end, and so refuses an endless row before the slow guess
    guess = _code_page_of(path) if encoding == "utf-8" else None
    if guess is not None and _first_invalid_line(path, guess) is None:
        with open_text(path, guess) as text:
            pieces = iter(lambda: text.readline(_CHUNK), "")
            word = next(match[0] for piece in pieces if (match := re.search(r"\w{0,9}[^\x00-\x7f]\w{0,9}", piece)))
        report.add("decoded", "file", f"not Unicode, so {guess} is assumed; see --encoding", f"{path}: {word!r}")
        report.has_corrected_reader = True
        return guess
    raise DataError(
        f"{path}, line {line}: not valid {encoding.removesuffix('-sig').upper()}. Save the file as UTF-8, or pass its "
        "encoding, such as --encoding cp1252, cp1250, cp1251, mac-roman, shift-jis or gbk"
    )


def _chunks(path: Path) -> Iterator[bytes]:
    """Yield the file's bytes. Stop early at an endless row, because a small file can unpack to any size."""
    line, pending, is_json = 1, 0, None
    with open_binary(path) as file:
        while chunk := file.read(_CHUNK):
            is_json = b'{"' in chunk.translate(None, b"\0 \t") if is_json is None else is_json
            ends_row = b"\n" in chunk or b"\r" in chunk or (is_json and b"}" in chunk)
            line, pending = line + chunk.count(b"\n"), 0 if ends_row else pending + len(chunk)
            if pending > 4 * MAX_ROW:
                raise DataError(f"{path}, line {line}: {TOO_LONG}")
            yield chunk


def _first_invalid_line(path: Path, encoding: str) -> int | None:
    try:
        for _ in codecs.iterdecode(_chunks(path), encoding):
            pass
    except UnicodeError:
        codecs.register_error("tsugi-mark", lambda error: ("\udc00", cast(UnicodeDecodeError, error).end))
        line = 1
        with io.TextIOWrapper(open_binary(path), encoding, "tsugi-mark") as file, contextlib.suppress(UnicodeError):
            while (text := file.read(_CHUNK)) and "\udc00" not in text:  # raises for UTF-16 without a byte order mark
                line += text.count("\n")
            line += text.partition("\udc00")[0].count("\n")
        return line
    return None


def _code_page_of(path: Path) -> str | None:
    """Ask chardet about the lines that are not ASCII. A file that is partly UTF-8 is damaged, and has no code page."""
    sample, lines, utf8_lines = b"", 0, 0
    with open_binary(path) as file:
        while line := file.readline(_CHUNK):
            if not line.isascii():
                sample += line if len(sample) < _CHUNK else b""
                lines += 1
                utf8_lines += "\ufffd" not in line.decode(errors="replace")
    if utf8_lines > lines / 20:
        return None

    chardet = require("chardet", "files that are not Unicode")
    in_use = chardet.EncodingEra.MODERN_WEB | chardet.EncodingEra.LEGACY_MAC  # as Windows and macOS save files
    found = chardet.detect(
        sample, encoding_era=in_use, prefer_superset=True, compat_names=False, no_match_encoding=None
    )
    return cast(str | None, found["encoding"])
