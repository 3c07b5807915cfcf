"""Convert HTML to blocks of Markdown. Links and emphasis leave only their text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from .html_tables import layout_tables, markdown_of_table
from .superscripts import superscript

if TYPE_CHECKING:
    from justhtml import Node, Text

_HEADINGS = {f"h{level}": "#" * level + " " for level in range(1, 7)}
_BLOCKS = {
    *_HEADINGS,
    *"address article aside blockquote caption center dd details div dl dt fieldset figcaption figure footer".split(),
    *"form header hr legend li main nav ol p section summary table td th tr ul".split(),
}
#: A bold paragraph of up to this many characters is a heading.
_MAX_HEADING = 80
#: A block of nothing but links is part of a menu, unless it shows an address.
_ADDRESS = re.compile(r"\w@\w|://|www\.")
_MAX_DEPTH = 8


class _Place(NamedTuple):
    """What the elements around a node make of it."""

    #: The number of items that it is in.
    depth: int = 0
    is_linked: bool = False
    is_bold: bool = False

    def within(self, name: str) -> _Place:
        depth = min(self.depth + (name in ("li", "dd")), _MAX_DEPTH)
        return _Place(depth, self.is_linked or name == "a", self.is_bold or name in ("b", "strong"))


def markdown_of(root: Node) -> list[str]:
    """Return the paragraphs. The items of a list make one."""
    groups: list[list[str]] = []
    for block in _Writer(layout_tables(root)).blocks(root):
        if groups and groups[-1][-1].lstrip().startswith("- ") and block.lstrip().startswith("- "):
            groups[-1].append(block)
        else:
            groups.append([block])
    return ["\n".join(group) for group in groups]


def text_of(element: Node) -> str:
    """Return the text of a table's cell as one line of Markdown."""
    return "<br>".join(_Writer(set(), is_in_cell=True).blocks(element)).replace("\n", "<br>")


class _Writer:
    """Walks the tree without recursion, because each ``div`` that is not closed nests the next one."""

    def __init__(self, for_layout: set[int], is_in_cell: bool = False) -> None:
        self._for_layout, self._is_in_cell = for_layout, is_in_cell
        self._pieces: list[str] = []
        self._prefix, self._depth = "", 0
        #: The characters of the current block that are in links, and that are bold.
        self._linked = self._bold = 0

    def blocks(self, root: Node) -> Iterator[str]:
        from justhtml import Text

        pending: list[tuple[Node | Text | None, _Place]] = [(None, _Place()), (root, _Place())]
        while pending:
            node, place = pending.pop()
            if node is None:  # the end of a block
                yield from self._finish()
                self._prefix = ""
            elif isinstance(node, Text):
                self._add(node.data or "", place)
            elif node.name == "sup":
                self._add(superscript("".join(self._pieces[-2:])[-4:], node.to_text("")), place)
            elif not self._is_in_cell and (whole := self._whole_blocks(node)):
                yield from self._finish()
                yield from whole
            else:
                if node.name in _BLOCKS:
                    yield from self._finish()
                    self._prefix = "- " if node.name in ("li", "dd") else _HEADINGS.get(node.name, self._prefix)
                    pending.append((None, place))
                self._pieces += ["\n"] * (node.name == "br")
                inner = place.within(node.name)
                pending += [(child, inner) for child in reversed(node.children or ())]

    def _whole_blocks(self, element: Node) -> list[str]:
        if element.name == "pre" and (code := _code_in(element)).strip():
            return [f"```\n{code}\n```"]
        if element.name == "table" and id(element) not in self._for_layout:
            return markdown_of_table(element, text_of)
        return []

    def _add(self, text: str, place: _Place) -> None:
        shown = re.sub("[\u200b\xad]", "", text)
        self._pieces.append(re.sub(r"\s+", " ", shown))
        length = len("".join(shown.split()))
        self._linked += length * place.is_linked
        self._bold += length * place.is_bold
        self._depth = place.depth if length else self._depth

    def _finish(self) -> Iterator[str]:
        lines = [" ".join(line.split()) for line in "".join(self._pieces).split("\n")]
        text = re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).strip()
        length = len("".join(text.split()))
        is_menu, is_bold = (count == length and not self._is_in_cell for count in (self._linked, self._bold))
        self._pieces, self._linked, self._bold = [], 0, 0
        if not text:
            return

        prefix, self._prefix = self._prefix, ""
        if is_bold and not (prefix or self._depth) and length <= _MAX_HEADING and not re.search(r"[.!:]$|: ", text):
            prefix = _HEADINGS["h6"]
        if prefix.startswith("#"):
            yield ("" if self._is_in_cell else prefix) + " ".join(text.split())
        elif not is_menu or _ADDRESS.search(text):
            indentation = "  " * self._depth
            yield indentation[len(prefix) :] + prefix + text.replace("\n", f"\n{indentation}")


def _code_in(element: Node) -> str:
    from justhtml import Text

    pieces, pending = list[str](), list["Node | Text"]([element])
    while pending:
        node = pending.pop()
        if isinstance(node, Text):
            pieces.append(node.data or "")
        else:
            pieces += ["\n"] * (node.name == "br")
            pending += reversed(node.children or ())
    return "".join(pieces).strip("\n")
