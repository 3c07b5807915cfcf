"""Word the questions for a passage. They are made of its own words and those of its headings, without a model.

A model that has learned them recalls a passage from any few of its words, and so also from a person's question.
Many draws of keywords taught more reworded questions than a few, or than sentences with a gap. Questions that a small
model writes, and neighbors of the keywords in its embedding, gained no more than the noise, and cost direct questions.
The questions depend only on the document, so every rank and a resumed run get the same ones.
"""

import random
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

from .passages import Passage

#: A passage gets this many questions for each of its words, within these limits.
_PER_WORD, MIN_WORDINGS, _MAX_WORDINGS = 3, 24, 48
_DRAWS_PER_WORDING = 4
#: The numbers of a passage's words in a question, and the most words of a heading.
_WORD_COUNTS, _MAX_HEADING = (1, 2, 2, 3, 3, 4), 6
#: Words that more passages than this share do not tell them apart.
_MAX_RIVALS = 64
#: The vowel signs of Arabic, Thai and India's scripts are parts of words.
_LETTER = r"(?:[^\W\u3040-\u9fff]|[\u0300-\u036f\u064b-\u065f\u0900-\u0963\u0966-\u0e4e])"
#: In Chinese and Japanese, two characters count as a word.
_WORD = re.compile(rf"[\u3040-\u9fff]{{1,2}}|{_LETTER}+(?:[-:.,/'’@]{_LETTER}+)*")
_COMMON = frozenset(
    "a about after all also an and any are as at be been before being between both but by can could did do does each "
    "every for from had has have he her here him his how however if in into is it its may me more most must my no nor "
    "not of on only or other our out over shall she should so some such than that the their them then there these they "
    "this those to under until up upon us very was we were what when where whether which while who whom whose why will "
    "with would you your".split()
)
_OPENINGS = ("What", "What", "Which", "How", "Where", "When", "Why", "Who", "Can I", "What is the", "Do I")


class Asker:
    """Asks for the passages of one document."""

    def __init__(self, passages: Sequence[Passage]):
        #: For each word, the answers of the passages that have it, also in a heading.
        self._texts_with: defaultdict[str, set[str]] = defaultdict(set)
        common = total = 0
        for passage in passages:
            words = _WORD.findall(passage.text.lower())
            common += sum(word in _COMMON for word in words if len(word) > 2)
            total += len(words)
            for word in (*words, *_WORD.findall(" ".join([*passage.headings, *passage.context]).lower())):
                self._texts_with[word].add(passage.answer)
        self._is_english = common > 0.05 * total

    def questions(self, passage: Passage) -> list[str]:
        found = dict.fromkeys(_own_question(passage))
        draw = random.Random(passage.text + " ".join(passage.headings))
        words = _content(_WORD.findall(passage.text))
        wanted = min(max(_PER_WORD * len(words), MIN_WORDINGS), _MAX_WORDINGS)

        for attempt in range(_DRAWS_PER_WORDING * wanted):
            places = sorted(draw.sample(range(len(words)), min(len(words), draw.choice(_WORD_COUNTS))))
            if attempt > 2 * wanted:  # a passage of few or common words needs all of them, in any order
                places = draw.sample(range(len(words)), min(len(words), 2 * max(_WORD_COUNTS)))

            chosen, heading = [words[place] for place in places], _heading(passage, draw)
            if attempt > 3 * wanted or self._is_distinct([*chosen, *heading], passage):
                found[self._spelled(heading, draw.choice(_OPENINGS), chosen)] = None
            if len(found) == wanted:
                break
        return list(found)

    def _is_distinct(self, words: Sequence[str], passage: Passage) -> bool:
        """Return whether no other passage has all of these words."""
        sets = sorted((self._texts_with[word.lower()] for word in _content(words)), key=len)
        return bool(sets) and len(sets[0]) <= _MAX_RIVALS and set.intersection(*sets) <= {passage.answer}

    def _spelled(self, heading: list[str], opening: str, words: list[str]) -> str:
        question = " ".join([opening] * self._is_english + words) + "?"
        return f"{' '.join(heading)}: {question}" if heading else question


def _own_question(passage: Passage) -> Iterator[str]:
    """Yield the question that the document itself asks just before a passage, as a FAQ does."""
    above = passage.before or "".join(passage.headings[-1:])
    if above.endswith(("?", "？")):
        yield above


def _content(words: Sequence[str]) -> list[str]:
    return [word for word in words if word.lower() not in _COMMON] or list(words)


def _heading(passage: Passage, draw: random.Random) -> list[str]:
    if not passage.headings or draw.random() < 0.5:
        return []
    heading = draw.choice([passage.headings[0], *passage.headings[-2:], passage.headings[-1]])
    words = _WORD.findall(heading)
    return words if len(words) <= _MAX_HEADING else _content(words)[-_MAX_HEADING:]
