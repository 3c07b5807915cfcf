"""``merge`` of adapters on mixture-of-experts models, whose configs and tensors PEFT converts when it loads them."""

from __future__ import annotations

import itertools

import pytest
import torch
from peft import LoraConfig
from safetensors.torch import save_file
from torch import nn

from saved_adapters import PREFIX, assert_sum, edit_config, trained, trained_each
from support.moe_models import small_moe
from tsugi_kpool import merge

pytestmark = pytest.mark.filterwarnings("ignore")

GATE_UP, DOWN = "mlp.experts.gate_up_proj", "mlp.experts.down_proj"
ALL_LINEAR = dict(target_modules="all-linear")
SEVEN = dict(target_modules=[f"{name}_proj" for name in "q k v o gate up down".split()])
BOTH = dict(target_parameters=[GATE_UP, DOWN])
PAIRS = {
    "all-linear": [ALL_LINEAR, ALL_LINEAR | dict(r=3, lora_alpha=5)],
    "seven-names": [SEVEN, SEVEN | dict(use_rslora=True)],
    "all-linear-and-attention": [dict(r=5), ALL_LINEAR],
    "all-linear-and-parameters": [ALL_LINEAR, BOTH | dict(r=3)],
    "other-attention": [BOTH, BOTH | dict(target_modules=["o_proj"], target_parameters=[DOWN, GATE_UP])],
    "one-parameter-each": [dict(target_parameters=[DOWN]), dict(target_parameters=[GATE_UP], r=2)],
    "subset": [dict(target_parameters=[f"layers.1.{GATE_UP}"]), BOTH | dict(target_modules=[])],
    "patterns": [BOTH | dict(rank_pattern={"experts.down_proj": 1}, alpha_pattern={"gate_up_proj": 3}), BOTH],
}


@pytest.mark.long("every layout of experts")
@pytest.mark.sample(8)
@pytest.mark.parametrize("pair", PAIRS)
@pytest.mark.parametrize("family", ["qwen3_moe", "deepseek_v3", "mixtral", "gpt_oss"])
def test_expert_adapters_give_pefts_sum(family, pair, tmp_path):
    base = small_moe(family)
    configs = [dict(target_modules=["o_proj"]) | config for config in PAIRS[pair]]
    assert_sum(base, trained_each(base, tmp_path, configs), [1, -0.5])


def test_compression_keeps_the_doubled_rank(tmp_path):
    base = small_moe("deepseek_v3")
    result = assert_sum(base, trained_each(base, tmp_path, [ALL_LINEAR] * 2), [1, 0.5], r=8)
    assert result.energy == pytest.approx(1) and list(result.configs["default"].rank_pattern.values()) == [16]


@pytest.mark.parametrize("family", ["qwen3_moe", "deepseek_v3"])
def test_edited_alpha_scales_experts_as_in_peft(family, tmp_path):
    """PEFT recomputes the pattern of gate_up_proj only if the model also has gate_proj and up_proj modules."""
    base = small_moe(family)
    one, other = trained_each(base, tmp_path, [ALL_LINEAR] * 2)
    assert_sum(base, [one, edit_config(other, lora_alpha=20)], [1, 1])


def test_expert_biases_and_router(tmp_path):
    base = small_moe("gpt_oss")
    configs = [dict(bias="all"), dict(target_parameters=[GATE_UP, DOWN, "mlp.router.weight"])]
    assert_sum(base, trained_each(base, tmp_path, configs), [1, 0.5])


def per_expert(folder, seed, **config):
    """Save an adapter as transformers 4 did, with one layer per expert."""
    torch.manual_seed(seed)
    tensors = {}
    for layer, expert, kind in itertools.product(range(2), range(4), ("gate", "up", "down")):
        path = f"{PREFIX}model.layers.{layer}.mlp.experts.{expert}.{kind}_proj"
        inputs, outputs = (24, 32) if kind == "down" else (32, 24)
        tensors |= {
            f"{path}.lora_A.weight": torch.randn(4, inputs),
            f"{path}.lora_B.weight": torch.randn(outputs, 4) / 8,
        }
    LoraConfig(**dict(r=4, target_modules=["gate_proj", "up_proj", "down_proj"]) | config).save_pretrained(folder)
    save_file(tensors, folder / "adapter_model.safetensors")
    return folder


def test_per_expert_adapters_of_transformers_4(tmp_path):
    base = small_moe("qwen3_moe")
    old = per_expert(tmp_path / "old", 0)
    regex = per_expert(tmp_path / "regex", 1, target_modules=r".*\.(gate|up|down)_proj", lora_alpha=3)
    assert_sum(base, [old, regex], [1, 0.5])
    assert_sum(base, [regex, trained(base, tmp_path / "attention")], [1, 0.5])
    with pytest.raises(ValueError, match=r"differently: .*old has .*experts\.0\..* and .*new has .*mlp\.experts\. "):
        merge([trained(base, tmp_path / "new", **SEVEN), old])
    with pytest.raises(
        ValueError, match="rslora/adapter_config.json: use_rslora.*transformers 4 and 5 scale differently"
    ):
        merge([old, per_expert(tmp_path / "rslora", 2, use_rslora=True)])


def test_parameters_in_an_unknown_order(tmp_path):
    parameters = nn.ParameterDict({name: nn.Parameter(torch.randn(3, 8, 8)) for name in ("second", "first")})
    base = nn.ModuleDict({"block": parameters})
    both, first, second = (
        dict(target_modules=[], target_parameters=names)
        for names in (["block.first", "block.second"], ["block.first"], ["block.second"])
    )
    a, b, c, d, e = trained_each(
        base, tmp_path, [both, both | dict(r=2), first, second, both | dict(alpha_pattern={"first": 1})]
    )
    assert_sum(base, [a, b], [1, 2])
    for pair in ([a, c], [c, d]):
        with pytest.raises(ValueError, match="target_parameters of .* adapt block in different ways"):
            merge(pair)
    with pytest.raises(ValueError, match="alpha_pattern do not give one positive rank and one alpha for block"):
        merge([a, e])
