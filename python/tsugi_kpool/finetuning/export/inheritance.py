"""Decide what a merged model inherits from a base in GGUF, and name what it cannot.

A merged model from Ollama is its base with new weights, the trained system prompt and greedy sampling. With a
``--chat-template`` that gives other prompts, it gets a Go translation of that template instead, without tools or code
completion. Such a translation also keeps the date of the export, if the template prints one.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from ..gguf.errors import UnsupportedError
from ..gguf.text.go_syntax import fields_in, parse, reasoning_tags
from ..gguf.text.modelfile_syntax import storable
from ..gguf.text.prompts import SAMPLES, has_same_prompts, has_same_tools, render
from ..gguf.text.template import chat_templates, with_default_system
from ..models.source import ModelSource

if TYPE_CHECKING:
    from ..gguf.read.model import StoredModel


class Inheritance:
    """``source`` has the trained template, and ``system`` is the trained system prompt."""

    def __init__(self, source: ModelSource, base: "StoredModel", system: str | None):
        self._tokenizer, self._chat, self._system = source.tokenizer, base.chat, system
        self.manifest = base.manifest
        #: Whether training has used the prompts that Ollama sends to the base.
        self.keeps_prompt = base.chat.is_from_manifest and self._agrees_with(base.chat.template)

    @property
    def kept_system(self) -> str:
        """The base's system prompt, unless training has used another template, which does not add it."""
        system = self.manifest.system
        is_default = render(self._tokenizer, SAMPLES[0]) == render(self._tokenizer, SAMPLES[0], system)
        return system if is_default else ""

    @property
    def trained_template(self) -> str:
        return chat_templates(self._tokenizer, self._system, "").get("default", "")

    def embedded_template(self) -> str:
        """Return the Jinja template for the merged file, which is the base's unless only another has the prompts."""
        embedded = self._chat.embedded
        if self.keeps_prompt or (self._agrees_with(embedded) and has_same_tools(self._tokenizer, embedded)):
            return embedded and with_default_system(embedded, self._system)
        return self.trained_template

    def needs_template_file(self, has_tools: bool) -> bool:
        """Return whether llama-server needs the trained template, because the merged file gives other prompts."""
        embedded = self._chat.embedded
        is_same = self._agrees_with(embedded) and (not has_tools or has_same_tools(self._tokenizer, embedded))
        return self.keeps_prompt and not is_same

    def losses(self, has_tools: bool) -> Iterator[str]:
        """Yield how the merged model will differ in Ollama from its base, or from training."""
        manifest = self.manifest
        for kind in manifest.other_layers:
            yield f"the merged model does not get the base's {kind} layer"
        for projector in manifest.projectors:
            if not projector.is_file():
                yield f"the base's projector {projector} is missing, so the merged model takes no images"

        if not self.keeps_prompt:
            if lost := self._features():
                yield (
                    "training does not use the prompt that Ollama sends to the base. The merged model gets a "
                    f"translation of the trained template instead, and may lose {' and '.join(lost)} in Ollama"
                )
            return

        yield from self._tool_losses(has_tools)
        if self._system and storable(self._system) != self._system:
            yield (
                f"a Modelfile cannot hold the system prompt exactly, so its SYSTEM is {storable(self._system)!r:.80}. "
                "Send the trained one with each request"
            )
        if self._is_replaced_in_later_ollama():
            yield (
                "training uses Ollama's template, but Ollama 0.30 and later prefer the one in this GGUF file, which "
                "gives other prompts. Start such a server with OLLAMA_GO_TEMPLATE=1"
            )

    def _agrees_with(self, template: str) -> bool:
        return bool(template) and has_same_prompts(self._tokenizer, template, self._system)

    def _tool_losses(self, has_tools: bool) -> Iterator[str]:
        renderer = self.manifest.renderer
        is_changed = not has_same_tools(self._tokenizer, self._chat.template)
        if is_changed and "tools" in self._features():
            yield "Ollama will send tools and their calls in another form than training uses"
        elif is_changed:
            yield "the base takes no tools in Ollama, and neither will the merged model. llama-server takes them"
        elif renderer and has_tools and self._chat.embedded:
            yield (
                f"Ollama writes tools with its own code (RENDERER {renderer}), which may differ in details from the "
                "template in the GGUF file that training uses"
            )

    def _features(self) -> list[str]:
        """Return what the base's prompt can do in Ollama besides plain conversations."""
        if self.manifest.renderer:
            return ["tools"]
        try:
            fields = fields_in(parse(self._chat.go_template))
        except UnsupportedError:
            fields = {name for name in ("Tools", "Suffix") if f".{name}" in self._chat.go_template}
        return [feature for name, feature in (("Tools", "tools"), ("Suffix", "code completion")) if name in fields]

    def _is_replaced_in_later_ollama(self) -> bool:
        """Those versions run the template that has more capabilities, which they recognize by these words."""
        embedded, go_template = self._chat.embedded, self._chat.go_template
        if not (embedded and go_template) or self.manifest.parser or self._agrees_with(embedded):
            return False
        of_file = ("tools" in embedded or "tool_call" in embedded) + ("</think>" in embedded)
        return of_file > len(self._features()) + (reasoning_tags(parse(go_template)) is not None)


def inheritance_of(source: ModelSource) -> Inheritance | None:
    """Return that of a saved adapter, or None unless its base is in GGUF."""
    return Inheritance(source, source.gguf, source.chat_settings().get("system")) if source.gguf else None
