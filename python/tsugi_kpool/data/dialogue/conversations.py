"""Join utterances to conversations between a user and the chosen speaker."""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from ..rows.fields import normalize
from ..rows.layouts import Example
from ..rows.report import Report, SkipRow
from ..rows.values import Cell, as_text
from .utterances import Utterance, in_order

#: The seconds of silence after which a new conversation begins.
PAUSE = 2 * 3600
#: A row ends between exchanges at this many characters, so that some rows can be held out. A turn's markup counts.
MAX_CHARACTERS, _MARKUP = 4000, 20


def conversations_of(utterances: Iterable[Utterance], assistant: str, report: Report) -> Iterator[tuple[str, Example]]:
    threads: defaultdict[str, list[Utterance]] = defaultdict(list)
    for utterance in _spoken(utterances, report):
        is_system = normalize(utterance.speaker) == "system"
        role = "assistant" if utterance.speaker == assistant else "system" if is_system else "user"
        threads[utterance.thread].append(utterance._replace(speaker=role))

    for thread in threads.values():
        for session in _sessions(in_order(thread)):
            yield from _examples(session, report)


def without_pauses(utterances: Sequence[Utterance]) -> list[Utterance]:
    return [each._replace(time=None) for each in in_order(utterances)]


def _spoken(utterances: Iterable[Utterance], report: Report) -> Iterator[Utterance]:
    for utterance in utterances:
        try:
            text = as_text(Cell(utterance.text), "the message")
            if not (utterance.speaker and text):
                raise SkipRow("a notice, or an attachment without text")
            yield utterance._replace(text=text)
        except SkipRow as skip:
            report.add("skipped", "message", str(skip), utterance.where)


def _sessions(thread: Sequence[Utterance]) -> Iterator[Sequence[Utterance]]:
    start = 0
    for index, (earlier, later) in enumerate(itertools.pairwise(thread), 1):
        if earlier.time is not None and later.time is not None and later.time - earlier.time > PAUSE:
            yield thread[start:index]
            start = index
    yield thread[start:]


def _examples(session: Sequence[Utterance], report: Report) -> Iterator[tuple[str, Example]]:
    """Only a system prompt that opens the session counts as one, and each part repeats it."""
    system = [_message(session[0])] if session[0].speaker == "system" else []
    for later in (each for each in session[1:] if each.speaker == "system"):
        report.add("skipped", "message", "a system message within a conversation", later.where)

    turns = list(_joined(each for each in session if each.speaker != "system"))
    if turns and turns[0].speaker == "assistant":
        report.add("skipped", "turn", "the assistant begins the conversation", turns.pop(0).where)
    if len(turns) % 2:
        report.add("skipped", "turn", "the assistant does not reply", turns.pop().where)

    start = length = 0
    for index in range(0, len(turns), 2):
        added = sum(len(turn.text) + _MARKUP for turn in turns[index : index + 2])
        if length and length + added > MAX_CHARACTERS:
            yield turns[start].where, {"messages": [*system, *map(_message, turns[start:index])]}
            start, length = index, 0
        length += added
    if turns:
        yield turns[start].where, {"messages": [*system, *map(_message, turns[start:])]}


def _joined(utterances: Iterable[Utterance]) -> Iterator[Utterance]:
    for _, group in itertools.groupby(utterances, lambda each: each.speaker):
        run = list(group)
        yield run[0]._replace(text="\n".join(each.text for each in run))


def _message(turn: Utterance) -> dict[str, str]:
    return {"role": turn.speaker, "content": turn.text}
