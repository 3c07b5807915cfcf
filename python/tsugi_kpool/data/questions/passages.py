"""Cut a document into the passages that answer questions, each with its headings."""

import itertools
import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from .blocks import Block, Kind, blocks_of
from .sentences import MAX_ANSWER, clauses_of, sentences_of

#: A line of plain text that may be a heading: a few words, perhaps with a number, and without final punctuation.
_TITLE = re.compile(r"(?:[\d.]+\s+)?[^\W\d_](?:[^\d\s:.,;]*\s){0,7}[^\d\s:.,;!?。]*")
_TOP, _DEEPEST = 0, 7
_OPENERS = ("The", "A", "An", "In", "On", "At", "I")
_MAX_CODE = 2 * MAX_ANSWER


class Passage(NamedTuple):
    where: str
    text: str
    #: The headings above it, and then the line that introduces its list, table or code.
    headings: tuple[str, ...]
    #: The passage before it in its paragraph, which may be a question.
    before: str = ""


def passages_of(lines: Iterable[tuple[str, str]]) -> Iterator[Passage]:
    blocks = [block for block in blocks_of(lines) if re.search(r"\w", block.text)]
    outline = {_TOP: subject} if blocks and (subject := _subject_of(blocks[0])) else {}
    lead = ""
    for kind, group in itertools.groupby(_without_empty_sections(list(_with_titles(blocks))), lambda block: block.kind):
        run = list(group)
        if kind is Kind.HEADING:
            for block in run:
                outline = {level: text for level, text in outline.items() if level < block.level}
                outline[block.level] = block.text
            lead = ""
            continue

        headings = (*outline.values(), *([lead] if lead and kind is not Kind.PARAGRAPH else []))
        yield from _READERS[kind](run, headings)
        last = list(sentences_of(run[-1].text))[-1]
        lead = last if kind is Kind.PARAGRAPH and last.endswith((":", "：")) else ""


def _subject_of(first: Block) -> str:
    """Return the name with which an article without a title begins.

    People name it in all their questions, which would otherwise lead to the one sentence that has it.
    """
    words = re.findall(r"\w+|[^\w\s,.'’-]", first.text[:MAX_ANSWER]) if first.kind is Kind.PARAGRAPH else []
    names = [word for word in itertools.takewhile(lambda word: word[0].isupper(), words) if word not in _OPENERS]
    return " ".join(names).title() if len(names) > 1 or (names and len(names[0]) > 2 and names[0].isupper()) else ""


def _without_empty_sections(blocks: list[Block]) -> Iterator[Block]:
    """A heading with nothing below it is a statement in large type."""
    for block, following in itertools.zip_longest(blocks, blocks[1:]):
        is_last = following is None or (following.kind is Kind.HEADING and following.level <= block.level)
        yield block._replace(kind=Kind.PARAGRAPH) if block.kind is Kind.HEADING and is_last else block


def _with_titles(blocks: list[Block]) -> Iterator[Block]:
    """Make a heading of a short line or a question that stands alone above a text."""
    for block, following in itertools.zip_longest(blocks, blocks[1:]):
        is_above_text = following and following.kind is not Kind.HEADING and not _is_short_line(following)
        is_question = block.text.endswith(("?", "？")) and len(block.text) <= MAX_ANSWER and ". " not in block.text
        is_title = block.kind is Kind.PARAGRAPH and is_above_text and (is_question or _TITLE.fullmatch(block.text))
        level = _TOP if block is blocks[0] and not is_question else _DEEPEST
        yield block._replace(kind=Kind.HEADING, level=level) if is_title else block


def _is_short_line(block: Block) -> bool:
    is_sentence = block.text.endswith((".", "!", "。", ":")) or len(block.text) > MAX_ANSWER // 2
    return block.kind is Kind.PARAGRAPH and not is_sentence


def _sentences(blocks: list[Block], headings: tuple[str, ...]) -> Iterator[Passage]:
    for block in blocks:
        parts = [clause for sentence in sentences_of(block.text) for clause in clauses_of(sentence)]
        for before, text in zip(["", *parts], parts):
            if re.search(r"\w", text):
                yield Passage(block.where, text, headings, before)


def _items(blocks: list[Block], headings: tuple[str, ...]) -> Iterator[Passage]:
    """A list of words is one answer, because a question asks for all of them."""
    whole = "; ".join(block.text.rstrip(",;") for block in blocks)
    if len(whole) <= MAX_ANSWER and not any(block.text.endswith((".", "。")) for block in blocks[:-1]):
        yield Passage(blocks[0].where, whole, headings)
    else:
        yield from _sentences(blocks, headings)


def _rows(blocks: list[Block], headings: tuple[str, ...]) -> Iterator[Passage]:
    """Each cell gets the name of its column. A table of two columns may have no header, so its first row stays."""
    names = [cell.strip() for cell in blocks[0].text.split("|")]
    for block in blocks if len(names) <= 2 or len(blocks) == 1 else blocks[1:]:
        cells = [cell.strip() for cell in block.text.split("|")]
        if len(cells) == len(names) > 2 and block is not blocks[0]:
            text = "; ".join(f"{name}: {cell}" for name, cell in zip(names, cells) if cell)
        else:
            text = ": ".join(filter(None, cells))
        for index, clause in enumerate(clauses_of(text)):
            yield Passage(block.where, clause, (*headings, cells[0]) if index else headings)


def _code(blocks: list[Block], headings: tuple[str, ...]) -> Iterator[Passage]:
    for block in blocks:
        parts = [""]
        for line in textwrap.dedent(block.text).split("\n"):
            if len(parts[-1]) + len(line) > _MAX_CODE:
                parts.append("")
            parts[-1] += line + "\n"
        yield from (Passage(block.where, part.strip(), headings) for part in parts if re.search(r"\w", part))


_READERS = {Kind.PARAGRAPH: _sentences, Kind.ITEM: _items, Kind.ROW: _rows, Kind.CODE: _code}
