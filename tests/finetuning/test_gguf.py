"""What a GGUF file holds, which models get none, and what a failure leaves."""

import errno
import json
import shutil
import sys
from pathlib import Path

import gguf
import pytest
import torch
from safetensors.torch import load_file, save_file
from tokenizers import Regex, normalizers, pre_tokenizers

from support import families
from support.causal_models import save_model
from support.displays import progress_threads
from support.families import export, save_adapter
from tsugi_kpool import FinetuneError
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning import disk
from tsugi_kpool.finetuning.export import engines
from tsugi_kpool.finetuning.gguf.write import writer

pytestmark = [pytest.mark.long("trains and merges models"), pytest.mark.filterwarnings("ignore")]

CONVERTER = "convert_hf_to_gguf.py merged --outfile merged/model.gguf"


def files_of(folder):
    return {file.name: file.read_bytes() for file in Path(folder).iterdir()}


def assert_refused(capsys, reason):
    assert export() == 0
    out, err = capsys.readouterr()
    assert "gets no GGUF file" in err and reason in err and CONVERTER in out
    assert not list(Path("merged").glob("*gguf*")) and Path("merged/model.safetensors").exists()
    assert Path("merged/Modelfile").read_text().startswith("FROM ./model.gguf\n")


def test_precisions_leave_the_safetensors_alone(monkeypatch, capsys):
    monkeypatch.setattr(writer, "_CHUNK", 1024)
    save_adapter("qwen3", dtype=torch.bfloat16, intermediate_size=80)
    export("--gguf", "none")
    weights, plain = load_file("merged/model.safetensors"), Path("merged/model.safetensors").read_bytes()
    assert not Path("merged/model.gguf").exists() and "warning" not in capsys.readouterr().err

    for option, kind, error in (("16bit", "BF16", 0), ("q8_0", "Q8_0", 0.01)):
        export("--gguf", option, "--json")
        assert json.loads(capsys.readouterr().out)["gguf"] == "merged/model.gguf"
        assert Path("merged/model.safetensors").read_bytes() == plain
        tensors = {each.name: each for each in gguf.GGUFReader("merged/model.gguf").tensors}
        kinds = [tensors[f"blk.1.{name}.weight"].tensor_type.name for name in ("ffn_up", "ffn_down", "ffn_norm")]
        assert kinds == [kind, "BF16", "F32"]
        up, expected = tensors["blk.1.ffn_up.weight"], weights["model.layers.1.mlp.up_proj.weight"].float()
        assert (torch.tensor(gguf.dequantize(up.data, up.tensor_type)) - expected).norm() <= error * expected.norm()

    export("--gguf", "none")
    assert not Path("merged/model.gguf").exists()


def rope(rope_type, **parameters):
    return {"rope_parameters": {"rope_type": rope_type, "rope_theta": 1e4, **parameters}}


@pytest.mark.parametrize(
    ("name", "fields", "reason"),
    [
        ("llama3", rope("dynamic", factor=2.0), "RoPE scaling dynamic"),
        ("qwen3", rope("yarn", factor=2.0, original_max_position_embeddings=2048, beta_fast=8), "beta_fast=8"),
        ("llama3", {"hidden_act": "gelu"}, "hidden_act is 'gelu'"),
        ("qwen3", {"attention_bias": True}, "self_attn.q_proj.bias is unknown"),
        ("qwen2.5", {"head_dim": 16}, "head_dim is 16"),
        ("gemma2", {"final_logit_softcapping": None}, "final_logit_softcapping is None"),
        ("gemma2", {"targets": ["lm_head"]}, "no output layer apart from the embedding"),
        ("gemma3", {"layer_types": ["full_attention", "sliding_attention"] * 3}, "layer_types"),
        ("gemma3", {"use_bidirectional_attention": True}, "use_bidirectional_attention is True"),
        ("gemma4", {"use_bidirectional_attention": "all"}, "is_causal is False"),
        ("gemma4", {"num_kv_shared_layers": 1}, "num_kv_shared_layers is 1"),
        ("qwen3.5", {"linear_value_head_dim": 16}, "linear_value_head_dim is 16"),
        ("qwen3.5", {"layer_types": ["full_attention", "linear_attention"]}, "layer_types"),
        ("lfm2", {"conv_bias": True}, "conv.conv.bias is unknown"),
        ("smollm3", {"no_rope_layer_interval": 2}, "no_rope_layers is [1, 0, 1, 0]"),
        ("qwen3-moe", {"norm_topk_prob": False}, "norm_topk_prob is False"),
        ("qwen3-moe", {"mlp_only_layers": [0]}, "mlp_only_layers is [0]"),
        ("gpt-oss", {"swiglu_limit": 5.0}, "swiglu_limit is 5.0"),
        ("gpt-oss", {"layer_types": ["full_attention", "sliding_attention"]}, "layer_types"),
        ("granite4-h", {"time_step_limit": (0.0, 0.5)}, "time_step_limit"),
    ],
)
def test_unknown_model_gets_the_converters_command(name, fields, reason, capsys):
    save_adapter(name, **fields)
    assert_refused(capsys, reason)


@pytest.mark.parametrize(
    ("part", "step", "reason"),
    [
        ("normalizer", normalizers.Lowercase(), "Lowercase"),
        ("pre_tokenizer", pre_tokenizers.ByteLevel(add_prefix_space=True), '"add_prefix_space": true'),
        ("pre_tokenizer", pre_tokenizers.Split(Regex(r"\d\d|."), "isolated"), r"\d\d|."),
    ],
)
def test_unknown_tokenizer_gets_the_converters_command(part, step, reason, capsys):
    tokenizer = families.tokenizer_of("llama3")
    setattr(tokenizer.backend_tokenizer, part, step)
    save_adapter("llama3", tokenizer)
    assert_refused(capsys, reason)


def test_weight_beyond_16_bits_gets_no_file(monkeypatch, capsys):
    warn = engines.warn_of_no_file

    def warn_after_the_display(error, console):
        assert progress_threads() == 1, "only the merge is still shown"
        warn(error, console)

    monkeypatch.setattr(engines, "warn_of_no_file", warn_after_the_display)
    save_adapter("llama3", dtype=torch.float32)
    weights = load_file("base/model.safetensors")
    weights["lm_head.weight"][3, 3] = 1e6
    save_file(weights, "base/model.safetensors", {"format": "pt"})
    assert_refused(capsys, "output.weight has values that are not finite in F16")


def test_merging_needs_no_gguf_package(monkeypatch, capsys):
    save_adapter("llama3")
    monkeypatch.setitem(sys.modules, "gguf", None)
    assert_refused(capsys, "pip install gguf")


def test_train_says_before_training_that_there_will_be_no_file(train, capsys):
    seen = []
    model = save_model("base", "gpt2")
    result = train(model, merge=True, verbose=True, on_train_begin=lambda *_, **__: seen.append(capsys.readouterr()))
    assert "the architecture gpt2 is not supported" in seen[0].err and "convert_hf_to_gguf.py" in seen[0].err
    assert len([warning for warning in result.warnings if "GGUF" in warning]) == 1


def test_train_checks_the_disk_before_training(train, monkeypatch):
    needed = sum(file.stat().st_size for file in train(out="first", gguf="16bit").merged.glob("model.*"))
    monkeypatch.setattr(disk, "free_bytes", lambda path: int(0.9 * needed))
    with pytest.raises(FinetuneError, match=r"merged needs 0\.\d+ MB of disk space.*--gguf q8_0 or --gguf none"):
        train(merge=True, on_train_begin=lambda *_, **__: pytest.fail("training began"))
    assert train(merge=True, gguf="none").merged.exists()


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()])
def test_failure_leaves_the_previous_model(error, monkeypatch):
    save_adapter("llama3")
    export("--gguf", "q8_0")
    before, read = files_of("merged"), writer.Tensors.__getitem__

    def fail_late(tensors, name):
        assert not list(Path().glob(".*/*.gguf")), "a kill would leave a file that looks complete"
        if name == "output_norm.weight":
            raise error
        return read(tensors, name)

    monkeypatch.setattr(writer.Tensors, "__getitem__", fail_late)
    assert export() in (1, 130)
    assert files_of("merged") == before and sorted(map(str, Path().iterdir())) == ["adapter", "base", "merged"]
    assert progress_threads() == 0


def test_full_disk_is_named_when_torch_does_not(train, monkeypatch):
    def save(*_, **__):
        monkeypatch.setattr(shutil, "disk_usage", lambda path: shutil._ntuple_diskusage(10**9, 10**9, 0))
        raise RuntimeError("unexpected pos 11456 vs 11348")

    monkeypatch.setattr(torch, "save", save)
    with pytest.raises(OSError, match="No space left on device"):
        train()


def test_long_rows_raise_ollamas_context(capsys):
    save_adapter("llama3", max_position_embeddings=32768)
    Path("adapter/chat_settings.json").write_text('{"longest": 5000}')
    export()
    assert "PARAMETER num_ctx 8192\n" in Path("merged/Modelfile").read_text() and "-c 8192" in capsys.readouterr().out


def test_gguf_needs_a_merged_model(capsys):
    save_adapter("llama3")
    assert main(["export", "adapter", "out", "--gguf", "q8_0"]) == 1
    assert "--gguf q8_0 needs --mode merged" in capsys.readouterr().err


@pytest.mark.parametrize("cause", ["spaces beside special tokens", "split some words differently"])
def test_tokenizer_that_llama_cpp_only_approximates_is_reported(cause, capsys):
    tokenizer = families.tokenizer_of("mistral")
    if "spaces" in cause:
        tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="always", split=False)
        tokenizer.chat_template = tokenizer.chat_template.replace("[INST] ", "[INST]")
    save_adapter("mistral", tokenizer)
    if "words" in cause:
        stored = json.loads(Path("base/tokenizer.json").read_bytes())
        del stored["model"]["merges"][-1]
        Path("base/tokenizer.json").write_text(json.dumps(stored))
    assert export() == 0 and cause in capsys.readouterr().err and Path("merged/model.gguf").exists()


@pytest.mark.parametrize(
    ("name", "key"),
    [("qwen3.5", "mtp.fc.weight"), ("gemma4", "model.language_model.layers.3.self_attn.k_proj.weight")],
)
def test_tensors_that_transformers_does_not_load_are_left_out(name, key):
    save_adapter(name)
    export()
    expected = Path("merged/model.gguf").read_bytes()

    save_file(load_file("base/model.safetensors") | {key: torch.ones(2, 2)}, "base/model.safetensors", {"format": "pt"})
    export()
    assert Path("merged/model.gguf").read_bytes() == expected


def test_converter_is_downloaded_only_if_it_is_missing(monkeypatch, capsys):
    save_adapter("llama3", hidden_act="gelu")
    monkeypatch.setenv("LLAMA_CPP", "source")
    export()
    assert "git clone --depth 1 https://github.com/ggml-org/llama.cpp source\n" in capsys.readouterr().out

    Path("source").mkdir()
    Path("source/convert_hf_to_gguf.py").touch()
    export()
    out = capsys.readouterr().out
    assert "git clone" not in out and f"{sys.executable} source/{CONVERTER}\n" in out
