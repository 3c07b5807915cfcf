"""Tiny models with the metadata of published files, against llama.cpp, Ollama and PEFT."""

import re
import warnings
from pathlib import Path

import peft
import pytest
import torch

from support.engines import Ollama, llama_server, needs_llama_cpp, needs_ollama
from support.families import conversation
from support.family_tokenizers import TEXTS
from support.gguf_models import dequantized
from support.published import OF_LLAMA_CPP, OF_OLLAMA, PUBLISHED
from support.published_files import write_published
from tsugi_kpool import FinetuneConfig, finetune, load_gguf, use_backend
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.gguf.families import DECODERS
from tsugi_kpool.finetuning.models.source import open_gguf

IDS = torch.arange(96) * 7 % 200 + 10
FACTS = {"Where is it?": "Lima", "And tea?": "Oslo"}


def adapted(base, dropout=0.0, deviation=0.01):
    torch.manual_seed(0)
    config = peft.LoraConfig(target_modules="all-linear", lora_dropout=dropout, task_type="CAUSAL_LM")
    config.exclude_modules = ["per_layer_model_projection"]
    model = peft.get_peft_model(base, config)
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            parameter.data.normal_(0, deviation if "lora_B" in name else 0.05)
    return model


def gradient_of(model):
    ids = torch.randint(10, 200, (3, 90), generator=torch.Generator().manual_seed(0))
    mask = torch.arange(90) < torch.tensor([[90], [61], [33]])
    torch.manual_seed(1)
    model.zero_grad()
    model(input_ids=ids, attention_mask=mask.long(), labels=ids.masked_fill(~mask, -100), use_cache=False).loss.backward()
    return torch.cat([each.grad.flatten() for each in model.parameters() if each.requires_grad])


def error(found, expected):
    return float((found - expected).norm() / expected.norm())


@torch.no_grad()
def errors_of(server, model, **more):
    body = {"n_predict": 1, "n_probs": 50, "grammar": 'root ::= "a"', "cache_prompt": False, **more}
    (found,) = server.request("/completion", prompt=IDS.tolist(), **body)["completion_probabilities"]
    expected = model(input_ids=IDS[None]).logits[0, -1].log_softmax(-1)
    return torch.tensor([abs(each["logprob"] - expected[each["id"]]) for each in found["top_logprobs"]])


def test_every_family_has_a_file_that_opens_without_a_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        models = [open_gguf(write_published(name, f"{index}.gguf")) for index, name in enumerate(PUBLISHED)]
    assert {type(model.decoder) for model in models} == set(DECODERS)


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp")
@pytest.mark.sample(6)
@pytest.mark.parametrize("name", OF_LLAMA_CPP)
@pytest.mark.parametrize(("format", "rounding"), [("F16", 0.02), ("Q4_K_M", 0.2)])
def test_tokens_and_probabilities_are_those_of_llama_cpp(name, format, rounding):
    """For quantized weights, llama.cpp rounds the activations to 8 bits."""
    base, tokenizer = load_gguf(write_published(name, format=format), dtype=torch.float32)
    model = adapted(base, deviation=0.3).eval()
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
    changes = {"gemma4.attention.sliding_window": 512} if name == "gemma4" else {}
    model, tokenizer = load_gguf(write_published(name, changes=changes), dtype=torch.float32)
    Path("Modelfile").write_text("FROM ./base.gguf\n")
    with Ollama().serving(tmp_path) as ollama:
        ollama.create("tiny", "Modelfile")
        for text in TEXTS[0], "Merci, HTTPServer getURL /usr/bin/\n//x":
            ids = tokenizer(text, return_tensors="pt").input_ids
            expected = model(ids).logits[0, -1].log_softmax(-1).topk(20).values.tolist()
            reply = ollama.first_token("tiny", "<bos>" * (name == "gemma4") + text)  # which its renderer adds
            assert reply["prompt_eval_count"] == ids.shape[1]
            found = [each["logprob"] for each in reply["logprobs"][0]["top_logprobs"]]
            assert found == pytest.approx(expected, abs=0.02)


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp, and the probes")
@pytest.mark.sample(4)
@pytest.mark.parametrize("name", OF_LLAMA_CPP)
@pytest.mark.parametrize(("dtype", "bound"), [(torch.float32, 1e-3), (torch.bfloat16, 0.1)])
@pytest.mark.parametrize("use_reentrant", [False, True])
def test_gradients_are_those_of_peft_on_the_decoded_weights(name, dtype, bound, use_reentrant):
    """The backend draws other dropout masks than PEFT, so both models take each backend."""
    path = write_published(name, format="Q4_K_M")
    ours = adapted(load_gguf(path, dtype=dtype)[0], 0.1).train()
    theirs = adapted(dequantized(load_gguf(path, dtype=torch.float32)[0]), 0.1).train()
    # With reentrant checkpointing, transformers drops the gradient of keys and values that later layers reuse.
    reuses_keys = getattr(ours.config, "num_kv_shared_layers", 0) > 0
    ours.gradient_checkpointing_enable({"use_reentrant": use_reentrant and not reuses_keys})
    assert error(gradient_of(ours), gradient_of(theirs)) < bound
    without_dropout = gradient_of(theirs.eval())

    options = {"packing": True, "logits": False, "int8": "off" if dtype is torch.float32 else None}
    report = use_backend(ours, **options)
    use_backend(theirs.train(), **options)
    assert error(gradient_of(ours), gradient_of(theirs)) < bound
    assert error(gradient_of(ours.eval()), without_dropout) < bound
    assert "Q4_K decoded into" in str(report)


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
            reply = server.request("/v1/chat/completions", messages=conversation(question), max_tokens=20, temperature=0)
            assert reply["choices"][0]["message"]["content"].strip() == answer
