"""The GPU benchmark, on small shapes on the CPU."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from benches.device import layers, main, models, sanitizer
from tsugi_kpool import ops
from tsugi_kpool.ops import selftest

pytestmark = pytest.mark.long("runs the GPU benchmark")

ROOT = Path(__file__).resolve().parents[2]

TINY = ["--device", "cpu", "--tiny", "--adapters", "1", "2"]


def run(folder: Path, *arguments: str) -> tuple[int, dict[str, dict]]:
    """Return the exit status and each call's results."""
    status = main.main([*arguments, *TINY, "--results", str(folder)])
    return status, {file.stem.removeprefix("cpu-"): json.loads(file.read_text()) for file in folder.glob("*.json")}


@pytest.mark.exhaustive  # tests/kernels/test_driver.py runs it on the mock driver
def test_the_device_benchmark_runs_without_a_device(tmp_path):
    status, found = run(tmp_path, "verify", "speed")
    assert (status, found["verify"]["failed"], found["speed"]["failed"]) == (0, {}, {})
    assert len(found["verify"]["products"]) == 8 and found["verify"]["kernels"]
    results = found["speed"]
    assert [(row["K"], row["dropout"]) for row in results["layer"]] == [(1, 0.0), (1, 0.1), (2, 0.0), (2, 0.1)]
    assert all(row["ours"] > 0 and row["peft"] > 0 for row in results["layer"] + results["variants"])
    assert {row["mode"] for row in results["models"] if "mode" in row} == {"eager", "compiled"}
    assert [len(results[part]) for part in ("variants", "families")] == [10, 3]
    assert {row["operator"] for row in results["operators"]} == set(ops.OPERATIONS)


def wrong(*_):
    raise AssertionError("ours: y is off by 1.0e+00")


def refuse(monkeypatch):
    monkeypatch.setattr(selftest, "_faults", {torch.device("cpu"): "wrong here", "cpu": "wrong here"})


#: Fault -> (injector, call, key under which it is reported, results that must survive).
FAULTS = {
    "a wrong result": (
        lambda m: m.setattr(layers.Layer, "check", wrong),
        "speed",
        "q,o, K = 1, dropout 0.0, ours",
        "layer",
    ),
    "a device that is refused": (refuse, "verify", "self_test", None),
    "PEFT in place of ours": (refuse, "speed", "models", None),
    "a compiler that is missing": (lambda m: m.setattr(torch, "compile", wrong), "speed", "models", "models"),
    "a wrong product": (lambda m: m.setattr(ops, "lora_linear", wrong), "speed", "a bias, ours", "variants"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_failure_is_reported_and_other_results_are_kept(tmp_path, monkeypatch, fault):
    plant, call, where, kept = FAULTS[fault]
    for part in {"whole_models", "families", "curves"} - {
        "whole_models" if where == "models" else ""
    }:  # the slowest benchmarks
        monkeypatch.setattr(models, part, lambda *_: iter([]))
    monkeypatch.setattr(main.catalog, "OPERATORS", {"sideband_stats": main.catalog.OPERATORS["sideband_stats"]})
    plant(monkeypatch)
    status, found = run(tmp_path, call)
    assert status == 1 and where in found[call]["failed"]
    assert kept is None or found[call][kept]
    assert call == "verify" or found[call]["operators"]


def test_time_limit_keeps_rows_and_reports_skipped_benchmarks(tmp_path, monkeypatch):
    def slow(clock, tiny):
        yield {"with": "the first row"}
        clock.in_turns("a contender that hangs", {"ours": lambda: time.sleep(60)})

    monkeypatch.setattr(models, "whole_models", slow)
    status, found = run(tmp_path, "speed", "--seconds", "1")
    assert status == 1 and found["speed"]["models"] == [{"with": "the first row"}]
    assert "the time limit was reached" in found["speed"]["failed"]["models"]
    assert found["speed"]["failed"]["operators"] == "skipped: the 1 s time limit was reached"


SANITIZER = """#!/bin/sh
case "$*" in
  *racecheck*) echo "========= Error: Potential WAW hazard"; exit 9;;
  *memcheck*) sleep 600 & echo $! > "$0.child"; wait;;
  *synccheck*) shift 6; exec "$@";;
esac
exit 0
"""


def test_sanitizer_findings_are_kept_and_a_hung_tool_is_killed_with_its_children(tmp_path, monkeypatch):
    tool = tmp_path / "compute-sanitizer"
    tool.write_text(SANITIZER)
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    run_tool = sanitizer.run

    def with_short_limit_for_the_hung_tool(command, seconds, **environment):
        return run_tool(command, 3.0 if "memcheck" in command else seconds, **environment)

    monkeypatch.setattr(sanitizer, "run", with_short_limit_for_the_hung_tool)
    status, found = run(tmp_path / "results", "sanitize")
    results = found["sanitize"]
    assert [(row["tool"], row["result"]) for row in results["sanitizer"]] == [
        ("racecheck", "errors"), ("memcheck", "no answer"), ("synccheck", "clean"), ("initcheck", "clean"),
    ]  # fmt: skip
    assert status == 1 and "WAW hazard" in results["failed"]["racecheck"]
    assert results["failed"]["profile"].startswith("FileNotFoundError: ncu")
    child = (tmp_path / "compute-sanitizer.child").read_text().strip()
    assert not Path("/proc", child).exists()


def test_make_gpu_finds_a_wheel_on_the_callers_path(tmp_path):
    """Use a checkout without a built library, as on a host without Rust."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "Makefile").write_text((ROOT / "Makefile").read_text())
    python = tmp_path / "bin" / "python3"
    python.write_text('#!/bin/sh\necho "$PYTHONPATH: $*"\n')
    python.chmod(0o755)
    environment = {**os.environ, "PATH": f"{python.parent}:{os.environ['PATH']}", "PYTHONPATH": "/site/of/the/wheel"}
    command = ["make", "-s", "gpu", "ARGS=verify"]
    said = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True).stdout
    assert said == "/site/of/the/wheel: -m benches gpu verify\n"
