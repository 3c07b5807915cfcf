"""Ollama's Go templates, compiled to Jinja: their prompts, and the answers that are trained after them."""

import shutil
from pathlib import Path

import pytest

from support.engines import Ollama, llama_server, needs_llama_cpp, needs_ollama
from support.families import conversation
from support.gguf_models import add_to_store
from support.go_templates import FULL, OPEN_ENDED, TEMPLATES
from support.ollama_prompts import (
    REQUESTS,
    TOOLS,
    UNUSUAL_REQUESTS,
    add_model,
    call,
    differences,
    rendered,
    tool_use,
)
from support.published_files import write_published
from tsugi_kpool import FinetuneConfig, FinetuneError, load_gguf
from tsugi_kpool.data import Report
from tsugi_kpool.data.tokens.encoder import Encoder
from tsugi_kpool.finetuning.models.source import open_gguf, open_model
from tsugi_kpool.finetuning.planning.prompts import template_with

WITHOUT_JINJA = {"tokenizer.chat_template": None}
LIMA = {"role": "assistant", "content": "Lima"}
CALL = '{"name": "look_up_tide", "arguments": {"city":"Lima"}}'


def stored(monkeypatch, template, family="qwen3", special=(), **layers):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    file = Path(write_published(family, changes=WITHOUT_JINJA, special=special))
    add_to_store("store", model=file.read_bytes(), template=template.encode(), **layers)
    return open_model(FinetuneConfig("ollama:tiny", ""))


def trained_texts(source, messages, **more):
    encoder = Encoder(source.tokenizer, 4096, Report(), source.stops, thinking="off", avoids_double_space=True)
    return [source.tokenizer.decode(ids[trained]) for ids, trained in encoder.encode("", {"messages": messages} | more)]


@needs_ollama
@pytest.mark.long("runs Ollama")
def test_prompts_are_those_of_ollama(tmp_path, monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", ".ollama/models")
    write_published("qwen3", changes=WITHOUT_JINJA)
    with Ollama().serving(tmp_path) as ollama:
        for name, template in TEMPLATES.items():
            add_model(ollama, "tiny", shutil.copy("base.gguf", "copy.gguf"), template=template, system="It's kind.")
            prompts = rendered(ollama, "tiny", REQUESTS | UNUSUAL_REQUESTS)
            assert differences(open_gguf("ollama:tiny").tokenizer, prompts) == {}, name


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp")
@pytest.mark.parametrize("name", ["full", "open-ended", "at the end"])
def test_llama_cpp_runs_the_compiled_template(monkeypatch, name):
    tokenizer = stored(monkeypatch, TEMPLATES[name], system=b"Be kind.").tokenizer
    Path("compiled.jinja").write_text(tokenizer.chat_template)

    options = "--chat-template-file", "compiled.jinja", "--reasoning", "off", "-c", 256
    with llama_server("-m", "base.gguf", *options) as server:
        for messages, tools in REQUESTS.values():
            variables = {"add_generation_prompt": True, "enable_thinking": False}
            expected = tokenizer.apply_chat_template(messages, tools, tokenize=False, **variables)
            assert server.request("/apply-template", messages=messages, tools=tools or [])["prompt"] == expected


@pytest.mark.parametrize("name", ["full", "open-ended", "at the end"])
def test_only_the_answer_is_trained(monkeypatch, name):
    source = stored(monkeypatch, TEMPLATES[name])
    assert trained_texts(source, [*conversation("Welcome!", "Where?"), LIMA]) == ["Lima<|im_end|>"]


def test_answer_ends_in_a_stop_string_of_the_manifest(monkeypatch):
    template = "<|ask|>{{ .Prompt }}<|reply|>{{ .Response }}<|done|>\n"
    special = "<|ask|>", "<|reply|>", "<|done|>"
    stops = b'{"stop": ["<|ask|>", "<|done|>"]}'
    source = stored(monkeypatch, template, special=special, params=stops)
    assert trained_texts(source, [*conversation("Where?"), LIMA]) == ["Lima<|done|>"]

    source = stored(monkeypatch, template.partition("<|done|>")[0], special=special, params=stops)
    assert trained_texts(source, [*conversation("Where?"), LIMA]) == ["Lima<|im_end|>"]


def test_space_of_the_template_is_not_added_to_that_of_the_tokenizer(monkeypatch):
    turn = '{{ if eq .Role "user" }}[INST] {{ .Content }}[/INST]{{ else }} {{ .Content }}</s>{{ end }}'
    source = stored(monkeypatch, "{{ range .Messages }}" + turn + "{{ end }}", "mistral")
    encoder = Encoder(source.tokenizer, 4096, Report(), source.stops, avoids_double_space=True)
    ((ids, trained),) = encoder.encode("", {"messages": [*conversation("Where?"), LIMA]})
    assert "".join(source.tokenizer.convert_ids_to_tokens(ids[trained].tolist())) == "▁Lima</s>"


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("full", "", f"<tool_call>{CALL}</tool_call>"),
        ("full", "Wait.", f"Wait.\n<tool_call>{CALL}</tool_call>"),
        ("at the end", "Wait.", CALL.replace("arguments", "parameters") + "\nWait."),
    ],
)
def test_calls_are_trained_as_ollama_parses_them(monkeypatch, name, text, expected):
    messages = [{"role": "system", "content": "Be brief."}, *tool_use(call("look_up_tide", city="Lima")), LIMA]
    messages[2]["content"] = text
    found = trained_texts(stored(monkeypatch, TEMPLATES[name]), messages, tools=TOOLS)
    assert found == [f"{expected}<|im_end|>", "Lima<|im_end|>"]


def test_reasoning_is_trained_between_the_templates_tags(monkeypatch):
    answer = {"role": "assistant", "content": "<think>Peru.</think>Lima"}
    found = trained_texts(stored(monkeypatch, FULL), [*conversation("Where?"), answer])
    assert found == ["<think>Peru.</think>Lima<|im_end|>"]


def test_store_of_current_ollama_gets_whole_tools_as_json(monkeypatch):
    stored(monkeypatch, TEMPLATES["at the end"])
    Path("store/manifests-v2").mkdir()
    prompt = load_gguf("ollama:tiny")[1].apply_chat_template(conversation("When?"), TOOLS, tokenize=False)
    assert prompt.startswith('Q: {"type":"function","function":{"name":"look_up_tide",')


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        ('{{ define "x" }}{{ end }}{{ .Prompt }}', 'uses {{ define "x" }}'),
        ("{{ if .Prompt }}", "does not end its if .Prompt"),
        ("{{ .Prompt }}{{ end }}", "has an end outside"),
        ("{{ $x = 1 }}{{ .Prompt }}", r"assigns to \$x"),
        ('{{ printf "%x" .Prompt }}', 'uses {{ printf "%x" .Prompt }}'),
        ("{{ json .Messages }}", "prints a whole message"),
        ("{{ .System }}", "leaves the question out"),
    ],
)
def test_template_that_is_not_understood_is_refused(monkeypatch, template, cause):
    with pytest.raises(FinetuneError, match=f"{cause}.* Pass --chat-template"):
        stored(monkeypatch, template)


def test_unknown_function_fails_only_where_it_is_called(monkeypatch):
    source = stored(monkeypatch, "{{ range .Tools }}{{ toTypeScriptType . }}{{ end }}" + OPEN_ENDED)
    assert trained_texts(source, [*conversation("Where?"), LIMA]) == ["Lima<|im_end|>"]


@pytest.mark.parametrize("digest", ["630d6abc71ec609d", "4a7f818b46c017fe"], ids=["70a51108", "compiled"])
def test_stored_runs_find_their_templates(monkeypatch, digest):
    """A run knows its template by a digest. So after any change to the compiled text, the old text must stay too."""
    assert template_with(digest, stored(monkeypatch, OPEN_ENDED)) is not None
