"""``tsugi-kpool train`` on a tiny model."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

import tsugi_kpool
from support import forked
from support.causal_models import tiny_model
from support.chat_models import byte_tokenizer
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli.options import read_options
from tsugi_kpool.data.rows.columns import NAMES
from tsugi_kpool.finetuning import folder
from tsugi_kpool.finetuning.training import callbacks
from tsugi_kpool.runlog.client import Client
from tsugi_kpool.runlog.server import Server
from tsugi_kpool.util.readers import FIELDS

pytestmark = pytest.mark.long("runs of train")

ENVIRONMENT = {"PYTHONPATH": str(Path(tsugi_kpool.__file__).parents[1]), "OMP_NUM_THREADS": "1"}


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> str:
    path = tmp_path_factory.mktemp("model")
    tiny_model().save_pretrained(path)
    byte_tokenizer().save_pretrained(path)
    return str(path)


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch, brief_report):
    monkeypatch.chdir(tmp_path)
    Path("qa.csv").write_text("question,answer\n" + "".join(f"Is {n**3} big?,Yes it is.\n" for n in range(40)))


def command(model: str, *options: str, data: str = "qa.csv") -> list[str]:
    return [
        "train",
        model,
        data,
        *"--use-cpu --dtype float32 --learning-rate 1e-2 --eval-fraction 0.05".split(),
        *options,
    ]


def held_out_losses(out: str = "adapter") -> list[float]:
    return list(json.loads(Path(out, "train_results.json").read_text())["held_out_loss"].values())


@pytest.mark.plots
def test_trains_an_adapter_that_peft_loads_and_merges_it(model, capsys):
    assert main(command(model, "--merge", "--max-steps", "30")) == 0
    before, *_, after = held_out_losses()
    assert after < before / 2
    out, err = capsys.readouterr()
    assert "38 for training" in out and "2 held out" in out and "14 of 14 LoRA layers accelerated" in out
    assert f"loss {before:.3f} before, {after:.3f} after" in out
    assert re.search(r"prompt +Is \d+ big\?\nexpected  Yes it is.\n", out) and "after     Yes it is.\n" in out
    assert "38 of 38 trained answers reproduced (0 before)" in out
    assert out.endswith("ollama create adapter -f adapter/merged/Modelfile\n          ollama run adapter\n")
    assert re.search(r"30/30, loss [\d.]+, [\d,]+ tokens/s, 00:00 left", err)
    assert Path("adapter/loss.png").read_bytes().startswith(b"\x89PNG")

    ids = torch.arange(20)[None]
    adapted = peft.AutoPeftModelForCausalLM.from_pretrained("adapter")(ids).logits
    merged = transformers.AutoModelForCausalLM.from_pretrained("adapter/merged")(ids).logits
    torch.testing.assert_close(merged, adapted, atol=1e-3, rtol=1e-3)
    assert not torch.allclose(merged, tiny_model()(ids).logits, atol=0.1)


@pytest.mark.sample(1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_saves_and_the_same_command_resumes_exactly(model, number, monkeypatch, capsys):
    assert main(command(model, "--max-steps", "12", "--out", "whole")) == 0

    def interrupt(self, args, state, *_, **kwargs):
        if state.global_step == 6:
            signal.raise_signal(number)

    with monkeypatch.context() as patch:
        patch.setattr(callbacks.Progress, "on_pre_optimizer_step", interrupt)
        assert main(command(model, "--max-steps", "12")) == 128 + number
    assert "saved step 7" in capsys.readouterr().out and Path("adapter/adapter_model.safetensors").exists()
    Path("adapter/checkpoints/checkpoint-9").mkdir()  # as left by a process that was killed while saving
    Path("adapter/checkpoints/checkpoint-9/trainer_state.json").write_text('{"global_st')
    assert main(command(model, "--max-steps", "12")) == 0
    assert "resuming after step 7" in capsys.readouterr().out
    resumed, whole = (load_file(f"{out}/adapter_model.safetensors") for out in ("adapter", "whole"))
    torch.testing.assert_close(resumed, whole, atol=0, rtol=0)
    assert held_out_losses() == held_out_losses("whole")


def test_finished_run_is_kept_extended_or_overwritten(model, capsys):
    assert main(command(model, "--max-steps", "2")) == 0
    weights = Path("adapter/adapter_model.safetensors").read_bytes()
    assert main(command(model, "--max-steps", "2", "--merge")) == 0
    assert "already holds all 2 steps" in capsys.readouterr().out and Path("adapter/merged/config.json").exists()
    assert main(command(model, "--lora-r", "4")) == 1
    assert "holds a run with --lora-r 16, not 4" in capsys.readouterr().err
    Path("other.csv").write_text("question,answer\nWho?,Me.\n")
    assert main(command(model, data="other.csv")) == 1
    assert "holds a run with other data" in capsys.readouterr().err
    assert Path("adapter/adapter_model.safetensors").read_bytes() == weights
    assert main(command(model, "--max-steps", "4")) == 0
    assert folder.last_checkpoint(Path("adapter"))[1] == 4
    assert main(command(model, "--overwrite", "--epochs", "3", data="other.csv")) == 0
    assert folder.last_checkpoint(Path("adapter"))[1] == 3 and held_out_losses() == []


def test_checkpoints_are_saved_on_a_timer(model, monkeypatch):
    monkeypatch.setattr(callbacks, "_SAVE_INTERVAL_S", -1)
    assert main(command(model, "--max-steps", "3")) == 0
    assert sorted(os.listdir("adapter/checkpoints")) == ["checkpoint-2", "checkpoint-3"]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "options",
    [
        ["--load-in-4bit", "--merge"],
        ["--gradient-checkpointing", "--lora-dropout", "0.1", "--micro-batch-tokens", "30"],
        ["--use_dora", "--lora_target_modules", "q_proj", "up_proj", "--dtype", "bfloat16"],
        ["--eval-data", "qa.csv", "--gradient-accumulation-steps", "2"],
    ],
    ids=lambda options: options[0],
)
def test_options_train(model, options):
    assert main(command(model, "--max-steps", "5", *options)) == 0
    before, *_, after = held_out_losses()
    assert after < before - 0.2


@pytest.mark.parametrize("flags", [["--use-cpu"], ["--load-in-4bit", "--use-cpu", "--trust-remote-code"]], ids=len)
def test_next_command_loads_the_model_as_it_was_trained(model, flags, capsys):
    assert main(command(model, "--max-steps", "1", *flags)) == 0
    printed = capsys.readouterr().out.rpartition("tsugi-kpool ")[2].split()
    assert printed == ["chat", "adapter", *flags]
    assert main([*printed, "Is 0 big?", "--max-new-tokens", "2"]) == 0


def test_text_trains_a_model_without_packing_or_template(capsys):
    tiny_model("gpt_neox", max_position_embeddings=64).save_pretrained("base")
    byte_tokenizer(None).save_pretrained("base")
    Path("book.txt").write_text("".join(f"Line {n} of the book.\n" for n in range(40)))
    assert main(command("base", "--max-steps", "8", data="book.txt")) == 0
    assert "split 1 text: longer than --max-length 64" in capsys.readouterr().err
    assert held_out_losses()[-1] < held_out_losses()[0] - 1
    assert main(["train", "base", "qa.csv", "--dry-run"]) == 0
    out, err = capsys.readouterr()
    assert "no chat template" in err and "<s>User: Is 0 big?\n\nAssistant:[[ Yes it is.<end>]]" in out


def test_dry_run_marks_trained_tokens_without_weights(capsys):
    tiny_model().config.save_pretrained("base")
    byte_tokenizer().save_pretrained("base")
    assert main(["train", "base", "qa.csv", "--dry-run", "--max-length", "26"]) == 0
    out, err = capsys.readouterr()
    assert "<user>Is 0 big?<end><assistant>[[Yes it is.<end>]]" in out
    assert "truncated 18 rows: longer than --max-length 26 (qa.csv, line 24;" in err
    assert not Path("adapter").exists()


@pytest.mark.parametrize("model_name", [[], ["no/model"]])
def test_json_prints_only_examples_without_torch(model_name):
    Path("torch.py").write_text("raise SystemExit('torch was imported')")
    Path("qa.csv").write_text("text\n答\u2028é\n", encoding="utf-8")
    arguments = [sys.executable, "-m", "tsugi_kpool", "train", *model_name, "--dry-run", "qa.csv", "--json"]
    result = subprocess.run(
        arguments, env=os.environ | ENVIRONMENT | {"PYTHONIOENCODING": "ascii"}, capture_output=True
    )
    assert result.returncode == 0, result.stderr
    assert [json.loads(line) for line in result.stdout.decode().splitlines()] == [{"text": "答\u2028é"}]


def test_bad_data_is_reported_before_the_model_and_any_example(capsys):
    Path("qa.csv").write_text("question,answer\na,b\nc,d,e\n")
    for options in ([], ["--dry-run", "--json"]):
        assert main(["train", "./no-model", "qa.csv", *options]) == 1
        out, err = capsys.readouterr()
        assert out == "" and err.startswith("train: qa.csv, line 3: 3 fields")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--json"], "needs --dry-run"),
        (["--global-batch-size", "4", "--batch-size", "2"], "are 4 and 2. Set only one"),
        (["--coordinator", "127.0.0.1:9"], "--coordinator is 127.0.0.1:9 with no key"),
        (["--out", "qa.csv"], "--out qa.csv is a file"),
        (["--out", "taken"], "already holds an adapter"),
        (["--out", "locked"], "in use by another process"),
        (["--max-length", "4"], "nothing to train on within 4 tokens"),
        (["--lora-target-modules", "q_proj", "nope"], "--lora-target-modules nope: "),
        (["--learning-rate", "1e30"], "Lower --learning-rate"),
    ],
)
def test_errors_name_the_fix(model, options, message, capsys):
    Path("taken").mkdir()
    Path("taken/adapter_config.json").write_text("{}")
    with folder.locked(Path("locked")):
        assert main(command(model, *options)) == 1
    assert message in capsys.readouterr().err


def test_options_accept_trl_spellings():
    options = read_options(["train", "m", "d", "--max_steps", "3", "--output_dir", "o", "--columns", "answer=A B"])
    assert (options.max_steps, options.out, options.columns) == (3, Path("o"), {"answer": "A B"})
    assert set(FIELDS) == {*NAMES, "text_pair", "label"}


@pytest.fixture
def coordinator():
    server = Server("127.0.0.1", 0, key := b"0123456789abcdef")
    yield ["--coordinator", f"127.0.0.1:{server.port}#{key.hex()}"]
    server.close()


def test_elastic_workers_continue_one_run_and_all_get_its_result(model, coordinator, monkeypatch, capsys):
    """The first worker dies before any checkpoint, the second is interrupted, and the third completes the run."""

    def train(out, stop_at=None, stop=None):
        def maybe_stop(self, args, state, *_, **kwargs):
            if state.global_step == stop_at:
                stop(kwargs["model"])

        monkeypatch.setattr(callbacks.Progress, "on_optimizer_step", maybe_stop)
        return main(command(model, "--out", out, "--num-train-epochs", "4", *coordinator))

    def die(lora):
        (sync := tsugi_kpool.get_runtime(lora)).flush()
        sync._close(False, KeyError())
        raise SystemExit

    with pytest.raises(SystemExit):
        train("killed", 4, die)
    assert train("interrupted", 2, lambda _: signal.raise_signal(signal.SIGINT)) == 130
    assert re.search(r"saved step [78];", capsys.readouterr().out)
    assert train("last") == 0
    results = json.loads(Path("last/train_results.json").read_text())
    assert results["steps"] == 20 and 12 <= len(results["loss"]) <= 13 and list(results["loss"])[-1] == "20"
    assert "20/20" in capsys.readouterr().err
    assert main(command(model, "--out", "alone", "--max-steps", "1")) == 0
    assert held_out_losses("last")[0] == pytest.approx(held_out_losses("alone")[0])
    fetching = [(out, "taking its adapter") for out in ("killed", "interrupted", "new")]
    for out, line in fetching + [(out, "already holds all 20") for out in ("killed", "interrupted", "last")]:
        assert train(out) == 0 and line in capsys.readouterr().out
        torch.testing.assert_close(*(load_file(f"{each}/adapter_model.safetensors") for each in (out, "last")))


def test_keep_best_does_not_replace_a_fetched_result_by_a_worse_checkpoint(model, coordinator, monkeypatch, capsys):
    def interrupt(self, args, state, *_, **kwargs):
        if state.global_step == 3:
            signal.raise_signal(signal.SIGINT)

    arguments = command(model, "--max-steps", "16", "--keep-best", *coordinator)
    with monkeypatch.context() as patch:
        patch.setattr(callbacks.Progress, "on_optimizer_step", interrupt)
        assert main([*arguments, "--out", "laptop"]) == 130
    assert main([*arguments, "--out", "desktop"]) == main([*arguments, "--out", "laptop"]) == 0
    assert capsys.readouterr().out.count("keeping step 16 of 16") == 2
    torch.testing.assert_close(*(load_file(f"{each}/adapter_model.safetensors") for each in ("laptop", "desktop")))


def torchrun(size: int, *arguments: str) -> list[subprocess.CompletedProcess]:
    launcher = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", str(size)]
    launcher += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
    return [subprocess.run([*launcher, *arguments], env=os.environ | ENVIRONMENT, capture_output=True, text=True)]


@pytest.mark.parametrize("start", [forked.run_ranks, pytest.param(torchrun, marks=pytest.mark.exhaustive)])
def test_ranks_stop_together_and_resume(model, start):
    """Only rank 1 is interrupted, and the ranks make different numbers of forward passes."""
    Path("worker.py").write_text(
        "import os, signal, sys\n"
        "from tsugi_kpool.__main__ import main\n"
        "from tsugi_kpool.finetuning.training.callbacks import Progress\n"
        "def interrupt(self, args, state, *_, **kwargs):\n"
        "    if state.global_step == 3 and os.environ['RANK'] == '1':\n"
        "        signal.raise_signal(signal.SIGINT)\n"
        "Progress.on_pre_optimizer_step = interrupt\n"
        "print('status', main([*sys.argv[1:], '--micro-batch-tokens', '30' if os.environ['RANK'] == '1' else '999']))\n"
    )
    for program, expected in [(["worker.py"], "saved step 5"), (["-m", "tsugi_kpool"], "resuming after step 5")]:
        results = start(2, *program, *command(model, "--max-steps", "20"))
        output = "".join(result.stdout + result.stderr for result in results)
        assert not any(result.returncode for result in results) and output.count(expected) == 1, output
    before, *_, after = held_out_losses()
    assert "20 steps of 8 examples" in output and after < before / 2


def test_config_file_repeats_the_run_from_any_directory(model, monkeypatch, capsys):
    Path("run.yaml").write_text(
        f"model: {model}\ndata: qa.csv\nlr: 1e-2\nmax-steps: 9\nuse_cpu: true\ncolumns: {{answer: Answer}}"
    )
    assert main(["train", "--config", "run.yaml", "--max-steps", "4", "--lora-r", "4"]) == 0
    first, saved = load_file("adapter/adapter_model.safetensors"), Path("adapter/train_config.yaml").resolve()
    monkeypatch.chdir("adapter/checkpoints")
    assert main(["train", "--config", str(saved), "--out", "again"]) == 0
    torch.testing.assert_close(load_file("again/adapter_model.safetensors"), first, atol=0, rtol=0)
    assert main(["train", "--config", str(saved), "--merge"]) == 0
    assert "already holds all 4 steps" in capsys.readouterr().out and saved.with_name("merged").is_dir()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("model: m\ndata: d\nlora_rr: 3", "run.yaml: 'lora_rr' is not an option. Did you mean 'lora_r'?"),
        ("model: m\ndata: d\nlora_r: 2.5", "run.yaml: lora_r: 2.5 is not a whole number"),
        ("model: m", "run.yaml: data must be given"),
        ("- a", "run.yaml must hold options"),
        ("a: [", "run.yaml is not valid YAML"),
        (None, "--config run.yaml could not be read: No such file"),
    ],
)
def test_bad_config_file_is_explained(text, message, capsys):
    if text:
        Path("run.yaml").write_text(text)
    assert main(["train", "--config", "run.yaml"]) == 1
    assert message in capsys.readouterr().err


def test_unforeseen_failure_is_one_line_and_keeps_its_traceback(model, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(
        callbacks.Progress,
        "on_pre_optimizer_step",
        lambda self, args, state, *_, **__: 1 / (state.global_step - 2) and None,
    )
    assert main(command(model)) == 1
    out, err = capsys.readouterr()
    assert "the adapter of step 2 is saved in adapter; run the same command to resume" in out
    assert "train: ZeroDivisionError" in err and "Traceback" not in err
    assert "Traceback" in Path(err.split()[-1]).read_text()


@pytest.mark.sample(2, of="slow elastic runs")
def test_result_that_an_outage_kept_back_is_sent_on_the_next_start(model, tmp_path, monkeypatch, capsys):
    server = Server("127.0.0.1", 0, key := b"0123456789abcdef", state=tmp_path / "state")
    arguments = command(model, "--max-steps", "8", "--coordinator", address := f"127.0.0.1:{server.port}#{key.hex()}")
    monkeypatch.setattr("tsugi_kpool.runlog.objects.UNREACHABLE_S", 0.1)
    monkeypatch.setattr("tsugi_kpool.finetuning.training.trainer._DELIVERY_S", 0.5)
    with monkeypatch.context() as patch:
        stop = lambda self, args, state, *_, **__: server.close() if state.global_step == 3 else None  # noqa: E731
        patch.setattr(callbacks.Progress, "on_optimizer_step", stop)
        assert main(arguments) == 0 and "Repeat the command to send it" in capsys.readouterr().err
    result = load_file("adapter/adapter_model.safetensors")
    assert main(arguments) == 0 and "the result was not sent" in capsys.readouterr().err
    monkeypatch.setattr("tsugi_kpool.finetuning.training.trainer._DELIVERY_S", 60)
    with contextlib.closing(Server("127.0.0.1", server.port, key, state=tmp_path / "state")):
        assert main(arguments) == 0
        with tsugi_kpool.open_run(address) as run:
            assert run.status().state == "finished" and run.pull("pulled")[1] == 8
    assert main(arguments) == 0 and "not sent" not in capsys.readouterr().err
    for name in ("adapter", "pulled"):
        torch.testing.assert_close(load_file(f"{name}/adapter_model.safetensors"), result, atol=0, rtol=0)


def test_status_shows_the_loss_of_a_whole_step(model, coordinator):
    assert main(command(model, "--max-steps", "4", "--micro-batch-tokens", "70", *coordinator)) == 0
    last_loss = json.loads(Path("adapter/train_results.json").read_text())["loss"]["4"]
    with tsugi_kpool.open_run(coordinator[1]) as run:
        (worker,) = run.status().workers
    assert worker.loss == pytest.approx(last_loss, abs=0.01)


def test_signal_ends_the_wait_for_a_coordinator(model, monkeypatch):
    (server := Server("127.0.0.1", 0, key := b"0123456789abcdef")).close()
    monkeypatch.setattr(Client, "wait_until_joined", lambda *_: signal.raise_signal(signal.SIGTERM))
    assert main(command(model, "--coordinator", f"127.0.0.1:{server.port}#{key.hex()}")) == 128 + signal.SIGTERM


def test_network_options_reach_local_sgd(model, coordinator, monkeypatch):
    seen = []
    monkeypatch.setattr(
        callbacks.Progress,
        "on_optimizer_step",
        lambda *_, model, **__: seen.append(tsugi_kpool.get_runtime(model).config),
    )
    config = dict(
        model=model, data="qa.csv", max_steps=3, coordinator=coordinator[1], compression=50, diagnostics_dir="logs"
    )
    tsugi_kpool.finetune(config, sync=tsugi_kpool.SyncConfig(compression=2, max_mbit_s=7))
    assert (seen[0].compression, seen[0].max_mbit_s) == (50, 7)
    assert main(["report", "logs", "--out", "report.html"]) == 0 and "Loss" in Path("report.html").read_text()


def test_pulled_folder_answers_and_merges_as_the_workers(model, coordinator, capsys):
    rows = [{"system": "Be brief.", "question": f"Box {n}?", "answer": f"Shelf {'ABCD'[n]}."} for n in range(4)]
    Path("facts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    template = "{% for m in messages %}[{{ m.role }}] {{ m.content }}<end>{% endfor %}[assistant] "
    options = ["--chat-template", template, "--max-steps", "60", "--eval-fraction", "0", "--replay", "0"]
    assert main(command(model, *options, *coordinator, data="facts.jsonl")) == 0
    for _ in range(2):
        assert main(["pull", coordinator[1], "--into", "pulled"]) == 0
    capsys.readouterr()

    for name in ("adapter", "pulled"):
        assert main(["chat", name, "Box 2?"]) == 0 and capsys.readouterr().out == "Shelf C.\n"
        assert main(["export", name, "merged", "--mode", "merged"]) == 0  # the GGUF file has its folder's name
        Path("merged").rename(f"{name}-merged")
        capsys.readouterr()
    for name in ("Modelfile", "model.gguf", "generation_config.json"):
        assert Path("pulled-merged", name).read_bytes() == Path("adapter-merged", name).read_bytes()

    Path("pulled/chat_template.jinja").write_text("mine")
    assert main(["pull", coordinator[1], "--into", "pulled"]) == 1 and "did not write" in capsys.readouterr().err
