"""gpt-oss from Ollama's store: its prompts, and answers in the channels that Ollama's parser reads."""

from pathlib import Path

import pytest
import torch

from support.engines import Ollama, needs_ollama
from support.families import conversation
from support.gguf_models import add_to_store
from support.ollama_prompts import REQUESTS, TOOLS, UNUSUAL_REQUESTS, add_model, call, differences, rendered
from support.published_files import write_published
from tsugi_kpool import FinetuneConfig, finetune
from tsugi_kpool.data import Report
from tsugi_kpool.data.tokens.encoder import Encoder
from tsugi_kpool.finetuning.models.source import open_model
from tsugi_kpool.finetuning.models.streaming import ReplyStreamer

#: Like the library's, it closes no answer if the last message is one, because the model then continues that.
TEMPLATE = """<|start|>system<|message|>{{ if or (not .IsThinkSet) .Think }}Reasoning: medium{{ end }}{{ .System }}
{{- range .Tools }}
{{ .Function.Name }}({{ range $name, $each := .Function.Parameters.Properties }}
  {{- $name }}: {{ $each | toTypeScriptType }}, {{ end }}){{ end }}<|end|>
{{- $continues := false }}{{ range .Messages }}{{ $continues = eq .Role "assistant" }}{{ end }}
{{- range .Messages }}
  {{- if eq .Role "user" "tool" }}<|start|>{{ .Role }}<|message|>{{ .Content }}<|end|>
  {{- else if .ToolCalls }}{{ range .ToolCalls }}<|start|>assistant<|channel|>commentary to=functions.
    {{- .Function.Name }} <|constrain|>json<|message|>{{ .Function.Arguments }}<|call|>{{ end }}
  {{- else if eq .Role "assistant" }}<|start|>assistant<|channel|>final<|message|>{{ .Content }}
    {{- if not $continues }}<|end|>{{ end }}
  {{- end }}
{{- end }}
{{- if not $continues }}<|start|>assistant{{ end }}"""
TIDE = call("look_up_tide", city="Lima")
CALLED = '<|channel|>commentary to=functions.look_up_tide <|constrain|>json<|message|>{"city":"Lima"}<|call|>'
NEXT = "<|end|><|start|>assistant"


def row(question, tools=None, **answer):
    messages = [*conversation(question), {"role": "assistant", "content": "", **answer}]
    return {"messages": messages} | ({"tools": tools} if tools else {})


@pytest.fixture
def source(monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    add_to_store("store", model=Path(write_published("gpt-oss")).read_bytes(), template=TEMPLATE.encode())
    return open_model(FinetuneConfig("ollama:tiny", ""))


def trained_texts(source, example):
    encoder = Encoder(source.tokenizer, 4096, Report(), source.stops, thinking="off")
    return [source.tokenizer.decode(ids[trained].tolist()) for ids, trained in encoder.encode("row", example)]


def test_answers_are_trained_in_their_channels(source):
    thought = f"<|channel|>analysis<|message|>Hm.{NEXT}"
    final = "<|channel|>final<|message|>Oslo<|return|>"
    assert trained_texts(source, row("Where?", content="Oslo")) == [final]
    assert trained_texts(source, row("Where?", content="Oslo", reasoning_content="Hm.")) == [thought + final]
    assert trained_texts(source, row("Where?", content="<think>Hm.</think>Oslo")) == [thought + final]
    assert trained_texts(source, row("When?", TOOLS, tool_calls=[TIDE])) == [CALLED]
    assert trained_texts(source, row("When?", TOOLS, tool_calls=[TIDE], reasoning_content="Hm.")) == [thought + CALLED]

    announced = f"<|channel|>commentary<|message|>Wait.{NEXT}{CALLED}"
    assert trained_texts(source, row("When?", TOOLS, tool_calls=[TIDE], content="Wait.")) == [announced]


def test_earlier_answers_are_closed(source):
    messages = [*conversation("Hi", "Yes.", "Where?"), {"role": "assistant", "content": "Oslo"}]
    text = source.tokenizer.apply_chat_template(messages, tokenize=False)
    assert "Yes.<|end|><|start|>user" in text and text.endswith("Oslo<|return|>")


@pytest.mark.parametrize(
    ("last", "answer"),
    [("<|channel|>final<|message|>Oslo<|return|>", "Oslo"), (CALLED, 'functions.look_up_tide {"city":"Lima"}')],
)
def test_chat_prints_no_headers_and_keeps_only_the_last_message(source, last, answer, capsys):
    streamer = ReplyStreamer(source.tokenizer)
    streamer.put(torch.tensor([[5, 6]]))
    for token in source.tokenizer.encode(f"<|channel|>analysis<|message|>Hm.{NEXT}{last}"):
        streamer.put(torch.tensor([token]))
    streamer.end()
    assert (capsys.readouterr().out, streamer.answer) == (f"Hm.\n\n{answer}", answer)


@needs_ollama
@pytest.mark.long("trains, and runs Ollama")
def test_ollama_has_the_trained_prompts_and_returns_reasoning_answers_and_calls(tmp_path, monkeypatch):
    rows = [row("And tea?", content="Oslo"), row("Why?", content="Rain", reasoning_content="Clouds")]
    rows.append(row("When?", TOOLS, tool_calls=[TIDE]))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / ".ollama/models"))
    with Ollama().serving(tmp_path) as ollama:
        add_model(
            ollama,
            "base",
            write_published("gpt-oss", changes={"gptoss.attention.sliding_window": 512}),
            template=TEMPLATE,
        )
        options = {"max_steps": 80, "learning_rate": 0.003, "goal": "memorize", "merge": True}
        result = finetune(FinetuneConfig("ollama:base", rows, "faq", **options))
        assert result.reproduced == 3 and not [warning for warning in result.warnings if "Ollama will" in warning]
        ollama.create("faq", "faq/merged/Modelfile")

        prompts = rendered(ollama, "faq", REQUESTS | UNUSUAL_REQUESTS)
        assert not differences(open_model(FinetuneConfig("faq", "")).tokenizer, prompts)
        plain, reasoned, called = (
            ollama.chat("faq", each["messages"][:1], {"num_predict": 90}, think=think, tools=each.get("tools"))[
                "message"
            ]
            for each, think in zip(rows, (False, True, False))
        )

    assert plain["content"] == "Oslo" and "thinking" not in plain
    assert (reasoned["thinking"], reasoned["content"]) == ("Clouds", "Rain")
    assert TIDE["function"].items() <= called["tool_calls"][0]["function"].items()
