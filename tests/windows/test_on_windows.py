"""The installed wheel on Windows or under Wine, in a folder whose name has a space and letters of several scripts."""

import csv
import json
import os
import shutil
import subprocess
import sys
import threading
import time

import openpyxl
import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file

from support.chat_models import VOCABULARY, byte_tokenizer
from support.encoders import labeled_rows, save_encoder
from support.peft_models import tiny_llama
from tsugi_kpool import ops, use_backend
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning import prediction
from tsugi_kpool.runlog.store import FolderStore
from tsugi_kpool.util import system

NAME = "Zoë Ł 日本"


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("users") / NAME
    tiny_llama(vocab_size=VOCABULARY, initializer_range=0.2).save_pretrained(folder / "model")
    byte_tokenizer().save_pretrained(folder / "model")
    rows = "".join(f"Is {n**3} big?,Tak żółw.\n" for n in range(24))
    (folder / "qa.csv").write_text(f"question,answer\n{rows}", encoding="utf-8")
    return folder


def run(*arguments):
    return main([*map(str, arguments)])


def training(home, out):
    return ["train", home / "model", home / "qa.csv", "--out", home / out, "--max-steps", "30", "--save-steps", "5"]


@pytest.fixture(scope="module")
def trained(home):
    assert run(*training(home, "whole"), "--merge") == 0
    return home / "whole"


@pytest.fixture(scope="module")
def classifier(home):
    with (home / "labeled.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows(
            [("text", "label"), *((row["text"], NAME + row["label"]) for row in labeled_rows(90))]
        )
    assert run("train", save_encoder(home / "encoder"), home / "labeled.csv", "--out", home / "classifier") == 0
    return home / "classifier"


def test_wheel_has_all_kernels(capsys):
    assert system.is_windows() and "site-packages" in ops.native.__file__
    assert ops.native.build_info()["failed_kernels"] == []
    assert run("doctor", "--json") == 0
    found = json.loads(capsys.readouterr().out)
    assert found["facts"]["CUDA kernels"] == "in this build"
    assert all(trial["accelerated"] for trial in found["trials"])


def test_errors_in_several_threads_release_their_arguments():
    x, weight, bias = torch.ones(4, 8), torch.ones(6, 8), torch.ones(5)
    messages = []

    def call():
        for _ in range(50):
            try:
                torch.ops.tsugi.lora_linear(x, weight, bias, [torch.ones(2, 8)], [torch.ones(6, 2)], [1.0])
            except RuntimeError as error:
                messages.append(str(error))

    threads = [threading.Thread(target=call) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(messages) == 200 and all(message.startswith("lora_linear: bias") for message in messages)
    assert x._use_count() == bias._use_count() == 1


def test_killed_run_resumes_and_its_redirected_output_is_utf8(home, trained):
    command = [sys.executable, "-m", "tsugi_kpool", *training(home, "killed")]
    with (home / "log.txt").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        while process.poll() is None and not any(home.glob("killed/checkpoints/checkpoint-1?")):
            time.sleep(0.01)
        process.kill()
    assert NAME in (home / "log.txt").read_text(encoding="utf-8")
    assert any(home.glob("killed/checkpoints/*")) and not (home / "killed" / "train_results.json").exists()

    assert run(*training(home, "killed")) == 0
    got, want = (load_file(folder / "adapter_model.safetensors") for folder in (home / "killed", trained))
    torch.testing.assert_close(got, want)


def test_commands_read_the_result(home, trained, capsys):
    assert run("evaluate", trained / "merged", home / "qa.csv") == 0
    assert run("chat", trained, "Is 8 big?", "--max-new-tokens", 4) == 0
    shutil.copytree(trained, home / "copy")
    assert run("merge", trained, home / "copy", "--into", home / "both") == 0
    assert (home / "both" / "adapter_model.safetensors").exists()


def test_open_model_is_left_whole(home, trained, capsys):
    files = set((trained / "merged").iterdir())
    with (trained / "merged" / "model.safetensors").open("rb"):
        assert run(*training(home, "whole"), "--merge") == 1
    assert "model.safetensors is open in another program" in capsys.readouterr().err
    assert set((trained / "merged").iterdir()) == files
    assert run(*training(home, "whole"), "--merge") == 0


def test_predictions_survive_an_open_workbook(home, classifier, capsys, monkeypatch):
    out = home / "answers.xlsx"
    command = "predict", classifier, home / "labeled.csv", "--out", out
    assert run(*command) == 0
    header, *rows = openpyxl.load_workbook(out).active.values
    assert sum(row[header.index("label")] == row[header.index("prediction")] for row in rows) >= 80

    with out.open("rb"):
        assert run(*command) == 1
        assert "is open in another program. Close it" in capsys.readouterr().err

        monkeypatch.setattr(prediction, "_checked", lambda file, _: file)  # as if it had been opened later
        assert run(*command) == 1
        assert "answers-2.xlsx" in capsys.readouterr().err
    assert [*openpyxl.load_workbook(home / "answers-2.xlsx").active.values] == [header, *rows]


def test_store_waits_for_a_reader(home):
    store = FolderStore(home / "store")
    store.put("name", b"old")
    threading.Timer(0.1, store.open("name", 10).close).start()
    store.put("name", b"new")
    assert store.get("name", 10) == b"new"


def shrink_in_worker(rows):
    ids = torch.stack(rows)
    return os.getpid(), ids, ops.lora_shrink(ids.float(), [torch.ones(1, ids.shape[1])])


def test_data_loader_workers_load_the_library_too():
    model = get_peft_model(tiny_llama(), LoraConfig(target_modules="all-linear"))
    report = use_backend(model, "tsugi")
    loader = torch.utils.data.DataLoader(torch.randint(32, (8, 16)), 4, num_workers=1, collate_fn=shrink_in_worker)
    for pid, ids, sums in loader:
        model(input_ids=ids, labels=ids).loss.backward()
        assert pid != os.getpid() and torch.equal(sums[:, 0], ids.sum(1).float())
    assert report.fast_calls == 2 * len(report.layers)


def test_crash_is_recognized():
    crash = "import faulthandler; faulthandler._read_null()"
    assert system.crash_of(subprocess.run([sys.executable, "-c", crash]).returncode) == "an access violation"
