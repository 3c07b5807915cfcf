"""Give the tokenizer of a GGUF model a Jinja template for the prompts that its engine sends."""

from transformers import PreTrainedTokenizerBase

from ....data.tokens.encoder import any_of
from ....util.warn import warn_user
from ..errors import UnsupportedError
from ..text import go_template
from ..text.prompts import SAMPLES, adds_bos, render
from ..text.template import chat_templates, printed
from .manifest import Manifest

_PROBE, _SYSTEM = "zq0qz", "Be brief."
#: Ollama's default, which it also has beside a renderer in its own code.
_RAW = "{{ .Prompt }}"


def set_template(tokenizer: PreTrainedTokenizerBase, embedded: str, manifest: Manifest, stops: list[str]) -> None:
    """Raise ``UnsupportedError``, and leave the tokenizer without a template, if the prompt is not known.

    The file's own template also covers tools and reasoning, so it is kept unless Ollama's gives other prompts.
    """
    _use(tokenizer, embedded)
    of_ollama = "" if manifest.template.strip() == _RAW else manifest.template
    if of_ollama and not (embedded and ".Think" in of_ollama):
        try:
            if not _agrees(tokenizer, of_ollama):
                _translate(tokenizer, of_ollama, stops)
        except UnsupportedError as error:
            _use(tokenizer, embedded)
            if not embedded:
                raise
            warn_user(f"{error}. Training and the merged model use the template in the GGUF file instead")

    if not render(tokenizer, SAMPLES[0]):
        tokenizer.chat_template = None
        raise UnsupportedError(
            "its chat template fails on a simple question" if embedded else "it has no chat template"
        )
    tokenizer.chat_template = chat_templates(tokenizer, manifest.system, "")["default"]


def begin_with_bos(tokenizer: PreTrainedTokenizerBase) -> None:
    """The engines add that token, whereas training takes a prompt as its template gives it."""
    prompt = render(tokenizer, SAMPLES[0])
    if prompt and adds_bos(tokenizer) and not prompt.startswith(tokenizer.bos_token):
        tokenizer.chat_template = "{{ bos_token }}" + tokenizer.get_chat_template()


def _use(tokenizer: PreTrainedTokenizerBase, template: str) -> None:
    tokenizer.chat_template = template or None
    begin_with_bos(tokenizer)


def _agrees(tokenizer: PreTrainedTokenizerBase, of_ollama: str) -> bool:
    bos = tokenizer.bos_token if adds_bos(tokenizer) else ""
    return all(
        render(tokenizer, turns, system) == bos + go_template.render(of_ollama, turns, system).removeprefix(bos)
        for turns in SAMPLES
        for system in (None, _SYSTEM)
    )


def _translate(tokenizer: PreTrainedTokenizerBase, of_ollama: str, stops: list[str]) -> None:
    """Take the text between the messages from probes, and check the result on other conversations."""
    plain = go_template.render(of_ollama, [_PROBE] * 3).split(_PROBE)
    *around_system, _ = go_template.render(of_ollama, [_PROBE], _PROBE).split(_PROBE)
    if len(plain) == 4:
        opening, after_user, after_answer, after_last = plain
        stop = any_of(stops).search(after_answer)
        after_last_answer = after_answer[: stop.end()] if stop else tokenizer.eos_token

        with_system = "{{ messages[0]['content'] }}".join(map(printed, around_system))
        start = _choose("messages[0]['role'] == 'system'", with_system, printed(opening))
        of_user = _choose("loop.last", _choose("add_generation_prompt", printed(after_last)), printed(after_user))
        of_answer = _choose("loop.last", printed(after_last_answer), printed(after_answer))
        turn = "{{ message['content'] }}" + _choose("message['role'] == 'assistant'", of_answer, of_user)
        _use(
            tokenizer,
            start + "{% for message in messages %}" + _choose("message['role'] != 'system'", turn) + "{% endfor %}",
        )

    if not _agrees(tokenizer, of_ollama):
        raise UnsupportedError("Ollama's template does more than put fixed text between the messages")


def _choose(condition: str, then: str, otherwise: str = "") -> str:
    return "{% if " + condition + " %}" + then + "{% else %}" + otherwise + "{% endif %}"
