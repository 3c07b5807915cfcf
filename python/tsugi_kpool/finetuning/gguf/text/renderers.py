"""Jinja templates for the models whose prompt Ollama builds with its own code, which it calls a renderer."""

from pathlib import Path

from ..errors import UnsupportedError
from .template import quoted

#: Ollama passes on a tool's schema with "required" before "properties", and without further keys.
_ORDERED_TOOLS = """
{%- set ordered = namespace(tools=[]) -%}
{%- for tool in tools or [] -%}
  {%- set function = tool['function'] -%}
  {%- set given = function.get('parameters') or {} -%}
  {%- set kind = given.get('type') or '' -%}
  {%- if given.get('required') -%}
    {%- set schema = {'type': kind, 'required': given['required'], 'properties': given.get('properties')} -%}
  {%- else -%}
    {%- set schema = {'type': kind, 'properties': given.get('properties')} -%}
  {%- endif -%}
  {%- if function.get('description') -%}
    {%- set described = {'name': function['name'], 'description': function['description'], 'parameters': schema} -%}
  {%- else -%}
    {%- set described = {'name': function['name'], 'parameters': schema} -%}
  {%- endif -%}
  {%- set ordered.tools = ordered.tools + [{'type': 'function', 'function': described}] -%}
{%- endfor -%}
{%- set tools = ordered.tools if tools else none -%}
""".lstrip()

#: With thinking off, Ollama writes Qwen3.5's empty reasoning only at the end of a prompt.
_WITHOUT_EMPTY_REASONING = r"""
{%- set empty = '<think>\n\n</think>\n\n' -%}
{%- set is_off = add_generation_prompt and whole.endswith(empty) -%}
{{- whole.replace('assistant\n' ~ empty, 'assistant\n') ~ empty if is_off else whole -}}
""".strip()

#: What follows the header of Gemma 4's answer if thinking is off.
_GEMMA_4 = {"gemma4": "", "gemma4-small": "", "gemma4-large": "<|channel>thought\n<channel|>"}


def template_for(renderer: str, embedded: str) -> str:
    """A renderer follows the model's own Jinja template, which Ollama's converter does not always put into the file."""
    if embedded and renderer == "qwen3.5":
        captured = "{% set whole %}\n" + embedded.removesuffix("\n") + "{% endset %}\n"
        return _ORDERED_TOOLS + captured + _WITHOUT_EMPTY_REASONING
    if embedded:
        return _ORDERED_TOOLS + embedded
    if renderer in _GEMMA_4:
        template = Path(__file__).with_name("gemma4.jinja").read_text(encoding="utf-8")
        return f"{{%- set after_header = {quoted(_GEMMA_4[renderer])} -%}}\n{template}"
    raise UnsupportedError(f"Ollama builds it with its own code (RENDERER {renderer}), and the file has no template")
