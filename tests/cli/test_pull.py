"""``pull``, and the commands' access to runs, with real models and a real coordinator."""

from __future__ import annotations

import json

import pytest
import torch
from peft import IA3Config, LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from transformers import LlamaForSequenceClassification, Qwen3MoeConfig, Qwen3MoeForCausalLM

import tsugi_kpool
from support.elastic_schedules import CountingWorker
from support.peft_models import tiny_llama
from tsugi_kpool.__main__ import main
from tsugi_kpool.runlog.address import parse_address
from tsugi_kpool.runlog.server import Server

KEY = "0123456789abcdef" * 4


@pytest.fixture
def server(tmp_path, monkeypatch):
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.delenv("KPOOL_PSK_FILE", raising=False)
    monkeypatch.chdir(tmp_path)
    made = Server("127.0.0.1", 0, bytes.fromhex(KEY))
    made.address = f"127.0.0.1:{made.port}#{KEY}"
    yield made
    made.close()


def llama():
    return tiny_llama(1, attention_bias=True)


def classifier():
    return LlamaForSequenceClassification(tiny_llama(1, pad_token_id=0).config)


def moe():
    sizes = {"hidden_size": 16, "moe_intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = Qwen3MoeConfig(vocab_size=64, num_hidden_layers=1, num_experts=4, num_experts_per_tok=2, **sizes)
    return Qwen3MoeForCausalLM(config)


def lora(**settings):
    return LoraConfig(**{"r": 4, "target_modules": ["q_proj", "v_proj"]} | settings)


EXPERTS = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]
ADAPTERS = {
    "LoRA": (llama, lambda: lora(task_type="CAUSAL_LM", rank_pattern={"v_proj": 2})),
    "DoRA": (llama, lambda: lora(use_dora=True)),
    "rsLoRA": (llama, lambda: lora(use_rslora=True)),
    "classifier": (classifier, lambda: lora(task_type="SEQ_CLS")),
    "all biases": (llama, lambda: lora(bias="all")),
    "LoRA biases": (llama, lambda: lora(bias="lora_only", lora_bias=True)),
    "tokens": (llama, lambda: lora(trainable_token_indices=[1, 2, 3])),
    "embedding": (llama, lambda: lora(target_modules=["embed_tokens", "lm_head"])),
    "experts": (moe, lambda: lora(target_parameters=EXPERTS)),
    "named": (llama, lambda: lora(modules_to_save=["norm"], use_dora=True)),
    "IA3": (llama, lambda: IA3Config(target_modules=["k_proj", "down_proj"], feedforward_modules=["down_proj"])),
    "compiled": (llama, lora),
    "pool": (
        llama,
        lambda: tsugi_kpool.KPoolLoraConfig(r=2, n_adapters=4, k_active=2, all_learn=True, target_modules=["q_proj"]),
    ),
}


def train(model, address):
    optimizer = torch.optim.SGD(params := [p for p in model.parameters() if p.requires_grad], lr=0.1)
    with tsugi_kpool.attach(model, optimizer=optimizer, coordinator=address) as sync:
        for _ in range(2):
            with sync.step():
                sum((p * torch.randn_like(p)).sum() for p in params).backward()
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ADAPTERS)
def test_pulled_adapter_equals_the_workers(server, tmp_path, kind):
    def base():
        torch.manual_seed(0)
        return ADAPTERS[kind][0]()

    name = "law" if kind == "named" else "default"
    model = get_peft_model(base(), ADAPTERS[kind][1](), adapter_name=name)
    train(torch.compile(model, backend="eager") if kind == "compiled" else model, server.address)
    model.save_pretrained("saved", save_embedding_layers=False)
    assert main(["pull", server.address, "--into", "pulled"]) == 0
    folders = tmp_path / "pulled", tmp_path / "saved" / ("law" if kind == "named" else "")
    torch.testing.assert_close(*(load_file(each / "adapter_model.safetensors") for each in folders), atol=0, rtol=0)
    pulled, saved = (PeftModel.from_pretrained(base(), each) for each in folders)
    torch.testing.assert_close(pulled.state_dict(), saved.state_dict(), atol=0, rtol=0)
    assert pulled.peft_config == saved.peft_config and not (folders[0] / "parameters.safetensors").exists()


def test_incomplete_checkpoint_is_an_error(server, capsys):
    base = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    model = get_peft_model(base, lora(target_modules=["0"], modules_to_save=["1"]))
    train(model, server.address)
    assert main(["pull", server.address, "--into", "pulled"]) == 1
    assert (
        "is incomplete, because a run stores only trained parameters. It lacks base_model.model.1.running_mean"
        in capsys.readouterr().err
    )


def count(address, steps):
    """Finish a run whose weights count its steps. Return its id, and its version after each step."""
    worker, versions = CountingWorker(0, parse_address(address, "address")), []
    for _ in range(steps):
        worker.step()
        worker.engine.flush()
        versions.append(worker.engine.ledger.version)
    worker.engine.close()
    return worker.engine.ledger.id, versions


def pulled_steps(*arguments):
    assert main(["pull", *map(str, arguments), "--into", "out", "--overwrite"]) == 0
    return load_file("out/parameters.safetensors")["0"][0]


def test_runs_and_versions_can_be_read_after_everything_has_died(server, tmp_path, monkeypatch, capsys):
    first, _ = count(server.address, 2)
    second, versions = count(server.address, 3)
    monkeypatch.setenv("TSUGI_KPOOL_COORDINATOR", server.address)
    assert pulled_steps() == 3
    server.close()
    (key := tmp_path / "key").write_text(KEY)
    key.chmod(0o600)
    files = {file: file.stat().st_mtime_ns for file in server.folder.rglob("*")}
    assert pulled_steps() == pulled_steps(f"{server.folder}#{KEY}") == 3
    assert pulled_steps(server.folder / "runs" / "default", "--key-file", key, "--run", first[:8]) == 2
    assert [pulled_steps("--version", version) for version in (0, *versions)] == [0, 1, 2, 3]
    capsys.readouterr()
    assert main(["status", "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["run"], status["state"], status["steps"]) == (second, "finished", 3)
    assert [(run["run"], run["steps"]) for run in status["runs"]] == [(first, 2), (second, 3)]
    for address in (server.address, f"{server.folder}#{KEY}"):
        assert main(["report", address]) == 0
        page = (tmp_path / "report.html").read_text()
        assert f"run {second}" in page and "<h3>Staleness</h3>" in page and KEY not in page
    assert files == {file: file.stat().st_mtime_ns for file in server.folder.rglob("*")}


def test_errors_name_what_exists_and_never_the_key(server, capsys):
    run, versions = count(server.address, 1)
    place = server.address.partition("#")[0]
    for arguments, message in [
        ([server.address, "--run", "nothing"], f"expected one of the runs at the coordinator at {place}: {run}"),
        ([server.address, "--version", "99"], f"has only 0 to {versions[0] + 1}"),
        ([f"{place}/other#{KEY}"], "/other has no run"),
        ([place], "the address has no key"),
        ([f"{place}#{KEY[::-1]}"], "uses a different key"),
        ([f"{place}#{KEY}0"], "not an even number"),
        ([f"{server.folder}#{KEY[::-1]}"], "Check the key"),
        ([f"nowhere#{KEY}"], "ADDRESS is nowhere, expected host:port#key"),
        ([KEY], "ADDRESS is ..., expected"),
        ([f".#{KEY}"], "has no run; expected a coordinator's state folder"),
    ]:
        assert main(["pull", *arguments, "--into", "out"]) == 1
        assert message in (error := capsys.readouterr().err) and KEY not in error
    server.close()
    for address, message in [(f"nowhere#{KEY}", "nowhere does not exist"), (f"{place}#{KEY[::-1]}", "is unreachable")]:
        assert main(["report", address]) == 1
        assert message in (error := capsys.readouterr().err) and KEY not in error and KEY[::-1] not in error


def test_only_a_pull_of_the_same_run_is_replaced(server, tmp_path, capsys):
    pull = ["pull", server.address, "--into", "out"]
    first, _ = count(server.address, 1)
    assert main(pull) == main(pull) == 0
    count(server.address, 2)
    assert main(pull) == 1 and f"holds run {first}" in capsys.readouterr().err
    (file := tmp_path / "out" / "parameters.safetensors").write_text("mine")
    assert main([*pull, "--run", first]) == 1 and "files that pull did not write" in capsys.readouterr().err
    assert file.read_text() == "mine"
