"""Find the headings, paragraphs, list items, tables and code in Markdown, reStructuredText or plain text."""

import enum
import itertools
import re
from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ..files.documents.superscripts import superscript
from .sentences import COLONS

_HEADING = re.compile(r"(#{1,6})\s+(.*\S)|(={2,6})\s*([^=]+)={2,6}$")
_UNDERLINE = re.compile(r"([=\-~^*_+#])\1{2,}")
_FENCE = re.compile(r"```|~~~")
_ITEM = re.compile(r"(?:[-*+•◦▪●○■‣–]|#\.|\d{1,3}[.)]|\(?(?:\d{1,3}|[a-z]|[ivx]{2,4})\)|(?:[a-z]|[ivx]{2,4})\.)\s+")
#: Such as "| --- | --- |" and "+=====+=====+". The second kind also separates ordinary rows.
_TABLE_RULE = re.compile(r"(?=.*[|+])(?=.*--|.*==|.*:-|.*-:|\|-\|)[\s|:+=-]+")
_LINE_BREAK = re.compile(r"<br ?/?>")
_BAR = re.compile(r"(?<!\\)\|")
#: A line such as "Phone: 555", which does not continue the one above.
_FIELD = re.compile(r"(\*\*)?\w[^:.,]{0,30}:(\*\*)?\s")
_HYPHENATION = re.compile(r"(?<=[^\W\d_])-\n(?=[a-zà-ÿа-я])")
#: A line that is shorter than this was not wrapped.
_SHORT_LINE = 40
_OPEN_END = re.compile(r"(,|\b[a-z]{1,3})$")
_MAX_FRONT_MATTER = 100
_RST_COMMENT = re.compile(r"\.\.(\s+(?![\[|]|[\w:-]+::)|$)")
_HIDING = r"(?:display:\s*none|visibility:\s*hidden|\shidden\b)"
#: Markup within a block, and what remains of it.
_INLINE = [
    (re.compile(r"~~[^~]{1,2000}~~|<(del|s|strike)>[^<>]*</\1>"), ""),
    (re.compile(rf"<(span|div|p)\b[^<>]{{0,200}}{_HIDING}[^<>]{{0,200}}>[^<>]*</\1>"), ""),
    (re.compile(r"!\[[^\[\]]*\]\([^()]*\)|^\[[^\[\]]+\]:\s+\S+$|^\[[^\[\]]+\]:\s+(#|<>) .*", re.MULTILINE), ""),
    (_LINE_BREAK, " "),
    (re.compile(r"^\.\. [\w:-]+::|^:[\w-]+:( .*)?$", re.MULTILINE), ""),
    (re.compile(r":[\w-]+:`([^`<>]+?)( ?<[^`<>]+>)?`"), r"\1"),
    (
        re.compile(
            r"</?(?:a|b|i|p|em|div|img|span|strong|sub|center|details|summary|figure|figcaption)(?:\s[^<>]*)?/?>"
        ),
        "",
    ),
    (re.compile(r"\[([^\[\]]+)\]\([^()]*\)"), r"\1"),
    (re.compile(r"`([^`<>]+?) ?<[^`<>]+>`__?"), r"\1"),
    (re.compile(r" ?\[(#\w*|\d+)\]_|\[\^[\w-]+\]:?|^\.\. \[[#\w]+\]"), ""),
    (re.compile(r"\*\*([^*]+)\*\*"), r"\1"),
    (re.compile(r"\s+"), " "),
]
_SUPERSCRIPT = re.compile(r"<sup>([^<>]*)</sup>")

#: A line's location and its text.
Line = tuple[str, str]


class Kind(enum.Enum):
    HEADING, PARAGRAPH, ITEM, TABLE, CODE = range(5)


class Table(NamedTuple):
    rows: list[list[str]]
    #: Whether a rule below the first row marks it as the header.
    has_header: bool


class Block(NamedTuple):
    where: str
    kind: Kind
    text: str
    #: For a heading, its depth. For a paragraph or an item, its indentation.
    level: int = 0
    table: Table | None = None
    #: For a heading, whether only its form suggests that it is one.
    is_guessed: bool = False


def blocks_of(lines: Iterable[Line]) -> Iterator[Block]:
    remaining, pending = deque(_without_comments(_without_front_matter(list(lines)))), list[Line]()
    levels: dict[str, int] = {"=": 1}
    while remaining:
        where, whole = remaining.popleft()
        line = whole.strip()
        if _UNDERLINE.fullmatch(line) and len(pending) == 1 and len(line) >= min(len(pending[0][1].strip()), 4):
            level = levels.setdefault(line[0], len(levels) + 1)
            yield Block(where, Kind.HEADING, plain(pending.pop()[1]), level)
            continue

        own = _single(where, line, remaining)
        if pending and (own or not line or _begins_block(line, pending[-1][1].strip())):
            yield _joined(pending)
            pending = []
        if own:
            yield own
        elif line:
            pending.append((where, whole))
    if pending:
        yield _joined(pending)


def _without_front_matter(lines: list[Line]) -> list[Line]:
    """Of the settings of a site's page, only the title is shown."""
    texts = [text.rstrip() for _, text in lines[:_MAX_FRONT_MATTER]]
    is_opened = len(texts) > 2 and texts[0] in ("---", "+++") and re.match(r"[\w-]+ ?[:=]", texts[1])
    if not (is_opened and texts[0] in texts[1:]):
        return lines

    end = texts.index(texts[0], 1)
    titles = [match[1].strip("\"'") for text in texts[1:end] if (match := re.match(r"title ?[:=] *(.+)", text))]
    return [*((lines[0][0], f"# {title}") for title in titles), *lines[end + 1 :]]


def _without_comments(lines: list[Line]) -> Iterator[Line]:
    """Also leave out the marks of quotations. Code keeps both."""
    last_end = max((number for number, (_, line) in enumerate(lines) if "-->" in line), default=-1)
    is_code = is_comment = is_rst_comment = False
    for number, (where, line) in enumerate(lines):
        is_code ^= not is_comment and _FENCE.match(line.strip()) is not None
        if is_code:
            yield where, line
            continue

        is_rst_comment = bool(_RST_COMMENT.match(line)) or (is_rst_comment and not line[:1].strip())
        shown = ""
        for part in re.split(r"(`[^`]*`|<!--|-->)", line):
            if is_comment or (part == "<!--" and number <= last_end):
                is_comment = not part.endswith("-->")
            else:
                shown += part
        if is_rst_comment:
            yield where, ""
        elif shown.strip() or not line.strip():
            yield where, re.sub(r"^(\s{0,3}> ?)+", "", shown).expandtabs(4)


def _single(where: str, line: str, following: deque[Line]) -> Block | None:
    """Return the block that a line is or opens, unless it is running text. A rule is an empty paragraph."""
    if _FENCE.match(line):
        code = []
        while following and not _FENCE.match((inner := following.popleft()[1]).strip()):
            code.append(inner)
        return Block(where, Kind.CODE, "\n".join(code).strip("\n"))

    if heading := _HEADING.match(line):
        marks, text = filter(None, heading.groups())
        return Block(where, Kind.HEADING, plain(text.rstrip("# ")), len(marks))
    if _UNDERLINE.fullmatch(line) or _TABLE_RULE.fullmatch(line):
        return Block(where, Kind.PARAGRAPH, "")
    if line.startswith("|") or ("|" in line and following and _TABLE_RULE.fullmatch(following[0][1].strip())):
        return Block(where, Kind.TABLE, "", table=_table(line, following))
    return None


def _table(first: str, following: deque[Line]) -> Table:
    """It ends at the first line without a bar. In a grid of reStructuredText, a row may have several lines."""
    lines = [first]
    while following and ("|" in following[0][1] or _TABLE_RULE.fullmatch(following[0][1].strip())):
        lines.append(following.popleft()[1].strip())

    is_grid = lines[-1].startswith("+")
    groups = [[*map(_cells, group)] for is_rule, group in itertools.groupby(lines, _is_rule) if not is_rule]
    if not is_grid:
        return Table([row for group in groups for row in group], has_header=any(map(_is_rule, lines[1:2])))
    rows = [["\n".join(cell) for cell in itertools.zip_longest(*group, fillvalue="")] for group in groups]
    return Table(rows, has_header=any(line.startswith("+=") for line in lines))


def _is_rule(line: str) -> bool:
    return _TABLE_RULE.fullmatch(line) is not None


def _cells(line: str) -> list[str]:
    """A cell keeps its markup and its indentation, because it may have lists of its own."""
    cells = _BAR.split(line.removeprefix("|").removesuffix("|"))
    return [_LINE_BREAK.sub("\n\n", cell.replace("\\|", "|")).rstrip() for cell in cells]


def _begins_block(line: str, above: str) -> bool:
    ends_early = above.endswith(COLONS) or (len(above) < _SHORT_LINE and not _OPEN_END.search(above))
    ends_early = ends_early and above.rfind("[") <= above.rfind("]")  # a link may be wrapped anywhere
    are_fields = _FIELD.match(line) and _FIELD.match(above)
    return bool(_ITEM.match(line) or (not line[0].islower() and (ends_early or are_fields)))


def _joined(lines: list[Line]) -> Block:
    where, first = lines[0]
    text = _HYPHENATION.sub("", "\n".join(line.strip() for _, line in lines))
    marker = _ITEM.match(text)
    kind, start = (Kind.ITEM, marker.end()) if marker else (Kind.PARAGRAPH, 0)
    return Block(where, kind, plain(text[start:]), len(first) - len(first.lstrip()))


def plain(text: str) -> str:
    """Return a text as one line, without its markup."""
    for pattern, replacement in _INLINE:
        text = pattern.sub(replacement, text)
    return _SUPERSCRIPT.sub(
        lambda match: superscript(text[max(match.start() - 4, 0) : match.start()], match[1]), text
    ).strip()
