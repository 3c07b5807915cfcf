"""Translate a Jinja template to a Go template, for a merged model that has none to inherit.

The translation takes the markup between the messages from probes. It is then checked against the tokenizer on other
conversations, because a template may do more than put fixed text between messages.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from transformers import PreTrainedTokenizerBase

from ....data.tokens.templates import NO_THINKING, THINKING
from . import prompts
from .go_syntax import literal_of
from .modelfile_syntax import is_dropped, storable

_PROBE = "zq0qz"
#: Sets ``$first`` to the role of the first message that is not a system prompt.
_FIRST_ROLE = (
    '{{ $first := "" }}{{ range .Messages }}'
    '{{ if and (not $first) (ne .Role "system") }}{{ $first = .Role }}{{ end }}{{ end }}'
)


class Opening(NamedTuple):
    """The text before the first message. A system prompt stands between the two parts of ``with_system``."""

    without_system: str
    with_system: tuple[str, str]

    def render(self, system: str | None) -> str:
        return system.join(self.with_system) if system else self.without_system

    def go_template(self, system: str | None) -> str:
        before, after = map(_literal, self.with_system)
        code = _choose(".System", before + "{{ .System }}" + after, _literal(self.without_system))
        if system and (stored := storable(system)) != system:
            return _choose(f"eq .System {literal_of(stored)}", _literal(self.render(system)), code)
        return code


class Markup(NamedTuple):
    """The text around messages."""

    opening: Opening
    #: The opening of a conversation that begins with an answer, if the template allows that.
    greeting: Opening | None
    after_user: str
    after_assistant: str
    after_last: str

    def render(self, turns: Sequence[str], system: str | None) -> str:
        """Return what the Go template gives for turns that end with the user's."""
        opening = self.opening if len(turns) % 2 else self.greeting
        assert opening is not None
        ends = [self.after_assistant if left % 2 else self.after_user for left in range(len(turns) - 1, 0, -1)]
        return opening.render(system) + "".join(turn + end for turn, end in zip(turns, [*ends, self.after_last]))

    def go_template(self, system: str | None, has_tags: bool) -> str:
        opening, last = self.opening.go_template(system), _literal(self.after_last)
        answer = "{{ .Content }}" + _choose("not $last", _literal(self.after_assistant))
        if has_tags:  # Ollama finds the tags of reasoning around .Thinking
            answer = _choose("and $last .Thinking", "<think>{{ .Thinking }}</think>") + answer

        # A history begins with an answer after an application's greeting, or once Ollama has dropped old messages.
        if self.greeting is None:
            start, answer = opening, _choose("$asked", answer)
        else:
            start = _FIRST_ROLE + _choose('eq $first "assistant"', self.greeting.go_template(system), opening)

        question = "{{ $asked = true }}{{ .Content }}" + _choose("$last", last, _literal(self.after_user))
        message = _choose('eq .Role "user"', question) + _choose('eq .Role "assistant"', answer)
        loop = "{{ range $i, $m := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 }}" + message + "{{ end }}"
        return start + "{{ $asked := false }}" + loop


def _choose(condition: str, then: str, otherwise: str = "") -> str:
    return "{{ if " + condition + " }}" + then + (otherwise and "{{ else }}" + otherwise) + "{{ end }}"


def _literal(text: str) -> str:
    """Escape what Go or the Modelfile would take for syntax, or would drop."""

    def escape(match: re.Match[str]) -> str:
        return match[0] if match[1] and not is_dropped(match[1]) else "{{ " + literal_of(match[0]) + " }}"

    return re.sub(r'\{\{|\{\Z|"""|([^ -~])', escape, text)


class _Prober:
    """Renders prompts as Ollama's template must, which is without the first token if Ollama adds that."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, variables: Mapping[str, object]):
        self._tokenizer, self._variables = tokenizer, variables
        self._bos = tokenizer.bos_token if prompts.adds_bos(tokenizer) else ""

    def prompt(self, turns: Sequence[str], system: str | None) -> str:
        text = prompts.render(self._tokenizer, turns, system, **self._variables)
        return text.removeprefix(self._bos)

    def parts(self, turns: int, has_system: bool = False) -> list[str]:
        return self.prompt([_PROBE] * turns, _PROBE if has_system else None).split(_PROBE)

    def opening(self, turns: int) -> Opening:
        plain, parts = self.parts(turns), self.parts(turns, has_system=True)
        return Opening(plain[0], (parts[0], parts[1]) if len(parts) == turns + 2 else (plain[0], "\n\n"))


def find_markup(
    tokenizer: PreTrainedTokenizerBase, system: str | None, variables: Mapping[str, object]
) -> tuple[Markup | None, str | None]:
    """Return the markup, and the kind of conversation for which it is wrong, if there is one."""
    prober = _Prober(tokenizer, variables)
    plain = prober.parts(3)
    if len(plain) != 4:
        return None, "any conversation"
    markup = Markup(prober.opening(1), prober.opening(2), plain[1], plain[2], plain[3])

    systems = (system, "Be brief.") if len(prober.parts(1, has_system=True)) == 3 else (None,)
    greeted = ["Welcome!", "When?"]
    if any(markup.render(greeted, each) != prober.prompt(greeted, each) for each in (None, *systems)):
        markup = markup._replace(greeting=None)

    for turns in prompts.SAMPLES:
        for each in systems:
            if markup.render(turns, each) != prober.prompt(turns, each):
                kind = "several turns" if turns[1:] else "a single question"
                return markup, f"{kind} with a system prompt" if each else kind
    return markup, None


def to_go(tokenizer: PreTrainedTokenizerBase, system: str | None, reasons: bool) -> tuple[str | None, str | None]:
    """Return the Go template with both modes of thinking, and a kind of conversation for which it is wrong.

    Args:
        reasons: Whether thinking is on unless a request turns it off. Ollama ensures that if it finds ``<think>``.
    """
    has_tags = "</think>" in str(tokenizer.chat_template)
    usual, mismatch = find_markup(tokenizer, system, THINKING if reasons or has_tags else {})
    off, mismatch_when_off = find_markup(tokenizer, system, NO_THINKING)
    if usual is None:
        return None, mismatch

    if off is not None and off.after_last.rstrip().endswith("<think>"):  # training has closed it before each answer
        closing = "\n</think>\n\n" if off.after_last.endswith("\n") else "</think>"
        off = off._replace(after_last=off.after_last + closing)
    template = usual.go_template(system, has_tags)
    if off is not None and off != usual:
        template = _choose("and .IsThinkSet (not .Think)", off.go_template(system, has_tags), template)
    return template, mismatch or mismatch_when_off
