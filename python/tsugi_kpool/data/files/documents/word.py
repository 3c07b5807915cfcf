"""Read a Word file. mammoth converts it to HTML, without its headers, footers, comments and deleted text."""

from __future__ import annotations

import io
import re
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING
from xml.etree import ElementTree

from ...rows.report import DataError, require, shorten
from .elements import attribute, parse, remove, remove_hidden, select
from .markup import markdown_of, text_of

if TYPE_CHECKING:
    from justhtml import Node

#: Several thousand pages. A small file can unpack to any size.
_MAX_XML = 30_000_000
_STYLES = "\n".join(
    [
        "p[style-name='Title'] => h1:fresh",
        *(f"p[style-name='Heading {level}'] => h{level + 1}:fresh" for level in range(1, 6)),
        "p[style-name^='toc'] => !",
    ]
)
_WITH_TEXT = re.compile(r"word/(document\d*|footnotes|endnotes)\.xml")
#: The properties of text that is hidden or struck.
_HIDING = ("vanish", "strike", "dstrike")
#: A footnote at its mark, with the rest of its sentence, or with the end of the sentence before it.
_NOTE = re.compile(r"([.!?]?)\ue000([^\ue001]*)\ue001((?:[^.!?:|\n\ue000]|[.:](?=\w))*)")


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
        html = mammoth.convert_to_html(
            _without_hidden_text(path), style_map=_STYLES, convert_image=lambda image: []
        ).value
    except Exception as error:  # those of zipfile, zlib, the XML parser and mammoth have no common base class
        raise DataError(f"{path} is damaged ({shorten(str(error), 100)}). Open it in Word, and save it again") from None

    page = parse(html)
    _move_notes_to_marks(page)
    remove_hidden(page)
    return [_NOTE.sub(_in_parentheses, block) for block in markdown_of(page)]


def _without_hidden_text(path: Path) -> io.BytesIO:
    """Return a copy of the file's XML. mammoth would convert hidden text like any other."""
    copy = io.BytesIO()
    with zipfile.ZipFile(path) as archive, zipfile.ZipFile(copy, "w") as new:
        has_styles = "word/styles.xml" in archive.namelist()
        styles = ElementTree.fromstring(archive.read("word/styles.xml")).iterfind("{*}style") if has_styles else ()
        hiding = {_value(style, "styleId") for style in styles if _hides(style)}

        for name in archive.namelist():
            if _WITH_TEXT.fullmatch(name):
                new.writestr(name, _without_hidden_runs(archive.read(name), hiding))
            elif name.endswith((".xml", ".rels")):
                new.writestr(name, archive.read(name))
    return copy


def _without_hidden_runs(xml: bytes, hiding_styles: set[str]) -> bytes:
    root = ElementTree.fromstring(xml)

    def has_hiding_style(element: ElementTree.Element, path: str) -> bool:
        return any(_value(style, "val") in hiding_styles for style in element.iterfind(path))

    paragraphs = [each for each in root.iterfind(".//{*}p") if has_hiding_style(each, "{*}pPr/{*}pStyle")]
    runs = [each for each in root.iterfind(".//{*}r") if _hides(each) or has_hiding_style(each, "{*}rPr/{*}rStyle")]
    for element in (*paragraphs, *runs):
        for text in element.iterfind(".//{*}t"):
            text.text = ""
    return bytes(ElementTree.tostring(root))


def _hides(run_or_style: ElementTree.Element) -> bool:
    properties = (each for name in _HIDING for each in run_or_style.iterfind(f"{{*}}rPr/{{*}}{name}"))
    return any(_value(each, "val") not in ("0", "false", "off") for each in properties)


def _value(element: ElementTree.Element, name: str) -> str:
    """Return an attribute in either of Word's two namespaces."""
    return next((value for key, value in element.attrib.items() if key.endswith(f"}}{name}")), "")


def _move_notes_to_marks(page: Node) -> None:
    """A footnote often limits its sentence, and means nothing at the end of the document."""
    from justhtml import Text

    remove(select(page, "a[href*='note-ref-']"))
    notes = {f"#{attribute(note, 'id')}": note for note in select(page, "li[id^=footnote-], li[id^=endnote-]")}
    for link in select(page, "sup > a"):
        note = notes.pop(attribute(link, "href"), None)
        if note and link.parent:
            link.parent.name = "span"
            link.parent.children = [Text(f"\ue000{_text_of_note(note)}\ue001")]
            note.children = []


def _text_of_note(note: Node) -> str:
    return " ".join(text_of(note).removeprefix("- ").replace("<br>", " ").split())


def _in_parentheses(match: re.Match[str]) -> str:
    end, note, rest = match.groups()
    remark = f" ({note.rstrip('.')})" if note else ""
    if end:
        return f"{remark}{end}{rest}"
    return f"{rest.rstrip()}{remark}{rest[len(rest.rstrip()) :]}"
