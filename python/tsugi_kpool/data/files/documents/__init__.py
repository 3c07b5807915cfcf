"""Read PDF, Word and HTML files as lines of Markdown, in which headings, lists and tables survive.

A page's external style sheets are not read. In a folder, a file that cannot be read is left out with a warning. If the
folder has a table that can be trained, these files are read only for ``--goal answer``.
"""

from collections.abc import Iterator
from pathlib import Path

from ...rows.report import DataError, Report
from ..folders import document_format_of
from .pdf import read_pdf
from .web_pages import read_web_page
from .word import is_word, read_word

#: The libraries hold a whole document in memory, in many times its size.
_MAX_BYTES = {"pdf": 500_000_000, "word": 500_000_000, "html": 20_000_000}


def kind_of(path: Path, start: bytes) -> str | None:
    """Return the format of a document by its first bytes, or else by its name."""
    if start == b"%PDF":
        return "pdf"
    if start == b"PK\x03\x04" and is_word(path):
        return "word"
    named = document_format_of(path)
    return None if named == "word" and start == b"\xd0\xcf\x11\xe0" else named  # which decoding.py explains


def read_document(path: Path, kind: str, encoding: str | None, report: Report) -> Iterator[tuple[str, str]]:
    """Yield the location and the text of each line."""
    report.has_corrected_reader = True
    size = path.stat().st_size
    if size > _MAX_BYTES[kind]:
        raise DataError(
            f"{path} has {size / 1e6:,.0f} MB, but at most {_MAX_BYTES[kind] // 10**6} MB are read. Split it"
        )
    if kind == "pdf":
        yield from read_pdf(path, report)
        return

    blocks = read_word(path) if kind == "word" else read_web_page(path, encoding, report)
    if not blocks:
        raise DataError(f"{path} has no text. Pictures, and what a page's scripts would show, are not read")
    for number, block in enumerate(blocks, 1):
        yield from ((f"{path}, paragraph {number}", line) for line in [*block.split("\n"), ""])
