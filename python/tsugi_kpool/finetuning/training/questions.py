"""Save the questions that ``--goal answer`` has derived, as a table that the user can correct and train again."""

import itertools
from pathlib import Path

from ...data.files.spreadsheets import QUESTION_COLUMNS, write_csv
from ..console import Console
from ..folder import QUESTIONS
from ..planning.plan import Plan


def save_questions(plan: Plan, console: Console) -> None:
    """A table that is already there may have corrections, so it is never lost."""
    examples, file = plan.data.examples, Path(plan.config.out, QUESTIONS)
    if not examples.report.passages or (plan.is_resumed and file.exists()):
        return

    new = file.with_name(f".{QUESTIONS}")
    write_csv(new, itertools.chain([QUESTION_COLUMNS], examples.exchanges()))
    if file.exists() and file.read_bytes() != new.read_bytes():
        names = (file.with_stem(f"{file.stem}-{number}") for number in itertools.count(1))
        earlier = file.rename(next(name for name in names if not name.exists()))
        console.say("note", f"the earlier table of questions is now {earlier}")
    new.replace(file)
    console.say("questions", f"are in {file}. To use corrections, pass that file as DATA with --goal answer")
