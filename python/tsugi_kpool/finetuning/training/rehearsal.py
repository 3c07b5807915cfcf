"""Turn the rows of a step into varied examples, so that memorized facts hold in use.

- Half of the questions lose and gain a few words, so that the model learns their subject and not their wording.
- Some rows follow each other in one conversation, as they do in ``chat`` and in Ollama.
- The base model's own replies to unrelated questions are added, so that it keeps giving them.
- So are its replies with reasoning and with tools, if its template has those and the rows do not.

All of this builds on the model's knowledge of language. A model with random weights would only learn more slowly.

Whatever the goal, half of the rows are trained with thinking on if that prompt opens the reasoning, as Qwen3.5's does.
Servers turn thinking on by default, and would return an answer that does not close the reasoning as an empty reply.
"""

import random
from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from ...data import DataError, Example
from ...data.rows.messages import Message
from ...data.tokens.encoder import Encoder, Tokens
from ...data.tokens.templates import THINKING
from ..config import FinetuneConfig
from ..gguf.text.prompts import SAMPLES, render
from ..planning.plan import Plan
from ..planning.splits import Splits
from ..scoring import unrelated
from ..tasks.language_modeling import LanguageModeling
from .abilities import unused_prompts
from .replies import FOR_DRIFT, FOR_REPLAY, ability_replies, base_replies
from .trainer import AdapterTrainer

#: The shares of questions that are varied, of their words that are dropped, and of rows that continue a conversation.
_VARIED, _DROPPED, _CONTINUED = 0.5, 0.35, 0.3
#: The replies with reasoning or tools for each ordinary one. Their prompts are several times as long.
_ABILITIES = 0.5
_THINKING = 0.5
_MAX_WORDS, _MAX_TOKENS = 30, 512
_PUNCTUATION = '.,:;!?"¿¡？。'
_FILLERS = (
    "please tell me you know I would like to want have get any some about there possible could may my our a the of for "
    "with it that what how"
).split()


class Rehearsal:
    """The examples depend only on the seed, the step and the rows, so a resumed run gets the same ones."""

    def __init__(
        self,
        data: Splits,
        encoder: Encoder | None,
        replies: Sequence[Tokens],
        config: FinetuneConfig,
        abilities: Sequence[Tokens] = (),
        with_thinking: Encoder | None = None,
    ):
        self._data, self._encoder, self._replies = data, encoder, replies
        self._abilities, self._with_thinking = abilities, with_thinking
        self._seed, self._replay = config.seed, config.replay or 0.0

        #: For each word, the rows whose questions have it. The wordings for one passage count as one row.
        self._answers_with: defaultdict[str, set[int]] = defaultdict(set)
        for _, example in data.examples.select(data.trained_rows if encoder else ()):
            if _is_one_exchange(example):
                *_, question, answer = example["messages"]
                wording = "" if data.content.goal == "answer" else question["content"]
                for word in _words(question):
                    self._answers_with[word].add(hash((wording, answer["content"])))

    def examples(self, indexes: Sequence[int], step: int) -> list[Tokens]:
        draw = random.Random(f"{self._seed} {step} {list(indexes)}")
        if self._encoder is None:
            examples = [self._unvaried(index, self._thinks(draw)) for index in indexes]
        else:
            groups = self._conversations(indexes, draw)
            examples = [tokens for group in groups for tokens in self._encode(self._encoder, group, draw)]

        expected = self._replay * len(indexes)
        examples += _sample(self._replies, expected, draw)
        return examples + _sample(self._abilities, _ABILITIES * expected, draw)

    def _thinks(self, draw: random.Random) -> Encoder | None:
        """Draw the mode of an example, and return its encoder if that is thinking."""
        return self._with_thinking if self._with_thinking and draw.random() < _THINKING else None

    def _unvaried(self, index: int, with_thinking: Encoder | None) -> Tokens:
        """A row may be several examples. It stays as it is if the other mode divides it otherwise."""
        train = self._data.train
        if with_thinking is None:
            return train[index]

        of_row = np.flatnonzero(train.rows == train.rows[index]).tolist()
        encoded = with_thinking.encode("", self._example(index))
        return encoded[of_row.index(index)] if len(encoded) == len(of_row) else train[index]

    def _example(self, index: int) -> Example:
        return self._data.examples.row(int(self._data.train.rows[index]))[1]

    def _conversations(self, indexes: Sequence[int], draw: random.Random) -> list[list[int]]:
        groups: list[list[int]] = []
        for index in indexes:
            if groups and draw.random() < _CONTINUED and self._can_continue(groups[-1], index):
                groups[-1].append(index)
            else:
                groups.append([index])
        return groups

    def _can_continue(self, group: list[int], index: int) -> bool:
        first, new = self._example(group[0]), self._example(index)
        is_short = self._data.train.lengths[[*group, index]].sum() <= _MAX_TOKENS
        return is_short and all(map(_is_one_exchange, (first, new))) and first["messages"][:-2] == new["messages"][:-2]

    def _encode(self, encoder: Encoder, group: list[int], draw: random.Random) -> list[Tokens]:
        """Return these rows as one conversation, or as they are if the template or the length does not allow that."""
        rows = [self._example(index) for index in group]
        with_thinking = self._thinks(draw)
        encoder = with_thinking or encoder
        plain = [self._unvaried(index, with_thinking) for index in group]
        if not _is_one_exchange(rows[0]):
            return plain

        turns = [message for row in rows for message in self._varied(row, draw)]
        encoder.has_cut = False
        try:
            encoded = encoder.encode("", {"messages": [*rows[0]["messages"][:-2], *turns]})
        except DataError:
            return plain
        return plain if encoder.has_cut else encoded

    def _varied(self, row: Example, draw: random.Random) -> list[Message]:
        *_, question, answer = row["messages"]
        words = _words(question)
        if draw.random() >= _VARIED or len(words) > _MAX_WORDS or not self._is_distinct(words):
            return [question, answer]

        attempts = ([word for word in words if draw.random() >= _DROPPED or not word.isalpha()] for _ in range(5))
        kept = next(filter(self._is_distinct, attempts), words[:])
        related = [word for word in _words(answer) if self._is_related(word, words)]
        added = [draw.choice(related)] if related and draw.random() < 0.5 else []
        for word in added + draw.choices(_FILLERS, k=draw.randint(0, 3)):
            kept.insert(draw.randint(0, len(kept)), word)

        start = draw.randrange(len(kept)) if draw.random() < 0.3 else 0
        text = " ".join(kept[start:] + kept[:start]) + draw.choice(["?", "?", "?", ".", ""])
        return [question | {"content": text[0].upper() + text[1:] if draw.random() < 0.7 else text}, answer]

    def _is_distinct(self, words: list[str]) -> bool:
        """Return whether only one row's question has all of these words."""
        return bool(words) and len(set.intersection(*(self._answers_with[word] for word in words))) == 1

    def _is_related(self, word: str, question: list[str]) -> bool:
        return word.isalpha() and len(word) > 3 and word not in question


def _sample(replies: Sequence[Tokens], expected: float, draw: random.Random) -> list[Tokens]:
    count = int(expected + draw.random()) if replies else 0
    return draw.sample(replies, min(count, len(replies)))


def _words(message: Message) -> list[str]:
    """Numbers, codes and formulas keep their spelling."""
    words = (word.strip(_PUNCTUATION) for word in message["content"].split())
    return [word.lower() if word.istitle() and word.isalpha() else word for word in words if word]


def _is_one_exchange(example: Example) -> bool:
    roles = [message["role"] for message in example.get("messages", ())]
    is_plain = "tools" not in example and all(len(message) == 2 for message in example.get("messages", ()))
    return is_plain and roles in (["user", "assistant"], ["system", "user", "assistant"])


def rehearsal_for(plan: Plan, trainer: AdapterTrainer) -> Rehearsal | None:
    """Return the rehearsal of a run, or None if it trains on its rows as they are."""
    task, data, config, console = plan.task, plan.data, plan.config, trainer.console
    varies = data.content.memorizes and data.examples.format.has_goals
    if not isinstance(task, LanguageModeling):
        return None

    with_thinking = task.encoder.in_mode("on") if _needs_both_modes(plan) else None
    unvaried = Rehearsal(data, None, (), config, with_thinking=with_thinking) if with_thinking else None
    if not (varies or config.replay):
        return unvaried

    examiner = task.examiner(trainer.model, config.micro_batch_tokens)
    if not trainer.measured.get("is pretrained", lambda: unrelated.is_pretrained(examiner)):
        console.say("rows", "are not varied, and nothing is replayed, because this model has not learned ordinary text")
        return unvaried

    replies = []
    if config.replay:
        later = None if data.content.is_closed else FOR_DRIFT
        replies = base_replies(trainer, examiner, data.examples.system, FOR_REPLAY, later)
    abilities = []
    if replies and data.examples.format.chooses_prompts and not data.content.is_closed:
        abilities = ability_replies(trainer, examiner, unused_prompts(plan, task.encoder.template))
    encoder = task.encoder.in_mode(plan.source.thinking) if varies else None
    return Rehearsal(data, encoder, replies, config, abilities, with_thinking)


def _needs_both_modes(plan: Plan) -> bool:
    source = plan.source
    if not (plan.data.examples.format.closes_reasoning and source.thinking == "off" and not source.reasons):
        return False
    return render(source.tokenizer, SAMPLES[0], None, **THINKING).rstrip().endswith("<think>")
