"""``merge`` gives the weighted sum of adapters, as PEFT computes it in a model."""

from __future__ import annotations

import copy
import json
import shutil

import pytest
import torch
from peft import LoraConfig, PeftModel
from safetensors.torch import load_file, save_file

from saved_adapters import assert_sum, edit_config, trained, trained_each
from support.peft_models import tiny_llama
from support.plain_models import Attention, Convolution, Nested, Tokens
from support.pool_models import pool_model, tiny_gpt2
from tsugi_kpool import merge
from tsugi_kpool.__main__ import main

pytestmark = pytest.mark.filterwarnings("ignore")


def output(model, inputs):
    with torch.no_grad():
        y = model.eval()(inputs)
    return getattr(y, "logits", y).double()


IDS = torch.tensor([[3, 1, 7, 60, 5, 3], [63, 0, 2, 9, 9, 11]])
LLAMA = [
    dict(r=4, target_modules=["q_proj", "v_proj"], lora_alpha=5),
    dict(r=2, target_modules=["q_proj", "down_proj", "gate_proj"], use_rslora=True, rank_pattern={"down_proj": 7}),
    dict(r=8, target_modules=r".*layers\.1\..*_proj", alpha_pattern={r"1\.self_attn\.q_proj": 3}),
]


@pytest.mark.parametrize("weights", [None, [1, 1, 0.5], [0.7, -1.3, 2]], ids=str)
def test_sum_matches_peft(weights, tmp_path):
    base = tiny_llama().double()
    folders = [trained(base, tmp_path / f"{i}", seed=i, **config) for i, config in enumerate(LLAMA)]
    result = merge(folders, weights, tmp_path / "sum")
    saved = json.loads((tmp_path / "sum" / "adapter_config.json").read_text())
    assert saved["rank_pattern"] == saved["alpha_pattern"] == {} and isinstance(saved["lora_alpha"], int)
    assert result.energy == 1.0 and "3 adapters exactly" in str(result)

    merged = PeftModel.from_pretrained(copy.deepcopy(base), tmp_path / "sum", autocast_adapter_dtype=False)
    model = PeftModel.from_pretrained(copy.deepcopy(base), folders[0], "0", autocast_adapter_dtype=False)
    for i in (1, 2):
        model.load_adapter(folders[i], str(i), autocast_adapter_dtype=False)
    ours, theirs = dict(merged.named_modules()), dict(model.named_modules())
    compared = 0
    for name, layer in theirs.items():
        if hasattr(layer, "get_delta_weight"):
            expected = sum(
                w * layer.get_delta_weight(str(i)) for i, w in enumerate(weights or [1, 1, 1]) if str(i) in layer.r
            )
            torch.testing.assert_close(ours[name].get_delta_weight("default"), expected, rtol=1e-6, atol=1e-6)
            compared += 1
    assert compared == sum(hasattr(layer, "get_delta_weight") for layer in ours.values()) > 8


@pytest.mark.parametrize(
    "base, inputs, config",
    [
        (Nested, torch.randn(5, 12), dict(target_modules=["foo", "baz"])),
        (Tokens, torch.arange(8)[None], dict(target_modules=["tokens", "first"])),
        (tiny_gpt2, IDS, dict(target_modules=["c_attn", "wte"], fan_in_fan_out=True)),
        (lambda: Convolution(2, 1), torch.randn(2, 8, 6, 6), dict(target_modules=["conv"])),
        (lambda: Convolution(2, 4), torch.randn(2, 8, 6, 6), dict(target_modules=["conv"])),
        (Nested, torch.randn(5, 12), dict(target_modules=[], target_parameters=["qux.weight"])),
    ],
    ids=["linear", "embedding", "gpt2", "convolution", "groups", "parameter"],
)
def test_layer_types(base, inputs, config, tmp_path):
    """Adding an adapter to itself equals doubling its lora_alpha."""
    model = base().eval()
    one = trained(model, tmp_path / "one", **config)
    merge([one, one], [1.5, 0.5], tmp_path / "sum")
    twice = shutil.copytree(one, tmp_path / "twice")
    settings = json.loads((twice / "adapter_config.json").read_text())
    (twice / "adapter_config.json").write_text(json.dumps(settings | {"lora_alpha": 2 * settings["lora_alpha"]}))
    expected, found = (
        output(PeftModel.from_pretrained(copy.deepcopy(model), x), inputs) for x in (twice, tmp_path / "sum")
    )
    assert (found - expected).norm() < 1e-5 * expected.norm() < (output(model, inputs) - expected).norm()


def test_compression_reports_retained_energy(tmp_path):
    base = Nested().double()
    a, b = (trained(base, tmp_path / f"{i}", i, torch.float64, r=3, target_modules=["foo"]) for i in (0, 1))
    full = merge([a, b], r=6)
    assert full.energy == pytest.approx(1.0)
    less = merge([a, b], r=2)
    config, tensors = less.configs["default"], less.tensors["default"]
    assert (config.r, config.lora_alpha) == (2, 2) and "% of the energy of 2 adapters" in str(less)
    whole, close = (
        x.configs["default"].lora_alpha
        / x.configs["default"].r
        * x.tensors["default"]["base_model.model.foo.lora_B.weight"]
        @ x.tensors["default"]["base_model.model.foo.lora_A.weight"]
        for x in (merge([a, b]), less)
    )
    singular = torch.linalg.svdvals(whole)
    torch.testing.assert_close((whole - close).square().sum(), singular[2:].square().sum())
    assert less.layer_energy["foo"] == pytest.approx((singular[:2].square().sum() / singular.square().sum()).item())
    assert len(tensors) == 4  # foo and bar.foo


@pytest.mark.parametrize("weights", [[0.25, 0.75], [1, -0.5]], ids=str)
@pytest.mark.parametrize(
    "both",
    [
        dict(bias="lora_only", modules_to_save=["lm_head"]),
        dict(bias="all"),
        dict(trainable_token_indices=[3, 7]),
        dict(modules_to_save=["norm", "embed_tokens"]),
    ],
    ids=str,
)
def test_fully_trained_tensors_need_a_total_weight_of_one(both, weights, tmp_path):
    base = tiny_llama(attention_bias=True)
    folders = [trained(base, tmp_path / f"{i}", i, **both) for i in (0, 1)]
    if sum(weights) != 1:
        with pytest.raises(
            ValueError, match="is fully trained in .*0 and .*1, with a total weight of 0.5. Without the base"
        ):
            merge(folders, weights, tmp_path / "sum")
        assert not (tmp_path / "sum").exists()
        return
    merge(folders, weights, tmp_path / "sum")
    states = [
        PeftModel.from_pretrained(copy.deepcopy(base), folder).merge_and_unload().state_dict()
        for folder in (*folders, tmp_path / "sum")
    ]
    for name, value in states[2].items():
        torch.testing.assert_close(value, weights[0] * states[0][name] + weights[1] * states[1][name])


def test_head_of_one_adapter_is_copied(tmp_path):
    base = tiny_llama()
    a = trained(base, tmp_path / "a", modules_to_save=["lm_head"])
    b = trained(base, tmp_path / "b", 1)
    tensors = merge([a, b], [1, 2]).tensors["default"]
    name = "base_model.model.lm_head.weight"
    assert torch.equal(tensors[name], load_file(a / "adapter_model.safetensors")[name])


@pytest.mark.parametrize(
    "base, configs",
    [
        (tiny_llama(attention_bias=True), [dict(bias="all"), dict(target_modules=["v_proj"])]),
        (tiny_llama(attention_bias=True), [dict(bias="lora_only"), dict(target_modules=["v_proj"], bias="lora_only")]),
        (Attention(), [dict(target_modules="out_proj", bias="all"), dict(target_modules=["attention"])]),
        (
            Nested(),
            [dict(target_modules=["baz"], bias="all"), dict(target_modules=[], target_parameters=["qux.weight"])],
        ),
    ],
    ids=["all", "lora_only", "attention", "parameter"],
)
def test_trained_bias_of_a_layer_that_another_adapter_wraps(base, configs, tmp_path):
    assert_sum(base, trained_each(base, tmp_path, configs), [1, 1])


def test_biases_of_adapters_with_different_layers_are_averaged(tmp_path):
    base = tiny_llama(attention_bias=True)
    configs = [dict(bias="all"), dict(bias="all", target_modules=["v_proj"])]
    assert_sum(base, trained_each(base, tmp_path, configs), [0.25, 0.75])


TIED = dict(target_modules=["embed_tokens", "q_proj"], ensure_weight_tying=True)
TIED_COPY = dict(modules_to_save=["embed_tokens"], ensure_weight_tying=True)


@pytest.mark.parametrize(
    "configs, stays_tied",
    [
        ([TIED, TIED | dict(lora_alpha=3, r=2)], True),
        ([TIED, dict(target_modules=["v_proj"])], True),
        ([TIED, dict(target_modules=["embed_tokens", "q_proj"])], False),
        ([dict(target_modules=["lm_head"]), TIED], False),
        ([TIED, TIED | dict(alpha_pattern={"embed_tokens": 3})], False),
        ([TIED_COPY, TIED_COPY], True),
    ],
    ids=["both", "other-layers", "untied-embedding", "untied-head", "alpha-pattern", "modules_to_save"],
)
def test_tied_embeddings(configs, stays_tied, tmp_path):
    base = tiny_llama(tie_word_embeddings=True)
    result = assert_sum(base, trained_each(base, tmp_path, configs), [0.25, 0.75])
    assert result.configs["default"].ensure_weight_tying == stays_tied


@pytest.mark.parametrize(
    "configs, message",
    [
        (
            [TIED_COPY, dict(modules_to_save=["embed_tokens"])],
            "ensure_weight_tying is True in .*0, but the sum cannot be tied",
        ),
        ([dict(modules_to_save=["lm_head"]), dict(target_modules=["lm_head"])], "lm_head is fully trained in .*0"),
        ([dict(modules_to_save=["mlp"]), dict(target_modules=["up_proj"])], "up_proj is fully trained in .*0"),
        ([dict(trainable_token_indices=[3]), dict(target_modules=["embed_tokens"])], "0 has trainable_token_indices"),
        ([dict(trainable_token_indices=[3]), dict(trainable_token_indices=[4])], r"trainable_token_indices is \[3\]"),
        ([{}, dict(target_modules=[], target_parameters=["q_proj.weight"])], "adapt .*q_proj in different ways"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_conflicting_adapters_are_rejected(configs, message, tmp_path):
    folders = trained_each(tiny_llama(tie_word_embeddings=True), tmp_path, configs)
    with pytest.raises(ValueError, match=message):
        merge(folders, [0.5, 0.5])


def test_tying_that_peft_does_not_apply_on_loading(tmp_path):
    """PEFT does not recognize GPT-2's ``wte`` as an embedding, so it neither ties the head nor loads a tied head's tensors."""
    base, tie = tiny_gpt2(), dict(ensure_weight_tying=True)
    configs = [
        dict(target_modules=["wte"]) | tie,
        dict(target_modules=["lm_head"]),
        dict(target_modules=["lm_head"]) | tie,
    ]
    flagged, head, tied = trained_each(base, tmp_path, configs)
    assert_sum(base, [flagged, head], [1, 0.5])
    with pytest.raises(ValueError, match="2 has LoRA matrices for lm_head, which PEFT would ignore"):
        merge([head, tied])


def test_base_overrides_name_and_revision(tmp_path):
    folders = trained_each(tiny_llama(), tmp_path, [dict(revision="a"), dict(revision="b")])
    with pytest.raises(ValueError, match="revision is 'a' in .* and 'b' in .*pass base="):
        merge(folders)
    config = merge([edit_config(folders[0], base_model_name_or_path="x/one"), folders[1]], base="x/two").configs[
        "default"
    ]
    assert (config.base_model_name_or_path, config.revision) == ("x/two", None)


def broken(folder):
    tensors = load_file(folder / "adapter_model.safetensors")
    name = next(name for name in tensors if "lora_B" in name)
    save_file({key: value for key, value in tensors.items() if key != name}, folder / "adapter_model.safetensors")


@pytest.mark.parametrize(
    "other, arguments, message",
    [
        (dict(use_dora=True), {}, "other/adapter_config.json: use_dora is True, which is not plain LoRA"),
        (dict(lora_bias=True), {}, "other/adapter_config.json: lora_bias is True"),
        (dict(init_lora_weights="pissa"), {}, "init_lora_weights is 'pissa', which may change the base"),
        (
            dict(base=tiny_llama(hidden_size=64)),
            {},
            r"different base models: .*q_proj has in=\[32\], out=32 in .*one and in=\[64\], out=64",
        ),
        (
            dict(base_model_name_or_path="x/other"),
            {},
            "base_model_name_or_path is 'x/one' in .* and 'x/other' in .*pass base=",
        ),
        (dict(base_model_name_or_path="x/other"), dict(base="x/one"), None),
        (dict(task_type="SEQ_CLS"), {}, "task_type is 'CAUSAL_LM' in .* and 'SEQ_CLS' in"),
        (dict(damage=broken), {}, "lora_B.weight is missing from .*other"),
        (
            dict(damage=lambda folder: (folder / "adapter_config.json").unlink()),
            {},
            "other/adapter_config.json could not be read",
        ),
        (
            dict(damage=lambda folder: (folder / "adapter_model.safetensors").write_bytes(b"x")),
            {},
            "other could not be read",
        ),
        ({}, dict(weights=[1]), "weights has 1 numbers for 2 adapters"),
        ({}, dict(weights=[1, 0]), r"weights\[1\] is 0, expected a finite, nonzero number"),
        ({}, dict(weights=[1, float("nan")]), r"weights\[1\] is nan"),
        ({}, dict(r=0), "r is 0"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_error_names_the_cause(other, arguments, message, tmp_path):
    settings = dict(base=tiny_llama(), task_type="CAUSAL_LM", base_model_name_or_path="x/one") | other
    base, damage = settings.pop("base"), settings.pop("damage", lambda folder: None)
    one = trained(tiny_llama(), tmp_path / "one", task_type="CAUSAL_LM", base_model_name_or_path="x/one")
    two = trained(base, tmp_path / "other", 1, **settings)
    damage(two)
    if message is None:
        assert merge([one, two], **arguments).configs["default"].base_model_name_or_path == "x/one"
        return
    with pytest.raises(ValueError, match=f"^merge: .*{message}"):
        merge([one, two], folder=tmp_path / "sum", **arguments)
    assert not (tmp_path / "sum").exists()


def test_pool_and_single_adapter_are_rejected(tmp_path):
    pool_model(base=tiny_llama(), target_modules=["q_proj"]).save_pretrained(tmp_path / "pool")
    one = trained(tiny_llama(), tmp_path / "one")
    with pytest.raises(ValueError, match="pool is a pool; convert it to LoRA first with `tsugi-kpool export"):
        merge([one, tmp_path / "pool"])
    with pytest.raises(ValueError, match="expected at least two folders"):
        merge([one])


def test_command(tmp_path, capsys):
    a, b = (str(trained(tiny_llama(), tmp_path / f"{i}", i, r=2 + i)) for i in (0, 1))
    assert main(["merge", a, b, "--weights", "1", "-0.5", "--into", str(tmp_path / "sum"), "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed["r"] == 5 and printed["not_taken"][0].startswith("SGLang loads attention")
    assert LoraConfig.from_pretrained(tmp_path / "sum").r == 5
    assert main(["merge", a, b, "--into", a]) == 1 and "is one of the adapters" in capsys.readouterr().err
    assert main(["merge", a, b, "--weights", "1", "--into", str(tmp_path / "x")]) == 1
    assert "weights has 1 numbers for 2 adapters" in capsys.readouterr().err
