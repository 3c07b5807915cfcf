"""Read a Word file. mammoth converts it to HTML, without its headers and footers."""

import zipfile
from pathlib import Path

from ...rows.report import DataError, require, shorten
from .markup import markdown_of, parse

#: Several thousand pages. A small file can unpack to any size.
_MAX_XML = 30_000_000
_STYLES = "\n".join(
    [
        "p[style-name='Title'] => h1:fresh",
        *(f"p[style-name='Heading {level}'] => h{level + 1}:fresh" for level in range(1, 6)),
        "p[style-name^='toc'] => !",
    ]
)


def is_word(path: Path) -> bool:
    try:
        with zipfile.ZipFile(path) as archive:
            return any(name.startswith("word/document") for name in archive.namelist())
    except zipfile.BadZipFile:
        return False


def read_word(path: Path) -> list[str]:
    if not is_word(path):
        raise DataError(f"{path} is damaged, or is not a Word file. Open it in Word, and save it again as .docx")
    with zipfile.ZipFile(path) as archive:
        size = sum(each.file_size for each in archive.infolist() if each.filename.endswith((".xml", ".rels")))
    if size > _MAX_XML:
        raise DataError(
            f"{path} unpacks to {size / 1e6:,.0f} MB, but at most {_MAX_XML // 10**6} MB are read. Split it"
        )

    mammoth = require("mammoth", "Word files")
    try:
        with path.open("rb") as file:
            html = mammoth.convert_to_html(file, style_map=_STYLES, convert_image=lambda image: []).value
    except Exception as error:  # those of zipfile, zlib, the XML parser and mammoth have no common base class
        raise DataError(f"{path} is damaged ({shorten(str(error), 100)}). Open it in Word, and save it again") from None
    return markdown_of(parse(html))
