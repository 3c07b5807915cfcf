"""Generate the base model's replies to unrelated questions, once for a run."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...data.tokens.encoder import Tokens
from ..planning import budget
from ..scoring import unrelated
from ..scoring.answers import Examiner
from .abilities import REPLY_TOKENS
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

    return [*map(_restored, measured.get(wanted.key(allowance), generate))]


def ability_replies(trainer: AdapterTrainer, examiner: Examiner, texts: Sequence[str]) -> list[Tokens]:
    """Like :func:`base_replies`, for whole prompts of ``abilities.py``. Those that do not fit are left out."""
    encoded = (examiner.tokenizer.encode(text, add_special_tokens=False) for text in texts)
    fitting = [ids for ids in encoded if len(ids) + REPLY_TOKENS <= examiner.max_length]
    if not fitting:
        return []

    row_tokens = REPLY_TOKENS + sum(map(len, fitting)) / len(fitting)
    prompts = unrelated.spread(fitting, trainer.budget.rows(budget.REPLAY, len(fitting), row_tokens))

    def reply_to(part: range) -> list[_Stored]:
        with trainer.console.phase("replay", "replies with reasoning or tools", len(part)):
            return [*map(_stored, unrelated.continued(examiner, prompts[part.start : part.stop], REPLY_TOKENS))]

    def generate() -> list[_Stored]:
        return [reply for part in map_parts(reply_to, len(prompts), trainer.throughput) for reply in part]

    return [*map(_restored, trainer.measured.get(f"{len(prompts)} replies with reasoning or tools", generate))]


def _stored(reply: Tokens) -> _Stored:
    return reply.ids.tolist(), int(reply.trained.argmax())


def _restored(reply: _Stored) -> Tokens:
    ids, start = reply
    return Tokens(np.array(ids), np.arange(len(ids)) >= start)


def _generate(
    trainer: AdapterTrainer, examiner: Examiner, system: str | None, label: str, texts: list[str]
) -> dict[str, _Stored]:
    def reply_to(part: range) -> dict[str, Tokens]:
        with trainer.console.phase(label, "replies", len(part)):
            return unrelated.base_replies(examiner, texts[part.start : part.stop], system)

    parts = map_parts(reply_to, len(texts), trainer.throughput)
    return {text: _stored(reply) for part in parts for text, reply in part.items()}
