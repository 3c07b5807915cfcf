"""GGUF files with experts: their weights, gradients, adapters and merges."""

import json
import struct
from pathlib import Path

import gguf
import numpy as np
import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from support.engines import llama_server, needs_llama_cpp
from support.families import save_adapter
from support.gguf_models import dequantized, to_gguf
from support.published import OF_LLAMA_CPP, WITH_EXPERTS
from support.published_files import errors_in_llama_cpp, write_published
from tsugi_kpool import FinetuneConfig, FinetuneError, finetune, load_gguf, use_backend
from tsugi_kpool.__main__ import main
from tsugi_kpool.backend.frozen.expert_weight import ExpertWeight
from tsugi_kpool.base_record import BaseRecord, base_difference
from tsugi_kpool.finetuning.gguf.errors import UnsupportedError
from tsugi_kpool.finetuning.gguf.read.file import GgufFile, StoredTensor
from tsugi_kpool.finetuning.gguf.write import requantized
from tsugi_kpool.finetuning.gguf.write.adapter import Factors
from tsugi_kpool.finetuning.models.decoding import decode_all
from tsugi_kpool.finetuning.models.source import open_gguf

IDS = torch.arange(96)[None] * 7 % 200 + 10
EXPERTS = ["experts.gate_up_proj", "experts.down_proj"]
SHORT_TEMPLATE = "{% for message in messages %}{{ message.content + eos_token }}{% endfor %}"
ROWS = [{"question": "Where is it?", "answer": "Lima"}, {"question": "And tea?", "answer": "Oslo"}]


def load(path):
    return load_gguf(path, dtype=torch.float32)[0]


def adapted(base, parameters=EXPERTS, size=0.1, **options):
    """The gate and up projections have another rank and scaling than the others."""
    torch.manual_seed(0)
    options = {"rank_pattern": {"gate_up_proj": 3}, "alpha_pattern": {"gate_up_proj": 6}, **options}
    config = peft.LoraConfig(target_modules=["q_proj", "o_proj"], target_parameters=parameters, **options)
    model = peft.get_peft_model(base, config)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.normal_(0, size)
    return model.eval()


def experts_of(model):
    return {name: each for name, each in model.named_parameters() if isinstance(each, ExpertWeight)}


def changed_tensors(base, merged="merged/model.gguf"):
    """Return the modules whose bytes differ. All tensors must have kept their names and their types."""
    before, after = (GgufFile(Path(each)).tensors for each in (base, merged))
    assert [(name, each.format) for name, each in before.items()] == [
        (name, each.format) for name, each in after.items()
    ]
    return {name.split(".")[2] for name in before if not before[name].read().equal(after[name].read())}


def gradients(model, ids):
    torch.manual_seed(1)
    model.train()(input_ids=ids, labels=ids).loss.backward()
    return {name: each.grad for name, each in model.named_parameters() if each.requires_grad}


@pytest.mark.sample(5)
@pytest.mark.parametrize("name", WITH_EXPERTS)
@pytest.mark.parametrize("parameters", [None, EXPERTS], ids=["frozen", "adapted"])
@pytest.mark.parametrize(("tokens", "reentrant"), [(3, None), (40, False), (40, True)])
def test_gradients_are_those_of_peft_on_the_decoded_model(name, parameters, tokens, reentrant):
    """Three tokens leave some of the 8 experts without any."""
    path = write_published(name, format="Q8_0")
    expected = gradients(adapted(dequantized(load(path)), parameters, 0.05), IDS[:, :tokens])
    model = adapted(load(path), parameters, 0.05)
    use_backend(model)
    if reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        model.enable_input_require_grads()

    for key, found in gradients(model, IDS[:, :tokens]).items():
        assert (found - expected[key]).norm() <= 2e-3 * expected[key].norm(), key
    assert len(experts_of(model)) == 2 * model.config.num_hidden_layers


@pytest.mark.parametrize(
    ("format", "dtype"), [("F16", torch.float16), ("BF16", torch.bfloat16), ("Q8_0", torch.float32)]
)
def test_experts_are_not_read_when_they_are_loaded(format, dtype, monkeypatch):
    stored, read = open_gguf(write_published("qwen3-coder", format=format)), StoredTensor.read_rows

    def read_rows(tensor, *arguments):
        assert len(tensor.shape) < 3
        return read(tensor, *arguments)

    monkeypatch.setattr(StoredTensor, "read_rows", read_rows)
    model = stored.load(torch.device("cpu"), dtype)
    assert {each.dtype for each in experts_of(model).values()} == {dtype}
    assert stored.weights.nbytes(dtype) == sum(each.nbytes for each in model.parameters())


@pytest.mark.parametrize("name", ["gpt-oss", "granite3.1-moe"])
@torch.no_grad()
def test_experts_are_decoded_as_for_a_gpu(name):
    model = load(write_published(name, format="Q8_0"))
    expected = model(IDS).logits
    decode_all(model)
    assert not experts_of(model)
    torch.testing.assert_close(model(IDS).logits, expected, atol=1e-3, rtol=0)


def joined_experts(path, is_interleaved):
    """Return the tensors that replace the gate and up projections of a file by one tensor for both."""
    values = {each.name: gguf.dequantize(each.data, each.tensor_type) for each in gguf.GGUFReader(path).tensors}
    tensors = {}
    for gate in (name for name in values if "gate_exps" in name):
        up = gate.replace("gate_exps", "up_exps")
        both = np.stack([values[gate], values[up]], 2 if is_interleaved else 1)
        joined = both.reshape(len(both), -1, *values[gate].shape[2:])
        tensors |= {gate.replace("gate_exps", "gate_up_exps"): joined, gate: None, up: None}
    return tensors


@pytest.mark.parametrize("name", ["qwen3.5:35b", "gpt-oss"])
@torch.no_grad()
def test_one_tensor_for_gate_and_up_is_read_and_merged(name):
    path = write_published(name)
    expected = adapted(load(path))(IDS).logits
    model = adapted(load(write_published(name, "joined.gguf", tensors=joined_experts(path, name == "gpt-oss"))))
    use_backend(model)
    torch.testing.assert_close(model(IDS).logits, expected, atol=1e-3, rtol=0)

    model.save_pretrained("lora")
    assert main(["export", "lora", "merged", "--mode", "merged", "--gguf", "16bit"]) == 0
    assert (load("merged")(IDS).logits - expected).abs().median() < 2e-3


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", WITH_EXPERTS)
@torch.no_grad()
def test_merge_has_the_update_of_each_expert(name, monkeypatch):
    monkeypatch.setattr(requantized, "_CHUNK", 25_000)
    monkeypatch.setattr(requantized, "_COPIED_BYTES", 25_000)
    path = write_published(name)
    adapted(load(path)).save_pretrained("lora")
    assert main(["export", "lora", "merged", "--mode", "merged", "--gguf", "16bit"]) == 0

    expected = adapted(dequantized(load(path))).merge_and_unload().state_dict()
    for key, found in dequantized(load("merged")).state_dict().items():
        torch.testing.assert_close(found, expected[key], atol=1e-3, rtol=0)


def test_merge_reads_the_experts_in_pieces(monkeypatch):
    file, read, sizes = GgufFile(Path(write_published("qwen3-coder", format="Q8_0"))), StoredTensor.read_rows, []

    def read_rows(tensor, start, count):
        sizes.append(count * tensor.nbytes // tensor.rows)
        return read(tensor, start, count)

    monkeypatch.setattr(requantized, "_COPIED_BYTES", 80_000)
    monkeypatch.setattr(StoredTensor, "read_rows", read_rows)
    unchanged = Factors(torch.zeros(8, 256, 1), torch.zeros(8, 1, 256))
    requantized.Requantized(file, {"blk.0.ffn_up_exps.weight": unchanged}, None).write(Path("copy.gguf"), {})
    assert max(sizes) <= 80_000
    assert not changed_tensors("base.gguf", "copy.gguf")


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp")
@pytest.mark.sample(2)
@pytest.mark.parametrize("name", [name for name in WITH_EXPERTS if name in OF_LLAMA_CPP])
def test_llama_cpp_serves_the_adapter_of_experts(name):
    model = adapted(load(write_published(name)), size=0.06)
    model.save_pretrained("lora")
    assert main(["export", "lora", "out", "--mode", "gguf"]) == 0
    with llama_server("-m", "base.gguf", "--lora", "out/adapter.gguf", "-c", 256, "--cache-ram", 0) as server:
        error = errors_in_llama_cpp(server, model, IDS[0]).max()
        for key, parameter in model.named_parameters():
            if "experts" in key and "lora_B" in key:
                parameter.data.zero_()
        assert 2 * error < errors_in_llama_cpp(server, model, IDS[0]).max()
    assert error < (0.1 if "oss" in name else 0.04)  # llama.cpp rounds the inputs of MXFP4 to 8 bits


@pytest.mark.long("trains")
@pytest.mark.sample(2)
@pytest.mark.parametrize("name", WITH_EXPERTS)
def test_experts_and_routers_stay_frozen_by_default(name):
    path = write_published(name, format="Q8_0")
    finetune(FinetuneConfig(path, ROWS, ".", merge=True, max_steps=2, learning_rate=0.01, overwrite=True))
    changed = changed_tensors(path)
    assert "attn_q" in changed
    assert not [module for module in changed if module.endswith("_exps") or "gate_inp" in module]


@pytest.mark.long("trains")
@pytest.mark.sample(1)
@pytest.mark.parametrize(("name", "format"), [("gpt-oss", "BF16"), ("qwen3-coder", "Q8_0")])
def test_experts_alone_learn_and_keep_their_blocks(name, format):
    changes = {"tokenizer.chat_template": SHORT_TEMPLATE}
    path = write_published(name, format=format, changes=changes, special=["<|return|>", "<|call|>"])
    options = {"max_steps": 60, "learning_rate": 0.003, "goal": "memorize", "lora_target_modules": ["experts"]}
    result = finetune(FinetuneConfig(path, ROWS, "faq", merge=True, **options))
    assert result.reproduced == 2 and not [
        warning for warning in result.warnings if "merged" in warning or "Q8_0" in warning
    ]
    assert changed_tensors(path, "faq/merged/model.gguf") == {"ffn_gate_exps", "ffn_up_exps", "ffn_down_exps"}

    with pytest.raises(FinetuneError, match="sampled matrices differ, such as blk.* Pass --base"):
        finetune(FinetuneConfig(path, ROWS, "faq", base="faq/merged/model.gguf", **options | {"max_steps": 61}))


@torch.no_grad()
def test_all_linear_of_peft_adapts_routers_which_stay_in_float32():
    torch.manual_seed(0)
    config = peft.LoraConfig(target_modules="all-linear", init_lora_weights=False, lora_alpha=1)
    peft.get_peft_model(load(write_published("mixtral", format="Q8_0")), config).save_pretrained("lora")
    assert main(["export", "lora", "merged", "--mode", "merged"]) == 0
    assert {"ffn_gate_inp", "ffn_up_exps"} <= changed_tensors("base.gguf")

    assert main(["export", "lora", "merged", "--mode", "merged", "--gguf", "q8_0"]) == 0
    assert GgufFile(Path("merged/model.gguf")).tensors["blk.0.ffn_gate_inp.weight"].format == "F32"


def test_record_tells_other_experts_from_another_quantization():
    def record(path, **options):
        return BaseRecord(dict(open_gguf(write_published("qwen3-coder", path, **options)).weights.samples()))

    other = {"blk.1.ffn_up_exps.weight": np.random.default_rng(1).normal(0, 0.04, (8, 256, 256))}
    base = record("base.gguf")
    assert base_difference(base, record("small.gguf", format="Q8_0")) is None
    assert "such as blk.1.ffn_up_exps.weight" in base_difference(base, record("other.gguf", tensors=other))


def test_checkpoint_in_mxfp4_keeps_its_blocks():
    save_adapter("gpt-oss", targets=["q_proj"])
    weights, expected = load_file("base/model.safetensors"), {}
    for key in [key for key in weights if key.endswith(tuple(EXPERTS))]:
        experts, inputs, outputs = weights.pop(key).shape
        codes = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
        scales = torch.randint(118, 124, codes.shape[:-1], dtype=torch.uint8)
        weights |= {f"{key}_blocks": codes, f"{key}_scales": scales}
        expected[key] = convert_moe_packed_tensors(codes, scales, dtype=torch.float32)
    save_file(weights, "base/model.safetensors", {"format": "pt"})
    config = json.loads(Path("base/config.json").read_text()) | {"quantization_config": {"quant_method": "mxfp4"}}
    Path("base/config.json").write_text(json.dumps(config))

    assert main(["export", "adapter", "merged", "--mode", "merged"]) == 0
    for key, found in experts_of(load("merged/model.gguf")).items():
        assert found.format == "MXFP4" and found.dequantize().equal(expected.pop(key))
    assert not expected


def test_checkpoint_that_lacks_an_expert_gets_no_file():
    save_adapter("mixtral", targets=["q_proj"])
    weights = load_file("base/model.safetensors")
    del weights["model.layers.1.block_sparse_moe.experts.2.w3.weight"]
    save_file(weights, "base/model.safetensors", {"format": "pt"})
    with pytest.raises(UnsupportedError, match="no tensor model.layers.1.mlp.experts.gate_up_proj"):
        to_gguf("base", "base.gguf")


def test_layouts_that_the_engines_have_dropped_are_refused():
    apart = {"blk.0.ffn_down_exps.weight": None, "blk.0.ffn_down.0.weight": np.ones((256, 512))}
    with pytest.raises(FinetuneError, match="a tensor for each expert.* Download a newer conversion"):
        load(write_published("mixtral", tensors=apart))

    content, name = (
        bytearray(Path(write_published("gpt-oss", "early.gguf")).read_bytes()),
        b"blk.0.ffn_down_exps.weight",
    )
    struct.pack_into("<I", content, content.index(name) + len(name) + 4 + 3 * 8, 4)
    Path("early.gguf").write_bytes(content)
    with pytest.raises(FinetuneError, match="has the type 4, .* Run `ollama pull` again"):
        load("early.gguf")
