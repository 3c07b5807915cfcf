"""Say what was found in an encoder's target column, so that a wrong reading shows before training."""

import json
import statistics
from collections import Counter, defaultdict

from ...data.rows.report import counted, shorten
from ...data.rows.targets.column import PROBLEM_TYPES, Target
from ..console import Console
from ..dataset import Examples
from ..goal import Content, answers_of, as_labels, in_order
from ..scoring.score import pairs_of

_MAX_LISTED = 12
_OTHER_READINGS = {"labels": "codes or classes", "label sets": "several labels per row", "numbers": "amounts or scores"}
#: From this share of the texts on, several labels of one text are meant, and are not mistakes.
_MANY_CONFLICTS = 0.1


def content_of(answers: Counter[str], target: Target) -> Content:
    """Describe answers that are spelled as ``data/rows/targets`` gives them."""
    if target.kind == "labels":
        return as_labels(answers)
    if target.kind == "label sets":
        labels = in_order(_label_counts(answers))
        return Content(target.kind, 0.0, f"the answers are {counted(len(labels), 'label')}, several per row", labels)

    numbers = [*map(float, answers.elements())]
    reason = f"the answers are numbers from {min(numbers):.10g} to {max(numbers):.10g}"
    return Content(target.kind, 0.0, reason, ("score",), spread=statistics.pstdev(numbers) or 1.0)


def show_target(examples: Examples, console: Console) -> None:
    answers, target = answers_of(examples), examples.target
    assert target is not None
    if target.kind == "numbers":
        unit = f" {target.numbers.unit}".rstrip()
        median = statistics.median(map(float, answers.elements()))
        comma = ", written with a decimal comma" * (target.numbers.decimal_mark == ",")
        console.say("values", f"the median is {median:.10g}{unit}{comma}")
    elif target.kind == "label sets":
        without = f"; {counted(answers['[]'], 'row')} without a label" * bool(answers["[]"])
        console.say("labels", _listed(_label_counts(answers)) + without)
    else:
        console.say("labels", _listed(answers))
        _warn_of_several_rows_per_text(examples, console)

    if other := examples.other_kind:
        console.say("note", f"if the answers are {_OTHER_READINGS[other]}, pass --problem-type {PROBLEM_TYPES[other]}")


def _label_counts(answers: Counter[str]) -> Counter[str]:
    counts = Counter[str]()
    for answer, count in answers.items():
        counts.update(dict.fromkeys(json.loads(answer), count))
    return counts


def _listed(counts: Counter[str]) -> str:
    """Of many labels, the most frequent and the rarest tell most."""
    entries = [f"{shorten(' '.join(label.split()), 40)} ({count:,})" for label, count in counts.most_common()]
    if len(entries) > _MAX_LISTED:
        entries[_MAX_LISTED - 4 : -3] = [f"{len(entries) - _MAX_LISTED + 1:,} more"]
    return ", ".join(entries)


def _warn_of_several_rows_per_text(examples: Examples, console: Console) -> None:
    labels_of: defaultdict[int, set[str]] = defaultdict(set)
    for _, example in examples:
        for pair in pairs_of(example):
            labels_of[hash(pair.prompt)].add(pair.answer)

    conflicts = sum(len(labels) > 1 for labels in labels_of.values())
    if conflicts >= max(_MANY_CONFLICTS * len(labels_of), 3):
        console.warn(
            f"{conflicts:,} of the {len(labels_of):,} texts have different labels in different rows. If all of those "
            "apply, give each text one row, and separate its labels by commas"
        )
