"""Parse HTML as browsers do, and remove what a reader does not see or is not meant to read."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from ...rows.report import require

if TYPE_CHECKING:
    from justhtml import Node

_NOT_TEXT = "head, script, style, noscript, template, svg, iframe, button, select, dialog"
_HIDDEN = "[hidden], [aria-hidden=true], s, del, strike, [role=doc-noteref], [role=doc-backlink], [role=doc-pagebreak]"
_HIDING = re.compile(
    r"display\s*:\s*none|visibility\s*:\s*hidden|text-decoration[\w-]{0,5}\s*:[^;]{0,40}line-through", re.I
)
_SIMPLE_SELECTOR = re.compile(r"[a-z]*([.#][A-Za-z_][\w-]*)")


def parse(html: str) -> Node:
    page: Node = require("justhtml", "HTML and Word files").JustHTML(html, sanitize=False).root
    return page


def select(root: Node, selector: str) -> list[Node]:
    from justhtml import Node

    return [each for each in root.query(selector) if isinstance(each, Node)]


def attribute(element: Node, name: str) -> str:
    return (element.attrs or {}).get(name) or ""


def remove(elements: Iterable[Node]) -> None:
    """Each parent's children are rebuilt once, because removing them one by one takes quadratic time."""
    removed = {id(element): element for element in elements}
    parents = {id(each.parent): each.parent for each in removed.values() if each.parent}
    for parent in parents.values():
        parent.children = [child for child in parent.children or () if id(child) not in removed]


def remove_hidden(page: Node) -> None:
    hidden_names = _hidden_by_style_sheets(page)
    styled = [each for each in select(page, "[style], [class], [id]") if _is_hidden(each, hidden_names)]
    # A raised link within the page is a footnote's mark.
    marks = [link.parent for link in select(page, "sup > a[href^='#']") if link.parent]
    marks += [raised.parent for raised in select(page, "a[href^='#'] > sup") if raised.parent]
    remove([*select(page, f"{_NOT_TEXT}, {_HIDDEN}"), *styled, *marks])


def _is_hidden(element: Node, hidden_names: set[str]) -> bool:
    """A page may hide its whole body until its scripts have run."""
    names = {f"#{attribute(element, 'id')}", *(f".{name}" for name in attribute(element, "class").split())}
    is_hidden = _HIDING.search(attribute(element, "style")) or names & hidden_names
    return bool(is_hidden) and element.name not in ("html", "body")


def _hidden_by_style_sheets(page: Node) -> set[str]:
    """Return the classes and IDs that the page's own rules always hide."""
    hidden, shown = set[str](), set[str]()
    for selectors, declarations, is_conditional in _rules("".join(each.to_text() for each in select(page, "style"))):
        if _HIDING.search(declarations) and not is_conditional:
            simple = (_SIMPLE_SELECTOR.fullmatch(selector.strip()) for selector in selectors.split(","))
            hidden.update(match[1] for match in simple if match)
        elif re.search("display|visibility", declarations) and not _HIDING.search(declarations):
            shown.update(re.findall(r"[.#][\w-]+", selectors))
    return hidden - shown


def _rules(css: str) -> Iterator[tuple[str, str, bool]]:
    """Yield the selectors and the declarations of each rule, and whether it is within one such as ``@media``."""
    opened = list[str]()
    parts = re.split(r"([{}])", re.sub(r"/\*.*?(\*/|\Z)", "", css, flags=re.DOTALL))
    for text, brace in zip(parts[::2], parts[1::2]):
        if brace == "{":
            opened.append(text)
        elif opened:
            yield opened.pop(), text, bool(opened)
