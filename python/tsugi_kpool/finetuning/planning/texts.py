"""Say what a run on documents will teach, and when a document is too large for that."""

import dataclasses
import math
from pathlib import Path

from ...data.rows.report import counted
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..goal import Content
from ..tasks.defaults import PASSAGE_REPEATS
from .command import how_to_run
from .steps import batch_size

#: About 15,000 words. A CPU needs hours for more passages.
_MAX_PASSAGES = 1000
_PASSAGE_CHARACTERS = 100
_RETRIEVAL = "use retrieval instead: search the documents for each question, and put what is found into the prompt"


def explain_goal(config: FinetuneConfig, content: Content, examples: Examples, console: Console) -> None:
    """Continue the line ``goal``."""
    if content.goal == "answer":
        _warn_of_size(config, content.passages, console)
        return
    if 2 * examples.texts <= examples.count:
        return

    lesson = "to recite the text" if content.memorizes else "the style of the text"
    lines = [f"this teaches {lesson}, and no answers to questions about it. For answers:"]
    lines.append(how_to_run(dataclasses.replace(config, goal="answer", out=Path(f"{config.out}-answers")), config))
    passages = sum(len(example.get("text", "")) for _, example in examples) // _PASSAGE_CHARACTERS
    if passages > _MAX_PASSAGES:
        lines.append(f"That takes at least {_steps(config, passages):,} steps. For a text of this size, {_RETRIEVAL}")
    console.say("", "\n".join(lines), wrap=False)


def _warn_of_size(config: FinetuneConfig, passages: int, console: Console) -> None:
    if passages > _MAX_PASSAGES:
        console.warn(
            f"{counted(passages, 'passage')} take at least {_steps(config, passages):,} steps to memorize, whose "
            f"time the line `needs` estimates. Above {_MAX_PASSAGES:,} passages, {_RETRIEVAL}"
        )


def _steps(config: FinetuneConfig, passages: int) -> int:
    return math.ceil(passages * PASSAGE_REPEATS / batch_size(config))
