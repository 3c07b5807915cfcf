"""WhatsApp's export, from Android or iOS, and other logs whose messages begin with a date and a time."""

import itertools
import re
from collections.abc import Sequence

from .times import CLOCK, DATE, read_times
from .utterances import Utterance

_DIRECTION_MARKS = re.compile("[\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]")
#: Between and around the two are commas, "PM", "klo" or the like.
_STAMP = rf"(?:{DATE}\D{{1,12}}{CLOCK}|{CLOCK}\D{{1,12}}{DATE})"
_HEADER = re.compile(rf"\[(?P<ios>{_STAMP}[^\]]{{0,15}})\]\s?|(?P<android>{_STAMP}[^-–]{{0,15}}?)\s[-–]\s")
_SPEAKER = re.compile(r'([^:："“”„«]{1,50}?)\s?[:：](?:\s|$)')
#: iOS begins every notice with a direction mark. Android puts most in angle brackets, in any language.
_NOTICE = re.compile(
    r"<[^<>]+>|null|\S+\.\w{3,4} \([^()]+\)|\S+ (omitted|weggelassen|omitid[ao])|Missed (voice|video) call|"
    r"(This message was deleted|You deleted this message|Diese Nachricht wurde gelöscht|Du hast diese Nachricht "
    r"gelöscht|Se eliminó este mensaje|Eliminaste este mensaje|Ce message a été supprimé|Vous avez supprimé ce "
    r"message|Mensagem apagada|Você apagou esta mensagem|Questo messaggio è stato eliminato|"
    r"Waiting for this message)\.?"
)
_EDITED = re.compile(r"\s*(\u200e<[^<>]+>|<[^<>]*(edited|bearbeitet|editó|modifié|editada|modificato)[^<>]*>)$")


def read_whatsapp(lines: Sequence[tuple[str, str]], thread: str) -> list[Utterance]:
    """Return nothing for another kind of text."""
    stamps, messages = list[str](), list[tuple[str, list[str]]]()
    for number, (where, line) in enumerate(lines):
        header = _HEADER.match(plain := _DIRECTION_MARKS.sub("", line))
        if header:
            stamps.append(header["ios"] or header["android"])
            has_mark = re.search(r": \u200e", line) is not None
            messages.append((where, [_rest(line, plain[header.end() :], has_mark)]))
        elif messages:
            messages[-1][1].append(line)
        elif number > 20:
            return []

    # The order of the file is right even where the clock was set back.
    times = itertools.accumulate((time or 0.0 for time in read_times(stamps)), max)
    has_colons = any(_SPEAKER.match(texts[0]) for _, texts in messages)
    return [
        Utterance(where, *_speaker_and_text(texts, has_colons), time, thread)
        for (where, texts), time in zip(messages, times)
    ]


def _rest(line: str, after_header: str, has_mark: bool) -> str:
    """Return a line's speaker and text, or only the speaker of an attachment or a notice."""
    speaker = _SPEAKER.match(after_header)
    if speaker and has_mark:
        return speaker[0]
    edited = _EDITED.search(line[-80:])
    return after_header.removesuffix(_DIRECTION_MARKS.sub("", edited[0])) if edited else after_header


def _speaker_and_text(texts: list[str], has_colons: bool) -> tuple[str, str]:
    first, *others = texts
    if not has_colons:  # as in Discord's text files, where the text follows on the next line
        return first.strip(), "\n".join(others).strip()
    speaker = _SPEAKER.match(first)
    if speaker is None:
        return "", first

    first = first[speaker.end() :].strip()
    text = "\n".join(["" if _NOTICE.fullmatch(first) else first, *others]).strip()
    if edited := _EDITED.search(text[-80:]):
        text = text.removesuffix(edited[0])
    return " ".join(speaker[1].lstrip("~").split()), text
