"""The chat templates of a GGUF file, which give the trained prompts without any other file."""

from transformers import PreTrainedTokenizerBase

#: Both Jinja and llama.cpp's own interpreter know these escapes.
_ESCAPES = str.maketrans({"\\": r"\\", "'": r"\'", "\n": r"\n", "\r": r"\r"})
_DEFAULT_SYSTEM = (
    "{% if messages and messages[0]['role'] not in ['system', 'developer'] %}"
    "{% set messages = [{'role': 'system', 'content': 'SYSTEM'}] + messages %}"
    "{% endif %}\n"  # Jinja removes this line break, so the template still begins a line
)


def printed(text: str) -> str:
    """Return Jinja code that prints this text."""
    return "{{ '" + text.translate(_ESCAPES) + "' }}" if text else ""


def chat_templates(tokenizer: PreTrainedTokenizerBase, system: str | None, prompt_prefix: str) -> dict[str, str]:
    """Return the tokenizer's templates by name, with a default system prompt and the text before every prompt."""
    start = printed(prompt_prefix)
    if system:
        start += _DEFAULT_SYSTEM.replace("SYSTEM", system.translate(_ESCAPES))

    templates = tokenizer.chat_template or {}
    named = templates if isinstance(templates, dict) else {"default": templates}
    return {name: start + text for name, text in named.items()}
