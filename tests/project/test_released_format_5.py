"""What 70a51108 stored keeps working: ``train`` folders of format 5, GGUF bases, and run logs with a calibration.

train.tar.xz has a tiny Llama, also in a store like Ollama's, a wider one in Q4_K_M, a tiny BERT, model-written tables,
and these:

    finished/     complete runs on label sets, columns of yes and no, prices, codes, NF4 and both GGUF models
    stopped/      runs after Ctrl-C, of which one has skipped a step
    apart/        jobs of two hosts without a shared folder: DDP, DDP after the death of rank 0, and local SGD
    home/         a coordinator's state with a finished and a stopped run
    elastic/      the folders of its workers
    gguf.pickle   a model of ``load_gguf`` with its adapter

expected.pt holds how 70a51108 itself answered, and how it continued each run in one process.
"""

# The fixtures are imported by name.
# ruff: noqa: F401, F811

import json
import shutil
from pathlib import Path

import gguf
import numpy as np
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from support import forked
from test_released_runs import distance, stored
from test_released_train import IN_STEP, assert_ended_as_it_did, command, coordinator, expected, extracted

ARCHIVE = Path(__file__).parents[1] / "released" / "70a51108" / "train.tar.xz"
LOCAL = "--dtype float32 --use-cpu"
#: The model and the data of each run, and the options that every command needs for that model.
KINDS = {
    "sets": ("encoder sets.csv --lora-r 2", LOCAL),
    "prices": ("encoder prices.csv --lora-r 2", LOCAL),
    "columns": ("encoder columns.csv --lora-r 2", LOCAL),
    "codes": ("encoder codes.csv --lora-r 2", LOCAL),
    "facts": ("model facts.jsonl --lora-r 2", LOCAL),
    "ollama": ("ollama:local/library/tiny facts.jsonl --lora-r 2", LOCAL),
    "gguf": ("wide.gguf facts.jsonl --lora-r 1", LOCAL),
    "nf4": ("wide facts.jsonl --lora-r 1", f"--load-in-4bit {LOCAL}"),
    "int8": ("wide facts.jsonl --lora-r 1", "--dtype bfloat16 --use-cpu"),
}
TRAIN = {kind: f"train {inputs} {options}" for kind, (inputs, options) in KINDS.items()}
#: The share of its way by which an adapter may end elsewhere.
ROUNDING, INT8, LOCAL_SGD = 0.05, 0.08, 0.7
STOPPED = {
    **{kind: (TRAIN[kind], ROUNDING) for kind in ("sets", "prices", "facts", "ollama")},
    **{kind: (f"{TRAIN[kind]} --max-steps 10", INT8) for kind in ("gguf", "nf4", "int8")},
    "skipped": (f"{TRAIN['facts']} --epochs 4", ROUNDING),
}
APART = {
    "ddp": (f"{TRAIN['facts']} --epochs 5 --sync-method ddp", ROUNDING),
    "killed": (f"{TRAIN['prices']} --epochs 8 --sync-method ddp", ROUNDING),
    "local-sgd": (f"{TRAIN['facts']} --epochs 6 --sync-method local-sgd", LOCAL_SGD),
}
ON_EACH_HOST = """
import os, sys
from tsugi_kpool.__main__ import main
sys.exit(main(sys.argv[1:-1] + [sys.argv[-1] + ("/desk", "/laptop")[int(os.environ["RANK"])]]))
"""

pytestmark = pytest.mark.long("continues the runs of an earlier version")


@pytest.fixture(autouse=True)
def bases(expected, monkeypatch):
    """The archive lacks the checkpoint of the wider Llama. NumPy never changes the generator that made it."""
    monkeypatch.setenv("OLLAMA_MODELS", "ollama")
    shutil.copytree("model", "wide")
    sizes = dict(hidden_size=256, intermediate_size=256, num_attention_heads=4, num_key_value_heads=1, head_dim=64)
    model = LlamaForCausalLM(LlamaConfig.from_pretrained("model", **sizes))
    generator = np.random.RandomState(0)
    for _, parameter in sorted(model.named_parameters()):
        parameter.data.copy_(torch.from_numpy(generator.normal(parameter.ndim == 1, 0.03, parameter.shape)))
    model.bfloat16().save_pretrained("wide")


def tensors_of(file):
    tensors = gguf.GGUFReader(file).tensors
    return {each.name: torch.tensor(gguf.dequantize(each.data, each.tensor_type)) for each in tensors}


@pytest.mark.sample(3)
@pytest.mark.parametrize("kind", ["sets", "prices", "columns", "codes", "ollama", "gguf", "nf4"])
def test_finished_folder_and_its_merged_model_score_as_they_did(expected, kind, capsys):
    inputs, options = KINDS[kind]
    table = inputs.split()[1]
    rows = "--max-rows 4" * (table == "facts.jsonl")

    for folder, then in zip((kind, f"{kind}/merged"), expected[f"finished/{kind}"]["answers"]):
        command(f"evaluate finished/{folder} {table} {options} {rows} --json")
        now = json.loads(capsys.readouterr().out)
        assert now.keys() >= then["measured"].keys()
        assert now["loss"] == pytest.approx(then["measured"]["loss"], rel=0.005, abs=0.005)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["sets", "prices", "ollama"])
def test_finished_folder_is_kept_with_its_calibration(expected, kind):
    settings = Path(folder := f"finished/{kind}", "chat_settings.json")
    before = json.loads(settings.read_text())

    command(f"{TRAIN[kind]} --max-steps 8 --out {folder}")
    torch.testing.assert_close(stored(folder), expected[folder]["weights"], rtol=0.005, atol=0)
    now = json.loads(settings.read_text())
    assert (now["format"], now.get("target")) == (before["format"], before.get("target"))
    assert now.get("decision", {}) == pytest.approx(before.get("decision", {}), abs=0.005)


@pytest.mark.sample(1)
@pytest.mark.parametrize("folder", ["finished/gguf", "finished/ollama"])
def test_export_writes_the_stored_gguf_adapter(folder):
    command(f"export {folder} new --mode gguf")
    torch.testing.assert_close(tensors_of("new/adapter.gguf"), tensors_of(f"{folder}/adapter.gguf"))


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", STOPPED)
def test_stopped_folder_resumes(expected, name):
    line, tolerance = STOPPED[name]
    command(f"{line} --out stopped/{name}")
    assert_ended_as_it_did(f"stopped/{name}", expected[f"stopped/{name}"], tolerance)


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", APART)
def test_two_hosts_resume_from_their_own_folders(expected, name):
    line, tolerance = APART[name]
    for rank in forked.run_ranks(2, "-c", IN_STEP + ON_EACH_HOST, *line.split(), "--out", f"apart/{name}"):
        assert rank.returncode == 0, rank.stderr
    assert_ended_as_it_did(f"apart/{name}/desk", expected[f"apart/{name}"], tolerance)


def test_two_hosts_resume_with_overlapped_syncs(expected):
    line, _ = APART["local-sgd"]
    ranks = forked.run_ranks(2, "-c", ON_EACH_HOST, *line.split(), "--out", "apart/local-sgd")
    assert [rank.returncode for rank in ranks] == [0, 0], ranks[0].stderr
    assert "resuming after step 8" in ranks[0].stdout

    results = json.loads(Path("apart/local-sgd/desk/train_results.json").read_text())
    assert results["steps"] == expected["apart/local-sgd"]["results"]["steps"]


@pytest.mark.parametrize("name", ["finished", "stopped"])
def test_pull_writes_the_adapter(expected, name):
    run = expected["runs"][name]
    command(f"pull state --key-file home/tsugi-kpool/key --run {run['id']} --into new")
    torch.testing.assert_close(stored("new"), run["weights"])


def test_worker_completes_the_stopped_run_on_the_model_of_ollama(expected):
    with coordinator() as address:
        command(f"{TRAIN['ollama']} --epochs 6 --out elastic/stopped --coordinator {address}")
    assert_ended_as_it_did("elastic/stopped", expected["runs"]["stopped"], 0.3)


def test_pickled_model_has_its_adapter_and_trains():
    model = torch.load("gguf.pickle", weights_only=False).train()
    trained = {name.replace(".default", ""): p for name, p in model.named_parameters() if p.requires_grad}
    assert distance(trained, stored("finished/ollama")) == 0

    ids = torch.arange(20)[None]
    model(input_ids=ids, labels=ids).loss.backward()
    assert all(p.grad.any() for p in trained.values())
