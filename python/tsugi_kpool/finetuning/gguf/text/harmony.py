"""Write the answers of gpt-oss, whose Go template renders a last answer only as text that the model continues.

That template then also leaves the earlier answers and the reasoning unclosed. So it renders only the prompt here.

Each answer is trained in the channels that Ollama reads. Thinking is on at the level ``medium``, or off. Tools must be
named with letters, digits and underscores, because Ollama replaces other characters before it builds the prompt.
"""

from pathlib import Path

#: The token after a final answer. In later prompts, "<|end|>" takes its place.
CLOSING = "<|return|>"
_WITHOUT_ANSWER = """
{%- set harmony_answer = messages[-1] if messages[-1]['role'] == 'assistant' and not add_generation_prompt else none -%}
{%- set messages = messages[:-1] if harmony_answer else messages -%}
{%- set add_generation_prompt = true -%}
""".lstrip()


def is_harmony(go_template: str) -> bool:
    return all(token in go_template for token in ("<|start|>", "<|channel|>", "<|end|>"))


def with_answer(compiled: str) -> str:
    """Extend a compiled Go template by the last answer, in the channels that Ollama's parser reads."""
    return _WITHOUT_ANSWER + compiled + Path(__file__).with_name("harmony.jinja").read_text(encoding="utf-8")
