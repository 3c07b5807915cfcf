"""Experts that are quantized while a checkpoint is loaded, or that stay in its MXFP4."""

import json
from pathlib import Path

import pytest
import torch
from bitsandbytes.functional import dequantize_4bit, quantize_4bit
from peft import PeftModel
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, Mxfp4Config

from support.causal_models import load_own_class, save_model
from tsugi_kpool import FinetuneConfig, FinetuneError
from tsugi_kpool.backend.frozen.expert_weight import ExpertWeight
from tsugi_kpool.finetuning.models import nf4_experts
from tsugi_kpool.finetuning.models.model import load_base
from tsugi_kpool.finetuning.models.source import open_model

WIDE = dict(hidden_size=64, intermediate_size=128, moe_intermediate_size=64, initializer_range=0.1)
IDS = torch.arange(10, 30)[None]


def load(name, **options):
    config = FinetuneConfig(name, "", **{"dtype": "float32"} | options)
    return load_base(open_model(config), config, torch.device("cpu"))


def experts_in(model):
    return {name: each for name, each in model.named_parameters() if isinstance(each, ExpertWeight)}


@pytest.mark.parametrize("family", ["qwen3_moe", "granitemoe", "gpt_oss", "qwen3_5_moe"])
def test_experts_get_the_values_of_bitsandbytes_while_they_are_loaded(family, monkeypatch):
    name, in_16_bits, quantize = save_model("base", family, **WIDE), [], nf4_experts._quantized

    def watched(experts, *arguments):
        in_16_bits.extend(each for each in experts.parameters() if each.ndim == 3 and type(each) is torch.nn.Parameter)
        return quantize(experts, *arguments)

    monkeypatch.setattr(nf4_experts, "_quantized", watched)
    found, plain = experts_in(load(name, load_in_4bit=True)), load_own_class(name).state_dict()
    assert len(found) == 4 and all(each.is_meta for each in in_16_bits)
    for key, weight in found.items():
        rows, values = (each.mT if family == "gpt_oss" else each for each in (plain[key], weight.dequantize()))
        assert values.equal(dequantize_4bit(*quantize_4bit(rows.contiguous(), blocksize=64, quant_type="nf4")))


def test_other_widths_stay_as_they_are_with_a_warning():
    name = save_model("base", "mixtral", **WIDE | {"intermediate_size": 96})
    with pytest.warns(UserWarning, match="does not quantize model.layers.0.mlp.experts.down_proj"):
        assert all(key.endswith("gate_up_proj") for key in experts_in(load(name, load_in_4bit=True)))


def test_missing_experts_are_refused():
    name = save_model("base", "gpt_oss", **WIDE)
    tensors = load_file("base/model.safetensors")
    del tensors["model.layers.1.mlp.experts.down_proj"]
    save_file(tensors, "base/model.safetensors", {"format": "pt"})
    with pytest.raises(FinetuneError, match="1 missing weight"):
        load(name, load_in_4bit=True)


@pytest.mark.long("runs of finetune")
@pytest.mark.parametrize("targets", [["q_proj", "v_proj"], ["q_proj", "gate_up_proj", "down_proj"]])
def test_a_run_is_reloaded_and_merged(train, targets):
    name, trained = save_model("base", "qwen3_moe", **WIDE), []
    options = dict(load_in_4bit=True, merge=True, gguf="none", lora_target_modules=targets)
    train(name, on_train_end=lambda *_, model, **__: trained.append(len(experts_in(model))), **options)
    assert trained == [4] and len(experts_in(load("adapter", load_in_4bit=True))) == 4

    adapted, merged = PeftModel.from_pretrained(load_own_class(name), "adapter"), load_own_class("adapter/merged")
    torch.testing.assert_close(merged(IDS).logits, adapted(IDS).logits, atol=2e-3, rtol=1e-3)


@pytest.mark.long("runs of finetune")
def test_a_run_of_an_earlier_release_keeps_its_experts(train):
    name, trained = save_model("base", "granitemoe", **WIDE), []
    options = dict(load_in_4bit=True, on_train_end=lambda *_, model, **__: trained.append(len(experts_in(model))))
    train(name, max_steps=1, **options)
    train(name, max_steps=2, **options)

    file = Path("adapter/train_settings.json")
    settings = json.loads(file.read_bytes())
    del settings["quantizes experts"]
    file.write_text(json.dumps(settings))
    train(name, max_steps=3, **options)
    assert not experts_in(load("adapter", load_in_4bit=True))

    train(name, max_steps=1, overwrite=True, **options)
    assert trained == [4, 4, 0, 4]


def save_in_mxfp4(codes_per_block=16):
    name = save_model("base", "gpt_oss", **WIDE | {"hidden_size": 96})
    tensors = load_file("base/model.safetensors")
    for key in [key for key in tensors if key.endswith(("gate_up_proj", "down_proj"))]:
        experts, inputs, outputs = tensors.pop(key).shape
        shape = experts, outputs, inputs // 32
        tensors[f"{key}_blocks"] = torch.randint(256, (*shape, codes_per_block), dtype=torch.uint8)
        tensors[f"{key}_scales"] = torch.randint(119, 123, shape, dtype=torch.uint8)
    save_file(tensors, "base/model.safetensors", {"format": "pt"})

    config = json.loads(Path("base/config.json").read_bytes())
    config["quantization_config"] = {"quant_method": "mxfp4", "modules_to_not_convert": ["lm_head"]}
    Path("base/config.json").write_text(json.dumps(config))
    return name


def test_a_checkpoint_in_mxfp4_keeps_its_blocks():
    name = save_in_mxfp4()
    decoded = AutoModelForCausalLM.from_pretrained(name, quantization_config=Mxfp4Config(dequantize=True)).float()
    model = load(name)
    assert [each.format for each in experts_in(model).values()] == ["MXFP4"] * 4 and model.name_or_path == name
    assert all(each.dequantize().equal(decoded.get_parameter(key)) for key, each in experts_in(model).items())
    torch.testing.assert_close(model(IDS).logits, decoded(IDS).logits, atol=1e-4, rtol=1e-4)


def test_other_blocks_are_refused():
    with pytest.raises(FinetuneError, match=r"has blocks of torch.uint8 \[4, .*, 8\]"):
        load(save_in_mxfp4(codes_per_block=8))


@pytest.mark.long("a run of finetune")
def test_a_checkpoint_in_mxfp4_is_trained_and_merged(train):
    trained = []

    def note(*_, model, **__):
        trained.append(model.eval()(IDS).logits.detach())

    train(save_in_mxfp4(), merge=True, gguf="none", on_train_end=note)
    torch.testing.assert_close(load("adapter/merged")(IDS).logits, trained[0], atol=5e-3, rtol=1e-3)
