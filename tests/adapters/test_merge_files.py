"""``merge`` of checkpoints from other versions and writers, and of hand-edited ones."""

from __future__ import annotations

import json

import pytest
import torch
import transformers
from safetensors.torch import load_file

from saved_adapters import PREFIX, assert_sum, edit_config, edit_tensors, rename_keys, trained, trained_each
from support.peft_models import tiny_llama
from support.plain_models import Attention, Nested
from tsugi_kpool import merge
from tsugi_kpool.__main__ import main
from tsugi_kpool.adapters.config import read_config

pytestmark = [pytest.mark.long("saves and damages many adapters"), pytest.mark.filterwarnings("ignore")]
Q_PROJ = "model.layers.0.self_attn.q_proj"


@pytest.fixture
def pair(tmp_path):
    return trained_each(tiny_llama(), tmp_path, [{}, {}])


def assert_same(found, expected):
    assert found.configs == expected.configs
    torch.testing.assert_close(found.tensors, expected.tensors, rtol=0, atol=0)


@pytest.mark.parametrize("version", ["0.21.0", "0.21.1.dev0", "0.22.0", None])
def test_multihead_attention_of_any_peft_version(version, tmp_path):
    base = Attention()
    configs = [
        dict(target_modules=["attention"], alpha_pattern={"attention": 3}),
        dict(target_modules="attention|out_proj"),
    ]
    old, new = trained_each(base, tmp_path, configs)
    edit_config(old, remove=[] if version else ["peft_version"], peft_version=version)
    state = torch.get_rng_state()
    merge([old, new])
    assert torch.equal(state, torch.get_rng_state())
    assert_sum(base, [old, new], [1, 0.5])


@pytest.mark.parametrize("listed", [["classifier", "score"], None], ids=str)
def test_classification_heads_of_older_peft(listed, tmp_path):
    config = transformers.DistilBertConfig(vocab_size=32, dim=16, n_layers=1, n_heads=2, hidden_dim=16)
    base = transformers.DistilBertForSequenceClassification(config)
    folders = trained_each(base, tmp_path, [dict(task_type="SEQ_CLS", target_modules=["q_lin"])] * 2)
    assert_sum(base, [edit_config(folder, modules_to_save=listed) for folder in folders], [0.25, 0.75])


def test_unsloth_auto_mapping(pair):
    mapping = {"base_model_class": "LlamaForCausalLM", "parent_library": "other.module", "unsloth_fixed": True}
    assert_sum(tiny_llama(), [pair[0], edit_config(pair[1], auto_mapping=mapping)], [1, 1])
    with pytest.raises(ValueError, match="auto_mapping is 'LlamaForCausalLM' in .* and 'LlamaModel' in"):
        merge([pair[0], edit_config(pair[1], auto_mapping={"base_model_class": "LlamaModel"})])


def test_minimal_config_of_torchtune(pair):
    config = dict(r=4, lora_alpha=16, target_modules=["q_proj"], peft_type="LORA")
    (pair[1] / "adapter_config.json").write_text(json.dumps(config))
    assert_sum(tiny_llama(), pair, [1, 0.5])


def test_config_of_mlx_is_rejected(pair):
    (pair[1] / "adapter_config.json").write_text(json.dumps(dict(fine_tune_type="lora", lora_parameters=dict(rank=4))))
    with pytest.raises(ValueError, match="1/adapter_config.json could not be read: its peft_type is None"):
        merge(pair)


def test_bin_file_and_mixed_half_precision(tmp_path):
    base = tiny_llama()
    one, other = (trained(base, tmp_path / f"{i}", i, dtype) for i, dtype in enumerate((torch.bfloat16, torch.float16)))
    torch.save(load_file(one / "adapter_model.safetensors"), one / "adapter_model.bin")
    (one / "adapter_model.safetensors").unlink()
    assert_sum(base, [one, other], [1, 1])


# ---- names of layers -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "old, new",
    [
        (PREFIX, f"_orig_mod.{PREFIX}"),
        (PREFIX, f"module.{PREFIX}"),
        (PREFIX, f"{PREFIX}_orig_mod."),
        (PREFIX, ""),
        ("self_attn", "_checkpoint_wrapped_module.self_attn"),
    ],
)
def test_wrapper_prefixes_are_removed(pair, old, new):
    expected = merge(pair)
    assert_same(merge([pair[0], rename_keys(pair[1], old, new)]), expected)


@pytest.fixture(scope="module")
def llava():
    vision = transformers.CLIPVisionConfig(
        hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2, image_size=8, patch_size=4
    )
    config = transformers.LlavaConfig(vision_config=vision, text_config=tiny_llama().config)
    return transformers.LlavaForConditionalGeneration(config)


@pytest.mark.parametrize(
    "other",
    [dict(target_modules=["gate_proj"]), dict(target_modules=["o_proj"]), dict(target_modules=r".*\.1\.mlp\.up_proj")],
    ids=str,
)
def test_names_before_transformers_4_52(llava, other, tmp_path):
    new, *old = trained_each(llava, tmp_path, [dict(target_modules=["gate_proj"])] * 2 + [other])
    for folder in old:
        rename_keys(folder, "model.model.language_model.", "model.language_model.model.")
    assert_sum(llava, old, [1, 0.5])
    with pytest.raises(ValueError, match=r"differently: .* has model\.language_model\..* has language_model\.model\."):
        merge([new, old[1]])


def test_vision_and_language_adapters_are_not_confused(llava, tmp_path):
    configs = [dict(target_modules=rf".*{tower}.*\.q_proj") for tower in ("vision_tower", "language_model")]
    assert_sum(llava, trained_each(llava, tmp_path, configs), [1, 0.5])


@pytest.mark.parametrize("targets", [["q_proj"], ["v_proj"], "all-linear"], ids=str)
def test_adapter_of_the_model_without_its_head_is_rejected(targets, tmp_path):
    base = tiny_llama()
    bare = trained(base.model, tmp_path / "bare", target_modules=targets)
    with pytest.raises(ValueError, match=r"name the model's layers differently.*bare has layers\."):
        merge([trained(base, tmp_path / "full", task_type="CAUSAL_LM"), bare])


def test_module_inside_a_users_wrapper_is_rejected(tmp_path):
    one = trained(Nested(), tmp_path / "one", target_modules=["qux"])
    other = trained(torch.nn.ModuleDict({"net": Nested()}), tmp_path / "other", target_modules=["qux"])
    with pytest.raises(ValueError, match=r"one has qux and .*other has net\.qux"):
        merge([one, other])


@pytest.mark.parametrize(
    "key",
    [
        f"{Q_PROJ}.lora_magnitude_vector",
        f"{Q_PROJ}.lora_B.bias",
        f"{Q_PROJ}.lora_A.default.weight",
        f"{Q_PROJ}.lora_down.weight",
        f"{Q_PROJ}.lora_a",
        f"{Q_PROJ}.alpha",
        f"{Q_PROJ}.base_layer.weight",
        "model.norm.weight",
    ],
)
def test_unknown_tensor_is_rejected_by_name(pair, key):
    edit_tensors(pair[1], lambda tensors: tensors | {PREFIX + key: torch.ones(32)})
    with pytest.raises(ValueError, match=f"1 contains {key}, which is neither"):
        merge(pair)


@pytest.mark.parametrize(
    "damage", [lambda x: x * torch.nan, lambda x: x / 0, torch.flatten, lambda x: x[:0], lambda x: x.to(torch.int8)]
)
def test_damaged_matrix_is_rejected_by_name(pair, damage):
    key = f"{PREFIX}{Q_PROJ}.lora_B.weight"
    edit_tensors(pair[1], lambda tensors: tensors | {key: damage(tensors[key])})
    with pytest.raises(ValueError, match=f"{Q_PROJ}.lora_B.weight in .*1 "):
        merge(pair)


# ---- edited configs --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "fields",
    [
        dict(r="4", lora_alpha=" 8 "),
        dict(r=4.0, lora_alpha=8.0),
        dict(rank_pattern=None, alpha_pattern=None),
        dict(rank_pattern={"q_proj": "4"}, alpha_pattern={"q_proj": "8.0"}, r=1, lora_alpha=1),
        dict(use_rslora=None, use_dora=0, lora_dropout=None),
    ],
    ids=str,
)
def test_unambiguous_edits_give_the_intended_value(pair, fields):
    expected = merge(pair)
    assert_same(merge([pair[0], edit_config(pair[1], **fields)]), expected)


@pytest.mark.parametrize(
    "field, value",
    [
        ("use_rslora", "false"),
        ("use_dora", "False"),
        ("ensure_weight_tying", "no"),
        ("r", 0),
        ("r", 4.5),
        ("r", None),
        ("r", True),
        ("lora_alpha", "1,5"),
        ("lora_alpha", float("nan")),
        ("lora_alpha", None),
        ("bias", "None"),
        ("task_type", "causal_lm"),
        ("rank_pattern", ["q_proj"]),
        ("alpha_pattern", {"*.q_proj": 4}),
        ("target_modules", "*_proj"),
        ("target_modules", [1]),
        ("modules_to_save", "lm_head"),
        ("layers_to_transform", "0,1"),
        ("trainable_token_indices", 3),
        ("peft_version", 0.21),
        ("auto_mapping", "LlamaForCausalLM"),
    ],
    ids=str,
)
def test_invalid_value_names_file_and_field(pair, field, value):
    with pytest.raises(ValueError, match=f"1/adapter_config.json could not be read: {field} is .*, expected"):
        merge([pair[0], edit_config(pair[1], **{field: value})])


@pytest.mark.parametrize(
    "fields, message",
    [
        (dict(r=8), "r or rank_pattern in .*1/adapter_config.json gives rank 8"),
        (dict(r=2), "r or rank_pattern in .*1/adapter_config.json gives rank 2"),
        (dict(target_modules="q_proj,v_proj"), "which PEFT would ignore: target_modules"),
        (dict(layers_to_transform=[1]), f"{Q_PROJ}, which PEFT would ignore"),
    ],
    ids=str,
)
def test_config_that_contradicts_the_tensors_is_rejected(pair, fields, message):
    with pytest.raises(ValueError, match=message):
        merge([pair[0], edit_config(pair[1], **fields)])


def test_duplicate_field_is_rejected(pair):
    file = pair[1] / "adapter_config.json"
    file.write_text(file.read_text().replace("{", '{"lora_alpha": 32,', 1))
    with pytest.raises(ValueError, match="lora_alpha appears twice, as 32 and 8"):
        read_config(str(pair[1]))


@pytest.mark.parametrize(
    "command", ["doctor --model {0}", "export {0} out", "verify {0} --against missing.gguf", "merge {0} {0} --into out"]
)
def test_every_command_reports_an_edited_config(pair, command, capsys, monkeypatch):
    monkeypatch.chdir(edit_config(pair[1], use_rslora="false").parent)
    assert main(command.format(pair[1].name).split()) == 1
    error = capsys.readouterr().err
    assert "adapter_config.json" in error and 'use_rslora is "false", expected true or false' in error
