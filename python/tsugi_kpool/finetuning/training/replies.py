"""Generate the base model's replies to unrelated questions, once for a run."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...data.tokens.encoder import Tokens
from ..planning import budget
from ..scoring import unrelated
from ..scoring.answers import Examiner
from .parallel.data_parallel import map_parts
from .trainer import AdapterTrainer

#: The tokens of a question and its reply, and the position at which the reply begins.
_Stored = tuple[list[int], int]


class Questions(NamedTuple):
    label: str
    texts: Sequence[str]
    use: budget.Use

    def within(self, allowance: budget.Budget) -> list[str]:
        count = allowance.rows(self.use, len(self.texts), unrelated.ROW_TOKENS)
        return unrelated.spread(self.texts, count)

    def key(self, allowance: budget.Budget) -> str:
        return f"{len(self.within(allowance))} replies for {self.label}"


FOR_REPLAY = Questions("replay", unrelated.REPLAYED, budget.REPLAY)
FOR_DRIFT = Questions("drift", unrelated.MEASURED, budget.DRIFT)


def base_replies(
    trainer: AdapterTrainer, examiner: Examiner, system: str | None, wanted: Questions, later: Questions | None = None
) -> list[Tokens]:
    """All ranks must call it. They get the same replies, which their processors might not give.

    Each generated token reads all weights, so the questions of a ``later`` call cost little in the same batch.
    """
    allowance, measured = trainer.budget, trainer.measured
    own, others = wanted.within(allowance), later.within(allowance) if later else []

    def generate() -> list[_Stored]:
        replies = _generate(trainer, examiner, system, wanted.label, own + others)
        if later:
            measured.get(later.key(allowance), lambda: [replies[text] for text in others if text in replies])
        return [replies[text] for text in own if text in replies]

    stored = measured.get(wanted.key(allowance), generate)
    return [Tokens(np.array(ids), np.arange(len(ids)) >= start) for ids, start in stored]


def _generate(
    trainer: AdapterTrainer, examiner: Examiner, system: str | None, label: str, texts: list[str]
) -> dict[str, _Stored]:
    def reply_to(part: range) -> dict[str, Tokens]:
        with trainer.console.phase(label, "replies", len(part)):
            return unrelated.base_replies(examiner, texts[part.start : part.stop], system)

    parts = map_parts(reply_to, len(texts), trainer.throughput)
    return {text: (ids.tolist(), int(trained.argmax())) for part in parts for text, (ids, trained) in part.items()}
