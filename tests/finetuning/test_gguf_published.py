"""Tiny models with the metadata of published files, against llama.cpp and Ollama."""

import re
import warnings
from pathlib import Path

import gguf
import numpy as np
import peft
import pytest
import torch
from transformers import AutoTokenizer

from support.engines import Ollama, llama_server, needs_llama_cpp, needs_ollama
from support.families import conversation
from support.family_tokenizers import TEXTS
from support.published import OF_LLAMA_CPP, OF_OLLAMA, PUBLISHED
from support.published_files import errors_in_llama_cpp, write_published
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, load_gguf
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.gguf.families import DECODERS
from tsugi_kpool.finetuning.gguf.read.file import GgufFile
from tsugi_kpool.finetuning.gguf.write.adapter import Factors
from tsugi_kpool.finetuning.gguf.write.requantized import Requantized
from tsugi_kpool.finetuning.models.source import open_gguf

IDS = torch.arange(96) * 7 % 200 + 10
QKV = ("attn_qkv", "attn_q", "attn_k", "attn_v")
FACTS = {"Where is it?": "Lima", "And tea?": "Oslo"}


def adapted(base, excluded=("per_layer_model_projection",)):
    torch.manual_seed(0)
    config = peft.LoraConfig(target_modules="all-linear", exclude_modules=list(excluded))
    model = peft.get_peft_model(base, config)
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            parameter.data.normal_(0, 0.3 if "lora_B" in name else 0.05)
    return model.eval()


def errors_of(server, model, **more):
    return errors_in_llama_cpp(server, model, IDS, **more)


def test_every_family_has_a_file_that_opens_without_a_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        models = [open_gguf(write_published(name, f"{index}.gguf")) for index, name in enumerate(PUBLISHED)]
    assert {type(model.decoder) for model in models} == set(DECODERS)


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("mistral-small3.2", {"rope.scaling.type": "", "rope.scaling.factor": 0.0, "rope.scaling.beta_fast": 0.0}),
        ("gemma4", {"vision.block_count": 16, "audio.block_count": 12, "audio.attention.head_count": 8}),
        ("gemma2", {"rope.scaling.type": "linear", "rope.scale_linear": 1.0, "tensor_data_layout": "Meta AI"}),
        ("mistral", {"attention.sliding_window": 4096, "expert_count": 0, "expert_used_count": 0}),
        ("deepseek-r1", {"rope.scaling.yarn_beta_fast": 32.0, "rope.scaling.yarn_attn_factor": 0.878}),
        ("smollm3", {"attention.rope_pattern": [True, True, True, False]}),
        ("qwen3.5", {"full_attention_interval": 2}),  # which recurrent_layers overrides
    ],
)
@torch.no_grad()
def test_keys_and_towers_without_an_effect_are_accepted_silently(name, keys):
    changes = {f"{PUBLISHED[name].architecture}.{key}": value for key, value in keys.items()}
    towers = dict.fromkeys(("v.patch_embd.weight", "a.conv1d.0.weight", "mm.input_projection.weight"), np.ones((4, 32)))
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        warnings.filterwarnings("ignore", ".*omits YaRN's scale")  # which is about the family, and not these keys
        model, _ = load_gguf(write_published(name, "more.gguf", changes=changes, tensors=towers))
    assert model(IDS[None]).logits.equal(load_gguf(write_published(name))[0](IDS[None]).logits)


def test_unknown_keys_give_one_warning():
    path = write_published("qwen3", changes={"qwen3.attention.novelty": 3, "qwen3.other": False})
    with pytest.warns(UserWarning, match="is ignored: qwen3.attention.novelty = 3, qwen3.other = False"):
        load_gguf(path)


@pytest.mark.parametrize(
    ("name", "changes", "message"),
    [
        ("qwen3", {"general.architecture": "olmoe", "olmoe.expert_count": 64}, "olmoe with 64 experts is not support"),
        ("qwen3", {"qwen3.expert_count": 8}, "qwen3 with 8 experts is not supported.* Mixtral; .* gpt-oss"),
        ("qwen3-coder", {"qwen3moe.expert_used_count": 9}, "expert_used_count is 9, expected at most its 8 experts"),
        ("qwen3-coder", {"qwen3moe.expert_count": 4}, "but the metadata implies"),
        ("qwen3-coder", {"qwen3moe.norm_top_k_prob": False}, "norm_top_k_prob is False"),
        ("qwen3-coder", {"qwen3moe.expert_weights_scale": 2.5}, "expert_weights_scale is 2.5"),
        ("mixtral", {"llama.expert_group_count": 2}, "expert_group_count is 2"),
        ("gpt-oss:20b", {"gpt-oss.attention.sliding_window_pattern": 3}, "is 3, expected a period of 2"),
        ("gpt-oss:20b", {"gpt-oss.rope.freq_base_swa": 500.0}, "freq_base_swa is 500.0"),
        ("qwen3", {"general.architecture": "gemma3n"}, "gemma3n is not supported.* Gemma 2; .* SmolLM3; "),
        ("qwen3", {"prism.hadamard.version": 1}, "weights are rotated"),
        ("qwen3", {"qwen3.pooling_type": 3}, "pooling_type is 3, which changes the model"),
        ("gemma4", {"gemma4.expert_count": 128}, "has no gemma4.expert_used_count"),
        ("gemma4", {"gemma4.attention.sliding_window_pattern": [True, False]}, "a value for each of 4 layers"),
        ("gemma4", {"gemma4.attention.sliding_window_pattern": [False, True] * 2}, "full attention in the last layer"),
        ("gemma4", {"gemma4.attention.shared_kv_layers": 4}, "shared_kv_layers is 4"),
        ("gemma4", {"gemma4.rope.dimension_count_swa": 32}, "dimension_count_swa is 32"),
        ("gemma2", {"gemma2.attention.sliding_window_pattern": 3}, "is 3, expected a period of 2"),
        ("gemma2", {"gemma2.rope.freq_base_swa": 500.0}, "freq_base_swa is 500.0"),
        ("phi4", {"phi3.rope.scaling.attn_factor": 1.2}, "attn_factor is 1.2"),
        ("phi4", {"phi3.rope.scaling.type": "yarn", "phi3.rope.scaling.factor": 2.0}, "RoPE scaling yarn"),
        ("phi3", {"phi3.rope.dimension_count": 32}, "rope_factors_short.weight has 32 values, expected 16"),
        ("ministral-3", {"mistral3.rope.scaling.beta_fast": 4.0}, "beta_fast is 4.0"),
        ("smollm3", {"smollm3.attention.rope_pattern": [True] * 4}, "rope_pattern is .True, True, True, True."),
        ("granite4:h", {"granitehybrid.ssm.group_count": 2}, "mamba_n_groups is 2"),
        ("lfm2", {"lfm2.attention.sliding_window": 30}, "sliding_window is 30"),
    ],
)
def test_keys_that_change_the_model_are_refused(name, changes, message):
    with pytest.raises(FinetuneError, match=message):
        load_gguf(write_published(name, changes=changes))


@pytest.mark.parametrize(
    ("name", "changes", "warning"),
    [
        ("deepseek-r1", {}, "Ollama before 0.30 omits YaRN's scale"),
        ("phi3", {}, "other RoPE frequencies above 4,096 tokens"),
        ("lfm2.5", {"tokenizer.ggml.pre": "default"}, "splits words by GPT-2's rule"),
    ],
)
def test_train_warns_of_an_engine_that_computes_something_else(name, changes, warning, capsys):
    assert main(["train", write_published(name, changes=changes), "builtin:faq", "--out", "faq", "--dry-run"]) == 0
    assert warning in " ".join(capsys.readouterr().err.split())

    with pytest.warns(UserWarning, match=warning):
        load_gguf(write_published(name, changes=changes))


@pytest.mark.long("trains")
def test_a_run_of_an_earlier_release_keeps_its_pre_tokenizer(monkeypatch):
    """Those took the name "default" literally, although Ollama runs Tekken for Mistral."""
    path = write_published("ministral-3")
    rows = [{"question": text, "answer": "Lima"} for text in TEXTS]

    def tokens_after(out, steps):
        finetune(FinetuneConfig(path, rows, out, max_steps=steps, goal="memorize"))
        return AutoTokenizer.from_pretrained(out).encode(TEXTS[0])

    with monkeypatch.context() as earlier:
        for module in "model", "tokenizer":
            earlier.setattr(f"tsugi_kpool.finetuning.gguf.read.{module}.implied_pre_tokenizer", lambda file: None)
        expected = tokens_after("earlier", 1)

    assert tokens_after("earlier", 2) == expected
    assert tokens_after("new", 1) == tokens_after("new", 2) == load_gguf(path)[1].encode(TEXTS[0]) != expected


def fused(path, name, *parts):
    """Rewrite a file as llama.cpp's converter writes it when it stacks these modules."""
    reader = gguf.GGUFReader(path)
    arrays = {each.name: (each.data, each.tensor_type) for each in reader.tensors}
    for first in [each for each in arrays if f".{parts[0]}." in each]:
        members = [arrays.pop(first.replace(parts[0], part)) for part in parts]
        arrays[first.replace(parts[0], name)] = np.concatenate([data for data, _ in members]), members[0][1]

    writer = gguf.GGUFWriter(f"{name}.gguf", reader.fields["general.architecture"].contents())
    for key, field in reader.fields.items():
        if not key.startswith(("GGUF.", "general.architecture")):
            writer.add_key_value(key, field.contents(), *field.types)
    for key, (data, kind) in arrays.items():
        writer.add_tensor(key, data, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return f"{name}.gguf"


@pytest.mark.parametrize(
    ("name", "fusions"),
    [
        ("qwen3.5", [("attn_qkv_gate", "attn_qkv", "attn_gate"), ("ssm_beta_alpha", "ssm_beta", "ssm_alpha"), QKV]),
        ("qwen2.5", [QKV]),
        ("llama3", [QKV]),
    ],
)
@pytest.mark.parametrize("format", ["F16", "Q8_0"])
@torch.no_grad()
def test_fused_tensors_are_read_and_merged(name, fusions, format):
    """The adapter leaves out a part of each fused tensor."""
    path = write_published(name, format=format)
    expected = adapted(load_gguf(path, dtype=torch.float32)[0], ["k_proj", "in_proj_b"])(IDS[None]).logits
    for fusion in fusions:
        path = fused(path, *fusion)
    model = adapted(load_gguf(path, dtype=torch.float32)[0], ["k_proj", "in_proj_b"])
    assert model(IDS[None]).logits.equal(expected)

    model.save_pretrained("lora")
    assert main(["export", "lora", "merged", "--mode", "merged", "--gguf", "16bit"]) == 0
    assert GgufFile(Path("merged/model.gguf")).tensors.keys() == GgufFile(Path(path)).tensors.keys()
    torch.testing.assert_close(
        load_gguf("merged", dtype=torch.float32)[0](IDS[None]).logits, expected, atol=0.02, rtol=0
    )


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp")
def test_llama_cpp_serves_the_adapter_of_a_fused_tensor():
    path = fused(write_published("llama3"), *QKV)
    model = adapted(load_gguf(path, dtype=torch.float32)[0], ["k_proj"])
    model.save_pretrained("lora")
    assert main(["export", "lora", "out", "--mode", "gguf"]) == 0
    with llama_server("-m", path, "--lora", "out/adapter.gguf", "-c", 256, "--cache-ram", 0) as server:
        assert errors_of(server, model).max() < 0.02


@torch.no_grad()
def test_one_weight_from_two_tensors_of_different_types():
    """Granite 4 has one matrix where its file has two."""
    path, gate = write_published("granite4", format="Q8_0"), "blk.0.ffn_gate.weight"
    unchanged = Factors(torch.zeros(512, 1), torch.zeros(1, 256))
    Requantized(GgufFile(Path(path)), {gate: unchanged}, "F16").write(Path("mixed.gguf"), {})

    found, expected = (load_gguf(each, dtype=torch.float32)[0](IDS[None]).logits for each in ("mixed.gguf", path))
    torch.testing.assert_close(found, expected, atol=5e-3, rtol=0)


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp")
@pytest.mark.sample(6)
@pytest.mark.parametrize("name", OF_LLAMA_CPP)
@pytest.mark.parametrize(("format", "rounding"), [("F16", 0.02), ("Q4_K_M", 0.2)])
def test_tokens_and_probabilities_are_those_of_llama_cpp(name, format, rounding):
    """For quantized weights, llama.cpp rounds the activations to 8 bits."""
    base, tokenizer = load_gguf(write_published(name, format=format), dtype=torch.float32)
    model = adapted(base)
    model.save_pretrained("lora")
    assert main(["export", "lora", "out", "--mode", "gguf"]) == 0

    with llama_server("-m", "base.gguf", "--lora", "out/adapter.gguf", "-c", 256, "--cache-ram", 0) as server:
        for text in [*TEXTS, " दफ़्तर कितने мойДом", "cafe\u0301 ", "a\n\n\n b\n"]:
            assert server.request("/tokenize", content=text, add_special=True)["tokens"] == tokenizer.encode(text)
            messages = conversation(text, "Yes.", f"{text}{tokenizer.eos_token} {text}".strip())
            prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
            expected = tokenizer.encode(prompt, add_special_tokens=False)
            assert server.request("/tokenize", content=prompt)["tokens"] == expected

        adapted_errors = errors_of(server, model)
        with model.disable_adapter():
            base_errors = errors_of(server, model, lora=[{"id": 0, "scale": 0}])
            assert errors_of(server, model).max() > 2 * max(adapted_errors.max(), base_errors.max())
    assert max(adapted_errors.max(), base_errors.max()) < rounding


@needs_ollama
@pytest.mark.long("runs Ollama")
@pytest.mark.sample(2)
@pytest.mark.parametrize("name", OF_OLLAMA)
@torch.no_grad()
def test_tokens_and_probabilities_are_those_of_ollama(name, tmp_path):
    """Ollama's own code has a sliding window that is one token wider, so this window is longer than the texts."""
    published = PUBLISHED[name]
    changes = {f"{published.architecture}.{key}": 512 for key in published.keys if key == "attention.sliding_window"}
    model, tokenizer = load_gguf(write_published(name, changes=changes), dtype=torch.float32)
    Path("Modelfile").write_text("FROM ./base.gguf\n")
    with Ollama().serving(tmp_path) as ollama:
        ollama.create("tiny", "Modelfile")
        for text in TEXTS[0], "Merci, HTTPServer getURL /usr/bin/\n//x":
            ids = tokenizer(text, return_tensors="pt").input_ids
            expected = model(ids).logits[0, -1].log_softmax(-1).topk(20).values.tolist()
            reply = ollama.first_token("tiny", "<bos>" * name.startswith("gemma4") + text)  # which its renderer adds
            assert reply["prompt_eval_count"] == ids.shape[1]
            found = [each["logprob"] for each in reply["logprobs"][0]["top_logprobs"]]
            assert found == pytest.approx(expected, abs=0.02)


@needs_llama_cpp
@pytest.mark.long("trains, and runs llama.cpp")
@pytest.mark.sample(3)
@pytest.mark.parametrize("name", OF_LLAMA_CPP)
def test_llama_cpp_gives_the_trained_answers_from_a_file_of_the_same_size(name, capsys):
    path = write_published(name, format="Q4_K_M")
    rows = [{"question": question, "answer": answer} for question, answer in FACTS.items()]
    options = {"max_steps": 60, "learning_rate": 0.003, "goal": "memorize", "merge": True}
    finetune(FinetuneConfig(path, rows, "faq", **options), verbose=True)
    assert Path("faq/merged/model.gguf").stat().st_size == pytest.approx(Path(path).stat().st_size, rel=0.02)

    printed = re.search(r"llama-server (-m \S*merged.*)", capsys.readouterr().out)[1]
    with llama_server(*printed.split(), "-c", 2048, "--cache-ram", 0) as server:
        for question, answer in FACTS.items():
            reply = server.request(
                "/v1/chat/completions", messages=conversation(question), max_tokens=20, temperature=0
            )
            assert reply["choices"][0]["message"]["content"].strip() == answer
