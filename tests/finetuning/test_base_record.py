"""The record of a base model accepts every rounding of its weights, and no merged adapter. Each writer saves one."""

import contextlib
import json
import shutil
import warnings
from pathlib import Path

import huggingface_hub
import numpy as np
import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import BitsAndBytesConfig

import tsugi_kpool
from support import bases
from support.causal_models import load_own_class, save_model
from support.engines import needs_llama_cpp
from support.families import FAMILIES
from support.gguf_models import add_to_store, save_gguf, to_gguf
from support.pool_models import pool_model
from tsugi_kpool import FinetuneConfig, load_gguf
from tsugi_kpool.__main__ import main
from tsugi_kpool.base_record import LENGTH, RECORD, BaseRecord, base_difference
from tsugi_kpool.comm.base_model import describe_base, sampled_row
from tsugi_kpool.finetuning.gguf.read.location import locate
from tsugi_kpool.finetuning.gguf.write.adapter import read_factors
from tsugi_kpool.finetuning.gguf.write.requantized import Requantized
from tsugi_kpool.finetuning.models.base_weights import record_base
from tsugi_kpool.finetuning.models.checkpoint import Checkpoint
from tsugi_kpool.finetuning.models.source import open_gguf, open_model
from tsugi_kpool.runlog.server import Server

WIDE = {"hidden_size": 512, "intermediate_size": 512, "head_dim": 64, "initializer_range": 0.04}
MERGED = "the adapter is already merged into them"


def record_of(name):
    return record_base(open_model(FinetuneConfig(str(name), "")))


def save_small_adapter(share):
    """Write ``small``, which changes the weights of ``base`` by this share, and their sum as ``merged``."""
    model = peft.get_peft_model(
        load_own_class("base", dtype=torch.float32), peft.LoraConfig(target_modules="all-linear")
    )
    for layer in (each for each in model.modules() if isinstance(each, peft.tuners.lora.Linear)):
        up = layer.lora_B["default"].weight.data.normal_()
        up *= share * layer.weight.norm() / layer.get_delta_weight("default").norm()
    model.save_pretrained("small")
    shutil.copytree("base", "merged")
    model.merge_and_unload().half().save_pretrained("merged")


@needs_llama_cpp
@pytest.mark.long("runs llama.cpp")
def test_every_quantization_is_accepted_unless_the_adapter_is_merged_into_it():
    """The update is smaller than the rounding error of each format but the first two."""
    save_gguf("smollm2", **WIDE)
    save_small_adapter(0.015)
    formats = "F16", "Q8_0", "Q6_K", "Q4_K_M", "Q4_0", "IQ4_XS"
    plain, merged = (
        [record_of(name), *(record_of(to_gguf(name, f"{name}-{format}.gguf", format)) for format in formats)]
        for name in ("base", "merged")
    )
    for recorded in plain:
        assert {base_difference(recorded, found, Path("small")) for found in plain} == {None}
        assert {base_difference(recorded, found, Path("small")) for found in merged} == {MERGED}

    lattice = record_of(to_gguf("base", "lattice.gguf", "IQ3_S"))
    assert base_difference(plain[0], lattice, Path("small")) is None
    assert base_difference(record_of(save_gguf("smollm2", **WIDE | {"intermediate_size": 256})), lattice)


@pytest.mark.parametrize("format", ["F16", "Q8_0"])
def test_tiny_update_of_another_adapter_is_noticed_in_the_same_format(format):
    stored = open_gguf(save_gguf("smollm2", format))
    save_small_adapter(3e-4)
    Requantized(stored.file, read_factors("small", stored.decoder), None).write(Path("merged.gguf"), {})
    assert "sampled matrices differ" in base_difference(record_of("base.gguf"), record_of("merged.gguf"))


def test_zeros_are_no_quantization():
    recorded = record_of(save_gguf("smollm2", "Q8_0"))
    zeros = {name: each._replace(values=0 * each.values) for name, each in recorded.samples.items()}
    assert base_difference(recorded, BaseRecord(zeros)).startswith(f"{len(zeros)} of {len(zeros)} ")


def assert_same_model(first, second):
    """All layers must be compared: other values in either record must differ in at least 4 matrices."""
    assert base_difference(first, second) is None
    negated = BaseRecord({name: each._replace(values=-each.values) for name, each in second.samples.items()})
    assert int(base_difference(first, negated).split()[0]) >= 4


@pytest.mark.sample(4)
@pytest.mark.parametrize("family", FAMILIES)
def test_gguf_file_has_the_record_of_its_checkpoint(family):
    in_file = record_of(save_gguf(family, "Q8_0"))
    assert_same_model(record_of("base"), in_file)
    assert_same_model(in_file, BaseRecord.of_model(load_gguf("base.gguf", dtype=torch.bfloat16)[0]))


@pytest.mark.parametrize("model_type", ["llama", "gpt2", "gpt_neox", "qwen3_moe", "gpt_oss", "gemma3"])
@pytest.mark.parametrize("is_backbone", [False, True])
@pytest.mark.sample(6)
def test_model_in_memory_has_the_record_of_its_files(model_type, is_backbone):
    model = load_own_class(save_model("base", model_type), dtype=torch.bfloat16).requires_grad_(False)
    if is_backbone:
        model.base_model.save_pretrained("base")
    for in_memory in BaseRecord.of_model(model), BaseRecord.of_description(describe_base(model, ())):
        assert_same_model(in_memory, record_of("base"))


def save_quantized(kind):
    shutil.copytree("base", "quantized")
    if kind in ("fp8", "bin"):
        weights = load_file("base/model.safetensors")
        Path("quantized/model.safetensors").unlink()
    if kind == "bin":
        torch.save(weights, "quantized/pytorch_model.bin")
    elif kind == "fp8":
        for key, weight in [each for each in weights.items() if "proj" in each[0]]:
            scales = 0.01 * (1 + torch.rand(len(weight) // 16, weight.shape[1] // 16))
            weights[key] = (weight / torch.kron(scales, torch.ones(16, 16))).to(torch.float8_e4m3fn)
            weights[f"{key}_scale_inv"] = scales
        save_file(weights, "quantized/model.safetensors")
        config = json.loads(Path("base/config.json").read_text())
        config["quantization_config"] = {"quant_method": "fp8", "weight_block_size": [16, 16]}
        Path("quantized/config.json").write_text(json.dumps(config))
    else:
        four_bits = {"load_in_4bit": True, "bnb_4bit_quant_type": kind, "bnb_4bit_use_double_quant": kind == "nf4"}
        config = BitsAndBytesConfig(**{"load_in_8bit": True} if kind == "int8" else four_bits)
        load_own_class("base", quantization_config=config, device_map="cpu").save_pretrained("quantized")


@pytest.mark.long("imports bitsandbytes")
@pytest.mark.parametrize("kind", ["nf4", "fp4", "int8", "fp8", "bin"])
def test_samples_of_a_quantized_checkpoint_are_its_values(kind):
    save_model("base", hidden_size=256, intermediate_size=640)
    save_quantized(kind)
    record, checkpoint = record_of("quantized"), Checkpoint("quantized", torch.float32)
    assert_same_model(record_of("base"), record)
    for key, sample in record.samples.items():
        expected = checkpoint[key][sampled_row(sample.rows), :LENGTH]
        np.testing.assert_allclose(sample.values, expected, rtol=2e-3, atol=1e-6)


def assert_knows_its_base(adapter):
    record = BaseRecord.read(Path(adapter, RECORD))
    assert_same_model(record, record_of("base"))
    assert base_difference(record, record_of(bases.save_llama("other", seed=1)))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        peft.PeftModel.from_pretrained(load_own_class("base"), adapter)


def test_exported_pool_and_merged_adapters_have_the_record():
    model = pool_model(base=load_own_class(bases.save_llama("base")), target_modules=["q_proj", "v_proj"])
    tsugi_kpool.export(model, "pool", mode="per_adapter")
    tsugi_kpool.merge(["pool/adapter_0", "pool/adapter_1"], folder="sum")
    for adapter in "pool/adapter_0", "sum":
        assert_knows_its_base(adapter)

    for each in "pool/adapter_0", "pool/adapter_1":
        Path(each, RECORD).unlink()
    tsugi_kpool.merge(["pool/adapter_0", "pool/adapter_1"], folder="sum")
    assert not Path("sum", RECORD).exists()


def attach_and_step(address):
    model = peft.get_peft_model(load_own_class("base"), peft.LoraConfig(target_modules=["q_proj"]))
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], lr=0.1)
    with tsugi_kpool.attach(model, optimizer=optimizer, coordinator=address) as sync:
        with sync.step():
            model(input_ids=torch.tensor([[5, 6]])).logits.sum().backward()
        optimizer.step()


@pytest.mark.long("trains at a coordinator")
@pytest.mark.parametrize("is_train", [False, True])
def test_pulled_adapter_has_the_record(is_train, train):
    bases.save_llama("base")
    with contextlib.closing(Server("127.0.0.1", 0, key := b"0123456789abcdef")) as server:
        address = f"127.0.0.1:{server.port}#{key.hex()}"
        train("base", coordinator=address) if is_train else attach_and_step(address)
        assert main(["pull", address, "--into", "pulled"]) == main(["pull", address, "--into", "pulled"]) == 0

    assert_knows_its_base("pulled")
    if is_train:
        assert Path("pulled", RECORD).read_bytes() == Path("adapter", RECORD).read_bytes()
        assert_knows_its_base(next(Path("adapter/checkpoints").glob("checkpoint-*")))


def test_recorded_blob_is_found_with_the_prompt_of_its_new_name(monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    add_to_store("store", model=b"first", system=b"old")
    recorded = locate("ollama:tiny")
    add_to_store("store", model=b"second", system=b"new")
    found = locate("ollama:tiny", recorded.revision)
    assert (found.path, found.revision, found.manifest.system) == (recorded.path, recorded.revision, "new")

    add_to_store("store", "registry.ollama.ai/library/kept/latest", model=b"first", system=b"old")
    assert locate("ollama:tiny", recorded.revision) == recorded
    recorded.path.unlink()
    for revision in recorded.revision, "../manifests/registry.ollama.ai/library/kept/latest":
        assert locate("ollama:tiny", revision) == locate("ollama:tiny")


def test_recorded_revision_of_a_gguf_file_on_the_hub_is_preferred(monkeypatch, tmp_path):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    found = []
    for content in "first", "second":
        Path(content, "small").mkdir(parents=True)
        for name in "model.safetensors", "small/tiny.gguf":
            Path(content, name).write_text(content)
        bases.Hub().move(content)
        found.append(locate("owner/tiny/small/tiny.gguf").revision)

    contents = [locate("owner/tiny/small/tiny.gguf", revision).path.read_text() for revision in (*found, "0" * 40)]
    assert contents == ["first", "second", "second"]
