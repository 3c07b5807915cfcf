"""Choose how a run writes its prompts and answers. A run that has begun keeps its choices."""

import hashlib
import json
from collections.abc import Mapping

from ...data.tokens.templates import NO_THINKING, extended
from ...data.tokens.turns import has_reasoning
from ..config import FinetuneConfig
from ..console import Console
from ..dataset import Examples
from ..errors import FinetuneError
from ..gguf.text.prompts import SAMPLES, has_thinking_switch, render
from ..models.source import SINGLE_SPACE, ModelSource


def digest_of(template: object) -> str:
    """Return the value of "chat template" in a run's settings. Runs on plain texts pass ""."""
    text = json.dumps(template) if template != "" else ""
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def choose_prompts(
    source: ModelSource, config: FinetuneConfig, examples: Examples, begun: Mapping[str, object], console: Console
) -> None:
    """Set the template, the mode of thinking and the spacing of ``source``.

    Args:
        begun: The settings of the run that is resumed or joined. Those of earlier releases lack the newer keys.
    """
    if source.is_encoder:
        if config.thinking:
            raise FinetuneError(f"--thinking {config.thinking} is for language models, but {source.base} is an encoder")
        return

    is_current = examples.format.chooses_prompts
    source.avoids_double_space = SINGLE_SPACE in begun if begun else is_current
    if begun and source.gguf and "pre-tokenizer" not in begun:
        source.gguf.use_named_pre_tokenizer()
    if begun and source.gguf and not (source.adapter or config.chat_template):
        source.template = template_with(begun.get("chat template"), source) or source.template
        source.tokenizer.chat_template = source.template

    if examples.texts == examples.count or not has_thinking_switch(source.tokenizer):
        if config.thinking:
            console.warn(f"--thinking {config.thinking} has no effect, because no prompt of this run has such a switch")
        source.thinking, source.reasons = None, False
        return

    if not config.thinking:
        source.thinking = _default_mode(source, begun, is_current)
    source.reasons = source.thinking == "on" or (source.thinking == "off" and _mostly_reasons(examples))
    if source.thinking:
        _announce(source, console)


def template_with(digest: object, source: ModelSource) -> object:
    """Return the template of this model that has this digest, or None. An Ollama model can have had several."""
    if digest == digest_of(source.template):
        return source.template
    others = source.gguf.chat.other_templates() if source.gguf else ()
    return next((template for template in others if digest == digest_of(template)), None)


def _default_mode(source: ModelSource, begun: Mapping[str, object], is_current: bool) -> str | None:
    if begun:
        return str(begun["--thinking"]) if "--thinking" in begun else None
    if source.chat_settings():  # a model that is trained further
        return source.thinking
    return "off" if is_current else None


def _mostly_reasons(examples: Examples) -> bool:
    conversations = (example["messages"] for _, example in examples if "messages" in example)
    reasoned = sum(any(map(has_reasoning, messages)) for messages in conversations)
    return 2 * reasoned >= examples.count - examples.texts


def _announce(source: ModelSource, console: Console) -> None:
    """Name the mode, and make "off" the default of the saved template, so that other libraries get those prompts."""
    tokenizer = source.tokenizer
    if source.thinking == "on":
        console.say("thinking", "on, also for answers without reasoning")
    elif source.reasons:
        console.say("thinking", "on, except for answers without reasoning")
    else:
        console.say("thinking", "off for answers without reasoning. Pass --thinking on to change that")
        if render(tokenizer, SAMPLES[0]) != render(tokenizer, SAMPLES[0], None, **NO_THINKING):
            tokenizer.chat_template = extended(tokenizer.chat_template, ["thinking_off"])
