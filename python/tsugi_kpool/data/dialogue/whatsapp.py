"""WhatsApp's export, from Android or iOS, and other logs whose messages begin with a date and a time.

The export does not tell notices from messages. They are recognized by their form where they have one in every
language, and otherwise by their wording in six languages.
"""

import itertools
import re
from collections.abc import Sequence

from .times import CLOCK, DATE, read_times
from .utterances import Utterance

_DIRECTION_MARKS = re.compile("[\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]")
#: WhatsApp puts one of these before the texts and numbers that it inserts itself.
_MARK = "[\u200e\u200f]"
#: Between and around the two are commas, "PM", "klo" or the like.
_STAMP = rf"(?:{DATE}\D{{1,12}}{CLOCK}|{CLOCK}\D{{1,12}}{DATE})"
_HEADER = re.compile(rf"\[(?P<ios>{_STAMP}[^\]]{{0,15}})\]\s?|(?P<android>{_STAMP}[^-–]{{0,15}}?)\s[-–]\s")
_SPEAKER = re.compile(r'([^:："“”„«]{1,50}?)\s?[:：](?:\s|$)')

_IOS_NOTICE = re.compile(rf"[:：]\s[\u202a\u202b]?{_MARK}")
#: What follows a picture's caption on iOS, such as "image omitted".
_IOS_ATTACHMENT = re.compile(rf"\s*{_MARK}[^\u200e\u200f]{{1,80}}$")
_EDITED = re.compile(rf"\s*({_MARK}<[^<>]+>|<[^<>]*(edited|bearbeitet|editó|modifié|editada|modificato)[^<>]*>)$")
#: The first line of an attachment, which a caption may follow.
_ATTACHMENT = re.compile(
    r"<[^<>]+>|null|\S+\.\w{3,4} \([^()]+\)|\S+ (omitted|weggelassen|omitid[ao])|"
    r"(?P<name>.{1,200}) "
    r"\((file attached|Datei angehängt|archivo adjunto|fichier joint|arquivo anexado|file allegato)\)"
)
_NOTICE = re.compile(
    r"(Missed (voice|video) call|Waiting for this message|This message was deleted|You deleted this message|"
    r"Diese Nachricht wurde gelöscht|Du hast diese Nachricht gelöscht|Se eliminó este mensaje|Eliminaste este mensaje|"
    r"Ce message a été supprimé|Vous avez supprimé ce message|Mensagem apagada|Você apagou esta mensagem|"
    r"Questo messaggio è stato eliminato|live location shared|Live-Standort wird geteilt|"
    r"ubicación en tiempo real compartida|localisation en direct partagée|localização em tempo real compartilhada|"
    r"posizione in tempo reale condivisa)\.?|(EVENT|EREIGNIS|EVENTO|ÉVÉNEMENT) ?: .*",
    re.DOTALL,
)
#: The last line of a location, and of a poll, such as "OPTION: Friday (2 votes)".
_LOCATION = re.compile(r".{1,100}[:：] ?https://(maps\.google\.com/\?q=|(\w+\.)?foursquare\.com/v/)\S+")
_POLL_OPTION = re.compile(r"[^:：]{1,20}[:：].{1,200}[(（][^()\d]{0,20}\d+[^()\d]{1,20}[)）]")
#: A notice about disappearing messages has their lifetime in hours or days, and ends in the label of a link.
_LIFETIME = re.compile(rf"{_MARK}(24|7|90)(?!\d)")
_LAST_CLAUSE = re.compile(r"[.。।۔]\s*([^.。।۔]{4,40})$")
_TIMER_LABEL = "Change timer"


def read_whatsapp(lines: Sequence[tuple[str, str]], thread: str) -> list[Utterance]:
    """Return nothing for another kind of text."""
    stamps, messages, timer_labels = list[str](), list[tuple[str, list[str]]](), {_TIMER_LABEL}
    for number, (where, line) in enumerate(lines):
        header = _HEADER.match(plain := _DIRECTION_MARKS.sub("", line))
        if header:
            stamps.append(header["ios"] or header["android"])
            messages.append((where, [_rest(line, plain[header.end() :], is_ios=bool(header["ios"]))]))
            if _LIFETIME.search(line, header.end()) and (label := _LAST_CLAUSE.search(plain[-50:])):
                timer_labels.add(label[1])
        elif messages:
            messages[-1][1].append(line)
        elif number > 20:
            return []

    # The order of the file is right even where the clock was set back.
    times = itertools.accumulate((time or 0.0 for time in read_times(stamps)), max)
    has_colons = any(_SPEAKER.match(texts[0]) for _, texts in messages)
    return [
        Utterance(where, *_speaker_and_text(texts, has_colons, timer_labels), time, thread)
        for (where, texts), time in zip(messages, times)
    ]


def _rest(line: str, after_header: str, is_ios: bool) -> str:
    """Return a line's speaker and text, without what the direction marks show to be WhatsApp's own."""
    speaker = _SPEAKER.match(after_header)
    if speaker and is_ios and _IOS_NOTICE.search(line):
        return speaker[0]

    has_attachment = is_ios and re.match(_MARK, line)
    added = (_IOS_ATTACHMENT if has_attachment else _EDITED).search(line[-100:])
    return after_header.removesuffix(_DIRECTION_MARKS.sub("", added[0])) if added else after_header


def _speaker_and_text(texts: list[str], has_colons: bool, timer_labels: set[str]) -> tuple[str, str]:
    first, *others = texts
    if not has_colons:  # as in Discord's text files, where the text follows on the next line
        return first.strip(), "\n".join(others).strip()
    speaker = _SPEAKER.match(first)
    if speaker is None:
        return "", first

    lines = [first[speaker.end() :].strip(), *others]
    if attachment := _ATTACHMENT.fullmatch(lines[0]):
        lines = [line for line in lines[1:] if line != attachment["name"]]
    text = "\n".join(lines).strip()
    if edited := _EDITED.search(text[-100:]):
        text = text.removesuffix(edited[0])

    name = " ".join(speaker[1].lstrip("~").split())
    return name, "" if _is_notice(_DIRECTION_MARKS.sub("", text), timer_labels) else text


def _is_notice(text: str, timer_labels: set[str]) -> bool:
    last_line = text.rpartition("\n")[2]
    is_poll = text.count("\n") >= 2 and _POLL_OPTION.fullmatch(last_line)
    label = _LAST_CLAUSE.search(text[-50:])
    return bool(
        is_poll or _LOCATION.fullmatch(last_line) or _NOTICE.fullmatch(text) or (label and label[1] in timer_labels)
    )
