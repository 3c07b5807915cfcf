"""What 326eb137 stored keeps working: ``train`` folders of format 6, records of the base, and the states of late ranks.

train.tar.xz has a tiny Llama, also with a switch for thinking and in a store like Ollama's, random mixtures of experts,
model-written documents and chats, and these:

    finished/     complete runs, three of them with a merged GGUF file
    stopped/      runs after Ctrl-C
    apart/        a job of two hosts with local SGD, without a shared folder
    late/         the states of local SGD and of a pool whose two ranks were at different steps
    home/         a coordinator's state, whose run has the record of its base
    derived/      adapters that got that record from ``pull``, ``merge`` and ``export``

expected.pt holds how 326eb137 itself answered, and how it continued each run.
"""

# The fixtures are imported by name.
# ruff: noqa: F401, F811

import json
import os
from pathlib import Path

import pytest
import torch
from peft import PeftModel, get_peft_model_state_dict
from safetensors.torch import load_file, save_file

import tsugi_kpool
from support import forked
from support.sync_worker import launch
from test_released_format_5 import INT8, LOCAL, LOCAL_SGD, ON_EACH_HOST, ROUNDING, tensors_of
from test_released_runs import Net, distance, stored
from test_released_train import IN_STEP, assert_ended_as_it_did, command, expected, extracted
from tsugi_kpool.__main__ import main

ARCHIVE = Path(__file__).parents[1] / "released" / "326eb137" / "train.tar.xz"
EXPERTS = "facts.jsonl --lora-target-modules all-linear experts"
#: The model and the data of each run, and the share of its way by which its adapter may end elsewhere.
KINDS = {
    "papers": ("./model papers --goal answer", ROUNDING),
    "notes": ("./model notes.md --goal answer", ROUNDING),
    "whatsapp": ("./model chat.txt --assistant B", ROUNDING),
    "telegram": ("./model chat.json --assistant A", ROUNDING),
    "thinking-off": ("thinker facts.jsonl", ROUNDING),
    "thinking-on": ("thinker facts.jsonl --thinking on", ROUNDING),
    "ollama": ("ollama:local/library/tiny facts.jsonl", ROUNDING),
    "qwen": (f"qwen.gguf {EXPERTS}", INT8),
    "gpt-oss": (f"gpt-oss.gguf {EXPERTS}", INT8),
    "nf4": ("qwen facts.jsonl --load-in-4bit", INT8),
}
RESUME = {
    kind: f"train {inputs} --lora-r 1 --max-steps 8 {LOCAL} --out stopped/{kind}" for kind, (inputs, _) in KINDS.items()
}
MERGED = ["ollama", "qwen", "gpt-oss"]
OTHER_BASE = "differ from those of the base"

pytestmark = [pytest.mark.long("continues the runs of an earlier version"), pytest.mark.usefixtures("brief_report")]


@pytest.fixture(autouse=True)
def bases(expected, monkeypatch):
    """A record names its base by its absolute path."""
    monkeypatch.setenv("OLLAMA_MODELS", "ollama")
    for name in ("base_weights.json", "tokenizer_config.json"):
        for file in Path().rglob(name):
            file.write_bytes(file.read_bytes().replace(b"/written-here", bytes(Path.cwd())))


def assert_scores_as_it_did(losses, capsys):
    for folder, then in losses.items():
        command(f"evaluate {folder} facts.jsonl --max-rows 4 {LOCAL} --json")
        printed = capsys.readouterr()
        assert json.loads(printed.out)["loss"] == pytest.approx(then, rel=0.005, abs=0.005)
        assert OTHER_BASE not in printed.err


@pytest.mark.sample(2)
@pytest.mark.parametrize("kind", ["papers", "whatsapp", "thinking-on", *MERGED])
def test_finished_folder_and_its_merged_model_score_as_they_did(expected, kind, capsys):
    assert_scores_as_it_did(expected[f"finished/{kind}"]["losses"], capsys)


def test_derived_adapters_score_as_they_did(expected, capsys):
    assert_scores_as_it_did(expected["derived"], capsys)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", MERGED)
def test_export_writes_the_stored_gguf_adapter(kind):
    command(f"export finished/{kind} new --mode gguf")
    torch.testing.assert_close(tensors_of("new/adapter.gguf"), tensors_of(f"finished/{kind}/adapter.gguf"))


@pytest.mark.sample(3)
@pytest.mark.parametrize("kind", KINDS)
def test_stopped_folder_resumes(expected, kind):
    command(RESUME[kind])
    assert_ended_as_it_did(f"stopped/{kind}", expected[f"stopped/{kind}"], KINDS[kind][1])


def test_checkpoint_that_lost_a_file_of_its_list_is_not_resumed(capsys):
    (file,) = Path("stopped/notes").glob("checkpoints/*/rng_state*")
    file.unlink()
    assert main(RESUME["notes"].split()) == 1
    assert file.name in capsys.readouterr().err


@pytest.mark.parametrize("line", [RESUME["notes"], "export finished/papers new --mode merged"], ids=["resume", "merge"])
def test_record_notices_other_weights(line, capsys):
    weights = load_file(file := "model/model.safetensors")
    save_file({name: weight.flip(0) for name, weight in weights.items()}, file, {"format": "pt"})
    assert main(line.split()) == 1
    assert OTHER_BASE in capsys.readouterr().err


def test_pull_writes_the_adapter_with_its_record():
    command("pull state --key-file home/tsugi-kpool/key --into new")
    assert distance(stored("new"), stored("derived/pulled")) == 0
    now, then = (json.loads(Path(folder, "base_weights.json").read_text()) for folder in ("new", "derived/pulled"))
    assert now["samples"] == then["samples"]


def test_two_hosts_resume_from_their_own_folders(expected):
    line = f"train model facts.jsonl --lora-r 2 {LOCAL} --epochs 6 --sync-method local-sgd --out apart"
    for rank in forked.run_ranks(2, "-c", IN_STEP + ON_EACH_HOST, *line.split()):
        assert rank.returncode == 0, rank.stderr
    assert_ended_as_it_did("apart/desk", expected["apart"], LOCAL_SGD)


def adapter_of(model):
    return {name: each.detach().clone() for name, each in get_peft_model_state_dict(model).items()}


def resume_late(rank, archive, folder):
    """Train 8 more steps from the model of rank 0."""
    os.chdir(archive)
    model = PeftModel.from_pretrained(Net(), folder, is_trainable=True)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=5e-3)
    data = torch.load("data.pt", weights_only=True)

    with tsugi_kpool.attach(model, optimizer=optimizer) as handle:
        optimizer.load_state_dict(torch.load(f"{folder}/optimizer{rank}.pt", weights_only=True))
        handle.load(folder)
        found = {"step": handle.current_step, "start": adapter_of(model)}
        for step in range(found["step"], found["step"] + 8):
            x, labels = (data[name][rank, step % 10] for name in ("x", "labels"))
            with handle.step():
                (model(x) - labels).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    return found | {"end": adapter_of(model)}


def test_pool_that_was_ahead_repeats_the_steps_that_326eb137_skipped(expected):
    ranks = launch(2, resume_late, os.getcwd(), "late/pool")
    assert distance(ranks[0]["end"], ranks[1]["end"]) == 0
    for now, then in zip(ranks, expected["late/pool"]):
        assert (now["step"], then["step"]) == (1, 12)
        assert distance(now["start"], then["start"]) == 0 < distance(now["end"], now["start"])


def test_ranks_that_were_at_different_steps_resume_and_end_equal(expected):
    folder = "late/sync"
    ranks = launch(2, resume_late, os.getcwd(), folder)
    assert distance(ranks[0]["end"], ranks[1]["end"]) == 0
    for now, then in zip(ranks, expected[folder]):
        assert now["step"] == then["step"] and distance(now["start"], then["start"]) == 0
        assert distance(now["end"], then["end"]) < LOCAL_SGD * distance(then["end"], then["start"])
