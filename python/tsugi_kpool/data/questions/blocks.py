"""Find the headings, paragraphs, list items, table rows and code in Markdown, reStructuredText or plain text."""

import enum
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

_HEADING = re.compile(r"(#{1,6})\s+(.*\S)|(={2,6})\s*([^=]+)={2,6}$")
_UNDERLINE = re.compile(r"([=\-~^*_+#])\1{2,}")
_FENCE = re.compile(r"```|~~~")
_ITEM = re.compile(r"(?:[-*+•◦▪‣–]|\d{1,3}[.)])\s+")
_TABLE_RULE = re.compile(r"[|+][\s|:+=-]+")
#: A line such as "Phone: 555", which does not continue the one above.
_FIELD = re.compile(r"\w[^:.,]{0,30}:\s")
_HYPHENATION = re.compile(r"(?<=[^\W\d_])-\n(?=[a-zà-ÿа-я])")
#: A line that is shorter than this was not wrapped.
_SHORT_LINE = 40
_OPEN_END = re.compile(r"(,|\b[a-z]{1,3})$")
#: Markup within a line, and what remains of it.
_INLINE = [
    (re.compile(r"!\[[^\[\]]*\]\([^()]*\)|<!--[^<>]*-->|^\[[^\[\]]+\]:\s+\S+$|^(>\s?)+"), ""),
    (re.compile(r"</?(?:a|b|i|p|br|em|div|img|span|strong|sub|sup|center|details|summary)(?:\s[^<>]*)?/?>"), ""),
    (re.compile(r"\[([^\[\]]+)\]\([^()]*\)"), r"\1"),
    (re.compile(r"`([^`<>]+?) ?<[^`<>]+>`__?"), r"\1"),
    (re.compile(r" ?\[(#\w*|\d+)\]_|\[\^\w+\]:?|^\.\. \[[#\w]+\]"), ""),
    (re.compile(r"\*\*([^*]+)\*\*"), r"\1"),
    (re.compile(r"\s+"), " "),
]


class Kind(enum.Enum):
    HEADING, PARAGRAPH, ITEM, ROW, CODE = range(5)


class Block(NamedTuple):
    where: str
    kind: Kind
    text: str
    #: For a heading, its depth.
    level: int = 0


def blocks_of(lines: Iterable[tuple[str, str]]) -> Iterator[Block]:
    remaining, pending = iter(lines), list[tuple[str, str]]()
    levels: dict[str, int] = {"=": 1}
    for where, line in remaining:
        line = line.strip()
        if _UNDERLINE.fullmatch(line) and len(pending) == 1 and len(line) >= min(len(pending[0][1]), 4):
            level = levels.setdefault(line[0], len(levels) + 1)
            yield Block(where, Kind.HEADING, _plain(pending.pop()[1]), level)
            continue

        own = _single(where, line, remaining)
        if pending and (own or not line or _begins_block(line, pending[-1][1])):
            yield _joined(pending)
            pending = []
        if own:
            yield own
        elif line:
            pending.append((where, line))
    if pending:
        yield _joined(pending)


def _single(where: str, line: str, following: Iterator[tuple[str, str]]) -> Block | None:
    """Return the block that a line is or opens, unless it is running text. A rule is an empty row."""
    if _FENCE.match(line):
        code = []
        for _, inner in following:
            if _FENCE.match(inner.strip()):
                break
            code.append(inner)
        return Block(where, Kind.CODE, "\n".join(code).strip("\n"))

    if heading := _HEADING.match(line):
        marks, text = filter(None, heading.groups())
        return Block(where, Kind.HEADING, _plain(text.rstrip("# ")), len(marks))
    if _UNDERLINE.fullmatch(line) or _TABLE_RULE.fullmatch(line):
        return Block(where, Kind.ROW, "")
    if line.startswith("|"):
        return Block(where, Kind.ROW, _plain(line.strip("| ")))
    return None


def _begins_block(line: str, above: str) -> bool:
    ends_early = len(above) < _SHORT_LINE and not _OPEN_END.search(above)
    are_fields = _FIELD.match(line) and _FIELD.match(above)
    return bool(_ITEM.match(line) or (not line[0].islower() and (ends_early or are_fields)))


def _joined(lines: list[tuple[str, str]]) -> Block:
    text = _HYPHENATION.sub("", "\n".join(_plain(line) for _, line in lines)).replace("\n", " ")
    marker = _ITEM.match(text)
    return Block(lines[0][0], Kind.ITEM if marker else Kind.PARAGRAPH, _plain(text[marker.end() if marker else 0 :]))


def _plain(text: str) -> str:
    for pattern, replacement in _INLINE:
        text = pattern.sub(replacement, text)
    return text.strip()
