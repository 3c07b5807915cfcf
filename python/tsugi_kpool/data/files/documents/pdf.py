"""Extract the lines of a PDF file with PDFium, and refuse one that has no readable text."""

from __future__ import annotations

import ctypes
import math
import re
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from ...rows.report import DataError, Report, counted, require
from .page_layout import Line, paragraphs_of, without_margins
from .superscripts import superscript

if TYPE_CHECKING:
    from pypdfium2 import PdfDocument, PdfPage, PdfTextPage

_MAX_PAGES = 5000
#: A page with a picture and fewer characters than this is a scan, perhaps with a stamp.
_MIN_CHARACTERS = 40
#: What fonts without a table of their characters give.
_UNREADABLE = re.compile(r"[\x00\x01\x03-\x08\x0e-\x1f\ud800-\udfff\ue000-\uf8ff\ufffd]")
#: PDFium joins a word that is hyphenated at the end of a line, and marks the place.
_LINE = re.compile(r"[^\r\n\x02\ufffe]+[\x02\ufffe]?")
_DIGITS = re.compile(r"\d+")
#: The largest size of a superscript, relative to that of its line.
_RAISED_SIZE = 0.8
_LIGATURE = re.compile("[\ufb00-\ufb06]")
_BOLD = re.compile(rb"bold|black|heavy|medi\b|CMBX", re.IGNORECASE)


def read_pdf(path: Path, report: Report) -> Iterator[tuple[str, str]]:
    pdfium = require("pypdfium2", "PDF files")
    try:
        with pdfium.PdfDocument(path) as document:
            pages, scans = _pages_of(document, path)
    except pdfium.PdfiumError as error:
        if re.search("password|security", str(error), re.IGNORECASE):
            raise DataError(f"{path} is encrypted. Open it with its password, and save a copy without one") from None
        raise DataError(f"{path} is damaged, or is not a PDF file: {error}") from None

    text = "".join(line.text for page in pages for line in page)
    if not text or 2 * len(scans) > len(pages):
        problem = (
            f"it has only pictures on {len(scans):,} of {counted(len(pages), 'page')}" if scans else "it has no text"
        )
        raise DataError(f"{path} looks like a scan: {problem}. Add the text with an OCR program, such as OCRmyPDF")
    if 10 * len(_UNREADABLE.findall(text)) > len(text):
        raise DataError(f"{path} has fonts whose text cannot be extracted. Use an OCR program, such as OCRmyPDF")
    for number in scans:
        report.add("ignored", "page", "a picture without text", f"{path}, page {number}")

    for number, line in paragraphs_of(without_margins(pages)):
        yield f"{path}, page {number}", _UNREADABLE.sub("", line)


def _pages_of(document: PdfDocument, path: Path) -> tuple[list[list[Line]], list[int]]:
    """Return the lines of each page, and the numbers of the pages that are scans."""
    if len(document) > _MAX_PAGES:
        raise DataError(f"{path} has {len(document):,} pages, but at most {_MAX_PAGES:,} are read. Split it")

    pages, scans = [], []
    for number, page in enumerate(document, 1):
        pages.append(list(_lines_of(page, number)))
        if sum(len(line.text) for line in pages[-1]) < _MIN_CHARACTERS and _has_picture(page):
            scans.append(number)
        page.close()
    return pages, scans


def _has_picture(page: PdfPage) -> bool:
    from pypdfium2 import raw

    return any(each.type == raw.FPDF_PAGEOBJ_IMAGE for each in page.get_objects())


def _lines_of(page: PdfPage, number: int) -> Iterator[Line]:
    from pypdfium2 import raw

    characters = page.get_textpage()
    codes = (raw.FPDFText_GetUnicode(characters, index) for index in range(characters.count_chars()))
    text = "".join(chr(code) if code < 0x110000 else "\ufffd" for code in codes)
    for match in _LINE.finditer(text):
        shown = [index for index in range(*match.span()) if not text[index].isspace()]
        if not shown:
            continue

        fonts = [_font_at(characters, index) for index in (shown[0], shown[len(shown) // 2], shown[-1])]
        _, bottom, _, _ = characters.get_charbox(shown[len(shown) // 2], loose=True)
        size, is_bold = sorted(size for size, _ in fonts)[1], all(is_bold for _, is_bold in fonts)
        left = characters.get_charbox(shown[0], loose=True)[0]
        if line := _cleaned(_with_superscripts(characters, text, match, size)):
            yield Line(number, line, bottom, size, is_bold, left)


def _with_superscripts(characters: PdfTextPage, text: str, line: re.Match[str], size: float) -> str:
    """Return a line in which the digits that are small and raised no longer join the number before them."""
    pieces, start = list[str](), line.start()
    for digits in _DIGITS.finditer(text, line.start() + 1, line.end()):
        if _font_at(characters, digits.end() - 1)[0] > _RAISED_SIZE * size:
            continue

        first = next(i for i in range(*digits.span()) if _font_at(characters, i)[0] <= _RAISED_SIZE * size)
        before = first - 1 - text[first - 1].isspace()
        if characters.get_charbox(first)[1] > characters.get_charbox(before)[1] + 0.2 * size:
            pieces += [
                text[start : before + 1],
                superscript(text[max(before - 3, 0) : before + 1], text[first : digits.end()]),
            ]
            start = digits.end()
    return "".join(pieces) + text[start : line.end()]


def _font_at(characters: PdfTextPage, index: int) -> tuple[float, bool]:
    """Return the size of a character on the page, and whether it is bold."""
    from pypdfium2 import raw

    matrix, name = raw.FS_MATRIX(), ctypes.create_string_buffer(256)
    raw.FPDFText_GetMatrix(characters, index, matrix)
    raw.FPDFText_GetFontInfo(characters, index, name, len(name), ctypes.c_int())
    size = raw.FPDFText_GetFontSize(characters, index) * math.hypot(matrix.c, matrix.d)
    return round(2 * abs(size)) / 2, _BOLD.search(name.value) is not None


def _cleaned(text: str) -> str:
    """Join surrogate pairs, spell out ligatures, and end a hyphenated line in a soft hyphen."""
    text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    text = _LIGATURE.sub(lambda match: unicodedata.normalize("NFKC", match[0]), text)
    return " ".join(re.sub("[\x02\ufffe]", "\xad", text).split())
