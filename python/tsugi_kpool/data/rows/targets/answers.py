"""Give each example of an encoder the answer that its target column means, in one spelling for all kinds of files."""

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator

from ....util.spool import Spool
from ..layouts import STORED, Example
from ..report import DataError, Report
from ..suggestions import suggesting
from .column import CellError, Reading, Target, TargetCell, TargetKind, doubt_about, read_column, total_among

_Row = tuple[str, Example]


class TargetColumn:
    """Reads all rows once to decide, and once more to answer.

    Args:
        kind: The user's choice.
        like: The target of the training data, if these rows are for a model that has one.
        checks_labels: Refuse labels that hardly repeat.
    """

    def __init__(self, kind: TargetKind | None = None, like: Target | None = None, checks_labels: bool = True):
        self._kind, self._like = kind, like
        self._checks_labels = checks_labels and kind is None and like is None
        self.target = like or Target(kind or "labels")
        #: Another kind that the column may be.
        self.other: TargetKind | None = None

    def read(self, examples: Iterable[_Row], source: str, report: Report) -> Iterator[_Row]:
        cells, first_rows = Counter[TargetCell](), dict[TargetCell, str]()
        with contextlib.closing(Spool[_Row]()) as rows:
            for where, example in examples:
                if "messages" not in example:
                    report.skip_counted("no answer", where)
                    continue
                cell = _cell_of(example)
                cells[cell] += 1
                first_rows.setdefault(cell, where)
                rows.append((where, example))

            try:
                reading = read_column(cells, _name_in(report), self._kind, self._like)
            except CellError as error:
                raise DataError(f"{first_rows[error.cell]}: {error}") from None
            self.target, self.other = reading.target, reading.other
            total = self._check(_counts(reading, cells), source, report)

            for where, example in rows:
                answer = reading.answers[_cell_of(example)]
                if answer is None or answer == total:
                    report.skip_counted("no answer" if answer is None else "the answer is the total of all rows", where)
                else:
                    yield where, _with_answer(example, answer)

    def _check(self, answers: Counter[str], source: str, report: Report) -> str | None:
        """Refuse an implausible column. Return the answer of a row of totals, if there is one."""
        if not answers:
            raise DataError(f"{source} has no row with a label or a number. Pass --columns text=NAME,label=NAME")
        # An unused column of labels will take the place of free text.
        must_repeat = self.target.kind == "labels" and self._checks_labels and not report.unused_label
        if must_repeat and (doubt := doubt_about(answers, _name_in(report))):
            raise DataError(suggesting(f"{source}: {doubt}", report.label_option))
        return total_among(answers) if self.target.kind == "numbers" else None


def _name_in(report: Report) -> str:
    choices = (name for layout in report.choices for field, name in layout if field in ("label", "answer"))
    return next(choices, "the last turn")


def _cell_of(example: Example) -> TargetCell:
    stored = example.get(STORED)
    return TargetCell("") if stored == "" else TargetCell(example["messages"][-1]["content"], stored)


def _counts(reading: Reading, cells: Counter[TargetCell]) -> Counter[str]:
    counts = Counter[str]()
    for cell, count in cells.items():
        if (answer := reading.answers[cell]) is not None:
            counts[answer] += count
    return counts


def _with_answer(example: Example, answer: str) -> Example:
    *earlier, last = example["messages"]
    others = {key: value for key, value in example.items() if key != STORED}
    return others | {"messages": [*earlier, last | {"content": answer}]}
