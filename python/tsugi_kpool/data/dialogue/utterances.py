"""The one form to which every kind of dialogue is mapped."""

import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from ...util import shell
from ..rows.fields import normalize
from ..rows.report import shorten

#: The speakers whose names say what they are.
USERS = {"user", "human", "prompter", "q", "question", "instruction", "input", "prompt"}
ASSISTANTS = {"assistant", "gpt", "chatgpt", "bot", "model", "ai", "a", "answer", "response", "output"}
#: Nobody in a chat has these names.
_ASKERS = {"q", "question", "instruction"}
_LISTED = 8


class Utterance(NamedTuple):
    where: str
    #: A notice has no speaker or no text.
    speaker: str
    text: str
    #: In seconds.
    time: float | None = None
    #: Utterances of different threads are never in one conversation.
    thread: str = ""
    #: Whether it is from a list of questions and answers that were written for everyone.
    is_public: bool = False


def in_order(utterances: Sequence[Utterance]) -> Sequence[Utterance]:
    """Sort by time, if all have one. Messenger writes the newest message first."""
    has_times = all(each.time is not None for each in utterances)
    return sorted(utterances, key=lambda each: each.time or 0) if has_times else utterances


def named_assistant(names: Collection[str]) -> str | None:
    """Return the assistant, if the names of the speakers are roles."""
    assistants = [name for name in names if normalize(name) in ASSISTANTS]
    return assistants[0] if len(assistants) == 1 and any(normalize(name) in USERS for name in names) else None


def is_private(utterances: Sequence[Utterance]) -> bool:
    """Return False for a FAQ or a chatbot's intents, which only have the form of a dialogue."""
    speakers = {each.speaker for each in utterances if each.speaker}
    is_faq = named_assistant(speakers) is not None and any(normalize(name) in _ASKERS for name in speakers)
    return not (is_faq or all(each.is_public for each in utterances))


class Speakers:
    """Who has written how many messages."""

    def __init__(self, utterances: Iterable[Utterance]):
        spoken = [each for each in utterances if each.speaker and each.text]
        self.counts = Counter(each.speaker for each in spoken)
        self.assistant = named_assistant(self.counts)
        spoken = sorted(in_order(spoken), key=lambda each: each.thread)
        self._replies = Counter(
            later.speaker
            for earlier, later in itertools.pairwise(spoken)
            if earlier.thread == later.thread and earlier.speaker != later.speaker
        )

    @property
    def recur(self) -> bool:
        """The speakers of a dialogue recur, unlike the authors of reviews."""
        return self.assistant is not None or 2 <= len(self.counts) <= self.counts.total() / 2

    def how_to_choose(self, is_whole: bool = True) -> str:
        listed = [f"{shorten(repr(name), 40)} ({count:,})" for name, count in self.counts.most_common(_LISTED)]
        listed += [f"and {len(self.counts) - _LISTED:,} more"] * (len(self.counts) > _LISTED)
        example = self.assistant or (self._replies or self.counts).most_common(1)[0][0]
        option = f"--assistant{'=' if example.startswith('-') else ' '}{shell.quote(example)}"
        subject = "The speakers" if is_whole else "At its start, the speakers"
        return f"{subject} are {', '.join(listed)}. To train the messages of one, pass {option}"
