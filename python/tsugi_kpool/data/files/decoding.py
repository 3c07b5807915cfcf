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

from ..rows.report import MAX_ROW, TOO_LONG, DataError, Report, require

_CHUNK = 2**16
_ZSTD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"
#: The first bytes of compressed files, and the module that opens each.
_COMPRESSED = {b"\x1f\x8b": "gzip", b"\xfd7zXZ": "lzma", b"\x28\xb5\x2f\xfd": _ZSTD, b"\x50\x2a\x4d\x18": _ZSTD}
#: The first bytes of files that are not text.
_BINARY = {
    b"PK\x03\x04": "an OpenDocument, PowerPoint or ZIP file. Save it as .docx, .xlsx, PDF or CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "an old or encrypted Excel or Word file. Save it as .xlsx or .docx, without a password",
    b"BZh91AY": "a bzip2 file. Unpack it",
    b"%PDF-": "a compressed PDF file. Unpack it",
    b"{\\rtf": "an RTF file. Save it as plain text",
    b"version https://git-lfs": "a Git LFS pointer. Run `git lfs pull`",
}
_CODE_PAGES = [*(f"cp{page}" for page in (*range(1250, 1258), 932, 949, 950)), "gb18030", "euc_jp", "koi8_r"]
#: The fewest bytes above 127 from which one of these is guessed.
_MIN_EVIDENCE = 40
#: Accented letters, typographic punctuation and emoji in UTF-8.
_UTF8 = re.compile(rb"[\xc2\xc3][\x80-\xbf]|\xe2\x80[\x90-\xa6]|\xf0\x9f")
#: What other code pages look like when they are decoded as Windows-1252.
_NOT_WESTERN = re.compile(
    r"[\ufffd¤¦¨¯¸ƒˆ˜]"  # undefined or hardly used
    r"|[À-ÿ]{4}|(?<![A-Za-zÀ-ÿ])[À-ÿ]{3}(?![A-Za-z])|[^\x00-\x7f\xa0…–—•]{5}"  # other scripts
    r"|[a-z][À-ÖØ-ÞŠŒŽŸ‚„†‡‰‹]"  # Mac Roman and DOS accents
    r"|[A-Za-z][¡-¬±-³¶¹-¿”][a-z]"  # a symbol inside a word
)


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

    Unicode is recognized. Other files are in the ``given`` encoding, or else in a guessed one, which is reported.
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
    _first_invalid_line(path, "latin-1")  # reads to the end, and so refuses an endless row before the slow guess
    guess = _guess_code_page(path) if encoding == "utf-8" else None
    if guess is not None and _first_invalid_line(path, guess) is None:
        with open_text(path, guess) as text:
            pieces = iter(lambda: text.readline(_CHUNK), "")
            word = next(match[0] for piece in pieces if (match := re.search(r"\w{0,9}[^\x00-\x7f]\w{0,9}", piece)))
        report.add("decoded", "file", f"not Unicode, so {guess} is assumed; see --encoding", f"{path}: {word!r}")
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


def _guess_code_page(path: Path) -> str | None:
    """Return the code page that the file clearly is in, or None. A file that is partly UTF-8 is in none."""
    sample, is_western, lines, utf8_lines = b"", True, 0, 0
    with open_binary(path) as file:
        while line := file.readline(_CHUNK):
            if line.isascii():
                continue
            sample += line if len(sample) < _CHUNK else b""
            lines, utf8_lines = lines + 1, utf8_lines + ("\ufffd" not in line.decode(errors="replace"))
            if is_western and (_UTF8.search(line) or _NOT_WESTERN.search(line.decode("cp1252", "replace"))):
                is_western = False
    if is_western and not utf8_lines:
        return "cp1252"
    if utf8_lines > lines / 20 or sum(byte > 127 for byte in sample) < _MIN_EVIDENCE:
        return None
    try:
        from charset_normalizer import from_bytes
    except ImportError:
        return None
    matches = list(from_bytes(sample, cp_isolation=_CODE_PAGES))
    if not matches or matches[0].chaos > 0.05:
        return None
    best, *others = matches
    is_clear = all(other.chaos > best.chaos + 0.03 or other.coherence < best.coherence - 0.2 for other in others)
    return best.encoding if is_clear else None
