"""The chat templates of a GGUF file, which give the trained prompts without any other file."""

from transformers import PreTrainedTokenizerBase

#: Both Jinja and llama.cpp's own interpreter know these escapes.
_ESCAPES = str.maketrans({"\\": r"\\", "'": r"\'", "\n": r"\n", "\r": r"\r"})
_DEFAULT_SYSTEM = (
    "{% if messages and messages[0]['role'] not in ['system', 'developer'] %}"
    "{% set messages = [{'role': 'system', 'content': 'SYSTEM'}] + messages %}"
    "{% endif %}\n"  # Jinja removes this line break, so the template still begins a line
)


def quoted(text: str) -> str:
    """Return a string literal of Jinja."""
    return "'" + text.translate(_ESCAPES) + "'"


def printed(text: str) -> str:
    """Return Jinja code that prints this text."""
    return "{{ " + quoted(text) + " }}" if text else ""


def with_default_system(template: str, system: str | None) -> str:
    """Return a template that adds this system prompt to a conversation without one."""
    return _DEFAULT_SYSTEM.replace("SYSTEM", system.translate(_ESCAPES)) + template if system else template


def chat_templates(tokenizer: PreTrainedTokenizerBase, system: str | None, prompt_prefix: str) -> dict[str, str]:
    """Return the tokenizer's templates by name, with a default system prompt and the text before every prompt."""
    templates = tokenizer.chat_template or {}
    named = templates if isinstance(templates, dict) else {"default": templates}
    return {name: printed(prompt_prefix) + with_default_system(text, system) for name, text in named.items()}
