"""What a merged model inherits from an Ollama model, in real Ollama, and what is named if it cannot."""

import json
import re
from pathlib import Path

import pytest

from support.engines import Ollama, llama_server, needs_llama_cpp, needs_ollama
from support.families import conversation
from support.gguf_models import add_to_store
from support.go_templates import FULL, OPEN_ENDED
from support.ollama_prompts import (
    REQUESTS,
    TOOLS,
    UNUSUAL_REQUESTS,
    add_model,
    call,
    capabilities,
    differences,
    rendered,
    tool_use,
)
from support.published_files import write_projector, write_published
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.gguf.read.file import GgufFile
from tsugi_kpool.finetuning.gguf.read.manifest import shown_manifest
from tsugi_kpool.finetuning.models.source import open_gguf, open_model

FACTS = [{"question": "Where is it?", "answer": "Lima"}, {"question": "And tea?", "answer": "Oslo"}]
LIMA = {"role": "assistant", "content": "Lima"}
TOOL_ROW = {"messages": [*tool_use(call("look_up_tide", city="Lima")), LIMA], "tools": TOOLS}
LICENSES = ['Pass "these" terms on.\nFROM now on\nPARAMETER seed 1\n', "And these."]
PARAMETERS = {"num_ctx": 1024, "top_p": 0.95, "temperature": 0.7, "presence_penalty": 1.5, "use_mmap": True}
PARAMETERS |= {"stop": ["<|im_start|>", "\nUser: ", 'say "stop"']}
#: Ollama's own file has no template. Its code differs at the edge of the window, so that has its published size.
GEMMA_4 = {"tokenizer.chat_template": None, "gemma4.attention.sliding_window": 512}


def in_ollama(test):
    return needs_ollama(pytest.mark.long("runs Ollama")(test))


@pytest.fixture
def ollama(tmp_path, monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / ".ollama/models"))
    with Ollama().serving(tmp_path) as server:
        yield server


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    return lambda **layers: add_to_store("store", model=Path(write_published("qwen3")).read_bytes(), **layers)


def train(rows=FACTS, steps=40, model="ollama:base", out="faq", **options):
    options = {"max_steps": steps, "learning_rate": 0.004, "merge": True, "goal": "memorize"} | options
    return finetune(FinetuneConfig(model, rows, out, **options), verbose=True)


def dry_run(capsys, rows, *options):
    Path("rows.json").write_text(json.dumps(rows))
    assert main(["train", "ollama:tiny", "rows.json", "--dry-run", *options]) == 0
    return " ".join(capsys.readouterr().err.split())


def reply(ollama, model, messages, **more):
    return ollama.chat(model, messages, {"num_predict": 100}, **more)["message"]


@in_ollama
@needs_llama_cpp
def test_result_is_the_base_with_new_weights(ollama, capsys):
    template = FULL.replace("House rules.", 'House\u00a0rules """\n{{ "\u3000" }}')
    add_model(ollama, "base", write_published("qwen3"), template=template, system="Be kind.")
    assert train([*FACTS, TOOL_ROW], 80).reproduced == 4
    printed = capsys.readouterr()
    assert "4 of 4 answers (adapter: 4)" in printed.out and "--think=false" in printed.out
    assert "Ollama" not in printed.err

    ollama.create("faq", "faq/merged/Modelfile")
    assert capabilities(ollama, "faq") == capabilities(ollama, "base") == ["completion", "insert", "thinking", "tools"]
    prompts = rendered(ollama, "base")
    assert rendered(ollama, "faq") == prompts
    for name in ("faq", "faq/merged", "faq/merged/model.gguf"):
        assert differences(open_model(FinetuneConfig(name, "")).tokenizer, prompts) == {}

    assert reply(ollama, "faq", conversation("And tea?"), think=False)["content"] == "Oslo"
    (called,) = reply(ollama, "faq", conversation("When?"), think=False, tools=TOOLS)["tool_calls"]
    assert (called["function"]["name"], called["function"]["arguments"]) == ("look_up_tide", {"city": "Lima"})

    merged, base = GgufFile(Path("faq/merged/model.gguf")).metadata, open_gguf("ollama:base").file.metadata
    assert {key for key in merged if merged[key] != base.get(key)} == {"general.sampling.temp"}
    options = re.search(r"llama-server (-m faq/merged.*)", printed.out)[1].split()
    with llama_server(*options, "-c", 512) as server:
        (choice,) = server.request("/v1/chat/completions", messages=conversation("And tea?"), max_tokens=20)["choices"]
    assert choice["message"]["content"] == "Oslo"


@in_ollama
def test_other_layers_are_inherited_twice(ollama):
    fields = {"template": OPEN_ENDED, "license": LICENSES, "parameters": PARAMETERS, "requires": "0.14.0"}
    add_model(ollama, "base", write_published("qwen2.5"), write_projector(), **fields)
    base = ollama.request("/api/show", model="base")
    shown, stored = shown_manifest(base), open_gguf("ollama:base").manifest
    assert vars(shown) == vars(stored) | {"licenses": ("\n".join(LICENSES),)}

    train([row | {"system": 'Say "yes"'} for row in FACTS], 1)
    train(steps=1, model="faq/merged", out="again")
    for name in ("faq", "again"):
        ollama.create(name, f"{name}/merged/Modelfile")
        result = ollama.request("/api/show", model=name)
        for key in ("capabilities", "template", "license", "projector_info", "requires"):
            assert result[key] == base[key], key
        assert result["system"] == 'Say "yes"'

        changed = {"temperature": [0], "repeat_penalty": [1], "presence_penalty": [0], "num_thread": [1]}
        assert open_gguf(f"ollama:{name}").manifest.parameters == stored.parameters | changed


@in_ollama
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("family", "renderer", "changes"),
    [
        ("qwen3.5", "qwen3.5", {}),
        ("gemma4", "gemma4", GEMMA_4),
        ("gemma4", "gemma4-large", GEMMA_4),
    ],
)
def test_renderer_and_parser_are_inherited(ollama, family, renderer, changes):
    parser = renderer.removesuffix("-large")
    add_model(ollama, "base", write_published(family, changes=changes), renderer=renderer, parser=parser)
    assert train(steps=60, learning_rate=0.002).reproduced == 2
    ollama.create("faq", "faq/merged/Modelfile")

    assert capabilities(ollama, "faq") == capabilities(ollama, "base")
    assert rendered(ollama, "faq") == rendered(ollama, "base")
    trained = REQUESTS | (UNUSUAL_REQUESTS if changes else {})
    assert differences(open_model(FinetuneConfig("faq", "")).tokenizer, rendered(ollama, "base", trained)) == {}
    assert reply(ollama, "faq", conversation("And tea?"), think=False)["content"] == "Oslo"
    if family == "qwen3.5":  # whose default prompt opens the reasoning
        assert reply(ollama, "faq", conversation("And tea?"))["content"] == "Oslo"


@in_ollama
def test_gemma_4_without_a_template_learns_to_call_a_tool(ollama):
    add_model(ollama, "base", write_published("gemma4", changes=GEMMA_4), renderer="gemma4", parser="gemma4")
    assert train([TOOL_ROW], 60, learning_rate=0.002).reproduced == 2
    ollama.create("faq", "faq/merged/Modelfile")

    (called,) = reply(ollama, "faq", conversation("When?"), think=False, tools=TOOLS)["tool_calls"]
    assert called["function"]["arguments"] == {"city": "Lima"}
    assert reply(ollama, "faq", TOOL_ROW["messages"][:-1], think=False, tools=TOOLS)["content"] == "Lima"


@pytest.mark.long("trains a model")
def test_checked_uses_the_trained_mode_if_that_is_not_the_default(store, capsys):
    store(template=FULL.encode())
    train([*FACTS[:1], {"question": "When?", "answer": "<think>Hm.</think>At 5"}], 60, "ollama:tiny")
    found, expected = re.search(r"a loss of (\S+) \(adapter: (\S+)\)", capsys.readouterr().out).groups()
    assert float(found) == pytest.approx(float(expected), abs=0.005)


@in_ollama
def test_checked_compares_the_reply_as_ollama_returns_it(ollama, capsys):
    add_model(ollama, "base", write_published("qwen2.5"), template=OPEN_ENDED, parameters={"stop": ["sl"]})
    train()
    printed = capsys.readouterr()
    assert "1 of 2 answers (adapter: 1)" in printed.out and "the trained answer 'Oslo' as 'O'" in printed.err

    ollama.create("faq", "faq/merged/Modelfile")
    assert [reply(ollama, "faq", conversation(row["question"]))["content"] for row in FACTS] == ["Lima", "O"]


@pytest.mark.parametrize(
    ("layers", "rows", "options", "message"),
    [
        ({"template": FULL}, FACTS, ["--chat-template", "plain"], "may lose tools and code completion in Ollama"),
        ({"template": OPEN_ENDED}, [TOOL_ROW], [], "the base takes no tools in Ollama"),
        ({"template": OPEN_ENDED}, FACTS, [], "Ollama 0.30 and later prefer the one in this GGUF file"),
        ({"params": '{"stop": ["", "sl"]}'}, FACTS, [], "Ollama will end this answer at 'sl'"),
        ({}, [TOOL_ROW], ["--merge"], "the Modelfile's template will have no tools"),
        ({"template": FULL, "draft": "x"}, FACTS, [], "does not get the base's draft layer"),
        ({"template": FULL}, [FACTS[0] | {"system": "5\u00a0km"}], [], "its SYSTEM is '5 km'"),
    ],
)
def test_loss_is_named_before_training(store, capsys, layers, rows, options, message):
    store(**{kind: text.encode() for kind, text in layers.items()})
    assert message in dry_run(capsys, rows, *options)


def test_unknown_renderer_without_a_template_is_refused(monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    file = Path(write_published("qwen3", changes={"tokenizer.chat_template": None}))
    manifest = add_to_store("store", model=file.read_bytes(), config=b'{"renderer": "other"}')
    model, config = json.loads(manifest.read_text())["layers"]
    manifest.write_text(json.dumps({"config": config, "layers": [model]}))
    with pytest.raises(FinetuneError, match=r"\(RENDERER other\).* Pass --chat-template"):
        open_model(FinetuneConfig("ollama:tiny", ""))


@pytest.mark.long("trains a model")
def test_another_prompt_replaces_both_templates(store):
    store(template=FULL.encode(), system=b"Be kind.", license=b"Terms.", params=b'{"num_gqa": 8, "top_k": 20}')
    train(model="ollama:tiny", chat_template="plain")

    modelfile = Path("faq/merged/Modelfile").read_text()
    assert "House rules" not in modelfile and "Be kind" not in modelfile and "num_gqa" not in modelfile
    assert 'LICENSE """Terms."""' in modelfile and "PARAMETER top_k 20" in modelfile
    Path("faq/merged/model.gguf").rename("alone.gguf")
    assert [row["prediction"] for row in predict("alone.gguf", ["And tea?"])] == ["Oslo"]
