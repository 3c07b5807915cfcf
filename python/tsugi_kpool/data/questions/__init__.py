"""Turn documents into questions whose answers are their own sentences, for ``--goal answer``."""

import itertools
from collections.abc import Iterable, Iterator

from ..files.prose import document_of
from ..rows.layouts import Example
from ..rows.report import Report, counted
from .passages import passages_of
from .wordings import Asker

Located = tuple[str, Example]


def with_questions(examples: Iterable[Located], report: Report) -> Iterator[Located]:
    """Replace each text by the questions about it. Conversations stay as they are."""
    asked, answered = set[str](), set[str]()
    for _, group in itertools.groupby(examples, lambda each: document_of(each[0])):
        rows = list(group)
        yield from (row for row in rows if "text" not in row[1])

        passages = list(passages_of(_lines(row for row in rows if "text" in row[1])))
        asker = Asker(passages)
        for passage in passages:
            questions = [question for question in asker.questions(passage) if question not in asked]
            asked.update(questions)
            if questions:
                answered.add(passage.answer)
            elif passage.answer not in answered:
                report.add("skipped", "passage", "another one has the same words and headings", passage.where)
            yield from ((passage.where, _exchange(question, passage.answer)) for question in questions)

    report.passages = len(answered)
    if answered:
        report.has_corrected_reader = True
        report.notes[f"{counted(len(asked), 'question')} ask for its {counted(report.passages, 'passage')}"] = None


def _lines(texts: Iterable[Located]) -> Iterator[tuple[str, str]]:
    for where, example in texts:
        yield from ((where, line) for line in example["text"].split("\n"))
        yield where, ""


def _exchange(question: str, answer: str) -> Example:
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}
