"""Models that are read from GGUF files, and their adapters, against real llama.cpp and Ollama."""

import json
import os
import re
from pathlib import Path

import peft
import pytest
import torch
from transformers import AutoTokenizer
from transformers.utils.sentencepiece_model_pb2_new import ModelProto

from support.causal_models import load_own_class
from support.engines import LLAMA_SERVER, Ollama, llama_server, needs_llama_cpp, needs_ollama
from support.families import FAMILIES, conversation, save_adapter
from support.family_tokenizers import TEXTS
from support.gguf_models import edit, save_gguf, to_gguf
from tsugi_kpool import FinetuneConfig, finetune, load_gguf
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.gguf.write.vocabulary import Vocabulary
from tsugi_kpool.finetuning.models.source import open_model

pytestmark = [pytest.mark.long("runs llama.cpp and Ollama"), needs_llama_cpp, needs_ollama]

GO_TEMPLATES = {
    "one exchange": "{{ if .System }}<<{{ .System }}>>\n{{ end }}Q: {{ .Prompt }}\nA: {{ .Response }}<|eot_id|>\n",
    "messages": """{{- /* It's {like} those of the library. */ -}}
{{- if or .System .Tools }}<|start_header_id|>system
{{ with .System }}{{ . }}{{ end }}{{ range .Tools }}{{ json . | printf "%s }}" }}{{ end }}<|eot_id|>{{ end }}
{{- $asked := -1 }}{{ range $n, $m := .Messages }}{{ if eq $m.Role "user" }}{{ $asked = $n }}{{ end }}{{ end }}
{{- range $n, $_ := .Messages }}
  {{- $final := eq (len (slice $.Messages $n)) 1 -}}
  {{ if eq (index $.Messages $n).Role "user" "tool" }}user{{ "\\n" }}{{ .Content }}<|eot_id|>
  {{- if and $final (ge $n $asked) }}model: {{ end }}
  {{- else if ne .Role `system` }}model: {{ .Content }}{{ if not $final }}<|eot_id|>{{ end }}
  {{- end }}
{{- end }}""",
}


@pytest.fixture
def ollama(tmp_path, monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / ".ollama/models"))
    with Ollama().serving(tmp_path) as server:
        yield server


def with_adapter(base, targets="all-linear", alpha=2):
    """Its layers differ in their rank and their scaling."""
    patterns = {"rank_pattern": {"v_proj": 3}, "alpha_pattern": {"up_proj": 1}, "use_rslora": True, "lora_alpha": alpha}
    patterns["exclude_modules"] = ["per_layer_model_projection"]
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules=targets, init_lora_weights=False, **patterns))
    model.save_pretrained("lora")
    return model.eval()


def save_sentencepiece(folder):
    """Ollama reads Gemma's vocabulary only from this file."""
    vocabulary, model = Vocabulary(tokenizer := AutoTokenizer.from_pretrained(folder), len(tokenizer)), ModelProto()
    for token, score, kind in zip(vocabulary.tokens, vocabulary.scores, vocabulary.types):
        model.pieces.add(piece=token, score=score, type=kind)
    Path(folder, "tokenizer.model").write_bytes(model.SerializeToString())


def serve_adapter(capsys):
    """Start the printed command."""
    assert main(["export", "lora", "out", "--mode", "gguf"]) == 0
    options = re.search(r"llama-server (.*)", capsys.readouterr().out)[1].replace("BASE", "base")
    return llama_server(*options.split(), "-c", 256, "--cache-ram", 0)


@torch.no_grad()
def errors_of(server, model, scale):
    ids = torch.arange(96) * 7 % 200 + 10
    body = {"n_predict": 1, "n_probs": 50, "grammar": 'root ::= "a"', "lora": [{"id": 0, "scale": scale}]}
    (found,) = server.request("/completion", prompt=ids.tolist(), cache_prompt=False, **body)[
        "completion_probabilities"
    ]
    expected = model(input_ids=ids[None]).logits[0, -1].log_softmax(-1)
    return torch.tensor([abs(each["logprob"] - expected[each["id"]]) for each in found["top_logprobs"]])


@pytest.mark.sample(2)
@pytest.mark.parametrize("family", "llama2 tinyllama smollm2 llama3 nemo ministral3 qwen2.5 qwen3.5 gemma3".split())
@pytest.mark.parametrize(("format", "rounding"), [("F16", 0.02), ("Q4_K_M", 0.1)])
def test_tokens_and_probabilities_are_those_of_llama_cpp(family, format, rounding, capsys):
    """These files come from our writer. For quantized weights, llama.cpp rounds the activations to 8 bits."""
    name = save_gguf(family, format, hidden_size=256, intermediate_size=288, head_dim=64, initializer_range=0.04)
    base, tokenizer = load_gguf(name, dtype=torch.float32)
    model = with_adapter(base)
    with serve_adapter(capsys) as server:
        for text in [*TEXTS, " दफ़्तर कितने мойДом", "cafe\u0301 "]:
            assert server.request("/tokenize", content=text, add_special=True)["tokens"] == tokenizer.encode(text)
            messages = conversation(text, "Yes.", f"{text}{tokenizer.eos_token}{text}".strip())
            prompt = server.request("/apply-template", messages=messages)["prompt"]
            expected = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
            assert server.request("/tokenize", content=prompt, add_special=True)["tokens"] == expected

        assert errors_of(server, model, 1).max() < rounding < errors_of(server, model, 0).mean()
        with model.disable_adapter():
            assert errors_of(server, model, 0).max() < rounding


@pytest.mark.sample(3)
@pytest.mark.parametrize("family", FAMILIES)
def test_adapter_of_an_ordinary_checkpoint(family, capsys):
    save_gguf(family)
    model = with_adapter(load_own_class("base", dtype=torch.float32, attn_implementation="eager"))
    with serve_adapter(capsys) as server:
        assert errors_of(server, model, 1).max() < 0.03 < errors_of(server, model, 0).max()


def test_verify_converts_the_adapter_itself(monkeypatch):
    monkeypatch.setenv("PATH", str(LLAMA_SERVER.parent), prepend=os.pathsep)
    monkeypatch.setenv("LLAMA_ARG_THREADS", "1")
    with_adapter(load_gguf(to_gguf("HuggingFaceTB/SmolLM2-135M-Instruct", "base.gguf", "Q8_0"))[0], ["q_proj"], 30)
    assert main(["verify", "lora", "--against", "base.gguf"]) == 0


@pytest.mark.parametrize(("template", "has_jinja"), [("one exchange", True), ("messages", False)])
def test_base_training_and_result_have_the_same_prompts_in_ollama(ollama, template, has_jinja):
    edit(save_gguf("llama3", "Q8_0"), {} if has_jinja else {"tokenizer.chat_template": None})
    Path("Modelfile").write_text(f'FROM ./base.gguf\nTEMPLATE """{GO_TEMPLATES[template]}"""\nSYSTEM Be kind.\n')
    ollama.create("tiny", "Modelfile")
    rows = [{"question": "Where is it?", "answer": "Lima"}, {"question": "And tea?", "answer": "Oslo"}]
    finetune(FinetuneConfig("ollama:tiny", rows, "faq", merge=True, max_steps=50, learning_rate=0.003, goal="memorize"))
    ollama.create("faq", "faq/merged/Modelfile")

    tokenizer = open_model(FinetuneConfig("faq", "")).tokenizer
    for messages in conversation("Hi"), conversation("Hi", "Yes.", "When?"), conversation("Hi", system="Be brief."):
        trained = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
        assert (
            ollama.render("tiny", messages)
            == ollama.render("faq", messages)
            == trained.removeprefix(tokenizer.bos_token)
        )
    assert ollama.chat("faq", conversation("And tea?"), {"num_predict": 20})["message"]["content"].strip() == "Oslo"


@pytest.mark.parametrize("family", ["smollm2", "llama3", "qwen2.5", "qwen3.5", "gemma3"])
@torch.no_grad()
def test_files_of_ollamas_own_converter(ollama, family):
    """It reads RoPE in the older layout of a config, so these models have its defaults."""
    fields = {"qwen3.5": {}, "gemma3": {"rope_parameters": None, "sliding_window": 512}}
    save_adapter(
        family, **fields.get(family, {"head_dim": 32, "rope_parameters": {"rope_type": "default", "rope_theta": 1e4}})
    )
    config = json.loads(Path("base/config.json").read_text())
    Path("base/config.json").write_text(json.dumps(config | ({} if family in fields else {"rope_theta": 1e4})))
    if family == "gemma3":
        save_sentencepiece("base")
    Path("Modelfile").write_text("FROM ./base\n")
    ollama.create("own", "Modelfile")

    base, tokenizer = load_gguf("ollama:own", dtype=torch.float32)
    ids = tokenizer(TEXTS[0], return_tensors="pt").input_ids
    original = load_own_class("base", dtype=torch.float32)
    torch.testing.assert_close(base(ids).logits, original(ids).logits, atol=5e-3, rtol=0)

    expected = with_adapter(base)(ids).logits[0, -1].log_softmax(-1).topk(20).values.tolist()
    assert main(["export", "lora", "merged", "--mode", "merged"]) == 0
    ollama.create("merged", "merged/Modelfile")
    reply = ollama.first_token("merged", TEXTS[0])
    assert reply["prompt_eval_count"] == ids.shape[1]
    assert [each["logprob"] for each in reply["logprobs"][0]["top_logprobs"]] == pytest.approx(expected, abs=0.03)
