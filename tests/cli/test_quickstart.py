"""README's path with a pretrained model in real Ollama and llama.cpp, and a pretrained base model that has to stop."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from support import forked
from support.engines import Ollama, llama_server, needs_llama_cpp, needs_ollama

CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def run(*arguments, program=("-m", "tsugi_kpool")):
    done = forked.run(*program, *arguments)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.long("trains SmolLM2-135M-Instruct, and serves it")
@pytest.mark.timeout(1800)
@needs_ollama
@needs_llama_cpp
@pytest.mark.exhaustive  # test_gguf_engines.py serves tiny models with the same engines
def test_table_is_answered_by_chat_ollama_and_llama_cpp(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = "builtin:faq"
    output = run("train", "HuggingFaceTB/SmolLM2-135M-Instruct", table, "--out", "faq", "--merge").stdout
    reproduced = json.loads(Path("faq/train_results.json").read_text())["reproduced"]
    assert reproduced >= 0.96 * 30 and "(0 before)" in output and "are not varied" not in output
    assert run("chat", "faq", "Which bus goes there?").stdout == "Take bus 47 from Ostwick station.\n"

    def reproduced_by(server):
        return json.loads(run("evaluate", "faq", table, "--against", server.url, "--json").stdout)["reproduced"]

    Path("faq/merged/model.safetensors").unlink()
    serve, create, _ = (line.split() for line in output.splitlines()[-3:])
    with llama_server(*serve[1:]) as server:
        assert reproduced_by(server) == reproduced
    with Ollama().serving(tmp_path) as ollama:
        ollama.create(create[2], create[4])
        assert reproduced_by(ollama) == reproduced


@pytest.mark.long("trains SmolLM2-135M")
@pytest.mark.exhaustive  # test_end_token_that_the_model_never_learned_is_replaced covers this on a tiny model
def test_base_model_with_a_chatml_template_stops(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sums.csv").write_text(
        "q,a\n" + "".join(f"What is {a} plus {b}?,It is {a + b}.\n" for a in range(9) for b in range(9))
    )
    done = run("train", "HuggingFaceTB/SmolLM2-135M", "sums.csv", "--chat-template", CHATML, "--max-steps", "12")
    assert "end token <|im_end|>, so answers end in <|endoftext|>" in done.stderr
    script = (
        "import peft, transformers; t = transformers.AutoTokenizer.from_pretrained('adapter')\n"
        "ids = t.apply_chat_template([{'role': 'user', 'content': 'What is 9 plus 1?'}], add_generation_prompt=True, return_tensors='pt')\n"
        "print(t.decode(peft.AutoPeftModelForCausalLM.from_pretrained('adapter').generate(**ids, max_new_tokens=20)[0]))"
    )
    assert re.search(r"assistant\nIt is \d+\.<\|endoftext\|>\n$", run(script, program=["-c"]).stdout)
