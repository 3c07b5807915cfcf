"""Run each example and check its result."""

from __future__ import annotations

import importlib.util
import json
import re
from pathlib import Path

import pytest
import torch
from transformers import CompileConfig

from support import forked
from support.causal_models import save_model
from tsugi_kpool import reference, use_backend

pytestmark = pytest.mark.long("trains with each example")

FOLDER = Path(__file__).resolve().parents[2] / "examples"


def load(name: str):
    spec = importlib.util.spec_from_file_location(name, FOLDER / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_finetune_learns(capsys):
    first, last = load("finetune").main(steps=20)
    assert last < first - 0.5
    assert "14 of 14 LoRA layers accelerated" in capsys.readouterr().out


def test_instruct_learns_the_given_rows(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text("question,answer\nWho?,Me.\n")
    load("instruct").main("rows.csv", save_model("base"), learning_rate=1e-2, max_steps=20, use_cpu=True)
    assert "my-adapter/merged gives 1 of 1 answers" in capsys.readouterr().out


def test_embeddings_learn_the_names(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before, after = load("embeddings").main()
    assert before < after == 4


@pytest.mark.exhaustive
def test_each_topic_keeps_its_answers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert load("topics").main() == [2, 2, 2]
    assert Path("cafe", "adapter_config.json").exists()


def test_direct_ops_learns_and_measures():
    module = load("direct_ops")
    result = module.main(steps=8)
    assert result["last"] < result["first"]
    assert result["m"] == 8 and result["V"] > 0 and result["P"] > 0

    layer = module.MultiLoraLinear(torch.nn.Linear(12, 7), adapters=3, r=2)
    for b in layer.B:
        torch.nn.init.normal_(b)
    x = torch.randn(5, 12)
    expected = reference.lora_linear(x, layer.base.weight, layer.base.bias, layer.A, layer.B, layer.scaling)
    torch.testing.assert_close(layer(x), expected)


def test_decode_matches_generate():
    written, expected = load("decode").main(tokens=12)
    assert torch.equal(written, expected) and len(set(written[-12:].tolist())) > 1


def test_generate_with_a_static_cache_compiles_one_graph():
    """transformers compiles this path for CUDA graphs; the test forces compilation on the CPU."""
    model = load("decode").tiny_model(adapters=2)
    prompt, settings = torch.tensor([[1, 2, 3]]), {"max_new_tokens": 8, "do_sample": False, "pad_token_id": 0}
    expected = model.generate(prompt, **settings)
    report = use_backend(model, "tsugi")
    compiling = CompileConfig(fullgraph=True, backend="aot_eager", mode=None)
    compiling._compile_all_devices = True
    written = model.generate(prompt, **settings, cache_implementation="static", compile_config=compiling)
    assert torch.equal(written, expected)
    assert report.fast_calls == 14, "only the prefill may run eagerly"


def test_pool_learns_and_exports():
    before, after, exported = load("pool").main(steps=24)
    assert after < before - 0.1
    assert abs(exported - after) < 1e-4


def test_trainer_learns_and_resumes_bit_for_bit(tmp_path):
    before, after, again = load("trainer").main(tmp_path, steps=24)
    assert after < before - 0.1
    assert again == after


def test_trainer_divides_its_rows_among_ranks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first, second = forked.run_ranks(2, FOLDER / "trainer.py")
    assert first.returncode == second.returncode == 0, first.stderr + second.stderr

    state = json.loads(Path("trainer-out/checkpoint-40/trainer_state.json").read_text())
    assert state["epoch"] == 40 * 2 * 8 / 128


def test_lightning_resumes_bit_for_bit():
    pytest.importorskip("pytorch_lightning")
    assert load("lightning_module").main(steps=6)


@pytest.mark.parametrize("processes", [1, 2])
def test_accelerate_resumes(processes):
    script = FOLDER / "accelerate_loop.py"
    done, *others = forked.run_ranks(processes, script) if processes > 1 else [forked.run(script)]
    assert [each.returncode for each in (done, *others)] == [0] * processes, done.stderr
    match = re.search(rf"{processes} processes, loss (.*); resumed (.*), distance (.*)", done.stdout)
    assert match is not None, done.stderr
    loss, again, distance = map(float, match.groups())
    assert loss < 3.5 and abs(loss - again) < 0.1 and distance < (0.1 if processes > 1 else 1e-9)
