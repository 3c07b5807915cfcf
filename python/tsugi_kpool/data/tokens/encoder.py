"""Tokenize examples, and mark the tokens that are trained: the answers of a conversation, or all of a text.

Each answer follows exactly the tokens of its generation prompt, and ends in a token on which the model stops. A
conversation becomes several examples where a prompt does not continue the previous answer's tokens.
"""

import contextlib
import copy
import datetime
import functools
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ...util.texts import first_line
from ..rows.layouts import Example, trained_turns
from ..rows.report import DataError, Report
from .earlier import earlier_tokens
from .templates import PLAIN_TEMPLATE, ChatTemplate
from .turns import Turn, split_turn

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

__all__ = ["PLAIN_TEMPLATE", "Encoder", "Tokens", "windows"]

#: The most characters that are tokenized at once. Tokenizers need over 100 bytes for each.
_PIECE = 2**18
_LAST_TAG = re.compile(r"(<[^<>]+>|\[[^\[\]]+\])$")


class Tokens(NamedTuple):
    ids: np.ndarray
    #: For each token, whether the loss includes its prediction.
    trained: np.ndarray


def windows(tokens: Tokens, is_text: bool, max_length: int) -> Iterator[Tokens]:
    """Split a long text, or truncate a long conversation."""
    # Consecutive windows share one token, because the first token of a window is not predicted.
    for start in range(0, len(tokens.ids) - 1, max_length - 1) if is_text else [0]:
        trained = tokens.trained[start : start + max_length].copy()
        trained[0] = False
        if trained.any():
            end = np.flatnonzero(trained)[-1] + 1
            yield Tokens(tokens.ids[start : start + end], trained[:end])


def start_of_text(tokenizer: "PreTrainedTokenizerBase") -> list[int]:
    """Return the BOS token if the tokenizer adds it to a text."""
    return [token for token in tokenizer("a")["input_ids"][:1] if token == tokenizer.bos_token_id]


class Encoder:
    """Turns examples into ``Tokens``.

    Args:
        stops: The tokens on which the model stops, best first.
        unlearned: Tokens that the model cannot learn to write, and that are therefore left out after an answer.
        thinking: The mode of answers without reasoning, "on" or "off", or None for the template's default.
        avoids_double_space: Whether the template's space before an answer is left out if the tokenizer adds one too.
        splits: Whether a conversation beyond ``max_length`` is split between exchanges.
    """

    def __init__(
        self,
        tokenizer: Any,
        max_length: int,
        report: Report,
        stops: Sequence[str],
        unlearned: Collection[str] = (),
        thinking: str | None = None,
        avoids_double_space: bool = False,
        splits: bool = True,
    ):
        self._splits = splits
        self._thinking, self._avoids_double_space = thinking, avoids_double_space
        self.has_avoided_space = False
        self.tokenizer, self.max_length, self.report = tokenizer, max_length, report
        self._stops, self._unlearned = [token for token in stops if token and token not in unlearned], unlearned
        #: The markup and the stop token after answers, whether any example was too long, and whether any needed thinking.
        self.endings, self.has_cut, self.has_thought = set[tuple[str, str]](), False, False
        #: The tokens of the longest conversation, through its first answer that was cut off.
        self.needed_length = 0
        self._added = tokenizer.get_added_vocab()
        special = [str(token) for token in tokenizer.added_tokens_decoder.values() if token.special]
        self._special = any_of(token for token in special if token not in ("<think>", "</think>"))
        self._bos = start_of_text(tokenizer)

    @functools.cached_property
    def template(self) -> ChatTemplate:
        return ChatTemplate(self.tokenizer, self.report.warn)

    def in_mode(self, thinking: str | None) -> "Encoder":
        """Return a copy for variations of the rows. It reports nothing, because the user does not have those."""
        other = copy.copy(self)
        other._thinking, other.report = thinking, Report()
        return other

    def added_tokens_in(self, text: str) -> list[str]:
        return any_of(token for token in self._added if token.strip() and token in text).findall(text)

    def encode(self, where: str, example: Example) -> list[Tokens]:
        """Return the tokens of a text, or of a conversation in as few examples as the template allows."""
        if "text" in example:
            inner = example["text"].removeprefix(self.tokenizer.bos_token or "").rstrip()
            self._check_markup(where, [inner.removesuffix(self.tokenizer.eos_token or "")])
            tokens = self._text(example["text"])
            if len(tokens.ids) > self.max_length:
                self.has_cut = True
                self.report.add("split", "text", f"longer than --max-length {self.max_length}", where)
            return list(windows(tokens, True, self.max_length))
        self._check_markup(where, [m.get(k, "") for m in example["messages"] for k in ("content", "reasoning_content")])
        parts = list(self._fitting_parts(where, example))
        if len(parts) > 1:
            self.has_cut = True
            self.report.add("split", "conversation", f"longer than --max-length {self.max_length}", where)
        return [tokens for part in parts for tokens in part]

    def _fitting_parts(self, where: str, example: Example) -> Iterator[list[Tokens]]:
        """Halve a conversation until each part fits. Only a single exchange is truncated."""
        needed_before = self.needed_length
        with _rendering(where):
            whole, is_cut = self._conversation(where, example)

        halves = _halves(example) if is_cut and self._splits else []
        if not halves:
            yield self._truncate(where, whole, is_cut)
            return

        self.needed_length = needed_before
        for half in halves:
            yield from self._fitting_parts(where, half)

    def encode_earlier(self, where: str, example: Example, today: datetime.datetime) -> list[Tokens]:
        """Return the tokens that earlier releases gave on the day ``today``."""
        if "text" in example:
            return self.encode(where, example)

        with _rendering(where):
            whole = Tokens(*earlier_tokens(self.tokenizer, self.template, example["messages"], today))
        is_cut = bool(whole.trained[self.max_length :].any())
        return self._truncate(where, [whole], is_cut)

    def _truncate(self, where: str, whole: list[Tokens], is_cut: bool) -> list[Tokens]:
        """Limit the examples of one conversation to the maximum length, and report what that loses."""
        limit = f"--max-length {self.max_length}"
        result = [window for tokens in whole for window in windows(tokens, False, self.max_length)]
        self.has_cut |= is_cut
        if not result:
            self.report.add("skipped", "row", f"truncated before the answer by {limit}", where)
        elif is_cut:
            self.report.add("truncated", "row", f"longer than {limit}", where)
        if len(result) > 1:
            cause = "later prompts show an answer differently than it is trained, so it gets its own example"
            self.report.add("split", "conversation", cause, where)
        return result

    def _check_markup(self, where: str, texts: list[str]) -> None:
        if match := next(filter(None, map(self._special.search, texts)), None):
            cause = "the text spells a special token, which the model reads as that token"
            self.report.add("kept", "row", cause, f"{where}: {match[0]}")

    def _ids(self, text: str) -> list[int]:
        return self.tokenizer.encode(text, add_special_tokens=False, verbose=False)

    def _text(self, text: str) -> Tokens:
        pieces = re.findall(rf".{{1,{_PIECE}}}(?:\Z|(?<=\S)(?=\s))|.{{1,{_PIECE}}}", text, re.DOTALL)
        ids = [token for piece in pieces for token in self._ids(piece)]
        eos = [] if self.tokenizer.eos_token_id is None else [self.tokenizer.eos_token_id]
        ids = self._bos * (ids[:1] != self._bos) + ids + eos * (ids[-1:] != eos)
        return Tokens(np.array(ids, np.int32), np.ones(len(ids), bool))

    def _conversation(self, where: str, example: Example) -> tuple[list[Tokens], bool]:
        """Return the examples before truncation, and whether one is too long."""
        self.template.prepare_for(example)
        messages, most = example["messages"], max(_PIECE, 100 * self.max_length)
        finished, ids, trained, text, stop = list[Tokens](), list[int](), list[bool](), "", ""
        needs_thinking = is_cut = is_joined = False
        for index in trained_turns(messages):
            turn = split_turn(self.template, messages[:index], messages[index], example.get("tools"), self._thinking)
            if is_joined and turn.prompt.startswith(text) and stop in self._added:
                # An added token is a boundary for the tokenizer, so the text before it need not be tokenized again.
                prompt = ids[:-1] + self._ids(stop + turn.prompt[len(text) : most])
            else:
                prompt = self._ids(turn.prompt[:most])
            if len(prompt) >= self.max_length or len(turn.prompt) > most:
                self.needed_length = max(self.needed_length, len(prompt) + len(self._ids(turn.body[:most])) + 4)
                is_cut = True
                break
            if prompt[: len(ids)] != ids:
                finished.append(Tokens(np.array(ids, np.int32), np.array(trained)))
                trained = []
            tail, stop = self._ending(turn, "tool_calls" in messages[index])
            answer, is_joined = self._following(turn.prompt, turn.body[:most] + tail + stop)
            if answer[-1] != self.tokenizer.convert_tokens_to_ids(stop):
                raise ValueError(f"the tokenizer does not read {stop} as one token")
            ids, text = prompt + answer, turn.prompt + turn.body + tail + stop
            trained += [False] * (len(prompt) - len(trained)) + [True] * len(answer)
            is_cut, needs_thinking = is_cut or len(ids) > self.max_length, needs_thinking or turn.needs_thinking
            self.needed_length = max(self.needed_length, len(ids))
            self.endings.add(("" if "tool_calls" in messages[index] else tail, stop))
        if needs_thinking:
            self.has_thought = True
            cause = "the default prompt turns reasoning off, so use enable_thinking=True at inference, as training does"
            self.report.add("kept", "row", cause, where)
        return finished + [Tokens(np.array(ids, np.int32), np.array(trained))] * bool(ids), is_cut

    def _following(self, prompt: str, text: str) -> tuple[list[int], bool]:
        """Return the tokens of ``text`` after those of ``prompt``, and whether the joined strings have the same tokens."""
        ids, is_joined = self._after(prompt, text)
        if self._avoids_double_space and text.startswith(" ") and not text.startswith("  "):
            shorter, _ = self._after(prompt, text[1:])
            if shorter != ids and shorter == self._after("\ue000", text)[0]:
                self.has_avoided_space = True
                return shorter, False
        return ids, is_joined

    def _after(self, prompt: str, text: str) -> tuple[list[int], bool]:
        for before in (prompt[-256:], "\ue000", "\n"):  # alone, the text might get a leading space from the tokenizer
            start, ids = self._ids(before), self._ids(before + text)
            if ids[: len(start)] == start:
                return ids[len(start) :], before == prompt[-256:]
        return self._ids(text), False

    def _ending(self, turn: Turn, is_call: bool) -> tuple[str, str]:
        """Return the markup that closes an answer, and the stop token after it."""
        tail, closing, stops = turn.tail, self.template.closing, any_of(self._stops)
        if match := stops.search(tail):
            return self._learnable(tail[: match.start()]), match[0]
        tail = self.template.without_next_turn(tail)
        if not self._stops:
            raise DataError(
                "the model has no end-of-sequence token to end answers with. Choose a causal language model"
            )
        if not closing:  # as in GLM, where the token that starts the reply ends the answer
            for before_reply in (self.template.before_reply(is_call), self.template.before_reply(False)):
                if match := stops.search(before_reply):
                    return tail, match[0]
        stop, end = self._stops[0], "".join(_LAST_TAG.findall(closing))
        if end and tail.endswith(end) and (end != self.tokenizer.eos_token or end in self._unlearned):
            cause = "has never learned" if end in self._unlearned else "does not stop on"
            self.report.warn(f"the model {cause} its chat template's end token {end}, so answers end in {stop} instead")
            return self._learnable(tail.removesuffix(end)).rstrip(), stop
        self.report.warn(f"the chat template does not end answers in a stop token of the model, so {stop} is added")
        return self._learnable(tail), stop

    def _learnable(self, markup: str) -> str:
        return any_of(self._unlearned).sub("", markup) if self._unlearned else markup


def _halves(example: Example) -> list[Example]:
    """Cut before the question nearest to the middle, so that both parts have an answer to learn and the system prompt."""
    messages, answers = example["messages"], trained_turns(example["messages"])
    between = range(answers[0] + 1, answers[-1]) if answers else ()
    cuts = [i for i in between if messages[i]["role"] == "user" and messages[i - 1]["role"] == "assistant"]
    if not cuts:
        return []

    cut = cuts[len(cuts) // 2]
    system = [message for message in messages[:1] if message["role"] == "system"]
    return [example | {"messages": messages[:cut]}, example | {"messages": [*system, *messages[cut:]]}]


@contextlib.contextmanager
def _rendering(where: str) -> Iterator[None]:
    """Turn an error of the chat template into a ``DataError`` that names the row."""
    try:
        yield
    except DataError:
        raise
    except Exception as error:  # a template is a program, and can raise anything
        raise DataError(
            f"{where}: the model's chat template rejects this row: {first_line(error).rstrip('.')}. Change the row, "
            "or pass another template with --chat-template"
        ) from None


def any_of(tokens: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))) or "(?!)")
