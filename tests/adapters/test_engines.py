"""Every inference engine reads an export the same way, and unsupported features are reported.

Each engine's scaling rule is reimplemented here. llama.cpp itself runs if it is installed: that needs ``llama-export-lora`` on
the path, the ``gguf`` package, and ``LLAMA_CPP`` set to the folder of ``convert_lora_to_gguf.py``.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from support.peft_models import tiny_llama
from support.pool_models import pool_model
from tsugi_kpool import export
from tsugi_kpool.adapters.factors import Factors, to_common_rank

PREFIX = "base_model.model."


def read(folder):
    """Return the config, and A and B by layer name."""
    config = json.loads((folder / "adapter_config.json").read_text())
    tensors = load_file(folder / "adapter_model.safetensors")
    layers = {name.partition(".lora_")[0] for name in tensors}
    return config, {layer: tuple(tensors[f"{layer}.lora_{part}.weight"].double() for part in "AB") for layer in layers}


def llama_cpp(config, layers):
    """Scales by alpha divided by the tensor's rank."""
    return {layer: float(config["lora_alpha"]) / B.shape[1] * B @ A for layer, (A, B) in layers.items()}


def ollama(config, layers):
    """As llama.cpp, but stores alpha as a uint32 and transposes A and B based on their shapes."""
    assert isinstance(config["lora_alpha"], int) and config["lora_alpha"] >= 0
    assert all(A.shape[0] <= A.shape[1] and B.shape[0] >= B.shape[1] for A, B in layers.values())
    return llama_cpp(config, layers)


def sglang(config, layers):
    """Scales by alpha divided by the config's r, which every tensor must have. Targets must be a list."""
    assert isinstance(config["target_modules"], list)
    assert {A.shape[0] for A, _ in layers.values()} == {B.shape[1] for _, B in layers.values()} == {config["r"]}
    return {layer: config["lora_alpha"] / config["r"] * B @ A for layer, (A, B) in layers.items()}


def tgi(config, layers):
    """Stacks the layers of one kind, and uses one scaling."""
    assert not config["use_rslora"]
    kinds = {re.sub(r"\.\d+\.", ".*.", layer) for layer in layers}
    for kind in kinds:
        torch.stack([A for layer, (A, _) in layers.items() if re.sub(r"\.\d+\.", ".*.", layer) == kind])
    return {layer: config["lora_alpha"] / config["r"] * B @ A for layer, (A, B) in layers.items()}


SETTINGS = [
    dict(rank_pattern={"down_proj": 2, r"layers\.1\.self_attn\.q_proj": 7}),
    dict(alpha_pattern={"down_proj": 3, "up_proj": 40}, use_rslora=True),
    dict(r=6, lora_alpha=8, n=5, k=3),  # alpha K / N r N is 23.999999999999996
    dict(r=3, lora_alpha=1, n=4, k=1, rank_pattern={"v_proj": 1}),
    dict(dtype=torch.bfloat16, rank_pattern={"k_proj": 1}, alpha_pattern={"up_proj": 2}),
]


@pytest.mark.parametrize("settings", SETTINGS, ids=str)
@pytest.mark.parametrize("mode", ["concat", "svd", "per_adapter"])
def test_every_engine_reads_the_same(settings, mode, tmp_path, recwarn):
    base = tiny_llama(num_key_value_heads=4)
    model = pool_model(**(dict(n=3, k=2, base=base, target_modules="all-linear") | settings))
    result = export(model, tmp_path, mode=mode, **(dict(r=32) if mode == "svd" else {}))
    assert not result.not_taken()
    members, share = range(settings.get("n", 3)), settings.get("k", 2) / settings.get("n", 3)
    if mode == "per_adapter":
        members, share = [1], 1.0
    config, layers = read(tmp_path / "adapter_1" if mode == "per_adapter" else tmp_path)
    assert config["rank_pattern"] == config["alpha_pattern"] == {}
    for engine in (llama_cpp, ollama, sglang, tgi):
        for name, change in engine(config, layers).items():
            layer = model.get_submodule(name).double()
            expected = sum(share * layer.get_delta_weight(f"adapter_{i}") for i in members)
            tolerance = 1e-2 if mode == "svd" and "dtype" in settings else 1e-6
            assert (change - expected).norm() <= tolerance * expected.norm(), (engine.__name__, name)


def test_lora_alpha_is_an_integer_for_all_settings():
    A, B = torch.ones(1, 1), torch.ones(1, 1)
    sizes = itertools.product((8, 10, 12, 16, 24, 32, 48, 64), (4, 6, 8, 10, 12, 24, 64), (3, 5, 6, 7, 12), (1, 2, 3))
    for alpha, r, n, k in sizes:
        adapters = [Factors(A.expand(r, 1), B.expand(1, r), alpha / r * (k / n))] * n
        width, merged_alpha, layers = to_common_rank({"x": adapters})
        assert (width, merged_alpha) == (n * r, alpha * k) and isinstance(merged_alpha, int)
        assert torch.equal(layers["x"].B, B.expand(1, n * r)), "B should not be rescaled"


@pytest.mark.parametrize(
    "settings, arguments, expected",
    [
        (
            dict(modules_to_save=["lm_head"]),
            {},
            "fully trained tensors (lm_head.weight); vLLM and llama.cpp reject them",
        ),
        (dict(modules_to_save=["norm"]), {}, "vLLM rejects them, and SGLang and llama.cpp ignore them"),
        (dict(bias="all", base=tiny_llama(attention_bias=True)), {}, "bias and "),
        (dict(trainable_token_indices=[3, 5]), {}, "token_adapter"),
        (dict(r=200), {}, "vLLM supports ranks up to 512, and this one is 600: compress it"),
        (dict(r=200), dict(mode="svd", r=8), None),
        (dict(r=20), {}, "Ollama transposes matrices whose r is larger than the layer"),
        (dict(target_modules=["v_proj"]), {}, "skips or fails on model.layers.0.self_attn.v_proj and 1 more"),
        (dict(target_modules=["q_proj", "v_proj", "gate_proj", "o_proj"]), {}, None),
        (dict(target_modules=["up_proj"]), {}, "up_proj only with gate_proj"),
        (
            dict(target_modules=["q_proj"], target_parameters=["mlp.up_proj.weight"]),
            {},
            "do not support target_parameters",
        ),
    ],
    ids=str,
)
def test_engine_limitations_are_reported(settings, arguments, expected, tmp_path, recwarn):
    model = pool_model(**(dict(n=3, base=tiny_llama(), target_modules=["q_proj", "v_proj"]) | settings))
    recwarn.clear()
    export(model, tmp_path, **arguments)
    warned = [str(w.message) for w in recwarn if str(w.message).startswith("export: ")]
    assert any(expected in message for message in warned) if expected else not warned


@pytest.mark.skipif(
    not (os.environ.get("LLAMA_CPP") and shutil.which("llama-export-lora")),
    reason="needs llama.cpp: set LLAMA_CPP to the folder of its scripts and put llama-export-lora on the path",
)
@pytest.mark.parametrize("settings", SETTINGS[:4], ids=str)
def test_llama_cpp_merges_what_peft_merges(settings, tmp_path):
    gguf = pytest.importorskip("gguf")
    names = {"self_attn.o_proj": "attn_output", "mlp.up_proj": "ffn_up", "mlp.down_proj": "ffn_down"}
    base = tiny_llama()
    base.save_pretrained(tmp_path / "base")
    weights = base.state_dict()
    writer = gguf.GGUFWriter(tmp_path / "base.gguf", "llama")
    writer.add_type("model")
    writer.add_file_type(0)
    for hf_name, gguf_name in names.items():
        writer.add_tensor(f"blk.0.{gguf_name}.weight", weights[f"model.layers.0.{hf_name}.weight"].numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()

    targets = [name.rpartition(".")[2] for name in names]
    model = pool_model(**(dict(n=3, base=base, target_modules=targets, layers_to_transform=[0]) | settings))
    export(model, tmp_path / "lora")
    script = os.path.join(os.environ["LLAMA_CPP"], "convert_lora_to_gguf.py")
    lora = ["--base", tmp_path / "base", "--outtype", "f32", "--outfile", tmp_path / "lora.gguf", tmp_path / "lora"]
    subprocess.run([sys.executable, script, *lora], check=True, capture_output=True)
    files = ["-m", tmp_path / "base.gguf", "--lora", tmp_path / "lora.gguf", "-o", tmp_path / "merged.gguf", "-t", "1"]
    subprocess.run(["llama-export-lora", *files], check=True, capture_output=True)

    merged = {tensor.name: tensor for tensor in gguf.GGUFReader(tmp_path / "merged.gguf").tensors}
    by_peft = export_and_merge(tmp_path / "lora")
    for hf_name, gguf_name in names.items():
        before = weights[f"model.layers.0.{hf_name}.weight"]
        found = torch.tensor(merged[f"blk.0.{gguf_name}.weight"].data).view(before.shape).float() - before
        expected = by_peft[f"model.layers.0.{hf_name}.weight"] - before
        assert (found - expected).norm() < 2e-2 * expected.norm(), gguf_name  # llama-export-lora writes 16 bits


def export_and_merge(folder):
    from peft import PeftModel

    return PeftModel.from_pretrained(tiny_llama(), folder).merge_and_unload().state_dict()
