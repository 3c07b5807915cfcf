"""A GGUF file as MODEL: where it is found, what it becomes, and which files are refused."""

import contextlib
import random
import struct
from pathlib import Path

import pytest
import torch

from support.causal_models import load_own_class
from support.families import FAMILIES, conversation
from support.gguf_models import add_to_store, edit, save_gguf
from tsugi_kpool import FinetuneConfig, FinetuneError, load_gguf
from tsugi_kpool.finetuning.gguf.read import location
from tsugi_kpool.finetuning.models.source import open_model


@pytest.fixture
def file():
    return Path(save_gguf("smollm2", "Q8_0"))


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    return "store"


@torch.no_grad()
def logits_of(model):
    return model(input_ids=torch.arange(96)[None] * 7 % 200 + 10).logits


def prompt_of(name, **options):
    tokenizer = open_model(FinetuneConfig(name, "", **options)).tokenizer
    return tokenizer.apply_chat_template(conversation("Hi"), tokenize=False, add_generation_prompt=True)


@pytest.mark.sample(12)
@pytest.mark.parametrize("family", FAMILIES)
def test_family_is_the_model_that_was_written(family):
    model, _ = load_gguf(save_gguf(family), dtype=torch.float32)
    expected = logits_of(load_own_class("base", dtype=torch.float32, attn_implementation="eager"))
    torch.testing.assert_close(logits_of(model), expected, atol=1e-3, rtol=0)


@pytest.mark.parametrize(("factor", "head_dim"), [(32.0, 64), (8.0, 128)])
def test_rope_of_the_published_llamas_is_recovered(factor, head_dim):
    rope = {"rope_type": "llama3", "rope_theta": 5e5, "factor": factor, "original_max_position_embeddings": 8192}
    rope |= {"low_freq_factor": 1.0, "high_freq_factor": 4.0}
    name = save_gguf("llama3", rope_parameters=rope, head_dim=head_dim, max_position_embeddings=2**17)
    assert load_gguf(name)[0].config.rope_parameters == pytest.approx(rope)


def test_gemma_gets_what_ollamas_published_files_leave_out():
    layers = [("sliding_attention", "full_attention")[layer % 6 == 5] for layer in range(34)]
    name = save_gguf("gemma3", num_hidden_layers=34, layer_types=layers, hidden_size=32)
    expected = load_gguf(name)[0].config.to_dict()
    absent = "attention.layer_norm_rms_epsilon rope.freq_base rope.freq_base_swa rope.scaling.type rope.scaling.factor"
    keys = dict.fromkeys(absent.split()) | {"rope.local.freq_base": 100.0, "rope.global.freq_base": 5000.0}
    edit(name, {f"gemma3.{key}": value for key, value in keys.items()})
    assert load_gguf(name)[0].config.to_dict() == expected


@pytest.mark.parametrize(
    ("changes", "renamed", "message"),
    [
        ({"general.architecture": "mamba"}, {}, "architecture mamba is not supported"),
        ({"general.type": "adapter"}, {}, "general.type is adapter"),
        ({"split.count": 3}, {}, "split into 3 files"),
        ({"llama.expert_count": 8}, {}, "no tensor blk.0.ffn_down_exps.weight"),
        ({"llama.block_count": 2**31}, {}, "block_count is 2,147,483,648"),
        ({"llama.attention.head_count": 0}, {}, "head_count is 0"),
        ({"llama.embedding_length": "wide"}, {}, "embedding_length is 'wide'"),
        ({"llama.rope.freq_base": float("nan")}, {}, "freq_base is nan"),
        ({"llama.feed_forward_length": 64}, {}, "but the metadata implies"),
        ({"llama.attention.scale": 0.5}, {}, "attention.scale is 0.5"),
        ({"llama.attention.causal": False}, {}, "causal is False"),
        ({"llama.rope.dimension_count": 16}, {}, "dimension_count is 16"),
        ({"tokenizer.ggml.model": "bert"}, {}, "tokenizer 'bert'"),
        ({"tokenizer.ggml.pre": "chameleon"}, {}, "pre-tokenizer 'chameleon'"),
        ({"tokenizer.ggml.eos_token_id": 9999}, {}, "eos_token_id is 9999"),
        ({"tokenizer.chat_template": None}, {}, "no chat template. Pass --chat-template"),
        ({"tokenizer.chat_template": "{% if %}"}, {}, "template fails"),
        ({}, {"blk.1.ffn_up.weight": None}, "no tensor blk.1.ffn_up.weight"),
        ({"llama.block_count": 1}, {}, "tensor blk.1.attn_k.weight is unknown"),
    ],
)
def test_unknown_or_absurd_model_is_refused(file, changes, renamed, message):
    edit(file, changes, renamed)
    with pytest.raises(FinetuneError, match=message):
        prompt_of(str(file))


def test_truncated_files_and_absurd_lengths_are_refused(file):
    whole, huge = file.read_bytes(), struct.pack("<Q", 2**60)
    arrays = [whole.index(key) + len(key) + 8 for key in (b"tokenizer.ggml.tokens", b"tokenizer.ggml.token_type")]
    damaged = [whole[:size] for size in (0, 3, 20, 500, 5000, len(whole) // 2, len(whole) - 1)]
    damaged += [whole[:at] + huge + whole[at + 8 :] for at in (0, 8, 16, 24, *arrays, arrays[0] + 8)]
    for index, content in enumerate(damaged):
        Path(f"{index}.gguf").write_bytes(content)
        with pytest.raises(FinetuneError, match="truncated, damaged or not in GGUF"):
            load_gguf(f"{index}.gguf")


def test_a_damaged_byte_of_the_header_is_refused_or_loads(file):
    whole, loaded = file.read_bytes(), 0
    table = whole.index(b"token_embd.weight")
    for at in random.sample([*range(900), *range(table, table + 900)], 60):
        Path(f"{at}.gguf").write_bytes(whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :])
        with contextlib.suppress(FinetuneError):
            loaded += logits_of(load_gguf(f"{at}.gguf")[0]).shape[1] == 96
    assert loaded < 30


@pytest.mark.parametrize(
    ("name", "manifest"),
    [
        ("tiny", "registry.ollama.ai/library/tiny/latest"),
        ("Llama3.2:1b-q4_k_m", "registry.ollama.ai/library/llama3.2/1b-q4_K_M"),
        ("ada/tiny", "registry.ollama.ai/ada/tiny/latest"),
        ("hf.co/ada/Tiny-GGUF:Q8_0", "hf.co/ada/Tiny-GGUF/Q8_0"),
    ],
)
def test_names_in_the_store(file, store, name, manifest):
    add_to_store(store, manifest, model=file.read_bytes(), system=b"You're brief.")
    assert prompt_of(f"ollama:{name}").startswith("<|im_start|>system\nYou're brief.<|im_end|>")


def test_faults_of_the_store_are_explained(file, store):
    add_to_store(store, model=file.read_bytes(), adapter=b"lora")
    add_to_store(store, "registry.ollama.ai/library/large/cloud")
    add_to_store(store, "registry.ollama.ai/library/torn/latest").write_text("{")
    messages = {
        "ollama:other": "has large:cloud, tiny:latest, torn:latest. Run `ollama pull other`",
        "ollama:tiny": "has an ADAPTER",
        "ollama:large:cloud": "no GGUF file",
        "ollama:torn": "is damaged",
        "qwen3:0.6b": "pass ollama:qwen3:0.6b",
        "absent.gguf": "no such file",
    }
    for name, message in messages.items():
        with pytest.raises(FinetuneError, match=message):
            prompt_of(name)


def test_go_template_that_is_not_understood(file, store):
    template = b"{{ yesterdayDate }} {{ .Prompt }}"
    add_to_store(store, model=file.read_bytes(), template=template)
    with pytest.warns(UserWarning, match="yesterdayDate.* the template in the GGUF file instead"):
        assert prompt_of("ollama:tiny") == prompt_of(str(file))

    edit(file, {"tokenizer.chat_template": None})
    add_to_store(store, model=file.read_bytes(), template=template)
    with pytest.raises(FinetuneError, match="yesterdayDate.* Pass --chat-template"):
        prompt_of("ollama:tiny")
    assert prompt_of("ollama:tiny", chat_template="plain") == "User: Hi\n\nAssistant:"


@pytest.mark.parametrize(
    ("name", "revision"),
    [
        ("ada/tiny/q8/a.gguf", None),
        ("hf.co/ada/tiny/q8/a.gguf", None),
        ("https://huggingface.co/ada/tiny/blob/v2/q8/a.gguf", "v2"),
    ],
)
def test_file_on_the_hub(file, monkeypatch, name, revision):
    files = {("ada/tiny", "q8/a.gguf", revision): file}
    monkeypatch.setattr(location, "hf_hub_download", lambda *names, revision: files[(*names, revision)])
    assert prompt_of(name) == prompt_of(str(file))
