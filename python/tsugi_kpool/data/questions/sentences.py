"""Cut a paragraph into the shortest parts that are true when they are read alone."""

import re
from collections.abc import Iterator

#: The characters up to which a short list is one answer, and up to which sentences that belong together are one.
SHORT_ANSWER, LONG_ANSWER = 200, 400
#: A sentence stays whole, because any of its parts may negate or limit the others. Only a longer one is cut.
MAX_SENTENCE = 1000
COLONS = (":", "：")
_COLON = re.compile(r":\s|：")
#: The characters before a colon that are taken to be its lead.
_LEAD = 60
_END = re.compile(r"""[.!?]["'”’»)\]]*\s+(?=["'“‘«(\[¿¡`]?\w)|[。！？।]\s*""")
_ABBREVIATION = re.compile(
    r"(?:^|[\s(.])(?:[^\W\d]|Mrs?|Ms|Dr|Prof|St|Sr|Jr|Mt|Gen|Col|Capt|Lt|Rev|Co|No|Nr|Fig|Art|Sec|Vol|vol|pp|ca|cf|vs|"
    r"approx|incl|ext|bzw|Jan|Feb|Aug|Sept?|Oct|Nov|Dec)\.\s+\Z|\A\d+\.\s+\Z"
)
#: Where a long sentence may be cut, with the best places first.
_BREAKS = [re.compile(r"[;:]\s|[；—]|\s[–-]\s"), re.compile(r",[\"”]?\s|[，、]"), re.compile(r"\s")]
#: The start of a sentence that continues or limits the one before it.
_DEPENDENT = re.compile(
    r"(However|But|Otherwise|Except\w*|Unless|Instead|This|That|These|Those|Such|Then|Doing so|If so|If not|"
    r"In (this|that|such|these|those)|For (example|instance)|(Some |Other )?[Ee]xamples?|Including|"
    r"(It|They) (also )?includes?|The (only |one |same )?(exception|same))\b"
)
#: The end of a sentence that announces what follows.
_ANNOUNCING = re.compile(r"([:：]|\b(following|below|as follows)\b[^.]{0,80}\.?)$")


def is_dependent(sentence: str) -> bool:
    return _DEPENDENT.match(sentence) is not None


def is_lead(sentence: str) -> bool:
    return _ANNOUNCING.search(sentence[-100:]) is not None


def statements_of(paragraph: str, is_one_thought: bool = False) -> list[str]:
    """Return the sentences, of which those that depend on each other are joined.

    Where they are too long for that, the later ones repeat the first, or the last one with a colon. In an item of a
    list, all depend on the first.
    """
    statements, first, is_announced = list[str](), "", False
    for sentence in (part for whole in sentences_of(paragraph) for part in _within_limit(whole)):
        is_joined = statements and (is_one_thought or is_announced or is_dependent(sentence))
        if not is_joined:
            first = sentence
            statements.append(sentence)
        elif statements[-1] == first or len(statements[-1]) + len(sentence) <= LONG_ANSWER:
            statements[-1] += f" {sentence}"
        else:
            statements.append(f"{first} {sentence}")
        first = sentence if _COLON.search(sentence) else first
        is_announced = is_announced or is_lead(sentence)
    return [statement for statement in statements if re.search(r"\w", statement)]


def sentences_of(paragraph: str) -> Iterator[str]:
    start = 0
    for end in _END.finditer(paragraph):
        recent = paragraph[max(start, end.end() - LONG_ANSWER) : end.end()]
        is_in_parentheses = recent.rfind("(") > recent.rfind(")")
        is_abbreviated = _ABBREVIATION.search(recent[-12:])
        if not (is_in_parentheses or is_abbreviated or paragraph[end.end() : end.end() + 1].islower()):
            yield paragraph[start : end.end()].strip()
            start = end.end()
    if rest := paragraph[start:].strip():
        yield rest


def _within_limit(sentence: str) -> Iterator[str]:
    """Each part of a sentence that is cut repeats its opening, where its subject and a negation usually are.

    A later colon begins another list, whose lead then takes the opening's place.
    """
    if len(sentence) <= MAX_SENTENCE:
        yield sentence
        return

    opening = sentence[: _cut(sentence, 0, SHORT_ANSWER)]
    start, gap = len(opening), ""
    while start < len(sentence):
        end = _cut(sentence, start, LONG_ANSWER)
        yield f"{opening}{gap}{sentence[start:end]}".strip()
        if colons := [match.end() for match in _COLON.finditer(sentence, start, end)]:
            opening = "… " + sentence[colons[-1] - _LEAD : colons[-1]].partition(" ")[2]
        start, gap = end, "… "


def _cut(sentence: str, start: int, length: int) -> int:
    """Return the best place within ``length`` characters at which a part can end."""
    low, high = start + length // 2, start + length
    if high + length // 4 >= len(sentence):
        return len(sentence)
    places = ([match.end() for match in pattern.finditer(sentence, low, high)] for pattern in _BREAKS)
    return next(filter(None, places), [high])[-1]
