"""Text whose lines begin with a speaker, such as "Human:" or "Q:", or that has the markup of a chat template."""

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..rows.fields import normalize
from .utterances import ASSISTANTS, USERS, Utterance, named_assistant

Lines = Sequence[tuple[str, str]]

_PREFIX = re.compile(r"\s{0,8}(?:#{2,3} ?)?\*{0,2}([^\W\d_](?:[\w.'’-]{0,20} ?){1,3}?)\*{0,2} ?[:：]\*{0,2}(?!//)\s*")
_RULE = re.compile(r"\s*([-=*_]{3,}|<\|endoftext\|>)\s*")
_HAS_MARKUP = re.compile(r"\[/INST\]|<\|im_start\|>|<\|start_header_id\|>|<\|assistant\|>|### ?(Assistant|Response):")
#: The markup of templates, and the prefix that it stands for.
_MARKUP = [
    (re.compile(r"^\s*(<s>\s*)?(?=\[INST\])|<\|begin_of_text\|>"), "\n---\n"),
    (re.compile(r"\[INST\]\s*<<SYS>>"), "\nsystem: "),
    (re.compile(r"\[INST\]|<</SYS>>"), "\nuser: "),
    (re.compile(r"\[/INST\]"), "\nassistant: "),
    (re.compile(r"(?:<\|im_start\|>|<\|start_header_id\|>|<\|)(system|user|assistant)(?:\|>)?"), r"\n\1: "),
    (re.compile(r"</?s>|<\|(im_end|eot_id|end_header_id|end)\|>"), ""),
    (re.compile(r"(?<=[^#])(?=### ?(Human|User|Assistant|Instruction|Input|Response):)"), "\n"),
]
#: The share of a text's lines that begin with a speaker. Answers of an assistant may have many lines.
_MIN_SHARE, _MIN_SHARE_OF_ROLES = 0.2, 0.02
_OPENING_ROLES = ("q", "question", "instruction", "system")


class _Turn(NamedTuple):
    where: str
    speaker: str
    lines: list[str]

    @property
    def gap(self) -> list[str]:
        """The blank lines and rules at its end."""
        return list(itertools.takewhile(lambda line: not line.strip() or _RULE.fullmatch(line), reversed(self.lines)))

    @property
    def text(self) -> str:
        return "\n".join(self.lines[: len(self.lines) - len(self.gap)]).strip()


def read_prefixed(lines: Lines, thread: str) -> list[Utterance]:
    """Return nothing for another kind of text."""
    has_markup = any(_HAS_MARKUP.search(line) for _, line in lines)
    if has_markup:
        lines = list(_without_markup(lines))
    prefixes = [_PREFIX.match(line) for _, line in lines]
    filled = sum(bool(line.strip()) for _, line in lines)
    speakers = _speakers([match[1].strip() for match in prefixes if match], filled)
    if not speakers:
        return []

    turns = [_Turn(lines[0][0], "", [])]
    for (where, line), match in zip(lines, prefixes):
        if match and match[1].strip() in speakers:
            turns.append(_Turn(where, match[1].strip(), [line[match.end() :]]))
        else:
            turns[-1].lines.append(line)

    preface, *spoken = turns
    notices = [Utterance(preface.where, "", preface.text)] if preface.text else []
    return [*notices, *_in_threads(spoken, thread, has_markup)]


def _without_markup(lines: Lines) -> Iterator[tuple[str, str]]:
    for where, line in lines:
        for pattern, replacement in _MARKUP:
            line = pattern.sub(replacement, line)
        yield from ((where, part) for part in line.split("\n"))


def _speakers(names: list[str], lines: int) -> set[str]:
    """Tell the speakers from words such as "Note", which begin a line within a message."""
    counts = Counter(names)
    roles = Counter(name for name in names if normalize(name) in {*USERS, *ASSISTANTS, "system"})
    if named_assistant(roles) and roles.total() >= _MIN_SHARE_OF_ROLES * lines:
        return set(roles)

    recurring = {name for name, count in counts.items() if count > 1 or name.isupper()}
    if sum(counts[name] for name in recurring) < _MIN_SHARE * lines:
        return set()
    return set(counts) if counts.total() >= 0.95 * lines else recurring


def _in_threads(turns: list[_Turn], thread: str, has_markup: bool) -> Iterator[Utterance]:
    """A conversation begins after a rule, after more blank lines than usual, and at a question or a system prompt."""
    usual_gap = min((len(turn.gap) for turn in turns[:-1]), default=0)
    number, earlier = 0, ""
    for turn in turns:
        role = normalize(turn.speaker)
        if role in _OPENING_ROLES and earlier != "system":
            number += 1
        yield Utterance(turn.where, turn.speaker, turn.text, None, f"{thread} {number}")

        has_wide_gap = len(turn.gap) > usual_gap and role not in {*USERS, "system"} and not has_markup
        if has_wide_gap or any(map(_RULE.fullmatch, turn.gap)):
            number += 1
        earlier = role
