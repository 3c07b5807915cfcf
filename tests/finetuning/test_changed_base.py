"""Every command after the base model has changed: it gives the right result or says why not, and its remedy works."""

import functools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import huggingface_hub
import peft
import pytest
import torch
from transformers import AutoTokenizer

from support import bases
from support.causal_models import load_own_class
from support.encoders import labeled_rows, save_encoder
from support.served_model import MockServer, serving
from tsugi_kpool import FinetuneError, predict
from tsugi_kpool.__main__ import main
from tsugi_kpool.finetuning.export.merged_weights import Merger
from tsugi_kpool.finetuning.gguf.read.file import GgufFile
from tsugi_kpool.finetuning.training import mapped_files

pytestmark = pytest.mark.long("trains a model")
PLACES = {"folder": bases.Folder(), "file": bases.GgufFile(), "ollama": bases.Ollama(), "hub": bases.Hub()}
FACTS = [{"question": f"Where is {thing}?", "answer": place} for thing, place in [("it", "Lima"), ("tea", "Oslo")]]
LOCAL = "--use-cpu --dtype float32"
TRAINING = f"facts.json --lr 0.01 --lr-scheduler-type constant --warmup-steps 0 --replay 0 {LOCAL}"
DIFFERS = "differ from those of the base model"


@pytest.fixture(autouse=True)
def stores(workspace, tmp_path, monkeypatch):
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    Path("facts.json").write_text(json.dumps(FACTS))


class Outcome(NamedTuple):
    status: int
    out: str
    err: str


@pytest.fixture
def run(capsys):
    def run(line):
        capsys.readouterr()
        return Outcome(main(line.split()), *capsys.readouterr())

    return run


def weights_of(adapter):
    return torch.cat([tensor.flatten() for _, tensor in sorted(peft.load_peft_weights(str(adapter)).items())])


class Commands:
    """Each method runs a command with more flags, and returns its outcome and a function that reads its result."""

    def __init__(self, run, base, url):
        self._run, self._base, self._url = run, base, url

    def _fresh(self, line):
        shutil.rmtree("out", ignore_errors=True)
        return self._run(line)

    def _loss(self, model):
        return json.loads(self._run(f"evaluate {model} facts.json {LOCAL} --json").out)["loss"]

    def resume(self, flags):
        shutil.rmtree("out", ignore_errors=True)
        shutil.copytree("adapter", "out")
        return self._run(f"train {self._base} {TRAINING} --out out --max-steps 5 {flags}"), lambda: weights_of("out")

    def continued(self, flags):
        return self._fresh(f"train adapter {TRAINING} --out out --max-steps 1 {flags}"), lambda: weights_of("out")

    def chat(self, flags):
        outcome = self._run(f"chat adapter Where? --max-new-tokens 4 {LOCAL} {flags}")
        return outcome, lambda: outcome.out

    def predict(self, flags):
        outcome = self._run(f"predict adapter facts.json --out out.jsonl --max-new-tokens 4 {LOCAL} {flags}")
        return outcome, Path("out.jsonl").read_text

    def evaluate(self, flags):
        outcome = self._run(f"evaluate adapter facts.json --json {LOCAL} {flags}")
        return outcome, lambda: json.loads(outcome.out)["loss"]

    def export_merged(self, flags):
        return self._fresh(f"export adapter out --mode merged {flags}"), lambda: self._loss("out")

    def export_gguf(self, flags):
        return self._fresh(f"export adapter out --mode gguf {flags}"), Path("out/adapter.gguf").read_bytes

    def verify(self, flags):
        """The server has the original model but no adapter, which ``verify`` notices after it has accepted the base."""
        outcome = self._run(f"verify adapter --against {self._url} {flags}")
        has_asked_server = "has not loaded" in outcome.err or "base model" in outcome.out
        return outcome._replace(status=0 if has_asked_server else outcome.status), lambda: outcome.out


STOPPING = "resume", "export_merged"
WARNING = "continued", "chat", "predict", "evaluate", "export_gguf", "verify"


def assert_same(found, expected, tolerance=1e-5):
    if isinstance(expected, str | bytes):
        assert found == expected
    else:
        found, expected = torch.as_tensor(found), torch.as_tensor(expected)
        assert (found - expected).norm() <= tolerance * expected.norm()


def named_file(message):
    return Path(re.search(r"or delete (\S+) to merge", message)[1])


@pytest.mark.sample(4)
@pytest.mark.parametrize("change", ["replaced", "moved", "requantized", "merged"])
@pytest.mark.parametrize("kind", PLACES)
def test_every_command_after_every_change(kind, change, run):
    place = PLACES[kind]
    original, newer = (place.version(bases.save_llama(name, seed)) for seed, name in enumerate(["first", "second"]))
    place.put(original)
    assert run(f"train {place.name} {TRAINING} --max-steps 4 --merge").status == 0
    shutil.move("adapter/merged", "merged")

    with serving(MockServer(load_own_class("first"), AutoTokenizer.from_pretrained("first"), {}).reply) as url:
        commands = Commands(run, place.name, url)
        expected = {name: getattr(commands, name)("")[1]() for name in (*STOPPING, *WARNING)}

        if change == "moved":
            original = place.move(newer)
        else:
            rounded = place.version("first", is_rounded=True)
            place.put({"replaced": newer, "requantized": rounded, "merged": place.merged_in("merged")}[change])

        for name, result in expected.items():
            check_command(getattr(commands, name), name in STOPPING, change, original, result)
    check_merge_of_adapters(run, place.name if change != "moved" else original or "first", change)

    if change in ("replaced", "merged"):  # the other remedies
        assert commands.resume("--overwrite")[0].status == 0
        named_file(commands.export_merged("")[0].err).unlink()
        assert commands.export_merged("")[0].status == 0


def check_command(command, stops, change, original, expected):
    outcome, result = command("")
    if change == "requantized" or original is None:
        assert outcome.status == 0 and "--base" not in outcome.err, outcome
        assert_same(result(), expected, 0.05 if change == "requantized" else 1e-5)
        return

    if change == "moved":
        assert outcome.status == 1 and "has moved, pass --base" in outcome.err, outcome
    else:
        assert outcome.status == stops and DIFFERS in outcome.err and "Pass --base" in outcome.err, outcome
        assert ("already merged" in outcome.err) == (change == "merged")

    outcome, result = command(f"--base {original}")
    assert outcome.status == 0 and "--base" not in outcome.err, outcome
    assert_same(result(), expected)


def check_merge_of_adapters(run, base, change):
    """The second adapter is trained after the change."""
    assert run(f"train {base} {TRAINING} --max-steps 1 --out later").status == 0
    merge = functools.partial(run, f"merge adapter later --into both --base {base}")
    if change in ("replaced", "merged"):
        outcome = merge()
        assert outcome.status == 1 and DIFFERS in outcome.err
        named_file(outcome.err).unlink()

    assert merge().status == 0
    assert (DIFFERS in run(f"evaluate both facts.json {LOCAL}").err) == (change in ("replaced", "merged"))


@pytest.mark.parametrize("kind", ["folder", "file"])
@pytest.mark.parametrize("is_absolute", [False, True])
@pytest.mark.sample(2)
def test_project_folder_may_be_renamed(kind, is_absolute, train, monkeypatch, tmp_path):
    Path("project").mkdir()
    monkeypatch.chdir("project")
    PLACES[kind].put(PLACES[kind].version(bases.save_llama("first")))
    train(os.path.abspath(PLACES[kind].name) if is_absolute else PLACES[kind].name, FACTS)
    expected = predict("adapter", ["Where is tea?"], max_new_tokens=4)
    for name in "adapter_config.json", "base_weights.json":  # which are uploaded
        assert (str(tmp_path) in Path("adapter", name).read_text()) == is_absolute

    monkeypatch.chdir(tmp_path)
    os.rename("project", "renamed")
    for adapter in "renamed/adapter", "renamed/adapter/checkpoints/checkpoint-3":
        assert predict(adapter, ["Where is tea?"], max_new_tokens=4) == expected


def after_step(step, action):
    def on_step_end(args, state, *_, **__):
        if state.global_step == step:
            action()

    return on_step_end


@pytest.mark.parametrize("kind", PLACES)
def test_merge_after_the_name_got_other_weights_during_the_run(kind, train, run):
    place = PLACES[kind]
    original, newer = (place.version(bases.save_llama(name, seed)) for seed, name in enumerate(["first", "second"]))
    place.put(original)
    replace = after_step(1, lambda: place.move(newer) if kind == "hub" else place.put(newer))

    if kind == "folder":
        with pytest.raises(FinetuneError, match=DIFFERS):
            train(place.name, FACTS, merge=True, on_step_end=replace)
        assert not Path("adapter/merged").exists()
        train(place.name, FACTS, merge=True, base=original)
    else:
        train(place.name, FACTS, merge=True, on_step_end=replace)

    lines = (
        f"evaluate {model} facts.json {LOCAL} --json" for model in ("adapter/merged", f"adapter --base {original}")
    )
    assert_same(*(json.loads(run(line).out)["loss"] for line in lines), 1e-3)


def quantized_file():
    place = PLACES["file"]
    original, newer = (
        place.version(bases.save_llama(name, seed), True) for seed, name in enumerate(["first", "second"])
    )
    place.put(original)
    return original, newer


@pytest.mark.parametrize("has_leases", [False, True])
@pytest.mark.parametrize("kind", ["file", "folder"])
def test_overwritten_file_ends_the_run_with_its_last_good_step(kind, has_leases, train, monkeypatch):
    monkeypatch.setattr(mapped_files, "_HAS_LEASES", has_leases and mapped_files._HAS_LEASES)
    if kind == "file":
        original, newer = quantized_file()
        overwrite = functools.partial(shutil.copy, newer, "base.gguf")
    else:
        PLACES[kind].put(original := bases.save_llama("first"))
        overwrite = functools.partial(shutil.copy, f"{bases.save_llama('second', 1)}/model.safetensors", "base")
    train(PLACES[kind].name, FACTS, out="undisturbed")

    with pytest.raises(FinetuneError, match="was overwritten while it was in use. Restore it, or pass --base"):
        train(PLACES[kind].name, FACTS, on_step_end=after_step(2, overwrite))
    assert [each.name for each in Path("adapter/checkpoints").iterdir()] == ["checkpoint-2"]
    assert Path("adapter/base_weights.json").read_bytes() == Path("undisturbed/base_weights.json").read_bytes()

    train(PLACES[kind].name, FACTS, base=original)
    assert_same(weights_of("adapter"), weights_of("undisturbed"))


@pytest.mark.skipif(not mapped_files._HAS_LEASES, reason="only Linux has leases")
def test_truncation_in_the_middle_of_a_pass_waits_until_the_run_is_saved(train):
    quantized_file()
    writers = []

    def truncate(*_):
        writers.append(subprocess.Popen([sys.executable, "-c", "open('base.gguf', 'w')"]))
        while writers[0].poll() is None:
            time.sleep(0.01)
        pytest.fail("the file was truncated, so the rest of this pass would end in SIGBUS")

    def begin_step(args, state, *_, model, **__):
        if state.global_step == 2:
            model.get_input_embeddings().register_forward_pre_hook(truncate)

    with pytest.raises(FinetuneError, match="base.gguf was overwritten"):
        train("base.gguf", FACTS, on_step_begin=begin_step)
    assert writers[0].wait() == 0 == os.path.getsize("base.gguf")
    assert torch.equal(weights_of("adapter"), weights_of("adapter/checkpoints/checkpoint-2"))
    assert signal.getsignal(signal.SIGIO) == signal.SIG_DFL


def test_interrupted_run_writes_its_own_gguf_adapter(train, run):
    quantized_file()
    train("base.gguf", FACTS)
    earlier = Path("adapter/adapter.gguf").read_bytes()
    with pytest.raises(KeyboardInterrupt):
        train("base.gguf", FACTS, max_steps=9, on_step_end=after_step(5, lambda: signal.raise_signal(signal.SIGINT)))

    assert run("export adapter converted --mode gguf").status == 0
    assert earlier != Path("adapter/adapter.gguf").read_bytes() == Path("converted/adapter.gguf").read_bytes()
    assert GgufFile(Path("adapter/adapter.gguf")).get("general.type", str) == "adapter"


def test_classifier_notices_another_encoder(train, run):
    train(save_encoder("base"), labeled_rows(30))
    shutil.copytree("base", "first")
    encoder = load_own_class("first")
    for parameter in encoder.parameters():
        parameter.data *= 1.1
    encoder.save_pretrained("base")

    assert DIFFERS in run("predict adapter facts.json --columns text=question").err
    assert DIFFERS in run("export adapter merged --mode merged").err
    assert run("export adapter merged --mode merged --base first").status == 0

    shutil.rmtree("base")
    assert train("base", labeled_rows(30), max_steps=4, base="first").steps == 4


def test_loss_that_a_merge_raises_is_reported_without_a_known_cause(train, monkeypatch):
    monkeypatch.setattr(Merger, "_merge_plain", lambda _, layer, weight: weight)
    result = train(bases.save_llama("base"), FACTS, merge=True, gguf="none")
    assert any("which rounding does not explain" in warning for warning in result.warnings)


def test_adapter_without_a_record_is_accepted_and_a_damaged_record_is_named(train, run):
    train(bases.save_llama("base"), FACTS)
    bases.save_llama("base", seed=1)
    Path("adapter/base_weights.json").write_text("{")
    outcome = run("evaluate adapter facts.json")
    assert outcome.status == 1 and "adapter/base_weights.json is damaged" in outcome.err

    for file in Path("adapter").rglob("base_weights.json"):
        file.unlink()
    assert run("export adapter merged --mode merged").status == 0
    assert train("base", FACTS, max_steps=4).steps == 4


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("chat base Hello", "--base other is for an adapter, but base is a whole model"),
        ("train base facts.json", "--base other is for an adapter or a run to resume"),
        ("evaluate base facts.json --against http://127.0.0.1:1", "--base other is for a local adapter"),
    ],
)
def test_base_without_an_adapter_is_refused(line, message, run):
    shutil.copytree(bases.save_llama("base"), "other")
    outcome = run(f"{line} --base other")
    assert outcome.status == 1 and message in outcome.err
