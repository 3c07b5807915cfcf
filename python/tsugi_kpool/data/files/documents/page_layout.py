"""Rebuild headings and paragraphs from the lines of pages, without running headers and page numbers."""

import itertools
import re
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

#: The lines at the top and at the bottom of a page that may be in its margins.
_MARGIN_LINES = 5
_PAGE_NUMBER = re.compile(
    r"\W*((page|p|seite|página|pagina)\W*)?(\d{1,4}|[ivx]{1,6})(\W+((of|von|de|sur) )?\d+)?\W*", re.I
)
#: A line of a table of contents.
_DOTTED = re.compile(r"(\. ?){5}\s*\w{1,4}$")
#: Symbol fonts have their bullets among the private characters, and Word's second level is the letter o.
_BULLET = re.compile(r"^([•◦▪●○■‣·\ue000-\uf8ff]\s*|o\s+(?=[A-Z]))")
_ITEM = re.compile(rf"{_BULLET.pattern}|([-*–]|\d{{1,3}}[.)]|\(?(\d{{1,3}}|[a-z]|[ivx]{{2,4}})\)|[a-z]\.)\s")
#: The points of indentation that become a space.
_SPACE = 5
#: Without dots, a table of contents has at least this many lines.
_MIN_CONTENTS = 8
_MAX_HEADING = 120


class Line(NamedTuple):
    page: int
    text: str
    #: Its distance from the bottom of the page, and the size of its font, in points.
    height: float
    size: float
    is_bold: bool
    #: Its distance from the left edge of the page.
    left: float


def without_margins(pages: Sequence[Sequence[Line]]) -> list[Line]:
    """Drop the lines in the margins that are page numbers, or that recur in their place with other numbers."""
    body = _body_size([line for page in pages for line in page])
    outer = [_outer_lines(page) for page in pages]
    in_margins = Counter(place for lines in outer for place in {_place_of(line, body) for line in lines})
    anywhere = Counter(place for page in pages for place in {_place_of(line, body) for line in page})
    least = 2 if len(pages) < 6 else 3

    def is_running(line: Line, page: Sequence[Line], is_outer: bool) -> bool:
        is_number = _PAGE_NUMBER.fullmatch(line.text) is not None
        is_on_most_pages = anywhere[_place_of(line, body)] > max(len(pages) / 2, 2)
        if is_on_most_pages and (is_number or line.size < body):  # such as a stamp at the side
            return True
        if (_ITEM.match(line.text) and not is_number) or line.text.endswith(":"):
            return False
        # "Chapter 2" may stand where "Chapter 1" stood, but is larger than the text.
        recurs = in_margins[_place_of(line, body)] >= least and line.size <= 1.15 * body
        return is_outer and (recurs or (is_number and _is_at_edge(line, page)))

    kept = (line for page, lines in zip(pages, outer) for line in page if not is_running(line, page, line in lines))
    return list(_without_contents((line for line in kept if not _DOTTED.search(line.text)), len(pages)))


def _without_contents(lines: Iterable[Line], pages: int) -> Iterator[Line]:
    """Drop a run of lines that end in rising numbers of later pages."""

    def page_named_by(line: Line) -> int:
        number = re.search(r"[^\W\d]\W* (\d{1,4})$", line.text[-20:])
        return int(number[1]) if number and line.page <= int(number[1]) <= 1.1 * pages else 0

    for has_numbers, group in itertools.groupby(lines, lambda line: page_named_by(line) > 0):
        run = list(group)
        numbers = [*map(page_named_by, run)]
        if not (has_numbers and len(run) >= _MIN_CONTENTS and numbers == sorted(numbers) and numbers[0] < numbers[-1]):
            yield from run


def _outer_lines(page: Sequence[Line]) -> list[Line]:
    """Return the first and the last lines of a page, if a gap sets them apart from the others."""
    ordered, found = sorted(page, key=lambda line: line.height), list[Line]()
    for lines in (ordered, ordered[::-1]):
        nearest = lines[: 2 * _MARGIN_LINES + 1]
        gaps = [abs(first.height - second.height) / max(first.size, 1) for first, second in itertools.pairwise(nearest)]
        found += nearest[: max((index + 1 for index, gap in enumerate(gaps[:_MARGIN_LINES]) if gap > 1.6), default=0)]
    return found


def _is_at_edge(line: Line, page: Sequence[Line]) -> bool:
    """A number that does not recur counts pages only in the first or the last two lines."""
    lower = sum(other.height < line.height for other in page)
    higher = sum(other.height > line.height for other in page)
    return min(lower, higher) < 2


def _place_of(line: Line, body: float) -> tuple[str, int]:
    """In a line that looks like running text, only a number at either end can count pages."""
    numbers = r"\d+" if len(line.text) < 30 or line.size < body else r"^\d+|\d+( ?(/|of) ?\d+)?$"
    return re.sub(numbers, "", line.text).strip(), round(line.height / 10)


def _body_size(lines: Sequence[Line]) -> float:
    characters = Counter[float]()
    for line in lines:
        characters[line.size] += len(line.text)
    return max(characters, key=characters.__getitem__, default=0.0)


def paragraphs_of(lines: Sequence[Line]) -> Iterator[tuple[int, str]]:
    """Yield the page and the Markdown of each heading and paragraph, and an empty line after it."""
    body = _body_size(lines)
    gaps = [above.height - line.height for above, line in itertools.pairwise(lines) if above.size == line.size == body]
    spacing = min(statistics.median([gap for gap in gaps if gap > 0] or [body]), 2.4 * body)
    width = statistics.median([len(line.text) for line in lines if line.size == body] or [0])
    sizes = sorted({line.size for line in lines if line.size > 1.1 * body}, reverse=True)
    has_bold_text = 2 * sum(line.is_bold for line in lines) > len(lines)

    groups: list[list[Line]] = []
    for line in lines:
        if groups and _continues(groups[-1][-1], line, spacing / max(body, 1), width):
            groups[-1].append(line)
        else:
            groups.append([line])

    margin: float | None = None  # that of the current list
    for group in groups:
        first, text = group[0], " ".join(line.text for line in group).replace("\xad ", "").replace("\xad", "")
        stands_out = first.size in sizes or (first.is_bold and first.size >= body and not has_bold_text)
        is_title = len(text) <= _MAX_HEADING and not text.endswith((".", ",")) and re.search(r"[^\W\d]", text)
        is_lead = text.endswith(":") and first.size not in sizes
        if stands_out and is_title and not (is_lead or _BULLET.match(text)):
            level = sizes.index(first.size) + 1 if first.size in sizes else len(sizes) + 1
            text = f"{'#' * min(level, 6)} {text}"

        # A paragraph to the right of a list's bullets continues its last item.
        if _ITEM.match(text):
            margin = first.left if margin is None else min(margin, first.left)
        elif margin is not None and (text.startswith("#") or not 0 < first.left - margin < 20 * _SPACE):
            margin = None
        indentation = 0 if margin is None else round((first.left - margin) / _SPACE) % 20
        yield first.page, " " * indentation + _BULLET.sub("- ", text)
        yield first.page, ""


def _continues(above: Line, line: Line, spacing: float, width: float) -> bool:
    """Return whether two lines are of one paragraph. ``spacing`` is the usual gap, in units of the font's size."""
    if _BULLET.fullmatch(above.text):  # which may be drawn apart from its text
        return True
    if _ITEM.match(line.text) or (above.text.endswith(":") and not line.text[0].islower()):
        return False

    is_in_sentence = line.text[0].islower() and not above.text.endswith((".", ":", "!", "?"))
    if above.text.endswith("\xad") or (is_in_sentence and above.size == line.size):
        return True
    if abs(above.size - line.size) > 0.5 or above.is_bold != line.is_bold:
        return False

    gap = above.height - line.height
    if above.page != line.page or gap < -line.size:  # the next page or column
        return len(above.text) > 0.8 * width and not above.text.endswith((".", ":", "!", "?"))
    is_full = len(above.text) * above.size > 0.6 * width * line.size or line.is_bold
    return is_full and gap < 1.25 * spacing * line.size
