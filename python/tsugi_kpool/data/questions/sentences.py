"""Cut a paragraph into sentences, and long sentences into clauses."""

import re
from collections.abc import Iterator

#: The most characters of an answer. A small model seldom learns a longer one, and a reader must search it.
MAX_ANSWER = 200
_END = re.compile(r"""[.!?]["'”’»)\]]*\s+(?=["'“‘«(\[¿¡`]?\w)|[。！？।]\s*""")
_ABBREVIATION = re.compile(
    r"(?:^|[\s(.])(?:[^\W\d]|Mrs?|Ms|Dr|Prof|St|Sr|Jr|Mt|Gen|Col|Capt|Lt|Rev|Co|No|Nr|Fig|Art|Sec|Vol|vol|pp|ca|cf|vs|"
    r"approx|incl|bzw|Jan|Feb|Aug|Sept?|Oct|Nov|Dec)\.\s+\Z|\A\d+\.\s+\Z"
)
#: Where a long sentence may be cut, with the best places first.
_BREAKS = [
    re.compile(r"[;:]\s|[；—]|\s[–-]\s"),
    re.compile(r",[\"”]?\s|[，、]"),
    re.compile(r"\s(?=(and|but|or|which|who|when|where|that|because|if)\s)"),
    re.compile(r"\s"),
]


def sentences_of(paragraph: str) -> Iterator[str]:
    start = 0
    for end in _END.finditer(paragraph):
        is_abbreviated = _ABBREVIATION.search(paragraph[max(start, end.end() - 12) : end.end()])
        if not (is_abbreviated or paragraph[end.end() : end.end() + 1].islower()):
            yield paragraph[start : end.end()].strip()
            start = end.end()
    if rest := paragraph[start:].strip():
        yield rest


def clauses_of(sentence: str) -> Iterator[str]:
    """Yield parts of at most ``MAX_ANSWER`` characters, none of which is very short."""
    start = 0
    while (left := len(sentence) - start) > MAX_ANSWER:
        low, high = start + MAX_ANSWER // 4, start + min(MAX_ANSWER, left - MAX_ANSWER // 4)
        ideal = start + min(left // 2, MAX_ANSWER)
        places = ([match.end() for match in pattern.finditer(sentence, low, high)] for pattern in _BREAKS)
        cut = min(next(filter(None, places), [high]), key=lambda place: abs(place - ideal))
        yield sentence[start:cut].strip()
        start = cut
    yield sentence[start:].strip()
