"""One reader of dialogue. Each export or layout maps to utterances, which are then joined to conversations."""

from collections.abc import Callable, Iterator, Sequence

from ..files.tables import NoHeader
from ..rows.fields import UnknownLayout
from ..rows.layouts import Example
from ..rows.messages import MEDIA, UnknownRole
from ..rows.report import DataError, Report, Unrecognized, counted
from .conversations import PAUSE, conversations_of, without_pauses
from .masks import masked
from .utterances import Speakers, Utterance, is_private


class UnknownSpeaker(DataError):
    """The data is not a dialogue in which the chosen speaker takes part."""


def examples_of_dialogue(
    name: str, utterances: Sequence[Utterance], chosen: str | None, report: Report, keeps_personal_data: bool
) -> Iterator[tuple[str, Example]]:
    """Yield the conversations in which the ``chosen`` speaker is the assistant. Roles need no choice."""
    speakers = Speakers(utterances)
    if not speakers.counts and report.has_cause(MEDIA):
        raise DataError("; ".join([f"{name} has no examples", *report.pop_remarks()]))
    if not speakers.counts:
        raise UnknownSpeaker(
            f"{name} has no dialogue: expected a chat export, lines such as 'Name: text', or a table with a speaker "
            "and a text. For other names of columns, pass --columns speaker=NAME,text=NAME"
        )

    assistant = speakers.assistant
    if chosen is not None:
        similar = [each for each in speakers.counts if each.casefold() == " ".join(chosen.casefold().split())]
        assistant = chosen if chosen in speakers.counts else next(iter(similar), None)
    if assistant is None:
        problem = "is a dialogue" if chosen is None else f"has no speaker {chosen!r}, whom --assistant names"
        raise UnknownSpeaker(f"{name} {problem}. {speakers.how_to_choose()}")

    if next(conversations_of(utterances, assistant, Report()), None) is None:
        report.warn(f"{assistant!r} never replies within {PAUSE // 3600} hours, so pauses do not end conversations")
        utterances = without_pauses(utterances)
    report.is_private, report.has_corrected_reader = is_private(utterances), True
    if report.is_private and not keeps_personal_data:
        utterances = [each._replace(text=masked(each.text, each.where, report)) for each in utterances]

    for row in conversations_of(utterances, assistant, report):
        report.layouts["dialogue"] += 1
        yield row
    if not report.layouts:
        raise DataError(f"{name} has no message of {assistant!r} that replies to another speaker")
    report.notes[f"the assistant is {assistant!r}, with {counted(speakers.counts[assistant], 'message')}"] = None


def check_dialogue(name: str, read: Callable[[], Sequence[Utterance]], error: Unrecognized, has_begun: bool) -> None:
    """After the usual layouts have failed with ``error``, raise unless the data is a dialogue that needs no option."""
    try:
        utterances = read()
    except DataError:
        raise error from None

    speakers = Speakers(utterances)
    is_export = isinstance(error, UnknownRole) or all(each.time is not None for each in utterances)
    if not (speakers.recur or (speakers.counts and is_export)):
        raise error

    # Other errors may be mistakes in a usual layout, whose tools and reasoning this reader would drop.
    if has_begun or speakers.assistant is None or not isinstance(error, UnknownLayout | NoHeader):
        raise UnknownSpeaker(f"{name} looks like dialogue. {speakers.how_to_choose()}\nIf it is not: {error}") from None
