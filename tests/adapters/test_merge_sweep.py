"""A seeded sweep over the fields of ``LoraConfig``: ``merge`` gives PEFT's own sum, or rejects the field by name."""

from __future__ import annotations

import dataclasses
import random

import pytest
from peft import LoraConfig

from saved_adapters import assert_sum, edit_config, trained, trained_each
from support.peft_models import tiny_llama
from tsugi_kpool import merge

pytestmark = pytest.mark.filterwarnings("ignore")

#: Values that are drawn independently for each adapter.
MERGED = {
    "r": [1, 2, 5],
    "lora_alpha": [1, 8, 13, 2.5],
    "lora_dropout": [0.0, 0.1],
    "use_rslora": [False, True],
    "target_modules": [
        ["q_proj", "v_proj"],
        ["o_proj", "up_proj", "embed_tokens"],
        ["k_proj", "q_proj", "lm_head"],
        "all-linear",
        r".*\.(q|gate)_proj",
    ],
    "target_parameters": [None],  # test_merge_experts.py
    "exclude_modules": [None, None, ["layers.1.self_attn.q_proj"], r".*\.0\.mlp\..*"],
    "layers_to_transform": [None, None, [1], 0, [0, 1]],
    "layers_pattern": [None, "layers", ["layers"]],
    "rank_pattern": [{}, {"q_proj": 3}, {r"1\.self_attn\.\w+": 7, "up_proj": 1}],
    "alpha_pattern": [{}, {"v_proj": 3, "embed_tokens": 5}, {r"^model\.layers\.0\..*": 20}],
    "init_lora_weights": [True, False, "gaussian", "eva"],
    "bias": ["none", "all", "lora_only"],
    "modules_to_save": [None, ["norm"], ["input_layernorm", "norm"]],
    "trainable_token_indices": [None],  # test_merge.py
    "ensure_weight_tying": [False, True],
    "fan_in_fan_out": [False, True],
    "task_type": [None, "CAUSAL_LM"],
    "revision": [None, "main"],
    "qalora_group_size": [16, 4],
    "megatron_core": ["megatron.core", "other"],
}
REJECTED = {
    "use_dora": True,
    "lora_bias": True,
    "use_qalora": True,
    "velora_config": {"num_groups": 4},
    "alora_invocation_tokens": [1, 2],
    "monteclora_config": {"num_samples": 2},
    "layer_replication": [[0, 1], [0, 2]],
    "use_bdlora": {"nblocks": 2, "target_modules_bd_a": ["q_proj"]},
    "arrow_config": {"top_k": 1},
    "kasa_config": {"beta": 1.0},
    "megatron_config": {"layers": 2},
}
#: Set by PEFT itself, or read only by an initialization.
METADATA = {
    "peft_type", "peft_version", "auto_mapping", "base_model_name_or_path", "inference_mode", "runtime_config",
    "loftq_config", "eva_config", "corda_config", "astra_config", "lora_ga_config",
}  # fmt: skip


def test_sweep_covers_every_field():
    assert {field.name for field in dataclasses.fields(LoraConfig)} <= {*MERGED, *REJECTED, *METADATA}


def draw_config(rng: random.Random, has_full_tensors: bool) -> dict:
    config = {name: rng.choice(values) for name, values in MERGED.items()}
    if isinstance(config["target_modules"], str) or config["layers_to_transform"] is None:
        config |= dict(layers_to_transform=None, layers_pattern=None)
    elif config["layers_to_transform"] == 0:
        config["layers_pattern"] = None
    if config["layers_to_transform"] is not None:
        config["exclude_modules"] = None  # together they could exclude everything
        config["target_modules"] = [name for name in config["target_modules"] if name.endswith("_proj")]
    if config["ensure_weight_tying"] and config["init_lora_weights"] == "eva":
        config["init_lora_weights"] = True
    return config if has_full_tensors else config | dict(bias="none", modules_to_save=None)


@pytest.mark.long("dozens of random configs")
@pytest.mark.sample(12)
@pytest.mark.parametrize("seed", range(40))
def test_random_configs_give_pefts_sum(seed, tmp_path):
    rng = random.Random(seed)
    base = tiny_llama(attention_bias=True, tie_word_embeddings=rng.random() < 0.5)
    # Fully trained tensors need a total weight of 1, so one adapter has them.
    weights = [1.0] + [rng.choice([1.0, 0.5, -0.7]) for _ in range(rng.choice([1, 2]))]
    configs = [draw_config(rng, has_full_tensors=i == 0) for i in range(len(weights))]
    assert_sum(base, trained_each(base, tmp_path, configs), weights, r=rng.choice([None, None, 24]))


@pytest.mark.parametrize("init", ["orthogonal", "mica", "nora", "Gaussian"])
def test_initializations_that_keep_the_base_are_merged(init, tmp_path):
    base = tiny_llama()
    assert_sum(base, trained_each(base, tmp_path, [dict(init_lora_weights=init), {}]), [0.5, 2])


@pytest.mark.parametrize(
    "field, value",
    [
        *REJECTED.items(),
        *(
            ("init_lora_weights", name)
            for name in ("pissa", "pissa_niter_4", "olora", "corda", "astra", "lora_ga", "new")
        ),
        ("use_future_variant", True),
        ("future_scale", 0),
        ("future_config", {"size": 2}),
        ("LORA_ALPHA", 16),
    ],
    ids=str,
)
def test_unsafe_field_is_rejected_by_name(field, value, tmp_path):
    one, other = trained_each(tiny_llama(), tmp_path, [{}, {}])
    with pytest.raises(ValueError, match=f"1/adapter_config.json.*{field} is"):
        merge([one, edit_config(other, **{field: value})])


def test_unknown_fields_that_are_unset_are_accepted(tmp_path):
    base = tiny_llama()
    other = edit_config(
        trained(base, tmp_path / "b", 1), enable_lora=None, merge_weights=False, future={}, lorap_emb_lr=1e-6
    )
    assert_sum(base, [trained(base, tmp_path / "a"), other], [1, 1])
