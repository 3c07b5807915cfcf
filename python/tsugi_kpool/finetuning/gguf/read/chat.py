"""Give the tokenizer of a GGUF model a Jinja template for the prompts that its engine sends.

A Go template with ``define``, with a function that is not known, with over 200,000 characters (2 million in Jinja) or
with over 100 nested blocks is replaced by the file's template, with a warning. So is one whose calls of ``print`` or
``eq`` are nested so deeply that an operand has over 1,000 characters in Jinja. A Modelfile may have 10 million
characters. No template is guessed: if the model has none that can be used, pass ``--chat-template``.

Two things depend on Ollama's version:

- Ollama 0.24 prints a whole tool, as Llama's templates do, as a Go struct, and 0.30 and later print JSON. Training uses
  JSON if the store has ``manifests-v2``.
- From 0.30 on, Ollama prefers the file's template if that has more capabilities. ``train`` warns if the prompts then
  differ.
"""

from collections.abc import Iterator

from transformers import PreTrainedTokenizerBase

from ....data.rows.messages import Message
from ....data.tokens.encoder import any_of
from ....util.warn import warn_user
from ..errors import UnsupportedError
from ..text import harmony, renderers
from ..text.go_template import Settings, to_jinja
from ..text.prompts import CALL, SAMPLES, TOOLS, adds_bos, render, render_messages
from ..text.template import printed, with_default_system
from .manifest import Manifest

_PROBE = "zq0qz"
_QUESTION: Message = {"role": "user", "content": "?"}
#: Ollama's default, which it also has beside a renderer in its own code.
_RAW = "{{ .Prompt }}"


class Chat:
    """Ollama's own prompt takes precedence over the file's template. Creating this sets the tokenizer's template.

    Args:
        embedded: The Jinja template inside the file.
        stops: The tokens on which the file makes an engine stop.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, embedded: str, manifest: Manifest, stops: list[str]):
        self._tokenizer, self._manifest, self._stops = tokenizer, manifest, stops
        self.embedded = embedded
        #: The Go template, unless it has no effect.
        self.go_template = "" if manifest.renderer or manifest.template.strip() == _RAW else manifest.template
        #: Whether ``template`` gives the prompts that the manifest makes Ollama send.
        self.is_from_manifest = bool(self.go_template or manifest.renderer)
        #: The stop token that closes an answer in the Go template.
        self.closing = ""
        #: Why there is no template, which a caller may then supply.
        self.error = ""

        try:
            self.template = manifest.trained_template or self._completed(self._choose())
        except UnsupportedError as error:
            self.template, self.error, self.is_from_manifest = "", str(error), False
        tokenizer.chat_template = self.template or None

    def other_templates(self) -> Iterator[str]:
        """Yield what this model's template may have been when a run began, in an earlier release or Ollama."""
        if self.embedded:
            yield self._completed(self.embedded)
        if self.go_template and self.is_from_manifest:
            yield self._completed(self._compiled(not self._has_current_store))
            yield self._completed(self._probed())

    @property
    def _has_current_store(self) -> bool:
        return (self._manifest.weights.parent.parent / "manifests-v2").is_dir()

    def _choose(self) -> str:
        if self._manifest.renderer:
            return self._checked(renderers.template_for(self._manifest.renderer, self.embedded), "its chat template")
        if self.go_template:
            try:
                return self._checked(self._compiled(self._has_current_store), "Ollama's template")
            except UnsupportedError as error:
                if not self.embedded:
                    raise
                self.is_from_manifest, self.closing = False, ""
                warn_user(f"{error}. Training and the merged model use the template in the GGUF file instead")

        if not self.embedded:
            raise UnsupportedError("it has no chat template")
        return self._checked(self.embedded, "its chat template")

    def _checked(self, template: str, name: str) -> str:
        conversation = [{"role": "user", "content": _PROBE}]
        try:
            prompt = self._tokenizer.apply_chat_template(
                conversation, chat_template=template, tokenize=False, add_generation_prompt=True
            )
        except Exception as error:  # a template is a program, and can raise anything
            raise UnsupportedError(f"{name} fails on a simple question ({error})") from error
        if not prompt or (name.startswith("Ollama") and _PROBE not in prompt):
            raise UnsupportedError(f"{name} fails on a simple question (it leaves the question out)")
        return template

    def _completed(self, template: str) -> str:
        return with_default_system(_with_bos(self._tokenizer, template), self._manifest.system)

    def _compiled(self, has_json_tools: bool) -> str:
        """Probe how the Go template ends an answer, and compile it with that knowledge."""
        if harmony.is_harmony(self.go_template):
            self.closing = harmony.CLOSING
            return harmony.with_answer(to_jinja(self.go_template, Settings(has_json_tools=has_json_tools)))

        bare = to_jinja(self.go_template, Settings())

        def answered(**fields: object) -> str:
            conversation = [_QUESTION, {"role": "assistant", "content": _PROBE, **fields}]
            return render_messages(self._tokenizer, conversation, chat_template=bare, tools=TOOLS)

        self.closing = self._closing(bare)
        both, name = answered(tool_calls=[CALL]), '"Lima"'
        has_calls = name in answered(content="", tool_calls=[CALL]).rpartition("?")[2]
        drops_one = has_calls and not (_PROBE in both and name in both.rpartition("?")[2])
        surplus = answered().partition(_PROBE)[2]
        return to_jinja(self.go_template, Settings(self.closing, surplus, drops_one, has_json_tools))

    def _closing(self, template: str) -> str:
        """A stop token further on closes another block, and the text before it must not be trained."""
        opening, *_ = render(self._tokenizer, [_PROBE], chat_template=template).split(_PROBE)
        *_, after_answer = render(self._tokenizer, ["?", _PROBE, "?"], chat_template=template).split(_PROBE)

        # Ollama looks for a stop string in decoded text, in which "▁" has become a space.
        added = [token for token in self._tokenizer.get_added_vocab() if "▁" not in token]
        of_manifest = [stop for stop in self._manifest.stops if stop in added and not opening.lstrip().startswith(stop)]
        match = any_of([*self._stops, *of_manifest]).match(after_answer.lstrip())
        return match[0] if match else self._tokenizer.eos_token or ""

    def _probed(self) -> str:
        """Return the template of earlier releases, which kept only the text between the messages."""
        bare = to_jinja(self.go_template, Settings())
        plain = render(self._tokenizer, [_PROBE] * 3, chat_template=bare).split(_PROBE)
        *around_system, _ = render(self._tokenizer, [_PROBE], _PROBE, chat_template=bare).split(_PROBE)
        if len(plain) != 4:
            return ""

        opening, after_user, after_answer, after_last = plain
        stop = any_of(self._stops).search(after_answer)
        after_last_answer = after_answer[: stop.end()] if stop else self._tokenizer.eos_token

        with_system = "{{ messages[0]['content'] }}".join(map(printed, around_system))
        start = _either("messages[0]['role'] == 'system'", with_system, printed(opening))
        of_user = _either("loop.last", _either("add_generation_prompt", printed(after_last)), printed(after_user))
        of_answer = _either("loop.last", printed(after_last_answer), printed(after_answer))
        turn = "{{ message['content'] }}" + _either("message['role'] == 'assistant'", of_answer, of_user)
        return start + "{% for message in messages %}" + _either("message['role'] != 'system'", turn) + "{% endfor %}"


def begin_with_bos(tokenizer: PreTrainedTokenizerBase) -> None:
    if render(tokenizer, SAMPLES[0]):
        template = tokenizer.get_chat_template()
        if (changed := _with_bos(tokenizer, template)) != template:
            tokenizer.chat_template = changed


def _with_bos(tokenizer: PreTrainedTokenizerBase, template: str) -> str:
    """The engines add that token, whereas training takes a prompt as its template gives it."""
    prompt = render(tokenizer, SAMPLES[0], chat_template=template)
    lacks_it = prompt and adds_bos(tokenizer) and not prompt.startswith(tokenizer.bos_token)
    return "{{ bos_token }}" + template if lacks_it else template


def _either(condition: str, then: str, otherwise: str = "") -> str:
    return "{% if " + condition + " %}" + then + "{% else %}" + otherwise + "{% endif %}"
