"""The GGUF file and the Modelfile in real Ollama, against transformers."""

import json
import statistics
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from support import families
from support.engines import Ollama, needs_ollama
from support.families import FAMILIES, MIXTURES, conversation, export, log_probabilities, save_adapter
from support.family_tokenizers import TEXTS

pytestmark = [pytest.mark.long("runs Ollama"), needs_ollama]


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    with Ollama().serving(tmp_path_factory.mktemp("ollama")) as server:
        yield server


def create(ollama, name, **settings):
    """Give Ollama nothing but the two files, and return the tokenizer."""
    Path("adapter/chat_settings.json").write_text(json.dumps(settings))
    assert export() == 0
    Path("served").mkdir()
    for file in ("model.gguf", "Modelfile"):
        Path("merged", file).rename(Path("served", file))
    ollama.create(name, "served/Modelfile")
    return AutoTokenizer.from_pretrained("merged")


def prompt_of(tokenizer, messages, **variables):
    return tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True, **variables)


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", FAMILIES)
def test_family_has_the_prompt_and_probabilities_of_transformers(ollama, name, capsys):
    """Ollama 0.24 has its own code for newer families. It differs in whitespace, marks and at a window's edge."""
    fields = {"gemma3": {"sliding_window": 512, "rope_parameters": None}, "gemma4": {"sliding_window": 512}}
    fields["gpt"] = {"sliding_window": 512}
    save_adapter(name, **fields.get(name.partition("-")[0], {}))
    tokenizer, question = create(ollama, name), TEXTS[0 if "qwen3.5" in name else 3]
    think = False if "--think=false" in capsys.readouterr().out else None

    def error_for(text):
        messages = conversation(TEXTS[4], "Yes.", text)
        ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        reply = ollama.first_token(name, ollama.render(name, messages, think=think))
        assert reply["prompt_eval_count"] == len(ids)
        found = [each["logprob"] for each in reply["logprobs"][0]["top_logprobs"]]
        expected = log_probabilities(ids)[-1].topk(20).values.tolist()
        return max(abs(first - second) for first, second in zip(found, expected, strict=True))

    # Ollama rounds keys and values to 16 bits, so a token whose experts nearly tie may go to another one.
    errors = [error_for(question + " x" * count) for count in range(5 if name in MIXTURES else 1)]
    assert statistics.median(errors) < 0.03, errors


@pytest.mark.parametrize(
    "system",
    [
        pytest.param('Use {{ braces }},\n\n\t# and say """yes""" or "no".\nFROM "now"', marks=pytest.mark.exhaustive),
        'Prix\u00a0: 5. 東京\u3000本店\r\nمی\u200cروم """\n{{ .System }} \\x41 "yes"',
    ],
)
def test_conversations_are_rendered_as_by_the_tokenizer(ollama, system):
    save_adapter("smollm2")
    tokenizer = create(ollama, "shop", system=system)
    for texts in (["Hi"], ["Welcome!", "When?"], ["Hi", "Hello.", "When?"]):
        assert ollama.render("shop", conversation(*texts)) == prompt_of(tokenizer, conversation(*texts, system=system))
    other = conversation("Hi", system="Be brief.")
    assert ollama.render("shop", other) == prompt_of(tokenizer, other)

    truncated = ollama.render("shop", conversation("zq " * 4000, "Noted.", "When?"))
    assert truncated == prompt_of(tokenizer, conversation("Noted.", "When?", system=system))
    assert ollama.render("shop", conversation("When?", "At", "")[:-1]).endswith("assistant\nAt")


def test_greeting_that_the_template_refuses_is_left_out(ollama):
    save_adapter("gemma2")
    tokenizer = create(ollama, "strict")
    expected = prompt_of(tokenizer, conversation("When?")).removeprefix(tokenizer.bos_token)
    assert ollama.render("strict", conversation("Welcome!", "When?")) == expected


def test_reasoning_can_be_turned_on_and_off(ollama):
    save_adapter("smollm2", families.tokenizer_of("qwen3"))
    tokenizer, messages = create(ollama, "reasoner", enable_thinking=True), conversation("Hi")
    for think in (True, False):
        assert ollama.render("reasoner", messages, think=think) == prompt_of(tokenizer, messages, enable_thinking=think)
