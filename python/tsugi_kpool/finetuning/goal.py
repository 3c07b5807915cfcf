"""Guess from the content of the rows whether a run should memorize them or generalize from them."""

import math
import statistics
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from ..data.rows.report import counted
from .dataset import Examples
from .scoring import baselines
from .scoring.metrics import OPEN_KINDS, WORDS, Kind, as_structure
from .scoring.score import Pair, pairs_of, sample_rows

Goal = Literal["memorize", "generalize", "answer"]

_SAMPLE = 5000
#: Rows up to which a table is memorized, if its rows look like facts and if they do not. A few dozen rows can teach
#: little but themselves. Memorizing then fades out until the table is ``_FADE`` times as large.
_FACT_ROWS, _OTHER_ROWS, _FADE = 1000, 50, 8
#: An answer of this many characters costs as much to memorize as another row.
_ROW_CHARACTERS = 400
#: The rows per answer from which answers are labels. Sentences need more, because a FAQ has several wordings for each.
_ROWS_PER_NAME, _ROWS_PER_SENTENCE = 3, 10
#: With these, a model writes more than the answer's text, in a form that depends on its template.
_EXTRAS = {"reasoning_content", "tool_calls"}


@dataclass(frozen=True)
class Content:
    """What a run makes of its rows."""

    kind: Kind
    #: 1 to memorize the rows, and 0 to generalize. Between the two, the defaults are interpolated.
    memorizing: float
    reason: str
    labels: tuple[str, ...] = ()
    is_guess: bool = True
    #: For sets of labels: what stands between them in a cell, and whether a list has a 0 or 1 for every label.
    separator: str = ""
    is_multi_hot: bool = False
    #: For numbers: their standard deviation.
    spread: float = 1.0
    #: For passages of a document: their number.
    passages: int = 0

    @property
    def memorizes(self) -> bool:
        return self.memorizing > 0.5

    @property
    def goal(self) -> Goal:
        if self.kind == "passages":
            return "answer"
        return "memorize" if self.memorizes else "generalize"

    @property
    def is_closed(self) -> bool:
        """Whether each prompt has one right answer of a known form."""
        return self.kind not in OPEN_KINDS

    def with_goal(self, goal: str | None) -> "Content":
        if goal is None:
            return self
        return replace(self, memorizing=float(goal == "memorize"), reason="of --goal", is_guess=False)

    def similar_labels(self) -> list[list[str]]:
        """Return the groups of labels that differ only in letter case, character width or a final period."""
        groups: dict[str, list[str]] = {}
        for label in self.labels:
            groups.setdefault(unicodedata.normalize("NFKC", label).casefold().strip().rstrip("."), []).append(label)
        return [group for group in groups.values() if len(group) > 1]

    def __str__(self) -> str:
        other = "generalize" if self.goal == "memorize" else "memorize"
        return f"{self.goal}, because {self.reason}" + f" (or pass --goal {other})" * self.is_guess


def read_content(examples: Examples, goal: str | None = None) -> Content:
    """Describe the rows. ``goal`` is the user's choice."""
    if goal == "answer":
        return Content("passages", 1.0, "of --goal", is_guess=False, passages=len(answers_of(examples)))
    if examples.report.is_private and examples.format.generalizes_dialogue:
        return Content("text", 0.0, "the rows are people's messages").with_goal(goal)

    rows = sample_rows(range(examples.count), _SAMPLE)
    pairs, is_plain = list[Pair](), True
    for _, example in examples.select(rows):
        pairs += pairs_of(example)
        is_plain &= not any(message.keys() & _EXTRAS for message in example.get("messages", ()))

    is_single_turn = is_plain and len(pairs) == len(rows) and not examples.texts
    is_json = is_plain and sum(as_structure(pair.answer) is not None for pair in pairs) > 0.9 * len(pairs)
    is_named = examples.report.has_labels and _repeats(pairs, 1.5)

    if is_single_turn and not is_json and (is_named or _are_labels(pairs, goal)):
        content = as_labels(answers_of(examples))
    elif 2 * examples.texts > examples.count:
        content = Content("text", 0.0, "the rows are plain text")
    elif is_json:
        content = Content("json", 0.0, "the answers are JSON")
    elif examples.report.has_labels:
        content = Content("text", 0.0, "the rows have a label column")
    else:
        content = _weigh(pairs, examples.count / len(rows), is_single_turn)
    return content.with_goal(goal)


def answers_of(examples: Examples) -> Counter[str]:
    return Counter(pair.answer for _, example in examples for pair in pairs_of(example))


def as_labels(answers: Iterable[str]) -> Content:
    labels = in_order(answers)
    return Content("labels", 0.0, f"the answers are {counted(len(labels), 'label')}", labels)


def in_order(labels: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct labels. Whole numbers are in numerical order, so that the label "7" has the index 7."""
    return tuple(sorted(set(labels), key=lambda label: (len(label) if label.isdecimal() else math.inf, label)))


def _repeats(pairs: Sequence[Pair], rows_per_answer: float) -> bool:
    distinct = set(pairs)
    counts = Counter(pair.answer for pair in distinct)
    shared = sum(count for count in counts.values() if count > 1)
    return 1 < len(counts) <= len(distinct) / rows_per_answer and shared >= (1 - 0.5 / rows_per_answer) * len(distinct)


def _are_labels(pairs: Sequence[Pair], goal: str | None) -> bool:
    """Answers that repeat are labels, unless they are values that are looked up, such as prices or shelves."""
    are_sentences = statistics.fmean(pair.answer.rstrip().endswith((".", "!", "。")) for pair in pairs) > 0.5
    if goal == "memorize" or not _repeats(pairs, _ROWS_PER_SENTENCE if are_sentences else _ROWS_PER_NAME):
        return False

    # With a few labels, a guess is right too often for this test.
    counts = Counter(pair.answer for pair in pairs)
    if len(counts) <= 5 or not _differ_in_a_key(pairs):
        return True
    asked, known = pairs[::5], [pair for index, pair in enumerate(pairs) if index % 5]
    guesses = baselines.nearest_answers(known, [pair.prompt for pair in asked])
    agreement = statistics.fmean(guess == pair.answer for guess, pair in zip(guesses, asked))
    return agreement > max(counts.values()) / len(pairs) + 0.2


def _differ_in_a_key(pairs: Sequence[Pair]) -> bool:
    """Return whether most prompts equal another one except for a word or two."""
    prompts = [frozenset(WORDS.findall(prompt)) for prompt in dict.fromkeys(pair.prompt.casefold() for pair in pairs)]
    sample = prompts[:: len(prompts) // 100 + 1]
    own_words = [min((len(words - other) for other in prompts if other is not words), default=0) for words in sample]
    return statistics.median(own_words) <= 2


def _weigh(pairs: Sequence[Pair], scale: float, is_single_turn: bool) -> Content:
    """Decide between facts and examples of a skill. Each sampled row stands for ``scale`` rows."""
    questions = [pair.question for pair in pairs]
    words = statistics.median(len(WORDS.findall(question)) for question in questions)
    are_questions = statistics.fmean(question.rstrip().endswith(("?", "？", "؟")) for question in questions) > 0.6
    are_facts = is_single_turn and words <= 25 and (are_questions or words <= 4 or _differ_in_a_key(pairs))

    size = scale * max(len(pairs), sum(len(pair.answer) for pair in pairs) / _ROW_CHARACTERS)
    excess = math.log(size / (_FACT_ROWS if are_facts else _OTHER_ROWS), _FADE)
    memorizing = min(max(1 - excess, 0.0), 1.0)
    if memorizing > 0.5:
        return Content("text", memorizing, "the rows look like facts" if are_facts else "there are few rows")
    reason = "the table is too large to memorize" if are_facts else "the rows look like examples of a task"
    return Content("text", memorizing, reason)
