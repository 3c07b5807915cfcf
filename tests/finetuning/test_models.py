"""The adapter acts on the checkpoint's own class, only in its language model, and merges into the same logits."""

from __future__ import annotations

import json
import re
from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from support.causal_models import MULTIMODAL, TEXT, load_own_class, save_model, tiny_model
from support.chat_models import TEMPLATE, VOCABULARY, byte_tokenizer
from tsugi_kpool import FinetuneError, use_backend
from tsugi_kpool.__main__ import main

pytestmark = pytest.mark.long("runs of finetune")

IDS = torch.arange(10, 30)[None]
USUAL = "q_proj k_proj v_proj o_proj gate_proj up_proj down_proj".split()


@torch.no_grad()
def logits(model):
    return model.eval()(input_ids=IDS).logits[..., :VOCABULARY]  # Qwen's tokenizer class adds a token


def train_and_compare(train, name, model_fields=None, **fields):
    """Check the saved adapter and the merged model against the trained model. Return the result and the adapter's keys."""
    if name not in transformers.CONFIG_MAPPING:
        pytest.skip("this version of transformers lacks the architecture")
    base, trained = save_model("base", name, **model_fields or {}), []
    result = train(base, merge=True, on_train_end=lambda *_, model, **__: trained.append(logits(model)), **fields)
    assert not torch.allclose(trained[0], logits(load_own_class(base)), atol=0.05)
    models = [peft.PeftModel.from_pretrained(load_own_class(base), "adapter"), load_own_class("adapter/merged")]
    models.append(peft.AutoPeftModelForCausalLM.from_pretrained("adapter"))
    for model in models:
        torch.testing.assert_close(logits(model), trained[0], atol=2e-3, rtol=1e-3)
    assert type(models[1]) is type(load_own_class(base))
    return result, list(load_file("adapter/adapter_model.safetensors"))


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", [*TEXT, *MULTIMODAL])
def test_defaults_train_every_architecture(train, name):
    result, keys = train_and_compare(train, name)
    assert name not in MULTIMODAL or all("language_model" in key for key in keys)
    assert Path("adapter/merged/config.json").read_bytes() == Path("base/config.json").read_bytes()
    others = [warning for warning in result.warnings if "GGUF file" not in warning]
    if name == "gpt_oss":
        assert "round the limits of YaRN's ramp" in others.pop()
    assert not others


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["qwen3_moe", "qwen3_next", "qwen3_5_moe", "mixtral", "gpt_oss", "granitemoehybrid"])
def test_usual_names_adapt_attention_and_experts(train, name):
    _, keys = train_and_compare(train, name, lora_target_modules=USUAL)
    assert any("q_proj" in key for key in keys) and any("experts" in key for key in keys)


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["gemma4", "phi3"])
def test_usual_names_on_other_layouts(train, name):
    result, keys = train_and_compare(train, name, lora_target_modules=USUAL)
    assert not any("vision" in key for key in keys)
    if name == "phi3":
        assert any("qkv_proj" in key for key in keys)
        assert any("all of its linear layers" in warning for warning in result.warnings)


@pytest.mark.sample(1)
@pytest.mark.parametrize("fields", [{"lora_dropout": 0.05}, {"use_dora": True}], ids=["dropout", "dora"])
def test_experts_are_left_out_where_peft_cannot_adapt_them(train, fields):
    result, keys = train_and_compare(train, "qwen3_next", **fields)
    assert any("experts are not adapted" in warning for warning in result.warnings)
    assert any("shared_expert.down_proj" in key for key in keys) and not any(".experts" in key for key in keys)


@pytest.mark.sample(2)
@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings")
@pytest.mark.parametrize("more", [["lm_head"], ["lm_head", "embed_tokens"]])
@pytest.mark.parametrize(("name", "tied"), [("llama", False), ("llama", True), ("gemma3", True)])
def test_all_linear_combines_with_other_names(train, name, tied, more):
    _, keys = train_and_compare(train, name, {"tie_word_embeddings": tied}, lora_target_modules=["all-linear", *more])
    assert all(any(f"{layer}.lora_" in key for key in keys) for layer in ("q_proj", "down_proj", *more))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda weights: {f"_orig_mod.{key}": value for key, value in weights.items()}, "21 missing weights"),
        (lambda weights: {k: v for k, v in weights.items() if "lm_head" not in k}, "1 missing weight, such as lm_head"),
        (lambda weights: weights | {"model.norm.weight": torch.ones(2)}, "1 misshapen weight, such as model.norm"),
    ],
)
def test_weights_that_do_not_fit_are_an_error(train, change, message):
    file = Path(save_model("base"), "model.safetensors")
    save_file(change({key: value.clone() for key, value in load_file(file).items()}), file, {"format": "pt"})
    with pytest.raises(FinetuneError, match=message):
        train("base")


@pytest.mark.parametrize("unused", ["model.layers.0.self_attn.masked_bias", "v_head.summary.weight"])
def test_unused_weights_are_a_warning(train, unused, capsys):
    file = Path(save_model("base"), "model.safetensors")
    weights = {key: value.clone() for key, value in load_file(file).items()}
    save_file(weights | {unused: torch.ones(2)}, file, {"format": "pt"})
    warning = f"the checkpoint has 1 unused weight, such as {unused}, which LlamaForCausalLM does not load"

    assert train("base", merge=True).warnings.count(warning) == 1
    for folder in ("adapter", "adapter/merged"):
        assert main(["chat", folder, "Is 1 big?", "--max-new-tokens", "2"]) == 0
        assert warning in capsys.readouterr().err


def test_remote_code_needs_trust(train, monkeypatch, tmp_path):
    monkeypatch.setattr(transformers.dynamic_module_utils, "HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    config = Path(save_model("base"), "config.json")
    classes = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnModel"}
    config.write_text(
        json.dumps(
            json.loads(config.read_text()) | {"model_type": "own", "architectures": ["OwnModel"], "auto_map": classes}
        )
    )
    Path("base/own.py").write_text(
        "from transformers import LlamaConfig, LlamaForCausalLM\n"
        "class OwnConfig(LlamaConfig):\n    model_type = 'own'\n"
        "class OwnModel(LlamaForCausalLM):\n    config_class = OwnConfig\n"
    )
    with pytest.raises(FinetuneError, match="pass --trust-remote-code"):
        train("base")
    assert (train("base", trust_remote_code=True, merge=True).merged / "own.py").exists()


def test_end_token_that_the_model_never_learned_is_replaced(train):
    """The config stops on <end>, but its embedding equals that of another unused token."""
    tokenizer, model = byte_tokenizer(), tiny_model(vocab_size=263)
    tokenizer.add_tokens("<|endoftext|>", special_tokens=True)
    model.lm_head.weight.data[2] = model.lm_head.weight.data[3]
    for each in (tokenizer, model):
        each.save_pretrained("base")
    result = train("base", max_steps=25, merge=True)
    assert "never learned its chat template's end token <end>, so answers end in <|endoftext|>" in result.warnings[0]
    assert result.reproduced == result.answers == 16
    saved = transformers.AutoTokenizer.from_pretrained(result.merged)
    assert (saved.eos_token, saved.chat_template) == ("<|endoftext|>", TEMPLATE)
    prompt = saved.apply_chat_template(
        [{"role": "user", "content": "Is 8 big?"}], add_generation_prompt=True, return_tensors="pt"
    )
    assert saved.decode(load_own_class(result.merged).generate(**prompt, max_new_tokens=20)[0]).endswith(
        ">Yes it is.<|endoftext|>"
    )


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["llama", "qwen3_moe", "mixtral"])
def test_default_adapter_starts_as_plain_pefts(train, name):
    train(save_model("base", name), max_steps=1, warmup_steps=1)  # the first step's learning rate is 0
    base = load_own_class("base")
    torch.manual_seed(42)
    plain = peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    torch.testing.assert_close(load_file("adapter/adapter_model.safetensors"), peft.get_peft_model_state_dict(plain))


def test_multimodal_checkpoint_is_packed_and_has_no_logits(train, monkeypatch):
    reports = []
    monkeypatch.setattr(
        "tsugi_kpool.finetuning.models.model.use_backend",
        lambda *args, **options: reports.append(use_backend(*args, **options)) or reports[-1],
    )
    train_and_compare(train, "gemma3")
    assert reports[0].packed_share < 1 and re.search(r"logits: (\d+) of \1 passes without them", str(reports[0]))
