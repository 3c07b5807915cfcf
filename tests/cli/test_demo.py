"""``demo`` and ``doctor``, on a small random model."""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import subprocess
import sys

import pytest
import torch

from support import sampling
from support.peft_models import tiny_llama
from support.sync_worker import launch
from tsugi_kpool import ops, use_backend
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli import demo, doctor, workload
from tsugi_kpool.cli.demo import attached, comparison, passes
from tsugi_kpool.cli.demo.comparison import PEFT, TSUGI
from tsugi_kpool.cli.peak_memory import peak_memory
from tsugi_kpool.ops import selftest

pytestmark = pytest.mark.long("runs the demo")


def small_load(model_name, texts, device, dtype):
    """Return a random Llama and learnable texts. The model's name stands for the checkpoint's dtype."""
    model = tiny_llama().requires_grad_(False).to(workload.DTYPES.get(dtype or model_name, torch.float32))
    tokens = (torch.arange(1200) * 7) % 64
    return model, {"sevens": tokens, "elevens": (torch.arange(1200) * 11) % 64}, ("small", "sevens")


@pytest.fixture
def run(request, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(demo, "load", small_load)
    monkeypatch.setattr(demo, "load_tokenizer", lambda _: lambda text: [len(word) for word in text.split()])
    # Spawning processes is slow; test_local_sgd_beats_one_process runs the real function.
    monkeypatch.setattr(demo, "train_local_sgd", lambda *_: attached.LocalSGDRun(4.0, 3.0, 2.0, 1.0, 30.0))
    if not request.node.get_closest_marker("plots"):
        monkeypatch.setattr(demo, "plot_comparisons", lambda *_: None)
        monkeypatch.setattr(demo, "plot_pool", lambda *_: None)

    def run(*arguments):
        sizes = ["--steps", "6", "--short-steps", "3", "--length", "16", "--lr", "1e-2", "--out", str(tmp_path / "out")]
        sizes += ["--experts", "0"]
        status = main(["demo", *sizes, *arguments])
        return status, capsys.readouterr(), tmp_path / "out"

    return run


@pytest.mark.plots
def test_backends_agree_and_all_outputs_are_written(run):
    status, printed, out = run("--experts", "4")
    assert status == 0, printed.err
    assert printed.out.count("[ok]") == 13
    assert "14 of 14 LoRA layers accelerated" in printed.out and "tsugi_kpool.use_backend(model" in printed.out
    results = json.loads((out / "results.json").read_text())
    assert list(results["runs"]) == ["LoRA", "K=1", "K=2", "K=4", "MoE"]
    assert [each["batch"] for each in results["runs"].values()] == ["32 x 16", *["1 x 16"] * 4]
    assert results["layers_accelerated"] == results["layers"] == 14
    assert results["calls_by_peft"] == {} and results["calls_by_tsugi"] > 14 * 12
    assert set(results["bfloat16"]) == {PEFT, TSUGI} and results["together"]["alone"] == 3.0
    for runs in results["runs"].values():
        assert runs["largest_difference"] <= comparison.TOLERANCE
        for name in (PEFT, TSUGI):
            assert len(runs[name]["loss"]) == len(runs[name]["seconds"])
    assert len({tuple(runs[PEFT]["loss"]) for runs in results["runs"].values()}) == 5, "K had no effect"
    for plot in ("demo.png", "pool.png"):
        assert (out / plot).read_bytes().startswith(b"\x89PNG")
    pool = results["pool"]
    assert pool["active"][:5] == [[0, 1], [2, 3], [4, 5], [6, 7], [0, 1]] and len(pool["losses"]) == 12
    assert set(pool["plays"]) == {"sevens", "elevens"} and 0 < pool["svd_energy"] <= 1
    assert json.loads((out / "exported" / "adapter_config.json").read_text())["r"] == 64
    assert all(config.with_name("base_weights.json").is_file() for config in out.rglob("adapter_config.json"))
    assert json.loads((out / "lora" / "adapter_config.json").read_text())["r"] == 8
    assert sorted(path.name for path in (out / "adapters").glob("adapter_*")) == [f"adapter_{i}" for i in range(4)]


@pytest.mark.parametrize(
    "loaded, short, full, baseline",
    [
        ("bfloat16", 15.0, None, "float32"),  # emulated bfloat16 is never timed on a full batch
        ("bfloat16", 0.9, 1.5, "float32"),
        ("bfloat16", 1.1, 0.3, "bfloat16"),
        ("float32", 0.1, None, "float32"),
    ],
)
def test_baseline_is_the_fastest_peft_dtype(run, monkeypatch, loaded, short, full, baseline):
    """``short`` and ``full`` are PEFT's bfloat16 step times on 16 and 32 tokens. All other steps take 1 s."""
    step = comparison.Runner.step

    def timed(self, batch, active):
        slow = (self.backend, self.dtype) == (PEFT, "bfloat16")
        return step(self, batch, active)[0], (short if len(batch) == 1 else full) if slow else 1.0

    monkeypatch.setattr(comparison.Runner, "step", timed)
    status, printed, out = run("--quick", "--model", loaded, "--batch", "2")
    assert status == 0, printed.err
    (single,) = json.loads((out / "results.json").read_text())["runs"].values()
    assert (single[TSUGI]["dtype"], single[PEFT]["dtype"]) == (loaded, baseline)
    assert single["ratio"] == (full if baseline == "bfloat16" else 1.0)
    assert f"Baseline: PEFT in {baseline}" in printed.out and "[ok] LoRA: the losses" in printed.out
    assert not (out / "exported").exists()


@pytest.mark.parametrize("fastest", [passes.split_by_length, passes.padding_free])
def test_chat_rows_are_compared_with_pefts_fastest_batching(run, monkeypatch, fastest):
    step, seconds = comparison.Runner.step, {passes.padded: 1.0, fastest: 2.0}
    monkeypatch.setattr(comparison.Runner, "step", lambda self, *x: (step(self, *x)[0], seconds.get(self.passes, 3.0)))
    status, printed, out = run("--compact")
    assert status == 0, printed.err

    results = json.loads((out / "results.json").read_text())
    assert results["chat"]["ratio"] == 2 and results["chat"]["largest_difference"] < 1e-4
    assert "Chat rows in float32: 2.00x" in printed.out and "Dense text in float32: as fast" in printed.out
    assert "packing into one row" in printed.out
    assert list(results["runs"]) == ["LoRA"] and {"together", "pool"} <= results.keys()


def peak_of_a_block(rank):
    model = torch.nn.Embedding(1000, 5000)
    torch.ones(50_000_000)
    with peak_memory(model) as peak:
        torch.ones(25_000_000)
    return peak.megabytes


def test_peak_memory_has_the_weights_and_the_temporary_tensors_of_its_own_block():
    """It needs a process of its own, because the peak is that of the whole process."""
    assert launch(1, peak_of_a_block) == [pytest.approx(120, abs=10)]


def test_local_sgd_beats_one_process(run, monkeypatch):
    monkeypatch.setattr(demo, "train_local_sgd", attached.train_local_sgd)
    if not sampling.EXHAUSTIVE:
        forking = functools.partial(torch.multiprocessing.start_processes, start_method="forkserver")
        monkeypatch.setattr(attached, "spawn", forking)
    status, printed, out = run("--steps", "40")
    assert status == 0, printed.err
    both = json.loads((out / "results.json").read_text())["together"]
    assert both["together"] < both["alone"] < both["before"]
    assert 0 < both["megabytes"] < both["ddp_megabytes"] / 10


@pytest.mark.exhaustive
def test_compact_demo_leaves_out_the_single_process_and_untrained_texts(run, monkeypatch):
    monkeypatch.setattr(demo, "train_local_sgd", attached.train_local_sgd)
    status, printed, out = run("--compact", "--pool-steps", "3")
    assert status == 0, printed.err

    results = json.loads((out / "results.json").read_text())
    assert results["together"]["alone"] is None and "one process" not in printed.out
    assert results["together"]["together"] < results["together"]["before"]
    assert list(results["pool"]["after"]) == ["sevens"]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "arguments, skipped", [(["--dtype", "bfloat16"], 1), (["--dropout", "0.1"], 5)], ids=["bfloat16", "dropout"]
)
def test_inapplicable_checks_are_skipped(run, arguments, skipped):
    status, printed, _ = run(*arguments)
    assert status == 0, printed.err
    assert printed.out.count("; not checked") == skipped


@pytest.mark.sample(1, of="checks of the full demo")
def test_constant_held_out_loss_fails(run):
    status, printed, out = run("--lr", "0")
    assert status == 1
    assert "held-out loss decreases, except for PEFT at LoRA, tsugi-kpool at LoRA" in printed.err
    assert "held-out loss decreases, except for PEFT at K=1, tsugi-kpool at K=1" in printed.err
    assert set(json.loads((out / "results.json").read_text())["runs"]) == {"LoRA", "K=1", "K=2", "K=4"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("loaded", ["float32", "bfloat16"])
def test_diverging_backends_fail(run, monkeypatch, loaded):
    step = comparison.Runner.step

    def disturbed(self, batch, active):
        """Teach our backend the reversed text, or the same answer to every chat."""
        if self.backend == TSUGI and torch.is_tensor(batch):
            batch = batch.flip(-1)
        elif self.backend == TSUGI:
            batch = batch | {"labels": batch["labels"].clamp(max=1)}
        return step(self, batch, active)

    monkeypatch.setattr(comparison.Runner, "step", disturbed)
    status, printed, _ = run("--quick", "--model", loaded)
    assert status == 1
    assert "check failed: LoRA: the losses of the two backends differ by" in printed.err
    assert "check failed: chat: the losses of the two backends differ by" in printed.err


@pytest.mark.sample(1, of="checks of the full demo")
def test_changed_reloaded_adapter_fails(run, monkeypatch):
    from peft import PeftModel

    original = PeftModel.load_adapter

    def forgetful(self, *args, **kwargs):
        result = original(self, *args, **kwargs)
        for name, parameter in self.named_parameters():
            if "lora_B.adapter_3" in name:
                parameter.data.mul_(1.01)
        return result

    monkeypatch.setattr(PeftModel, "load_adapter", forgetful)
    status, printed, _ = run()
    assert status == 1
    assert "check failed: saved and reloaded adapters" in printed.err


@pytest.mark.sample(1, of="checks of the full demo")
def test_wrong_pool_export_fails(run, monkeypatch):
    original = attached.export

    def wrong(model, folder=None, **kwargs):
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                if "lora_B.adapter_3" in name and folder is not None:
                    parameter.add_(0.1)
        result = original(model, folder, **kwargs)
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                if "lora_B.adapter_3" in name and folder is not None:
                    parameter.sub_(0.1)
        return result

    monkeypatch.setattr(attached, "export", wrong)
    status, printed, _ = run()
    assert status == 1
    assert "check failed: the exported pool's logits in PEFT differ by" in printed.err


@pytest.mark.parametrize(
    "arguments, message",
    [
        (["--active", "5"], "--active 5 must be between 1 and --adapters 4"),
        (["--pool-active", "9"], "--pool-active 9 exceeds --pool-adapters 8"),
        (["--experts", "-1"], "--experts -1 must be 0 or more"),
        (["--length", "500"], "too few for --length 500"),
        (["--targets", "nothing"], "--targets nothing"),
        (["--device", "cuda:99"], "--device cuda:99 cannot be used"),
        (["--device", "meta"], "--device meta with --dtype float32 is not accelerated"),
        (["--out", "/dev/null/out"], "--out /dev/null/out cannot be written"),
    ],
    ids=lambda value: value[0] if isinstance(value, list) else "",
)
def test_invalid_option_gives_one_line_error(run, arguments, message):
    status, printed, _ = run(*arguments)
    assert status == 1
    assert message in printed.err
    assert printed.err.strip().startswith("demo: ") and len(printed.err.strip().splitlines()) == 1


def test_missing_model_or_text_is_named(tmp_path, capsys):
    assert main(["demo", "--model", str(tmp_path / "none"), "--out", str(tmp_path)]) == 1
    assert "none could not be loaded" in capsys.readouterr().err
    with pytest.raises(demo.CommandError, match="none.txt could not be read"):
        workload.read(tmp_path / "none.txt")


ENCODINGS = {
    "UTF-8 with BOM": "utf-8-sig",
    "UTF-16 with BOM": "utf-16",
    "UTF-32": "utf-32",
    "UTF-16 without BOM": "utf-16-le",
}


@pytest.mark.parametrize("how", ENCODINGS)
def test_text_encoding_is_detected(how, tmp_path):
    (tmp_path / "text.txt").write_bytes("Der Bäcker\r\ngrüßt schön\r\n".encode(ENCODINGS[how]))
    assert workload.read(tmp_path / "text.txt") == "Der Bäcker\ngrüßt schön\n"


def test_unknown_text_encoding_is_rejected(tmp_path):
    (tmp_path / "text.txt").write_bytes("Der Baum\ngrünt\n".encode("cp1252"))
    with pytest.raises(demo.CommandError, match=r"--text .*text.txt is not UTF-8 \(line 2\).*iconv -f WINDOWS-1252"):
        workload.read(tmp_path / "text.txt")


def test_timing_noise_is_not_reported_as_speedup():
    def speedup(*ratios):
        peft, ours = ([9.0, 9.0, *seconds] for seconds in (ratios, [1.0] * len(ratios)))
        return comparison.Comparison(comparison.Curve(seconds=peft), comparison.Curve(seconds=ours)).speedup

    assert speedup(0.7, 0.9, 0.95, 0.96, 1.1, 1.2) == "as fast"
    assert speedup(1.2, 1.3, 1.3, 1.4) == "1.30x"
    assert speedup(0.5, 0.5, 0.6, 0.6) == "0.55x"


def test_load_defaults_and_gguf(tmp_path):
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({"[UNK]": 0, "Hamlet": 1, "the": 2}, unk_token="[UNK]"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(tmp_path)
    tiny_llama().bfloat16().save_pretrained(tmp_path)
    model, plays, titles = workload.load(str(tmp_path), None, "cpu", "float32")
    assert titles == (tmp_path.name, "Hamlet") and list(plays) == list(workload.PLAYS)
    assert (model.dtype, workload.load(str(tmp_path), None, "cpu", None)[0].dtype) == (torch.float32, torch.bfloat16)
    assert model.config.hidden_size == tiny_llama().config.hidden_size
    (tmp_path / "model.gguf").write_bytes(b"text" * 20)
    with pytest.raises(workload.CommandError, match="--model .*model.gguf could not be loaded: .*(gguf|GGUF)"):
        workload.load(str(tmp_path / "model.gguf"), None, "cpu", "float32")


def test_all_adapters_is_the_mean_over_groups():
    """A layer is linear in its adapters, so the mean over groups of K equals all N scaled by K / N."""
    options = argparse.Namespace(targets="all-linear", r=3, alpha=6.0, dropout=0.0, seed=0, lr=0.0)
    names = [f"adapter_{i}" for i in range(4)]
    model = comparison.Runner(PEFT, small_load("", None, "cpu", "float32")[0], names, options).model
    layer = model.get_submodule("base_model.model.model.layers.0.mlp.up_proj")
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "lora_" in name:
                parameter.normal_()
    x = torch.randn(5, 32)
    groups = []
    for active in (names[:2], names[2:]):
        model.base_model.set_adapter(active)
        groups.append(layer(x))
    with comparison.all_adapters(model, 2, 4):
        pooled = layer(x)
    torch.testing.assert_close(pooled, (groups[0] + groups[1]) / 2)
    model.base_model.set_adapter(names[:2])
    torch.testing.assert_close(layer(x), groups[0])


# ---- doctor ----------------------------------------------------------------------------------------------------------


def test_doctor_describes_installation(capsys):
    assert main(["doctor"]) == 0
    printed = capsys.readouterr().out
    for word in ("native", "torch", "peft", "processor", "CPU class", "bfloat16", "threads", "GPU"):
        assert f"\n{word} " in printed
    assert printed.count("accelerated; ") >= len(doctor.DTYPE_PAIRS)


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs to share one core with another process")
def test_doctor_judges_no_kernel_on_a_busy_cpu():
    on_one_core = f"import os; os.sched_setaffinity(0, [{min(os.sched_getaffinity(0))}])\n"
    spin = "parent = os.getppid()\nwhile os.getppid() == parent: pass"
    check = "from tsugi_kpool.__main__ import main; main(['doctor', '--json'])"

    with subprocess.Popen([sys.executable, "-c", on_one_core + spin]) as other:
        try:
            printed = subprocess.check_output([sys.executable, "-c", on_one_core + check])
        finally:
            other.kill()

    for dtype in "float32", "bfloat16", "float16":
        assert json.loads(printed)["facts"][dtype].endswith("; not checked, because the CPU is busy")


def test_doctor_explains_missing_native_library(monkeypatch, capsys):
    monkeypatch.setattr(ops, "unavailable_reason", "the native library could not be loaded: no such file")
    assert main(["doctor"]) == 1
    assert "NOT LOADED, so all layers fall back to PEFT: the native library" in capsys.readouterr().out


@pytest.mark.sample(2)
@pytest.mark.parametrize("process_wide", [False, True])
@pytest.mark.parametrize("self_test", ["ran before", "finds it"])
def test_doctor_detects_wrong_result(monkeypatch, capsys, process_wide, self_test):
    monkeypatch.setattr(selftest, "_faults", {"cpu": None} if self_test == "ran before" else {})
    original = ops.lora_linear
    monkeypatch.setattr(ops, "lora_linear", lambda *args: original(*args) * 1.5)
    monkeypatch.setattr("tsugi_kpool.ops.selftest_cases.OPERATORS", ops)
    compute = ops.lora.compute  # which the layers call
    monkeypatch.setattr(ops.lora, "compute", lambda *args: [y * 1.5 for y in compute(*args)])
    # With the backend enabled process-wide, as by TSUGI_KPOOL_BACKEND, doctor must still get PEFT's own result.
    with use_backend() if process_wide else contextlib.nullcontext():
        assert main(["doctor"]) == 1
    expected = (
        "WRONG: differs from PEFT's result"
        if self_test == "ran before"
        else "falls back to PEFT: the kernels give wrong results on"
    )
    assert expected in capsys.readouterr().out


def test_command_is_required(capsys):
    with pytest.raises(SystemExit):
        main([])
    assert "command" in capsys.readouterr().err
