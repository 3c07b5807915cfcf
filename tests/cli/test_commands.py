"""``doctor`` and ``export`` on saved models and pools."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import pytest
import torch
from peft import IA3Config, LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from transformers import BitsAndBytesConfig, LlamaForCausalLM

import tsugi_kpool
from support.peft_models import tiny_llama
from tsugi_kpool import ops
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli import doctor


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Save a base model and several kinds of checkpoint, under a path with spaces and an umlaut."""
    folder = tmp_path_factory.mktemp("saved") / "mein Modell für alle"
    tiny_llama(layers=1).save_pretrained(folder / "base")
    configs = {
        "pool": tsugi_kpool.KPoolLoraConfig(
            r=2, target_modules="all-linear", n_adapters=4, k_active=2, init_lora_weights=False
        ),
        "head": tsugi_kpool.KPoolLoraConfig(
            r=2,
            target_modules=["q_proj"],
            modules_to_save=["lm_head"],
            n_adapters=2,
            k_active=1,
            init_lora_weights=False,
        ),
        "lora": LoraConfig(r=2, target_modules=["q_proj"]),
        "ia3": IA3Config(target_modules=["q_proj"], feedforward_modules=[]),
    }
    for name, config in configs.items():
        get_peft_model(LlamaForCausalLM.from_pretrained(folder / "base"), config).save_pretrained(folder / name)
    return folder


@pytest.fixture
def no_weights(monkeypatch):
    """Make loading a model's weights an error."""

    def from_pretrained(*_, **__):
        raise AssertionError("weights were loaded")

    monkeypatch.setattr(LlamaForCausalLM, "from_pretrained", from_pretrained)


def test_doctor_inspects_model_without_weights(folder, capsys, no_weights):
    assert main(["doctor", "--model", str(folder / "base")]) == 0
    out = capsys.readouterr().out
    assert "with LoRA on all linear layers; no weights were loaded" in out
    assert "7 of 7 LoRA layers accelerated" in out and "32 -> 48" in out

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ops, "unavailable_reason", "no library")
        assert main(["doctor", "--json", "--model", str(folder / "lora")]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["lora"] == f"LORA on {folder / 'base'}"
    assert [(layer["accelerated"], layer["reason"]) for layer in found["layers"]] == [(False, "no library")]

    assert main(["doctor", "--model", str(folder / "ia3")]) == 0
    assert "not LoRA, left as it is: 1 x ia3.Linear" in capsys.readouterr().out


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_encoding_is_detected(folder, tmp_path, capsys, encoding):
    text = (folder / "lora" / "adapter_config.json").read_text()
    (tmp_path / "adapter_config.json").write_text(text, encoding=encoding, newline="\r\n")
    assert main(["doctor", "--model", str(tmp_path)]) == 0
    assert "1 of 1 LoRA layers accelerated" in capsys.readouterr().out
    shutil.copytree(folder / "pool", tmp_path / "pool")
    text = (folder / "pool" / "adapter_config.json").read_text()
    (tmp_path / "pool" / "adapter_config.json").write_text(text, encoding=encoding, newline="\r\n")
    assert main(["export", str(tmp_path / "pool"), str(tmp_path / "out")]) == 0
    assert (tmp_path / "out" / "adapter_model.safetensors").exists()


@pytest.mark.parametrize(
    "kind, expected", [("lora", "'LORA'|LORA"), (None, "LORA, or another"), ("LoRAX", "LORA, or another")]
)
def test_invalid_peft_type_is_named(tmp_path, capsys, kind, expected):
    (tmp_path / "adapter_config.json").write_text(json.dumps({"peft_type": kind, "r": 8}))
    assert main(["doctor", "--model", str(tmp_path)]) == 1
    error = capsys.readouterr().err
    assert f"its peft_type is {kind!r}, expected " in error and expected.split("|")[-1] in error


def test_doctor_reports_slow_dtype(folder, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(doctor, "SLOW_DTYPES", {torch.bfloat16})
    config = LlamaForCausalLM.from_pretrained(folder / "base").config
    for dtype, count in ((torch.bfloat16, 1), (torch.float32, 0)):
        config.dtype = dtype
        config.save_pretrained(tmp_path)
        assert main(["doctor", "--model", str(tmp_path)]) == 0
        assert capsys.readouterr().out.count("torch has no fast matmul for its torch.bfloat16") == count


def test_doctor_lists_quantized_layers(folder, tmp_path, capsys):
    pytest.importorskip("bitsandbytes")
    config = LlamaForCausalLM.from_pretrained(folder / "base").config
    config.quantization_config = BitsAndBytesConfig(load_in_4bit=True).to_dict()
    config.save_pretrained(tmp_path)
    assert main(["doctor", "--model", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert "lora.Linear4bit" in out and "lora_delta" in out


@pytest.mark.parametrize("name, mode", [("pool", "concat"), ("pool", "per_adapter"), ("head", "svd")])
def test_export_command_matches_api(folder, tmp_path, capsys, name, mode):
    assert main(["export", str(folder / name), str(tmp_path / "lora"), "--mode", mode]) == 0
    assert f"Written to {tmp_path / 'lora'}" in capsys.readouterr().out
    base = LlamaForCausalLM.from_pretrained(folder / "base")
    expected = tsugi_kpool.export(PeftModel.from_pretrained(base, folder / name), tmp_path / "expected", mode=mode)
    for adapter in expected.configs if mode == "per_adapter" else [""]:
        for file in ("adapter_config.json", "adapter_model.safetensors"):
            ours, theirs = (tmp_path / which / adapter / file for which in ("lora", "expected"))
            assert ours.read_bytes() == theirs.read_bytes()


@pytest.mark.parametrize("kind", ["classifier", "more tokens", "no head"])
def test_export_infers_model_class_and_sizes(folder, tmp_path, kind):
    """The model class and the number of labels or tokens are inferred from the checkpoint."""
    from transformers import LlamaForSequenceClassification, LlamaModel

    classes = {"classifier": LlamaForSequenceClassification, "no head": LlamaModel}
    settings = {"num_labels": 1, "pad_token_id": 0} if kind == "classifier" else {}
    model = classes.get(kind, LlamaForCausalLM).from_pretrained(folder / "base", **settings)
    if kind == "more tokens":
        model.resize_token_embeddings(model.config.vocab_size + 3)
    task = {"classifier": "SEQ_CLS", "more tokens": "CAUSAL_LM", "no head": "FEATURE_EXTRACTION"}[kind]
    config = tsugi_kpool.KPoolLoraConfig(r=2, n_adapters=4, k_active=2, task_type=task, init_lora_weights=False)
    pool = get_peft_model(model, config)
    pool.save_pretrained(tmp_path / "pool")
    expected = tsugi_kpool.export(pool, tmp_path / "expected")
    assert main(["export", str(tmp_path / "pool"), str(tmp_path / "lora"), "--base", str(folder / "base")]) == 0
    found = load_file(tmp_path / "lora" / "adapter_model.safetensors")
    assert found.keys() == expected.tensors["default"].keys()
    for name, value in expected.tensors["default"].items():
        assert torch.equal(found[name], value), name


def test_export_does_not_overwrite_pool(folder, capsys):
    before = (folder / "pool" / "adapter_model.safetensors").read_bytes()
    assert main(["export", str(folder / "pool"), f"{folder}/pool/../pool"]) == 1
    assert "is the pool's own folder: choose another one" in capsys.readouterr().err
    assert (folder / "pool" / "adapter_model.safetensors").read_bytes() == before


@pytest.mark.parametrize(
    "arguments, says",
    [
        (["doctor", "--model", "./none"], "doctor: ./none does not exist"),
        (["export", "pool", "out", "--r", "3"], "export: r is 3 with mode 'concat'"),
        (["export", "base", "out"], "export: base has no adapter_config.json"),
        (["export", "lora", "out"], "export: lora is a LORA adapter, not a pool"),
        (["export", "pool", "out", "--base", "./none"], "export: ./none does not exist"),
        (["export", "pool", "base/config.json"], "export: "),
    ],
)
def test_invalid_input_gives_one_line_error(folder, monkeypatch, capsys, arguments, says):
    monkeypatch.chdir(folder)
    assert main(arguments) == 1
    error = capsys.readouterr().err
    assert error.startswith(says) and error.count("\n") == 1
    assert not Path("out").exists()


@pytest.mark.parametrize(
    "error, message",
    [
        (OSError(28, "No space left on device", "out/x"), "No space left on device: out/x"),
        (PermissionError(13, "Permission denied", "/etc/x"), "Permission denied: /etc/x"),
        (RuntimeError("I/O error: No space left on device (os error 28)"), "No space left on device."),
    ],
)
def test_disk_error_gives_one_line_error(monkeypatch, capsys, error, message):
    def fail(*_):
        raise error

    monkeypatch.setattr(doctor, "outline", fail)
    assert main(["doctor", "--model", "x"]) == 1
    assert capsys.readouterr().err == f"doctor: {message}\n"


def test_internal_error_propagates(monkeypatch):
    monkeypatch.setattr(doctor, "outline", lambda path: None)
    with pytest.raises(TypeError):
        main(["doctor", "--model", "x"])


def printing(*results: str) -> str:
    """Return a program that prints these check results. An empty string is a check that only starts."""
    lines = []
    for says in results:
        for text in ("", says) if says else ("",):
            each = dict(device="gpu", dtype="float32", adapter_dtype="float32", accelerated=bool(text), good=bool(text))
            lines.append(f"print({json.dumps({**each, 'says': text})!r}, flush=True)")
    return "\n".join(lines)


@pytest.mark.parametrize(
    "end, says",
    [
        ("import os; os.kill(os.getpid(), 11)", "WRONG: the process was killed by SIGSEGV"),
        ("import time; time.sleep(60)", "WRONG: the process hung for 2 s"),
    ],
)
def test_doctor_reports_crash_or_hang(monkeypatch, capsys, tmp_path, end, says):
    program = tmp_path / "program.py"
    program.write_text(f"{printing('fine', '')}\n{end}")
    run = doctor.subprocess.run
    monkeypatch.setattr(doctor, "TIME_LIMIT_S", 2)
    monkeypatch.setattr(doctor.subprocess, "run", lambda _, **given: run([sys.executable, program], **given))
    assert main(["doctor", "--device", "gpu"]) == 1
    first, second = capsys.readouterr().out.splitlines()
    assert first.endswith(" fine") and says in second


def test_doctor_names_missing_device(monkeypatch, capsys):
    run = doctor.subprocess.run
    program = "import sys; sys.exit('Traceback\\nRuntimeError: no such device')"
    monkeypatch.setattr(doctor.subprocess, "run", lambda _, **given: run([sys.executable, "-c", program], **given))
    assert main(["doctor", "--device", "gpu"]) == 1
    assert capsys.readouterr().err.splitlines()[-1] == "doctor: --device gpu cannot be used: no such device"


def test_each_check_is_announced_first():
    results = list(doctor.run_checks("cpu"))
    assert [bool(each.says) for each in results] == [False, True] * len(doctor.DTYPE_PAIRS)
    assert all(each.good for each in results[1::2])


def test_doctor_keeps_its_keys():
    released = {"tsugi-kpool", "native", "CUDA kernels", "python", "torch", "peft", "transformers", "accelerate"}
    released |= {"numpy", "processor", "features", "bfloat16", "float16", "int16 GEMM", "threads", "GPU"}
    assert dict(doctor.facts()).keys() >= released


def test_doctor_says_where_the_int16_gemm_runs():
    kernels = {"float32": "int16 GEMM (AVX2)", "bfloat16": "torch", "float16": "int16 GEMM (AVX2)"}
    where = 'float32 with matmul precision "high", float16'
    assert doctor.int16_gemm(kernels) == f"int16 GEMM (AVX2); runs the frozen matmuls for {where}"
    assert doctor.int16_gemm({"float32": "torch", "bfloat16": "float32 GEMM"}).startswith("not used: ")
