"""Convert HTML to blocks of Markdown. Links and emphasis leave only their text."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...rows.report import require

if TYPE_CHECKING:
    from bs4.element import PageElement, Tag

_HEADINGS = {f"h{level}": "#" * level + " " for level in range(1, 7)}
_BLOCKS = {
    *_HEADINGS,
    *"address article blockquote caption dd div dl dt figcaption figure".split(),
    *"hr li ol p section summary table td tr ul".split(),
}
#: A bold paragraph of up to this many characters is a heading.
_MAX_HEADING = 80
#: A block of nothing but links is part of a menu, unless it shows an address.
_ADDRESS = re.compile(r"\w@\w|://|www\.")


def parse(html: str) -> Tag:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about XHTML, and about texts that look like a file's name
        page: Tag = require("bs4", "HTML and Word files").BeautifulSoup(html, "html.parser")
    return page


def markdown_of(root: Tag) -> list[str]:
    """Return the paragraphs. The items of a list, and the rows of a table, make one."""
    groups: list[list[str]] = []
    for block in _Writer().blocks(root):
        if groups and block[:2] == groups[-1][0][:2] and block.startswith(("- ", "| ")):
            groups[-1].append(block)
        else:
            groups.append([block])
    return ["\n".join(group) for group in groups]


class _Writer:
    """Walks the tree without recursion, because each paragraph that is not closed nests the next one."""

    def __init__(self) -> None:
        self._pieces: list[str] = []
        self._prefix = ""
        #: The characters of the current block that are in links, and that are bold.
        self._linked = self._bold = 0

    def blocks(self, root: Tag) -> Iterator[str]:
        from bs4.element import NavigableString, Tag

        pending: list[PageElement | None] = [None, root]
        while pending:
            node = pending.pop()
            if node is None:  # the end of a block
                yield from self._finish()
                self._prefix = ""
            elif type(node) is NavigableString:  # and not a comment
                self._add(node)
            elif isinstance(node, Tag) and (whole := _whole_block(node)):
                yield from self._finish()
                yield whole
            elif isinstance(node, Tag):
                if node.name in _BLOCKS:
                    yield from self._finish()
                    self._prefix = "- " if node.name == "li" else _HEADINGS.get(node.name, self._prefix)
                    pending.append(None)
                self._pieces += ["\n"] * (node.name == "br")
                pending += reversed(node.contents)

    def _add(self, text: PageElement) -> None:
        shown = re.sub("[\u200b\xad]", "", str(text))
        self._pieces.append(re.sub(r"\s+", " ", shown))
        parents = {each.name for each in (text.parent, text.parent and text.parent.parent) if each}
        length = len("".join(shown.split()))
        self._linked += length * ("a" in parents)
        self._bold += length * bool(parents & {"b", "strong"})

    def _finish(self) -> Iterator[str]:
        lines = [" ".join(line.split()) for line in "".join(self._pieces).split("\n")]
        text = re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).strip()
        length = len("".join(text.split()))
        is_menu, is_bold = self._linked == length, self._bold == length
        self._pieces, self._linked, self._bold = [], 0, 0
        if not text:
            return

        prefix, self._prefix = self._prefix, ""
        if is_bold and not prefix and length <= _MAX_HEADING and not re.search(r"[.!]$|: ", text):
            prefix = _HEADINGS["h6"]
        if prefix.startswith("#"):
            yield prefix + " ".join(text.split())
        elif not is_menu or _ADDRESS.search(text):
            yield prefix + text


def _whole_block(element: Tag) -> str:
    """Return code, or the row of a table. A table that only lays out the page has blocks in its cells."""
    if element.name == "pre" and element.get_text().strip():
        for line_break in element.find_all("br"):
            line_break.replace_with("\n")
        code = element.get_text().strip("\n")
        return f"```\n{code}\n```"
    if element.name != "tr" or element.find(["table", "tr", "pre", *_HEADINGS]):
        return ""

    cells = element.find_all(["td", "th"], recursive=False)
    texts = [" ".join(cell.get_text(" ").replace("|", "/").split()) for cell in cells]
    return f"| {' | '.join(texts)} |" if len(texts) > 1 and any(texts) else ""
