"""GGUF files in real llama.cpp, against transformers."""

import json
import random
import re
import unicodedata
from pathlib import Path

import gguf
import pytest
import torch
from transformers import AutoTokenizer

from support import families, sampling
from support.engines import llama_server, needs_llama_cpp
from support.families import FAMILIES, MIXTURES, conversation, export, log_probabilities, save_adapter
from support.family_tokenizers import REAL, TEXTS
from tsugi_kpool import FinetuneConfig, finetune
from tsugi_kpool.__main__ import main
from tsugi_kpool.data.tokens.templates import ChatTemplate
from tsugi_kpool.finetuning.gguf.write.vocabulary import Vocabulary
from tsugi_kpool.finetuning.scoring.score import Pair
from tsugi_kpool.finetuning.scoring.unseen import TrainedRows

pytestmark = [pytest.mark.long("runs llama.cpp"), needs_llama_cpp]

#: llama.cpp rounds activations, keys and values to 16 bits.
ROUNDING = 0.03
#: Options of llama-server without which the rounding of keys and values sends some tokens to other experts.
EXACT_CACHE = ("-ctk", "f32", "-ctv", "f32", "-fa", "off")
HINDI = "दफ़्तर कितने बजे खुलता है?"
THAI = "สำนักงานอยู่ที่ไหน"
CASED = "Где мойДом и твойСад?"
DECOMPOSED = unicodedata.normalize("NFD", "Où est le café ?")


def serve(*options):
    return llama_server("-m", "merged/model.gguf", "-c", 256, *options)


def export_and_serve(capsys, *options):
    """Start the server with the printed options."""
    assert export() == 0
    out, err = capsys.readouterr()
    assert "llama.cpp" not in err and "Modelfile" not in err
    return serve(*re.search(r"llama-server -m merged/model.gguf (.*)", out)[1].split(), *options)


def prompt_tokens(server, messages, **more):
    prompt = server.request("/apply-template", messages=messages, **more)["prompt"]
    return server.request("/tokenize", content=prompt, add_special=True)["tokens"]


def assert_same_tokens(server, texts):
    """Compare prompts, and also plain texts unless the tokenizer has a space that llama.cpp cannot put."""
    tokenizer = AutoTokenizer.from_pretrained("merged")
    has_first_space = "prepend_scheme=first" in str(tokenizer.backend_tokenizer.pre_tokenizer)
    for text in texts:
        messages = conversation(text, "Yes.", f"{text}{tokenizer.eos_token}{text}".strip())
        expected = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        assert prompt_tokens(server, messages) == expected, text

        text = tokenizer.bos_token + text if has_first_space else text
        expected = tokenizer.encode(text, add_special_tokens=False)
        assert server.request("/tokenize", content=text)["tokens"] == expected, text


def largest_error(server, lengths):
    size = len(AutoTokenizer.from_pretrained("merged"))
    ids = torch.randint(size, (max(lengths),), generator=torch.Generator().manual_seed(0)).tolist()
    errors = []
    for length, expected in ((length, log_probabilities(ids[:length])[-1]) for length in lengths):
        # The server returns nothing after a token that is only a part of a character.
        body = {"n_predict": 1, "n_probs": 50, "grammar": 'root ::= "a"'}
        (found,) = server.request("/completion", prompt=ids[:length], **body)["completion_probabilities"]
        errors += [abs(each["logprob"] - float(expected[each["id"]])) for each in found["top_logprobs"]]
    assert len(errors) == 50 * len(lengths)
    return max(errors)


@pytest.mark.sample(8)
@pytest.mark.parametrize("name", FAMILIES)
def test_family_has_the_tokens_and_probabilities_of_transformers(name, capsys):
    save_adapter(name)
    with export_and_serve(capsys, *(EXACT_CACHE if name in MIXTURES else ())) as server:
        assert_same_tokens(server, TEXTS)
        assert differing_questions(server, TEXTS) == []
        assert largest_error(server, [5, 96]) < ROUNDING


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["smollm2", "tinyllama", "gemma3", "gemma4", "qwen3.5", "lfm2", "smollm3"])
def test_trained_system_prompt_is_the_default(name, capsys):
    system = 'It\'s {{ 5 }} %} {# \\n "東京"\r\n\t{% if %}\u00a0👍 SYSTEM'
    save_adapter(name)
    Path("adapter/chat_settings.json").write_text(json.dumps({"system": system}))
    with export_and_serve(capsys) as server:
        tokenizer = AutoTokenizer.from_pretrained("merged")
        for sent in (None, "Be brief."):
            meant = conversation("Hi", system=sent or system)
            expected = tokenizer.apply_chat_template(meant, add_generation_prompt=True)["input_ids"]
            assert prompt_tokens(server, conversation("Hi", system=sent)) == expected


def test_name_of_the_file_does_not_change_its_tokens():
    save_adapter("smollm2")
    main(["export", "adapter", "delphi3-faq", "--mode", "merged"])
    Path("delphi3-faq").rename("merged")
    assert gguf.GGUFReader("merged/model.gguf").fields["general.name"].contents() == "delphi 3-faq"
    with serve() as server:
        assert_same_tokens(server, TEXTS)


def test_markup_of_gemma_4s_reasoning_reaches_the_client(capsys):
    save_adapter("gemma4")
    token = families.tokenizer_of("gemma4").convert_tokens_to_ids("<|channel>")
    with export_and_serve(capsys) as server:
        reply = server.request("/completion", prompt="Hi", n_predict=1, logit_bias=[[token, 100]])
    assert reply["content"] == "<|channel>"


def test_long_rope_has_the_printed_context_for_short_texts_and_its_long_factors_beyond(capsys):
    save_adapter("phi4-mini")
    export()
    assert "llama-server -m merged/model.gguf --alias merged -c 256\n" in capsys.readouterr().out
    assert "PARAMETER num_ctx 256\n" in Path("merged/Modelfile").read_text()
    with serve("-c", 512) as server:
        assert largest_error(server, [300]) < ROUNDING


def test_window_that_llama_cpp_ignores_limits_the_context(capsys):
    save_adapter("mistral", sliding_window=64)
    export()
    assert "has a context of 64 tokens" in capsys.readouterr().err
    with serve() as server:
        assert largest_error(server, [60]) < ROUNDING
        with pytest.raises(OSError, match="exceeds the available context"):
            largest_error(server, [96])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("name", "arguments", "options", "limit"),
    [
        ("llama3", {"dtype": torch.bfloat16}, [], 8 * ROUNDING),
        ("qwen3", {"intermediate_size": 80}, ["--gguf", "q8_0"], 0.4),
        ("smollm2", {"targets": ["lm_head", "q_proj"], "dtype": torch.float32}, [], ROUNDING),
        pytest.param("gemma2", {"num_hidden_layers": 46, "layer_types": None}, [], 0.1, marks=pytest.mark.exhaustive),
        *(
            pytest.param(name, {"dtype": torch.bfloat16}, ["--gguf", "q8_0"], 0.4, marks=pytest.mark.exhaustive)
            for name in ("qwen3.5", "gemma4", "lfm2", "granite4-h")
        ),
        *(
            pytest.param(name, arguments, [], ROUNDING, marks=pytest.mark.exhaustive)
            for name, arguments in [
                ("lfm2", {"targets": ["lm_head"]}),
                ("smollm3", {"rope_parameters": {"rope_type": "linear", "rope_theta": 500.0, "factor": 4.0}}),
                ("smollm3", FAMILIES["qwen2.5"].fields),  # YaRN
                ("granite3", {"attention_bias": True, "mlp_bias": True}),
            ]
        ),
    ],
)
def test_variant_has_the_probabilities_of_transformers(name, arguments, options, limit):
    save_adapter(name, **arguments)
    export(*options)
    with serve() as server:
        assert largest_error(server, [96]) < limit


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("llama2", {"tokenizer_class": "LlamaTokenizer", "legacy": True}),
        ("llama2", {"tokenizer_class": "LlamaTokenizer", "legacy": False}),
        ("gemma2", {"tokenizer_class": "GemmaTokenizer", "pad_token": "<unk>", "mask_token": "<unk>"}),
        ("qwen3", {"tokenizer_class": "Qwen2Tokenizer"}),
        ("smollm2", {"tokenizer_class": "GPT2Tokenizer"}),
    ],
)
def test_tokenizer_class_that_replaces_the_files_steps_is_followed(name, settings):
    save_adapter(name)
    file = Path("base/tokenizer_config.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))
    export()
    tokenizer = AutoTokenizer.from_pretrained("merged")
    assert type(tokenizer).__name__ == settings["tokenizer_class"]
    with serve() as server:
        for messages in (conversation(text.strip(), "Yes.", "When?") for text in TEXTS):
            expected = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
            assert prompt_tokens(server, messages) == expected


def test_model_without_a_template_has_the_tokens_of_plain_text():
    tokenizer = families.tokenizer_of("mistral")
    tokenizer.chat_template = None
    save_adapter("mistral", tokenizer)
    export()
    with serve() as server:
        for text in TEXTS:
            assert server.request("/tokenize", content=text, add_special=True)["tokens"] == tokenizer.encode(text)


def test_extended_template_runs_in_llama_cpp():
    tokenizer, tools = families.tokenizer_of("gemma2"), [{"type": "function", "function": {"name": "ring"}}]
    tools[0]["function"] |= {"description": "Rings.", "parameters": {"type": "object", "properties": {}}}
    messages = conversation("Ring.", system="Be brief.")
    ChatTemplate(tokenizer, lambda _: None).prepare_for({"messages": messages, "tools": tools})
    save_adapter("gemma2", tokenizer)
    export()
    with serve() as server:
        for more in ({}, {"tools": tools}):
            expected = tokenizer.apply_chat_template(messages, add_generation_prompt=True, **more)["input_ids"]
            assert prompt_tokens(server, messages, **more) == expected


def test_every_stop_token_ends_an_answer():
    tokenizer = families.tokenizer_of("smollm2")
    tokenizer.add_tokens(["<done>", "<over>", "<other>"], special_tokens=True)
    *stops, other = tokenizer.convert_tokens_to_ids(["<|im_end|>", "<done>", "<over>", "<other>"])
    save_adapter("smollm2", tokenizer)
    Path("adapter/generation_config.json").write_text(json.dumps({"eos_token_id": stops}))
    export()
    with serve() as server:
        for token in (*stops, other):
            reply = server.request("/completion", prompt="Hi", n_predict=3, logit_bias=[[token, 100]])
            assert reply["stop_type"] == ("limit" if token == other else "eos")


def mixed_texts(count):
    """Return the texts, and random joins of their parts."""
    draw = random.Random(sampling.SEED)
    parts = [text[start : start + size] for text in TEXTS for start in range(len(text)) for size in (1, 3, 8)]
    return TEXTS + ["".join(draw.choices(parts, k=12)).strip() for _ in range(count)]


def split_at_combining_marks(file):
    """Give a Tekken tokenizer llama.cpp's pattern, which does not count combining marks as letters."""
    stored = file.read_text(encoding="utf-8")
    assert r"\\p{M}" in stored
    file.write_text(stored.replace(r"\\p{M}", ""), encoding="utf-8")


def differing_questions(server, questions):
    """Return those whose prompts have other tokens on the server. The export must predict exactly these."""
    tokenizer = AutoTokenizer.from_pretrained("merged")
    vocabulary = Vocabulary(tokenizer, len(tokenizer))
    different = []
    for question in questions:
        expected = tokenizer.apply_chat_template(conversation(question), add_generation_prompt=True)["input_ids"]
        is_same = prompt_tokens(server, conversation(question)) == expected
        assert vocabulary.has_same_tokens(question) == is_same, question
        if not is_same:
            different.append(question)
    return different


@pytest.mark.parametrize(
    ("name", "expected"),
    [("nemo", [HINDI, THAI, CASED]), ("phi4-mini", [HINDI, THAI, CASED]), ("llama3", []), ("qwen3.5", [])],
)
def test_train_warns_of_prompts_that_llama_cpp_tokenizes_differently(name, expected):
    questions = ["Where is it?", HINDI, THAI, CASED]
    save_adapter(name, families.tokenizer_of(name, texts=tuple(questions)))
    rows = [{"question": question, "answer": f"In room {n}."} for n, question in enumerate(questions)]

    result = finetune(FinetuneConfig("base", rows, out="trained", goal="memorize", max_steps=1, merge=True))
    warned = [warning.split(" sampled")[0] for warning in result.warnings if "llama.cpp" in warning]
    assert warned == (["llama.cpp tokenizes 3 of 4"] if expected else [])

    result.merged.rename("merged")
    with serve("--reasoning", "off") as server:
        assert differing_questions(server, questions) == expected


def test_export_warns_of_prompts_that_only_transformers_normalizes(capsys):
    save_adapter("qwen2.5")
    questions = ["Where is it?", DECOMPOSED]
    rows = TrainedRows("text", frozenset(), [Pair(question, "", "Here.") for question in questions])
    rows.save(Path("adapter"), with_pairs=True)

    assert export() == 0 and "llama.cpp tokenizes 1 of 2" in capsys.readouterr().err
    with serve() as server:
        assert differing_questions(server, questions) == [DECOMPOSED]


def test_export_continues_if_the_trained_rows_are_unreadable(capsys):
    save_adapter("smollm2")
    Path("adapter/train_rows.json").write_text('{"kind": "te')
    assert export() == 0 and "train_rows.json is unreadable" in capsys.readouterr().err
    assert Path("merged/model.gguf").exists()


@pytest.mark.parametrize(
    ("name", "real"),
    [
        ("smollm2", "HuggingFaceTB/SmolLM2-135M-Instruct"),
        *(
            pytest.param(name, file, marks=pytest.mark.exhaustive)
            for name, file in [
                ("smollm3", "HuggingFaceTB/SmolLM3-3B"),
                ("llama2", "mistral_common/data/tokenizer.model.v1"),
                ("mistral", "mistral_common/data/mistral_instruct_tokenizer_240323.model.v3"),
                ("nemo", "mistral_common/data/tekken_240718.json"),
                ("llama3", "llama_models/llama3/tokenizer.model"),
                ("qwen2.5", "dashscope/resources/qwen.tiktoken"),
            ]
        ),
    ],
)
def test_real_vocabulary_gives_the_tokens_of_transformers(name, real, capsys):
    is_on_hub = name.startswith("smollm")
    if not is_on_hub and not REAL.exists():
        pytest.skip("run `make build/tokenizers`")
    tokenizer = AutoTokenizer.from_pretrained(real) if is_on_hub else families.tokenizer_of(name, real=real)
    save_adapter(name, tokenizer)
    assert export() == 0 and "llama.cpp" not in capsys.readouterr().err
    with serve() as server:
        assert_same_tokens(server, TEXTS)

        texts = mixed_texts(200)
        different = differing_questions(server, [*texts, HINDI, THAI, CASED])
        assert bool(different) == (name == "nemo")
        assert_same_tokens(server, [text for text in texts if text not in different])

        if different:
            split_at_combining_marks(Path("merged/tokenizer.json"))
            assert_same_tokens(server, texts)
