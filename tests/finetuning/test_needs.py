"""A run says what it needs before it loads a weight, and stops if it cannot fit."""

import dataclasses
import re
import shlex
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import psutil
import pytest
import torch
import transformers

from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from support.gguf_models import save_gguf
from tsugi_kpool import FinetuneConfig, FinetuneError
from tsugi_kpool.__main__ import main
from tsugi_kpool.backend.frozen import quantized
from tsugi_kpool.cli.finetuning import config_from
from tsugi_kpool.cli.options import read_options
from tsugi_kpool.finetuning import disk
from tsugi_kpool.finetuning.models import checkpoint, model, placement, shape, source
from tsugi_kpool.finetuning.planning import command, duration, footprint, needs

LLAMA_8B = {"vocab_size": 128256, "intermediate_size": 14336, "num_key_value_heads": 8, "dtype": "bfloat16"}
TRAIN = ["train", "8b", "builtin:faq", "--use-cpu"]


@pytest.fixture(autouse=True)
def only_a_config(workspace, monkeypatch):
    """Llama-3.1-8B without weights, whose speed is timed only briefly."""
    transformers.LlamaConfig(**LLAMA_8B).save_pretrained("8b")
    byte_tokenizer().save_pretrained("8b")
    monkeypatch.setattr(duration, "_TIMED_S", 0)
    monkeypatch.setattr(duration, "_MAX_WIDTH", 256)


@pytest.fixture
def machine(monkeypatch):
    real, swap = psutil.virtual_memory(), psutil.swap_memory()

    def set_memory(total, swapped=0):
        monkeypatch.setattr(psutil, "virtual_memory", lambda: real._replace(total=total, available=total))
        monkeypatch.setattr(psutil, "swap_memory", lambda: swap._replace(total=swapped))
        monkeypatch.setattr("tsugi_kpool.finetuning.models.limits._groups", lambda _: [])

    return set_memory


@pytest.fixture
def cards(monkeypatch):
    def set_cards(total, *free):
        monkeypatch.setattr(needs, "find_device", lambda _: torch.device("cuda"))
        monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: True)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: len(free))
        monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(total_memory=total))
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (free[device.index], total))

    return set_cards


def test_shape_has_the_published_size():
    found = shape.shape_of(transformers.LlamaConfig(**LLAMA_8B), False, False)
    assert (found.total, found.active, found.head, found.unread) == (8_030_261_248, 6_979_321_856, *[525_336_576] * 2)


def test_token_passes_only_its_experts():
    found = shape.shape_of(transformers.MixtralConfig(), False, False)
    assert (round(found.total / 1e9, 1), round((found.active + 2 * found.head) / 1e9, 1)) == (46.7, 12.9)


def test_vision_tower_is_not_read():
    whole = tiny_model("gemma3")
    found = shape.shape_of(whole.config, False, False)
    assert found.total - found.unread == whole.model.language_model.num_parameters()


def test_run_that_cannot_fit_prints_a_command_that_can(machine, capsys):
    machine(8e9)
    assert main([*TRAIN, "--lr", "1e-4", "--out", "my run"]) == 1
    error = capsys.readouterr().err
    assert re.search(r"at least 16\.\d GB of memory, but there is only 8.0 GB.*--ignore-estimates", error)
    assert not Path("my run").exists()

    _, *printed = shlex.split(error.splitlines()[-1])
    assert {"--load-in-4bit", "my run", "0.0001"} <= set(printed)
    assert main([*printed, "--dry-run", "--merge"]) == 0
    out, error = capsys.readouterr()
    assert re.search(r"GB of memory in NF4, of 8.0 GB\n +33\.\d GB of disk.*\n +roughly [\d.,]+ (hours|min)", out)
    assert "memory" not in error


@pytest.mark.parametrize(
    ("total", "free", "message"),
    [
        (17.2e9, [17.1e9], "but there is only 17.2 GB"),  # which would hold the weights and the optimizer
        (18e9, [17.9e9], "only 17.9 GB is free, so training may run out of memory. This needs"),
        (24e9, [14e9], "only 14.0 GB is free, so training may run out of memory. End other programs"),
        (24e9, [23e9], ""),
        (12e9, [11e9, 11e9], ""),
        (12e9, [11e9, 2e9], "only 13.0 GB is free"),
    ],
)
def test_gpu_is_planned_with_its_free_memory_and_the_reserves(cards, capsys, total, free, message):
    cards(total, *free)
    assert main(["train", "8b", "builtin:faq", "--dry-run"]) == 0
    error = " ".join(capsys.readouterr().err.split())
    assert message in error and ("--load-in-4bit" in error) == bool(message)


def test_remedy_names_the_package_that_it_lacks(cards, capsys, monkeypatch):
    cards(12e9, 12e9)
    monkeypatch.setattr(needs, "importlib", SimpleNamespace(util=SimpleNamespace(find_spec=lambda _: None)))
    assert main(["train", "8b", "builtin:faq"]) == 1
    assert "pip install bitsandbytes" in capsys.readouterr().err


def test_gguf_model_has_one_gpu(cards):
    cards(12e9, 12e9, 12e9)
    sources = (source.open_model(FinetuneConfig(name, "")) for name in ("8b", save_gguf("smollm2", "Q8_0")))
    assert [len(placement.usable_gpus(each, torch.device("cuda"))) for each in sources] == [2, 1]


def test_mac_is_planned_up_to_the_recommended_maximum(machine, monkeypatch, capsys):
    machine(24e9)
    monkeypatch.setattr(needs, "find_device", lambda _: torch.device("mps"))
    monkeypatch.setattr(torch.backends.mps, "is_macos_or_newer", lambda *_: True)
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 16e9)
    assert main(["train", "8b", "builtin:faq", "--dry-run"]) == 0
    assert "only 16.0 GB is free" in " ".join(capsys.readouterr().err.split())


def test_tf32_needs_no_kernels(monkeypatch):
    monkeypatch.setattr(model.ops, "available", lambda: False)
    with model.fast_matmuls():
        assert torch.backends.cuda.matmul.allow_tf32
    assert not torch.backends.cuda.matmul.allow_tf32


@pytest.mark.parametrize(("swapped", "options"), [(0, ["--ignore-estimates"]), (16e9, [])])
def test_override_or_swap_space_lets_it_load(machine, capsys, swapped, options):
    machine(8e9, swapped)
    assert main([*TRAIN, *options]) == 1
    error = capsys.readouterr().err
    assert "could not be loaded" in error and ("may be very slow" in error) == bool(swapped)


@pytest.mark.parametrize(("total", "remedy"), [(20e9, "dtype='bfloat16'$"), (3e9, "choose a smaller model")])
def test_remedy_for_rows_from_memory(machine, train, total, remedy):
    machine(total)
    with pytest.raises(FinetuneError, match=remedy):
        train("8b")


@pytest.mark.parametrize(
    ("total", "given", "chosen"), [(24e9, None, "bfloat16"), (80e9, None, "float32"), (24e9, "float32", "float32")]
)
def test_dtype_without_kernels_follows_the_memory(machine, monkeypatch, total, given, chosen):
    machine(total)
    monkeypatch.setattr(model.ops, "available", lambda: False)
    config = FinetuneConfig("8b", "", dtype=given)
    assert model.dtype_for(source.open_model(config), config, torch.device("cpu")) is getattr(torch, chosen)


def test_remedy_of_a_resumed_run_does_not_change_the_run(machine, monkeypatch, capsys):
    machine(8e9)
    monkeypatch.setattr(needs, "stored_settings", lambda _: {"format": 4})
    assert main(TRAIN) == 1
    error = capsys.readouterr().err
    assert "a machine with more memory" in error and "--load-in-4bit" not in error


@pytest.mark.parametrize(
    ("free", "message"),
    [(5e9, r"needs 16\.0 GB of disk space, but only 5\.0 GB is free.*HF_HOME"), (40e9, r"needs 4[45]\.\d GB.*--merge")],
)
def test_download_that_exceeds_the_disk_does_not_start(machine, monkeypatch, train, free, message):
    machine(80e9)
    monkeypatch.setattr(footprint, "bytes_to_download", lambda _: 16e9)
    monkeypatch.setattr(needs.constants, "HF_HUB_CACHE", "cache")
    monkeypatch.setattr(disk, "free_bytes", lambda _: free)
    with pytest.raises(FinetuneError, match=message):
        train("8b", merge=True)


@pytest.mark.long("asks the Hub")
def test_download_has_the_size_of_the_files_that_are_not_cached(monkeypatch):
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    size = Path(huggingface_hub.hf_hub_download(name, "model.safetensors")).stat().st_size
    assert checkpoint.bytes_to_download(name) == checkpoint.bytes_to_download("8b") == 0

    monkeypatch.setattr(needs.constants, "HF_HUB_CACHE", "cache")
    assert checkpoint.bytes_to_download(name) == size


@pytest.mark.parametrize(("method", "option"), [("gptq", "--merge"), ("fp8", "--load-in-4bit")])
def test_option_that_cannot_work_stops_before_loading(machine, capsys, method, option):
    machine(80e9)
    transformers.LlamaConfig(**LLAMA_8B, quantization_config={"quant_method": method}).save_pretrained("8b")
    assert main([*TRAIN, option]) == 1
    assert re.search(f"{method}.*16-bit version", capsys.readouterr().err)


def test_printed_command_has_every_option_but_no_key():
    fields = {"columns": {"question": "Ask {a}", "answer": "b"}, "lora_target_modules": ["q_proj", "v_proj"]}
    config = FinetuneConfig("8b", "my rows.csv", max_length=1024, gguf="q8_0", replay=0, **fields)
    printed = command.how_to_run(config, config)
    assert config_from(read_options(shlex.split(printed)[1:])) == config and "--max-length 1024" in printed
    assert "secret" not in command.how_to_run(dataclasses.replace(config, coordinator="secret@127.0.0.1:1"), config)


@pytest.mark.skipif(torch.bfloat16 not in quantized.INT8_KERNELS, reason="this CPU does not use int8")
def test_the_timed_layer_uses_int8_as_training_does(monkeypatch):
    reports, use_backend = [], duration.use_backend
    monkeypatch.setattr(duration, "use_backend", lambda *args, **kwargs: reports.append(use_backend(*args, **kwargs)))
    assert main([*TRAIN, "--dtype", "bfloat16", "--dry-run", "--ignore-estimates"]) == 0
    assert f"1 x {quantized.INT8_KERNELS[torch.bfloat16]}" in str(reports[0])
