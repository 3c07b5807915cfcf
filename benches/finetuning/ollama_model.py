"""Teach a pretrained model 30 facts from its Q4_K_M file in Ollama's store, and ask the result in Ollama.

The model must be Granite 3, or use ChatML. It gets a Go template with the prompts of Granite or SmolLM3, including
their tools and SmolLM3's switch for thinking. The base and the result are also asked to call a tool, and to reason if
they can. SmolLM3-3B needs 20 GB of disk.
"""

import argparse
import csv
import time
from importlib import resources
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig

from support.engines import Ollama
from support.families import conversation
from support.gguf_models import to_gguf
from support.ollama_prompts import add_model, capabilities, differences, rendered
from tsugi_kpool import FinetuneConfig, finetune
from tsugi_kpool.finetuning.models.source import open_model

from .. import measure
from .ollama_library import private_ollama

TEMPLATE = """{{- $thinks := or (not .IsThinkSet) .Think -}}
<|im_start|>system
## Metadata

Knowledge Cutoff Date: June 2025
Reasoning Mode: {{ if $thinks }}/think{{ else }}/no_think{{ end }}

## Custom Instructions

{{ if .System }}{{ .System }}{{ else }}Your name is SmolLM. Answer helpfully.
{{- if $thinks }} Reason step by step between <think> and </think>, and then give your solution.{{ end }}{{ end }}

{{ if .Tools }}### Tools

These functions are available:

<tools>
{{ range .Tools }}{{ json . }}
{{ end }}</tools>

To call one, write its name and its arguments as JSON between <tool_call> and </tool_call>:
<tool_call>
{"name": <function-name>, "arguments": <args-json-object>}
</tool_call>

<|im_end|>
{{ end }}
{{- range $index, $_ := .Messages }}{{ $last := eq (len (slice $.Messages $index)) 1 }}
  {{- if eq .Role "user" "tool" }}<|im_start|>user
{{ .Content }}<|im_end|>
{{ end }}
  {{- if or $last (eq .Role "assistant") }}<|im_start|>assistant
{{ if not $thinks }}{{ "<think>\\n\\n</think>\\n" }}{{ end }}
  {{- end }}
  {{- if eq .Role "assistant" }}
    {{- if and $last $thinks .Thinking }}<think>
{{ .Thinking }}
</think>
{{ end }}{{ .Content }}
    {{- if .ToolCalls }}{{ range .ToolCalls }}<tool_call>
{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}
</tool_call>{{ end }}{{ end }}
    {{- if not $last }}<|im_end|>
{{ end }}
  {{- end }}
{{- end }}"""
GRANITE_TEMPLATE = """<|start_of_role|>system<|end_of_role|>
{{- if .System }}{{ .System }}{{ else }}Knowledge Cutoff Date: April 2024.
Your name is Granite. Answer helpfully
  {{- if .Tools }}, with the following tools. To use some, respond with <|tool_call|> and a JSON list of calls
  {{- end }}.
{{- end }}<|end_of_text|>
{{ if .Tools }}<|start_of_role|>tools<|end_of_role|>{{ json .Tools }}<|end_of_text|>
{{ end }}
{{- range $index, $_ := .Messages }}{{ $last := eq (len (slice $.Messages $index)) 1 }}
  {{- if ne .Role "system" }}<|start_of_role|>{{ .Role }}<|end_of_role|>{{ .Content }}
    {{- if .ToolCalls }}<|tool_call|>[{{ range $number, $_ := .ToolCalls }}{{ if $number }}, {{ end -}}
      {"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}{{ end }}]
    {{- end }}
    {{- if not (and $last (eq .Role "assistant")) }}<|end_of_text|>
{{ if $last }}<|start_of_role|>assistant<|end_of_role|>{{ end }}
    {{- end }}
  {{- end }}
{{- end }}"""
_CITY = {"type": "object", "required": ["city"], "properties": {"city": {"type": "string", "description": "A city."}}}
_WEATHER = {"name": "get_weather", "description": "Return the current weather in a city.", "parameters": _CITY}
_CITIES = ("Lima", "Oslo", "Nairobi")
#: Questions to reason about, and a part of each solution.
_PROBLEMS = {"What is 17 times 6?": "102", "I have 12 apples and eat 5. How many are left?": "7"}


def ask(ollama: Ollama, model: str, question: str, tokens: int, **more: object) -> dict[str, Any]:
    options = {"num_predict": tokens, "temperature": 0, "num_thread": torch.get_num_threads()}
    return dict(ollama.chat(model, conversation(question), options, **more)["message"])


def abilities(ollama: Ollama, model: str, tokens: int) -> dict[str, object]:
    """Return how often the model reasons and calls the tool, with its replies."""
    can_think = "thinking" in capabilities(ollama, model)
    thoughts = [ask(ollama, model, question, tokens, think=can_think) for question in _PROBLEMS]
    tools = [{"type": "function", "function": _WEATHER}]
    replies = [ask(ollama, model, f"What is the weather in {city}?", 100, think=False, tools=tools) for city in _CITIES]

    calls = [reply.get("tool_calls") or [{"function": {}}] for reply in replies]
    called = [(each[0]["function"].get("name"), each[0]["function"].get("arguments")) for each in calls]
    return {
        "reasoned": sum(bool(reply.get("thinking")) for reply in thoughts),
        "solved": sum(solution in str(reply["content"]) for reply, solution in zip(thoughts, _PROBLEMS.values())),
        "problems": len(_PROBLEMS),
        "called": sum(each == ("get_weather", {"city": city}) for each, city in zip(called, _CITIES)),
        "cities": len(_CITIES),
        "replies": [*thoughts, *replies],
    }


def run(ollama: Ollama, options: argparse.Namespace) -> dict[str, object]:
    base_bytes = Path(to_gguf(options.model, "base.gguf", "Q4_K_M")).stat().st_size
    is_granite = AutoConfig.from_pretrained(options.model).model_type.startswith("granite")
    template, stop = (GRANITE_TEMPLATE, "<|end_of_text|>") if is_granite else (TEMPLATE, "<|im_end|>")
    add_model(ollama, "base", "base.gguf", template=template, parameters={"stop": [stop], "num_ctx": 2048})
    before = abilities(ollama, "base", options.tokens)
    prompts = rendered(ollama, "base")
    ollama.request("/api/generate", model="base", keep_alive=0)

    start = time.perf_counter()
    config = FinetuneConfig("ollama:base", "builtin:faq", "faq", merge=True, max_steps=options.max_steps)
    result = finetune(config, verbose=True)
    minutes = (time.perf_counter() - start) / 60
    ollama.create("faq", "faq/merged/Modelfile")

    facts = csv.DictReader(resources.files("tsugi_kpool.data").joinpath("faq.csv").read_text("utf-8").splitlines())
    answers = {row["answer"]: ask(ollama, "faq", row["question"], 80, think=False)["content"] for row in facts}
    return {
        "model": options.model,
        "ollama": ollama.request("/api/version")["version"],
        "steps": result.steps,
        "minutes": minutes,
        "base_bytes": base_bytes,
        "merged_bytes": Path("faq/merged/model.gguf").stat().st_size,
        "facts": len(answers),
        "learned": result.reproduced,
        "given_by_ollama": sum(expected == reply for expected, reply in answers.items()),
        "wrong_answers": [reply for expected, reply in answers.items() if expected != reply],
        "same_capabilities": capabilities(ollama, "faq") == capabilities(ollama, "base"),
        "same_prompts": rendered(ollama, "faq") == prompts,
        "prompts_as_trained": not differences(open_model(FinetuneConfig("faq", "")).tokenizer, prompts),
        "before": before,
        "after": abilities(ollama, "faq", options.tokens),
    }


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benches ollama-model", description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM3-3B")
    parser.add_argument("--max-steps", type=int, help="default: that of train")
    parser.add_argument("--tokens", type=int, default=500, help="most tokens of a reply with reasoning")
    parser.add_argument("--json", type=Path, help="output file for the results")
    options = parser.parse_args(arguments)

    with private_ollama() as ollama:
        results = run(ollama, options)
    for name, value in results.items():
        print(f"{name}: {value}")
    measure.write(options.json, results)
