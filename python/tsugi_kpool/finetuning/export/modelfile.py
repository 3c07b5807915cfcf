"""Write Ollama's Modelfile, with the chat template translated to a Go template.

The translation takes the markup between the messages from probes. It is then checked against the tokenizer on other
conversations, because a template may do more than put fixed text between messages.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from transformers import PreTrainedTokenizerBase

from ...data.tokens.templates import THINKING
from ..gguf.text import prompts
from ..models.source import ModelSource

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
        if system and (stored := _storable(system)) != system:
            return _choose(f"eq .System {_go_string(stored)}", _literal(self.render(system)), code)
        return code


class Markup(NamedTuple):
    """The text around messages."""

    opening: Opening
    #: The opening of a conversation that begins with an answer, if the template allows that.
    greeting: Opening | None
    after_user: str
    after_assistant: str
    after_last: str
    #: What follows the last message if reasoning is turned off, or None if the model does not reason.
    without_thinking: str | None

    def render(self, turns: Sequence[str], system: str | None) -> str:
        """Return what the Go template gives for turns that end with the user's."""
        opening = self.opening if len(turns) % 2 else self.greeting
        assert opening is not None
        ends = [self.after_assistant if left % 2 else self.after_user for left in range(len(turns) - 1, 0, -1)]
        return opening.render(system) + "".join(turn + end for turn, end in zip(turns, [*ends, self.after_last]))

    def go_template(self, system: str | None) -> str:
        opening, last = self.opening.go_template(system), _literal(self.after_last)
        answer = "{{ .Content }}" + _choose("not $last", _literal(self.after_assistant))
        if self.without_thinking is not None:  # Ollama finds the tags of reasoning around .Thinking
            last = _choose("and $.IsThinkSet (not $.Think)", _literal(self.without_thinking), last)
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


def _is_dropped(character: str) -> bool:
    """Return whether Ollama's parser removes this character from a Modelfile."""
    return not (character.isprintable() or character in "\n\t")


def _storable(system: str) -> str:
    """Return the closest system prompt that a Modelfile can hold. The template replaces it with the exact one."""
    if not ('"""' in system or system.endswith('"') or any(map(_is_dropped, system))):
        return system
    spaced = re.sub(r"[^\S\n\t]", " ", system.replace("\r\n", "\n")).replace('"', "'")
    return "".join(character for character in spaced if not _is_dropped(character)) or " "


def _go_string(text: str) -> str:
    return '"' + "".join(f"\\x{byte:02x}" for byte in text.encode()) + '"'


def _literal(text: str) -> str:
    """Escape what Go or the Modelfile would take for syntax, or would drop."""

    def escape(match: re.Match[str]) -> str:
        return match[0] if match[1] and not _is_dropped(match[1]) else "{{ " + _go_string(match[0]) + " }}"

    return re.sub(r'\{\{|\{\Z|"""|([^ -~])', escape, text)


class _Prober:
    """Renders prompts as Ollama's template must, which is without the first token if Ollama adds that."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, variables: Mapping[str, object]):
        self._tokenizer, self._variables = tokenizer, variables
        self._bos = tokenizer.bos_token if prompts.adds_bos(tokenizer) else ""

    def prompt(self, turns: Sequence[str], system: str | None, **variables: object) -> str:
        text = prompts.render(self._tokenizer, turns, system, **{**self._variables, **variables})
        return text.removeprefix(self._bos)

    def parts(self, turns: int, has_system: bool = False, **variables: object) -> list[str]:
        return self.prompt([_PROBE] * turns, _PROBE if has_system else None, **variables).split(_PROBE)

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
    reasons = "</think>" in str(tokenizer.chat_template)
    without_thinking = prober.parts(1, **dict.fromkeys(THINKING, False))[-1] if reasons else None
    markup = Markup(prober.opening(1), prober.opening(2), plain[1], plain[2], plain[3], without_thinking)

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


def has_our_modelfile(folder: Path) -> bool:
    file = folder / "Modelfile"
    return file.is_file() and b"`tsugi-kpool chat`" in file.read_bytes()


def write_modelfile(
    folder: Path, source: ModelSource, weights: str, prompt_prefix: str = "", context: int | None = None
) -> Iterator[str]:
    """Write the file, and yield what the user should know about it.

    Args:
        weights: The model's GGUF file or folder, relative to the Modelfile.
        prompt_prefix: What must precede every prompt.
        context: The context length, if Ollama's default does not suit the model.
    """
    settings, tokenizer = source.chat_settings(), source.tokenizer
    system = settings.get("system")
    markup, mismatch = find_markup(tokenizer, system, THINKING if settings.get("enable_thinking") else {})
    if mismatch and tokenizer.chat_template is not None:
        yield (
            f"the Modelfile's template does not match the tokenizer's for {mismatch}. Correct it before you use Ollama"
        )

    lines = [f"FROM {weights}"]
    template = prompt_prefix + markup.go_template(system) if markup else "{{ .Prompt }}"
    lines += [f'TEMPLATE """{template}"""']
    if system and markup:
        stored = _storable(system)
        lines += [f'SYSTEM """{stored}"""' if stored == system else f'SYSTEM "{stored}"']

    stops = dict.fromkeys([*source.stops, *filter(None, [tokenizer.eos_token])])
    lines += [f'PARAMETER stop "{stop}"' for stop in stops]
    lines += [f"PARAMETER num_ctx {context}"] if context else []
    lines += ["# Greedy decoding, as in `tsugi-kpool chat`. Raise the temperature for varied answers."]
    lines += ["PARAMETER temperature 0", "PARAMETER repeat_penalty 1"]
    (folder / "Modelfile").write_text("\n".join(lines) + "\n", encoding="utf-8", newline="")
