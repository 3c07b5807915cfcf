"""The benchmarks run, validate their results and record the hardware. No test asserts a speed."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from benches import __main__ as benches
from benches.distributed import ablation, link
from support import forked
from support.causal_models import save_model
from tsugi_kpool import ops
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli import bench

#: Small sizes for the benchmarks that need neither a GPU nor several processes.
SMALL = {
    "attention": ["--tokens", "16", "--dtypes", "float32", "--seconds", "0.01"],
    "sparse": ["--numel", "100000", "--seconds", "0.01"],
    "layer": ["--tokens", "2", "--adapters", "1", "2", "--dtypes", "float32", "--features", "32", "--seconds", "0.01"],
    "families": ["--families", "Granite-4-H-350M", "--lengths", "12", "5", "--rounds", "1"],
    "quantize": ["--shape", "64", "128", "--seconds", "0.01"],
    "launches": ["--adapters", "1", "--seconds", "0.01"],
}


def programs() -> set[str]:
    """Return the modules that define ``main``, named as in ``benches.PYTHON``."""
    found = set()
    for path in benches.FOLDER.glob("*/*.py"):
        names = {node.name for node in ast.parse(path.read_text()).body if isinstance(node, ast.FunctionDef)}
        is_job = path.parent.name == "gpu" and path.stem != "main"  # which gpu.main starts
        if "main" in names and not is_job:
            found.add(f"{path.parent.name}.{path.stem}")
    return found


def test_every_benchmark_is_listed(capsys):
    assert set(benches.PYTHON.values()) == programs()
    assert benches.main([]) == 0
    printed = capsys.readouterr().out
    for name in (*benches.PYTHON, *benches.rust()):
        line = next(line for line in printed.splitlines() if line.split()[:1] == [name])
        assert len(line.split()) > 4, line


def test_missing_torch_suggests_setup():
    command = [sys.executable, "-S", "-m", "benches", "layer"]
    done = subprocess.run(command, cwd=benches.FOLDER.parent, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stderr.startswith(f"benches: {sys.executable} lacks ") and done.stderr.count("\n") == 1
    assert done.stderr.endswith(": run `make setup`, then .venv/bin/python -m benches layer\n")


@pytest.mark.exhaustive
@pytest.mark.long("trains a pretrained model")
def test_probe_benchmark(tmp_path):
    assert benches.main(["probe", "--lengths", "16", "--steps", "1", "--json", str(tmp_path / "rows.json")]) == 0
    (row,) = json.loads((tmp_path / "rows.json").read_text())["rows"]
    assert row["tokens"] == 32 and row["probes_in_steps"] > 0


def test_rust_benchmarks_are_in_cargo_toml():
    text = (benches.FOLDER.parent / "Cargo.toml").read_text()
    assert all(f'path = "benches/{path.parent.name}/{path.name}"' in text for path in benches.FOLDER.glob("*/*.rs"))


@pytest.mark.sample(3)
@pytest.mark.long("every benchmark, with small sizes")
@pytest.mark.parametrize("name", SMALL)
def test_benchmark_writes_results_and_hardware(name, tmp_path, capsys):
    assert benches.main([name, *SMALL[name], "--json", str(tmp_path / "new" / "rows.json")]) == 0
    results = json.loads((tmp_path / "new" / "rows.json").read_text())
    assert results["machine"]["torch"] == torch.__version__ and results["machine"]["processor"]
    assert results[name] and results["machine"]["processor"] in capsys.readouterr().out


@pytest.mark.long("pretrains the small GPT")
@pytest.mark.sample(1, of="slow benchmarks")
def test_trigger_benchmark_trains_every_method(tmp_path, capsys):
    arguments = (
        "trigger --tasks experts --ranks 2 --steps 40 --seeds 0 --methods DDP round_robin/50 variance/50".split()
    )
    benches.main([*arguments, "--json", str(tmp_path / "runs.jsonl")])
    ddp, *others = (json.loads(line)[-1] for line in (tmp_path / "runs.jsonl").read_text().splitlines())
    assert [ddp["megabytes"] / each["megabytes"] for each in others] == pytest.approx([50, 50], rel=0.2)
    assert [each["loss"] for each in others] == pytest.approx([ddp["loss"]] * 2, abs=0.2)
    assert "| experts | 2 | 40 | 0.008 | variance/50 |" in capsys.readouterr().out


@pytest.mark.sample(1, of="slow benchmarks")
@pytest.mark.long("pretrains the small GPT")
def test_ablation_trains_on_real_ranks(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(ablation, "multiprocessing", SimpleNamespace(get_context=lambda _: forked.CONTEXT))
    methods = ["one adapter, DDP", "one adapter, in parts", "steps 2, local"]
    arguments = "ablation --steps 30 --seeds 0 --lrs 4e-3 --json".split() + [str(tmp_path / "runs.jsonl")]
    benches.main([*arguments, "--methods", *methods])
    ddp, *others = (json.loads(line)[-1] for line in (tmp_path / "runs.jsonl").read_text().splitlines())
    assert all(each["megabytes"] < ddp["megabytes"] / 10 and abs(each["loss"] - ddp["loss"]) < 0.3 for each in others)
    assert ddp["commit"] and ddp["processor"] and "| steps 2, local | 0.004 | 1 |" in capsys.readouterr().out


def test_wrong_result_is_not_timed(monkeypatch):
    right = ops.lora_linear
    monkeypatch.setattr(ops, "lora_linear", lambda *args: right(*args) * 1.01)
    with pytest.raises(AssertionError, match="ours: output has relative error"):
        benches.main(["layer", *SMALL["layer"]])


def test_unknown_benchmark_is_rejected(capsys):
    assert benches.main(["nothing"]) == 2
    assert "unknown benchmark 'nothing'" in capsys.readouterr().err


def test_cli_runs_benchmark(capsys):
    assert main(["bench", "layer", *SMALL["layer"]]) == 0
    assert "peft_over_ours " in capsys.readouterr().out


def test_cli_needs_a_checkout(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(bench, "ROOT", Path(tmp_path))
    assert main(["bench", "layer"]) == 1
    assert "they are not in the wheel" in capsys.readouterr().err


@pytest.mark.long("every benchmark, with small sizes")
@pytest.mark.skipif(link.unavailable() is not None, reason="network namespaces need root")
@pytest.mark.sample(1, of="slow benchmarks")
def test_link_benchmark_resumes(tmp_path, capsys):
    arguments = "link --adapters 2 --rows 1 --steps 2 --links 200/2 --results".split() + [str(tmp_path), "--methods"]
    benches.main([*arguments, "no communication"])
    file = tmp_path / "link-200-2.jsonl"
    before = file.read_text()
    benches.main([*arguments, "no communication", "every 2, int4"])
    assert file.read_text().startswith(before) and file.read_text().count("\n") == 2
    table = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| ")]
    assert [line.split(" | ")[0] for line in table[-2:]] == ["| no communication", "| every 2, int4"]
    with pytest.raises(SystemExit):
        benches.main([*arguments, "no communication", "--steps", "3"])
    assert "has runs with" in capsys.readouterr().err


@pytest.mark.sample(1)
@pytest.mark.long("starts new interpreters")
@pytest.mark.parametrize(
    ("arguments", "figure"),
    [
        (["trainer", "--tokens", "300", "--seconds", "0", "--json"], "our_speedup"),
        (["needs", "--max-steps", "1", "--jsonl"], "estimated_minutes"),
    ],
)
def test_benchmark_of_a_large_model_runs_on_a_tiny_one(arguments, figure, tmp_path):
    model = save_model(tmp_path / "model")
    assert benches.main([*arguments, str(tmp_path / "result"), "--model", model]) == 0
    assert figure in (tmp_path / "result").read_text()
