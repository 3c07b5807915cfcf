"""Generate the base model's replies to unrelated questions, once for a run."""

from collections.abc import Sequence

import numpy as np

from ...data.tokens.encoder import Tokens
from ..planning.budget import Use
from ..scoring import unrelated
from ..scoring.answers import Examiner
from .data_parallel import map_parts
from .trainer import AdapterTrainer


def base_replies(
    trainer: AdapterTrainer, examiner: Examiner, label: str, questions: Sequence[str], use: Use, system: str | None
) -> list[Tokens]:
    """All ranks must call it. They get the same replies, which their processors might not give."""
    count = trainer.budget.rows(use, len(questions), unrelated.ROW_TOKENS)
    chosen = unrelated.spread(questions, count)

    def reply_to(part: range) -> list[Tokens]:
        with trainer.console.phase(label, "replies", len(part)):
            return unrelated.base_replies(examiner, chosen[part.start : part.stop], system)

    def generate() -> list[tuple[list[int], int]]:
        parts = map_parts(reply_to, count, trainer.throughput)
        return [(ids.tolist(), int(trained.argmax())) for part in parts for ids, trained in part]

    replies = trainer.measured.get(f"{count} replies for {label}", generate)
    return [Tokens(np.array(ids), np.arange(len(ids)) >= start) for ids, start in replies]
