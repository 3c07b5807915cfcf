"""Cut a document into the passages that answer questions. Each has the context without which it would not be true."""

import itertools
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from .blocks import Block, Kind, blocks_of
from .negations import CONDITION, NEGATION
from .sentences import COLONS, LONG_ANSWER, SHORT_ANSWER, is_dependent, is_lead, sentences_of, statements_of
from .tables import statements_in

#: A line of plain text that may be a heading: a few words, perhaps with a number, and without final punctuation.
_TITLE = re.compile(r"(?:[\d.]+\s+)?[^\W\d_](?:[^\d\s:.,;]*\s){0,7}[^\d\s:.,;!?。]*")
_TOP, _DEEPEST = 0, 7
_OPENERS = ("The", "A", "An", "In", "On", "At", "I")
#: The first words of a sentence that has a subject or a condition of its own, unlike an item of a list.
_OWN_START = re.compile(
    r"(The|An?|We|You|Your|Our|I|It|They|There|If|When|In|On|At|For|All|Any|Each|Every|No|Please|Do not)\b"
    r"|\w+( \w+)? (is|are|has|have|may|must|can|will|should|shall)\b"
)
_SENTENCE_END = re.compile(r"""[.!?。！？।]["'”’»)\]]*$""")
_YES_OR_NO = re.compile(r"(Yes|No)[.,!]")
#: Items that are nested deeper share their parents, so that answers do not grow with the document.
_MAX_DEPTH = 5


class Passage(NamedTuple):
    where: str
    text: str
    #: The headings above it, and then what introduces its list, table or code. Questions name some of them.
    headings: tuple[str, ...]
    #: Those of them with which the answer begins.
    context: tuple[str, ...] = ()
    #: The passage before it in its paragraph, which may be a question.
    before: str = ""

    @property
    def answer(self) -> str:
        parts = [each if each.endswith(COLONS) or _SENTENCE_END.search(each) else f"{each}:" for each in self.context]
        return ("\n" if "\n" in self.text else " ").join([*parts, self.text])


def passages_of(lines: Iterable[tuple[str, str]]) -> Iterator[Passage]:
    blocks = [block for block in blocks_of(lines) if block.table or re.search(r"\w", block.text)]
    subject = _subject_of(blocks[0]) if blocks else ""
    blocks = list(_without_empty_sections(list(_with_titles(blocks))))

    outline: dict[int, Block] = {}
    for is_heading, group in itertools.groupby(blocks, lambda block: block.kind is Kind.HEADING):
        if not is_heading:
            yield from _Section(list(outline.values()), "" if _TOP in outline else subject).passages(list(group))
            continue
        for block in group:
            outline = {level: each for level, each in outline.items() if level < block.level} | {block.level: block}


def _subject_of(first: Block) -> str:
    """Return the name with which an article without a title begins.

    People name it in all their questions, which would otherwise lead to the one sentence that has it.
    """
    words = re.findall(r"\w+|[^\w\s,.'’-]", first.text[:SHORT_ANSWER]) if first.kind is Kind.PARAGRAPH else []
    names = [word for word in itertools.takewhile(lambda word: word[0].isupper(), words) if word not in _OPENERS]
    return " ".join(names).title() if len(names) > 1 or (names and len(names[0]) > 2 and names[0].isupper()) else ""


def _without_empty_sections(blocks: list[Block]) -> Iterator[Block]:
    """A heading with nothing below it is a statement in large type."""
    for block, following in itertools.zip_longest(blocks, blocks[1:]):
        is_last = following is None or (following.kind is Kind.HEADING and following.level <= block.level)
        is_statement = block.kind is Kind.HEADING and (is_last or len(block.text) > LONG_ANSWER)
        yield block._replace(kind=Kind.PARAGRAPH, level=0) if is_statement else block


def _with_titles(blocks: list[Block]) -> Iterator[Block]:
    """Make a heading of a short line or a question that stands alone above a text, and is not an item below a lead."""
    is_announced = False
    for block, following in itertools.zip_longest(blocks, blocks[1:]):
        is_above_text = following and following.kind is not Kind.HEADING and not _is_short_line(following)
        is_question = block.text.endswith(("?", "？")) and ". " not in block.text
        is_alone = block.kind is Kind.PARAGRAPH and is_above_text and not (is_announced or block.level)
        if is_alone and len(block.text) <= SHORT_ANSWER and (is_question or _TITLE.fullmatch(block.text)):
            level = _TOP if block is blocks[0] and not is_question else _DEEPEST
            yield block._replace(kind=Kind.HEADING, level=level, is_guessed=not is_question)
        else:
            yield block
        is_announced = block.text.endswith(COLONS) or (is_announced and _is_short_line(block))


def _is_short_line(block: Block) -> bool:
    is_sentence = block.text.endswith((".", "!", "。", ":")) or len(block.text) > SHORT_ANSWER // 2
    return block.kind is Kind.PARAGRAPH and not is_sentence


class _Section:
    """Reads the blocks between two headings."""

    def __init__(self, headings: Sequence[Block], subject: str):
        self._headings = tuple(filter(None, [subject, *(heading.text for heading in headings)]))
        self._nearest = tuple(heading.text for heading in headings[-1:])
        #: The headings that begin every answer.
        self._limits = tuple(heading.text for heading in headings if _is_limiting(heading.text))
        #: A guessed heading may be a statement, so the first answer has it.
        self._needs_heading = bool(headings) and headings[-1].is_guessed
        #: The last statement of the last paragraph, which introduces a list, a table or code.
        self._lead = ""

    def passages(self, blocks: list[Block]) -> Iterator[Passage]:
        runs = [(kind, list(run)) for kind, run in itertools.groupby(_with_items(blocks), lambda block: block.kind)]
        for index, (kind, run) in enumerate(runs):
            if kind is Kind.PARAGRAPH:
                for block in run:
                    yield from self._paragraph(block, is_above_others=block is run[-1] and index + 1 < len(runs))
            elif kind is Kind.ITEM:
                yield from self._list(run)
            else:
                read = self._table if kind is Kind.TABLE else self._code
                yield from itertools.chain.from_iterable(map(read, run))

    def _passage(self, block: Block, text: str, leads: Sequence[str] = (), needs_heading: bool = False) -> Passage:
        nearest = self._nearest if needs_heading or self._needs_heading else ()
        self._needs_heading = False
        context = dict.fromkeys([*self._limits, *nearest, *filter(None, leads)])
        return Passage(block.where, text, (*self._headings, *filter(None, leads[-1:])), tuple(context))

    def _introduced(self, block: Block, text: str, parents: Sequence[str] = ()) -> Passage:
        """Only a lead that ends in a colon says for certain what its list is, and so replaces the heading."""
        has_own_meaning = self._lead.endswith(COLONS) and not is_dependent(self._lead)
        lead = "" if _is_unrelated(self._lead) else self._lead
        return self._passage(block, text, [lead, *parents], needs_heading=not has_own_meaning)

    def _paragraph(self, block: Block, is_above_others: bool) -> Iterator[Passage]:
        statements = statements_of(block.text)
        if len(self._lead) <= LONG_ANSWER and is_lead(statements[0]) and is_dependent(statements[0]):
            statements[0] = f"{self._lead} {statements[0]}".strip()  # as for "This includes:"

        self._lead = statements[-1]
        if is_above_others and is_lead(self._lead):
            statements.pop()
        for before, text in zip(["", *statements], statements):
            is_fragment = not _SENTENCE_END.search(text) or (not before and _YES_OR_NO.match(text))
            yield self._passage(block, text, needs_heading=bool(is_fragment))._replace(before=before)

    def _list(self, items: list[Block]) -> Iterator[Passage]:
        """A list of words is one answer, because a question asks for all of them."""
        whole = "; ".join(item.text.rstrip(",;") for item in items)
        is_flat = len({item.level for item in items}) == 1
        if (
            is_flat
            and len(whole) <= SHORT_ANSWER
            and not any(item.text.endswith((".", "。", ":")) for item in items[:-1])
        ):
            yield self._introduced(items[0], whole)
            return

        parents: dict[int, str] = {}
        for item, following in itertools.zip_longest(items, items[1:]):
            parents = {level: text for level, text in parents.items() if level < item.level}
            statements = statements_of(item.text, is_one_thought=True)
            is_only_lead = following and following.level > item.level and not _SENTENCE_END.search(statements[-1])
            for text in statements[:-1] if is_only_lead and len(parents) < _MAX_DEPTH else statements:
                yield self._introduced(item, text, list(parents.values()))
            if len(parents) < _MAX_DEPTH:
                parents[item.level] = statements[-1]

    def _table(self, block: Block) -> Iterator[Passage]:
        assert block.table is not None
        for section, text in statements_in(block.table, _answers_in_cell):
            if re.search(r"\w", text):
                yield self._introduced(block, text, [section] if section else [])
        self._lead = ""

    def _code(self, block: Block) -> Iterator[Passage]:
        parts = [""]
        for line in textwrap.dedent(block.text).split("\n"):
            if len(parts[-1]) + len(line) > LONG_ANSWER:
                parts.append("")
            parts[-1] += line + "\n"
        yield from (self._introduced(block, part.strip()) for part in parts if re.search(r"\w", part))


def _answers_in_cell(markup: str) -> list[str]:
    """A bar in a cell is text, and not another table."""
    lines = textwrap.dedent(markup.replace("|", "/")).split("\n")
    return [passage.answer for passage in passages_of(("", line) for line in lines)]


def _is_unrelated(sentence: str) -> bool:
    """Return whether the sentence above a list says nothing about it. Only in English can its words show that."""
    is_english = re.search(r"\b(the|of|and|you|are|this)\b", sentence, re.IGNORECASE)
    refers_to_list = is_lead(sentence) or re.search(r"\b([Tt]hese|[Hh]ere|list\w*)\b", sentence)
    limits_list = NEGATION.search(sentence) or CONDITION.search(sentence)
    return bool(is_english and _SENTENCE_END.search(sentence) and not (refers_to_list or limits_list))


def _is_limiting(heading: str) -> bool:
    return bool(NEGATION.search(heading) or (CONDITION.search(heading) and not heading.endswith("?")))


def _with_items(blocks: list[Block]) -> list[Block]:
    """Make items of the paragraphs that a colon announces, and join those that continue a list to its items."""
    found: list[Block] = []
    start = 0  # of the last list
    is_unmarked = False  # whether that list has no bullets
    for block in blocks:
        above = found[-1] if found else None
        if block.kind is Kind.PARAGRAPH and above and above.kind is Kind.PARAGRAPH and above.text.endswith(COLONS):
            is_unmarked = not block.text.endswith(COLONS)
            block = block._replace(kind=Kind.ITEM) if is_unmarked else block
        elif block.kind is Kind.PARAGRAPH and above and above.kind is Kind.ITEM:
            if _ends_every_item(block):
                found[start:] = [item._replace(text=f"{item.text.rstrip(',;')} {block.text}") for item in found[start:]]
                start = len(found)
                continue
            if block.level > above.level or block.text[0].islower() or (is_unmarked and _looks_like_item(block)):
                block = block._replace(kind=Kind.ITEM, level=max(block.level, above.level))
        elif block.kind is Kind.ITEM:
            is_unmarked = False

        if block.kind is Kind.ITEM and not (above and above.kind is Kind.ITEM):
            start = len(found)
        found.append(block)
    return found


def _ends_every_item(block: Block) -> bool:
    """Return whether a paragraph completes the sentence of a list, as "unless a steward agrees." does."""
    return (
        len(block.text) <= SHORT_ANSWER
        and re.match(r"(unless|except|without|if|when|provided)\b", block.text) is not None
    )


def _looks_like_item(block: Block) -> bool:
    is_one_sentence = len(list(itertools.islice(sentences_of(block.text), 2))) == 1
    return is_one_sentence and not (_OWN_START.match(block.text) or block.text.endswith(COLONS))
