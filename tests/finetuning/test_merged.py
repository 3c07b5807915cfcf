"""The merged model's weights, files and Modelfile."""

from __future__ import annotations

import dataclasses
import json
import shutil
from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from support.causal_models import load_own_class, save_model, tiny_model
from support.chat_models import TEMPLATE, byte_tokenizer
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.export import merged_weights, modelfile
from tsugi_kpool.finetuning.models.model import load_base
from tsugi_kpool.finetuning.models.source import open_model

pytestmark = pytest.mark.long("trains and merges models")

IDS = torch.arange(10, 30)[None]


def save_adapter(base, cls=transformers.AutoModelForCausalLM, **fields):
    """Save an adapter as plain PEFT trains it. Return its logits, and those of its base."""
    model = cls.from_pretrained(base, device_map="cpu")
    before = model(input_ids=IDS).logits
    model = peft.get_peft_model(model, peft.LoraConfig(**{"target_modules": "all-linear"} | fields))
    for parameter in (p for p in model.parameters() if p.requires_grad):
        parameter.data += 0.05 * torch.randn_like(parameter)
    model.save_pretrained("adapter")
    return model.eval()(input_ids=IDS).logits, before


def export(*options):
    assert main(["export", "adapter", "merged", "--mode", "merged", *options]) == 0
    return load_own_class("merged", dtype=torch.float32)(input_ids=IDS).logits


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("llama", {"use_rslora": True, "rank_pattern": {"q_proj": 2}}),
        ("gpt2", {"use_dora": True, "bias": "all"}),
        ("llama", {"modules_to_save": ["lm_head", "norm"]}),
        ("qwen3_5", {}),  # trained on the text-only class, as earlier versions did
    ],
)
def test_any_lora_adapter_merges_into_shards(name, fields, monkeypatch):
    monkeypatch.setattr(merged_weights, "_SHARD_BYTES", 30_000)
    tiny_model(name, tie_word_embeddings=name != "qwen3_5").save_pretrained("base", max_shard_size="50KB")
    byte_tokenizer().save_pretrained("base")
    expected, _ = save_adapter("base", **fields)
    torch.testing.assert_close(export(), expected, atol=1e-3, rtol=1e-3)
    assert len(list(Path("merged").glob("model-*.safetensors"))) > 2


def test_checkpoint_of_a_backbone_in_torchs_format():
    file = Path(save_model("base", "gpt2"), "model.safetensors")
    torch.save(
        {key.removeprefix("transformer."): value for key, value in load_file(file).items()}, "base/pytorch_model.bin"
    )
    file.unlink()
    expected, _ = save_adapter("base", fan_in_fan_out=True)
    torch.testing.assert_close(export(), expected, atol=1e-3, rtol=1e-3)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "options", [{"load_in_4bit": True, "bnb_4bit_use_double_quant": True}, {"load_in_8bit": True}], ids=["4", "8"]
)
def test_quantized_checkpoint_is_dequantized(options):
    save_model("full", hidden_size=64, head_dim=16, initializer_range=0.05)
    quantization = transformers.BitsAndBytesConfig(bnb_4bit_quant_type="nf4", **options)
    load_own_class("full", quantization_config=quantization, device_map="cpu").save_pretrained("base")
    byte_tokenizer().save_pretrained("base")
    expected, before = save_adapter("base")
    assert (export() - expected).norm() < 0.1 * (before - expected).norm()
    assert Path("merged/model.gguf").stat().st_size > 0.4 * Path("merged/model.safetensors").stat().st_size
    assert "quantization_config" not in json.loads(Path("merged/config.json").read_text())


def test_base_files_are_kept_byte_for_byte(capsys):
    save_model("base")
    Path("base/tokenizer.model").write_bytes(b"\0pieces")
    Path("base/preprocessor_config.json").write_text("{ }")
    save_adapter("base")
    export()
    for file in Path("base").iterdir():
        assert (file.read_bytes() == Path("merged", file.name).read_bytes()) == (file.suffix != ".safetensors"), file
    assert capsys.readouterr().out.endswith("ollama create merged -f merged/Modelfile\n          ollama run merged\n")
    shutil.copytree("base", "other")
    Path("other/Modelfile").write_text("FROM .")
    for folder in ("base", "adapter", "other"):
        assert main(["export", "adapter", folder, "--mode", "merged"]) == 1
        assert "already holds other files" in capsys.readouterr().err


def test_rounding_that_erases_the_update_is_reported(train, capsys):
    tiny_model().bfloat16().save_pretrained("base")
    byte_tokenizer().save_pretrained("base")
    result = train("base", learning_rate=2e-5, max_steps=15, merge=True)
    assert "rounding the merged weights to 16 bits raised the loss" in result.warnings[0]
    adapter = peft.AutoPeftModelForCausalLM.from_pretrained("adapter", dtype=torch.float32)
    torch.testing.assert_close(export("--dtype", "float32"), adapter(input_ids=IDS).logits, atol=1e-4, rtol=1e-4)
    assert "update by 0%" in capsys.readouterr().out and load_own_class("merged").dtype is torch.float32


@pytest.mark.parametrize("system", ["Be brief.", 'Say """hi""" {{ x }}'])
def test_modelfile_has_the_trained_system_prompt_and_the_stop_token(train, system):
    result = train(data=[{"system": system, "question": "Who?", "answer": "Me."}], merge=True)
    text = (result.merged / "Modelfile").read_text()
    assert not result.warnings and 'PARAMETER stop "<end>"' in text and "<system>{{ .System }}<end><user>" in text
    assert f'SYSTEM """{system}"""' in text


@pytest.mark.parametrize(
    ("template", "mismatch"),
    [
        (TEMPLATE, None),
        ("{{ bos_token }}{% if messages[0].role != 'system' %}Default.{% endif %}" + TEMPLATE, None),
        (TEMPLATE.replace("{{ m.content }}", "{{ loop.index }}{{ m.content }}"), "several turns with a system prompt"),
        (TEMPLATE.replace("m.content", "m.content | upper"), "any conversation"),
    ],
)
def test_translated_template_is_checked_against_the_tokenizer(template, mismatch):
    assert modelfile.find_markup(byte_tokenizer(template), None, {})[1] == mismatch


def test_merged_model_is_loaded_frozen(train):
    """The backend leaves trainable layers to torch, whose bfloat16 matmul is several times slower on most CPUs."""
    config = dataclasses.replace(train(merge=True).config, model="adapter/merged")
    model = load_base(open_model(config), config, torch.device("cpu"))
    assert not any(parameter.requires_grad for parameter in model.parameters())


@pytest.mark.filterwarnings("ignore")
def test_the_stored_masks_of_gpt2_are_left_out():
    save_model("base", "gpt2")
    weights = {key: value.clone() for key, value in load_file("base/model.safetensors").items()}
    mask = {"transformer.h.0.attn.bias": torch.ones(1, 1, 8, 8).tril()}
    save_file(weights | mask, "base/model.safetensors", {"format": "pt"})

    expected, _ = save_adapter("base")
    torch.testing.assert_close(export(), expected, atol=1e-3, rtol=1e-3)
    assert load_file("merged/model.safetensors").keys() == weights.keys()


@pytest.mark.parametrize("block", [None, [24, 20]])
def test_fp8_checkpoint_is_dequantized(block, monkeypatch):
    monkeypatch.setattr(merged_weights, "_CHUNK", 200)
    file = Path(save_model("base"), "model.safetensors")
    weights, quantized = {key: value.clone() for key, value in load_file(file).items()}, {}
    for key, weight in [each for each in weights.items() if "proj" in each[0]]:
        rows, columns = (torch.arange(size) // each for size, each in zip(weight.shape, block or weight.shape))
        scales = 0.01 * (1 + torch.rand(rows[-1] + 1, columns[-1] + 1))
        quantized[key] = (weight / scales[rows][:, columns]).to(torch.float8_e4m3fn)
        quantized[f"{key}_scale_inv"] = scales if block else scales.squeeze()
        quantized[key.replace("weight", "activation_scale")] = torch.ones(())
        weights[key] = quantized[key].float() * scales[rows][:, columns]
    save_file(weights, file)
    expected, _ = save_adapter("base")

    save_file(weights | quantized, file)
    settings = {"quantization_config": {"quant_method": "fp8", "weight_block_size": block}}
    Path("base/config.json").write_text(json.dumps(json.loads(Path("base/config.json").read_text()) | settings))
    torch.testing.assert_close(export(), expected, atol=1e-4, rtol=1e-4)
    assert Path("merged/model.gguf").exists()


def test_weights_that_cannot_be_merged_stop_the_run_before_its_first_step(train):
    file = Path(save_model("base"), "model.safetensors")
    save_file({key: value.to(torch.float8_e5m2) for key, value in load_file(file).items()}, file)
    with pytest.raises(RuntimeError, match="format that cannot be merged"):
        train("base", merge=True, on_train_begin=lambda *_, **__: pytest.fail("it trains"))
