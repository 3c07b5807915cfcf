"""Read the article of a web page, without the site's navigation."""

from __future__ import annotations

import codecs
import re
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from ...rows.report import DataError, Report
from ..decoding import find_encoding, open_text
from .elements import parse, remove, remove_hidden, select
from .markup import markdown_of

if TYPE_CHECKING:
    from justhtml import Node

_CHARSET = re.compile(rb"""<meta[^<>]{0,200}charset=["']?([\w-]+)""", re.IGNORECASE)
_CHAT_EXPORTS = {'class="message default clearfix': "Telegram", 'class="chatlog__message': "Discord"}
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
    title = " ".join("".join(each.to_text() for each in select(page, "head > title")).split())
    remove_hidden(page)

    lengths = _lengths(page)
    article = _article_of(page, lengths)
    # A site may give such a class to its whole page.
    remove(each for each in select(article, _AROUND) if 2 * lengths[id(each)] < lengths[id(article)])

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


def _article_of(page: Node, lengths: Counter[int]) -> Node:
    """Return the one element that is marked as the content, if it has much of the text."""
    for selector in ("article", "main, [role=main]"):
        found = select(page, selector)
        if len(found) == 1 and 3 * lengths[id(found[0])] > lengths[id(page)]:
            return found[0]
    return page


def _lengths(page: Node) -> Counter[int]:
    """Return the number of characters within each element, by its ID."""
    from justhtml import Text

    lengths = Counter[int]()
    for element in reversed([page, *select(page, "*")]):
        for child in element.children or ():
            lengths[id(element)] += len((child.data or "").strip()) if isinstance(child, Text) else lengths[id(child)]
    return lengths
