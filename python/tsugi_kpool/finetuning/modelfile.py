"""Write Ollama's Modelfile. Ollama does not run Jinja, so the chat template is translated to a Go template.

The translation takes the markup between the messages from probes. It is then checked against the tokenizer on other
conversations, because a template may do more than put fixed text between messages.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ..data.templates import THINKING
from .source import ModelSource

_SAMPLES = [
    ["Hi"],
    ["Where is it?", "In Lima, Peru.", "And when?"],
    ["1 + 1?", "2", "And 2 + 2?", "4", "Merci, ça va!"],
]


class Markup(NamedTuple):
    """The text around messages. A system prompt, if there is one, stands between the two parts of ``with_system``."""

    without_system: str
    with_system: tuple[str, str]
    after_user: str
    after_assistant: str
    after_last: str

    def render(self, turns: list[str], system: str | None) -> str:
        """Return what the Go template gives."""
        text = system.join(self.with_system) if system else self.without_system
        ends = [(self.after_user, self.after_assistant)[i % 2] for i in range(len(turns) - 1)] + [self.after_last]
        return text + "".join(turn + end for turn, end in zip(turns, ends))

    def go_template(self) -> str:
        before, after = map(_literal, self.with_system)
        return (
            f"{{{{ if .System }}}}{before}{{{{ .System }}}}{after}{{{{ else }}}}{_literal(self.without_system)}{{{{ end }}}}"
            "{{ range $i, $m := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 }}"
            '{{ if eq .Role "user" }}{{ .Content }}'
            f"{{{{ if $last }}}}{_literal(self.after_last)}{{{{ else }}}}{_literal(self.after_user)}{{{{ end }}}}"
            '{{ else if eq .Role "assistant" }}{{ .Content }}'
            f"{{{{ if not $last }}}}{_literal(self.after_assistant)}{{{{ end }}}}{{{{ end }}}}{{{{ end }}}}"
        )


def _literal(text: str) -> str:
    """Quote what Go or the Modelfile would take for syntax."""
    syntax = r'\{\{|\{$|"""|\r'
    return re.sub(syntax, lambda match: '{{ "' + "".join(f"\\x{ord(c):02x}" for c in match[0]) + '" }}', text)


def _prompt(tokenizer: Any, turns: list[str], system: str | None, variables: dict[str, Any]) -> str:
    """Return the tokenizer's prompt, without the first token if Ollama adds it. Return "" if the template refuses."""
    messages = [{"role": "system", "content": system}] * bool(system)
    messages += [{"role": ("user", "assistant")[i % 2], "content": turn} for i, turn in enumerate(turns)]
    try:
        text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True, **variables)
    except Exception:  # a template is a program, and can raise anything
        return ""
    adds_bos = tokenizer.bos_token_id is not None and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id
    return text.removeprefix(tokenizer.bos_token) if adds_bos else text


def find_markup(tokenizer: Any, system: str | None, variables: dict[str, Any]) -> tuple[Markup | None, str | None]:
    """Return the markup, and the kind of conversation for which it is wrong, if there is one."""
    plain = _prompt(tokenizer, ["zq0qz"] * 3, None, variables).split("zq0qz")
    if len(plain) != 4:
        return None, "any conversation"
    parts = _prompt(tokenizer, ["zq0qz"], "zq0qz", variables).split("zq0qz")
    markup = Markup(plain[0], (parts[0], parts[1]) if len(parts) == 3 else (plain[0], "\n\n"), *plain[1:])
    for turns in _SAMPLES:
        for each in (system, "Be brief.") if len(parts) == 3 else (None,):
            if markup.render(turns, each) != _prompt(tokenizer, turns, each, variables):
                kind = "several turns" if turns[1:] else "a single question"
                return markup, f"{kind} with a system prompt" if each else kind
    return markup, None


def has_our_modelfile(folder: Path) -> bool:
    file = folder / "Modelfile"
    return file.is_file() and b"`tsugi-kpool chat`" in file.read_bytes()


def write_modelfile(folder: Path, source: ModelSource) -> Iterator[str]:
    """Write the file, and yield what the user should know about it."""
    settings, tokenizer = source.chat_settings(), source.tokenizer
    system, lines = settings.get("system"), ["FROM ."]
    markup, mismatch = find_markup(tokenizer, system, THINKING if settings.get("enable_thinking") else {})
    if mismatch and tokenizer.chat_template is not None:
        yield f"the Modelfile's template does not match the tokenizer's for {mismatch}. Correct it before you use Ollama"
    if markup and system and ('"""' in system or system.endswith('"')):  # a Modelfile cannot quote it
        markup, system = markup._replace(without_system=system.join(markup.with_system)), None
    lines += [f'TEMPLATE """{markup.go_template() if markup else "{{ .Prompt }}"}"""']
    lines += [f'SYSTEM """{system}"""'] if system and markup else []
    stops = dict.fromkeys([*source.stops, *filter(None, [tokenizer.eos_token])])
    lines += [f'PARAMETER stop "{stop}"' for stop in stops]
    lines += ["# Greedy decoding, as in `tsugi-kpool chat`. Raise the temperature for varied answers."]
    lines += ["PARAMETER temperature 0", "PARAMETER repeat_penalty 1"]
    (folder / "Modelfile").write_text("\n".join(lines) + "\n", encoding="utf-8", newline="")
    config = json.loads((folder / "config.json").read_bytes())
    if "rope_theta" not in config and (theta := (config.get("rope_parameters") or {}).get("rope_theta", 1e4)) != 1e4:
        yield f'Ollama may not read "rope_parameters". If its answers differ, add "rope_theta": {theta} to the merged config.json'
