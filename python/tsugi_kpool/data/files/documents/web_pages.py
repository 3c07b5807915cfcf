"""Read the article of a web page, without the site's navigation."""

from __future__ import annotations

import codecs
import re
from pathlib import Path
from typing import TYPE_CHECKING

from ...rows.report import DataError, Report
from ..decoding import find_encoding, open_text
from .markup import markdown_of, parse

if TYPE_CHECKING:
    from bs4 import Tag

_CHARSET = re.compile(rb"""<meta[^<>]{0,200}charset=["']?([\w-]+)""", re.IGNORECASE)
_CHAT_EXPORTS = {'class="message default clearfix': "Telegram", 'class="chatlog__message': "Discord"}
_HIDDEN = "head, script, style, noscript, template, svg, iframe, button, select, dialog, [hidden], [aria-hidden=true]"
_AROUND = (
    "nav, aside, footer, body > header, [role=navigation], [role=banner], [role=contentinfo], [role=search], "
    "#footer, #sidebar, #toc, #comments, .footer, .sidebar, .navbar, .navbox, .toc, .breadcrumb, .sr-only, "
    "[class*=cookie], .headerlink, .mw-editsection, sup.reference"
)


def read_web_page(path: Path, encoding: str | None, report: Report) -> list[str]:
    with open_text(path, find_encoding(path, encoding or _declared_encoding(path), report)) as file:
        text = file.read()
    for mark, program in _CHAT_EXPORTS.items():
        if mark in text:
            raise DataError(f"{path} is a chat from {program} in HTML. Export it as JSON, and pass --assistant SPEAKER")

    page = parse(text)
    title = " ".join(page.title.get_text().split()) if page.title else ""
    for element in page.select(_HIDDEN):
        element.extract()

    article = _article_of(page)
    length = _length(article)
    for element in article.select(_AROUND):
        if 2 * _length(element) < length:  # a site may give such a class to its whole page
            element.extract()

    blocks = markdown_of(article)
    has_title = any(block.startswith("# ") for block in blocks)
    return [f"# {title}", *blocks] if blocks and title and not has_title else blocks


def _declared_encoding(path: Path) -> str | None:
    with path.open("rb") as file:
        declared = _CHARSET.search(file.read(4096))
    try:
        name = codecs.lookup(declared[1].decode()).name if declared else None
    except LookupError:
        return None
    return {"iso8859-1": "cp1252", "ascii": None, "utf-8": None}.get(name or "", name)  # as browsers read them


def _article_of(page: Tag) -> Tag:
    """Return the one element that is marked as the content, if it has much of the text."""
    for selector in ("article", "main, [role=main]"):
        found = page.select(selector, limit=2)
        if len(found) == 1 and 3 * _length(found[0]) > _length(page):
            return found[0]
    return page


def _length(element: Tag) -> int:
    return sum(map(len, element.stripped_strings))
