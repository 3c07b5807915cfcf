"""``simulate``, against measured runs and as a command. The Rust tests compare it with closed-form results."""

from __future__ import annotations

import json
import math
import os
import signal
import threading
from pathlib import Path

import pytest

from test_report import Page, steps
from tsugi_kpool import ops
from tsugi_kpool.__main__ import main
from tsugi_kpool.cli.simulate import measured

RESULTS = Path(__file__).parents[2] / "benches" / "results"
LINKS = RESULTS / "pool" / "link-epyc"


@pytest.mark.parametrize("mbit, rtt_ms", [(100, 10), (50, 20), (10, 100), (5, 100)])
def test_predicts_measured_runs(mbit, rtt_ms):
    """The simulator gets only a run's compute time per step, its message size and its windows."""
    errors = {}
    for line in (LINKS / f"link-{mbit}-{rtt_ms}.jsonl").read_text().splitlines():
        name, _, (result, _) = json.loads(line)
        if not result["fires"]:
            continue
        steps = result["settings"]["steps"]
        # Exclude the final flush.
        waited_s = max(result["waited_seconds"] - result["flush_seconds"], 0.0)
        step_s = (result["seconds"] - waited_s) / steps
        sent = result["curve"][-1][1] * 1e6 / result["fires"]
        rounds = 1 if "int" in name else 2  # all-gather if quantized, else all-reduce
        fleet = dict(nodes=2, step_s=step_s, spread=0.02, slow_steps=0.0, slowdown=1.0, bytes_per_s=mbit * 1e6 / 8)
        fleet |= dict(latency_s=result["rtt_ms"] / 4e3 * rounds, checkpoint_s=60.0)
        fleet |= dict(lifetime_s=math.inf, repair_s=0.0, restart_s=0.0)
        windows = [int(length) for length, count in result["windows"].items() for _ in range(count)]
        method = {"windows": windows, "hidden": "waited" not in name}
        found = ops.native.simulate(
            fleet, {"adapters": result["settings"]["adapters"], "active": 2, "bytes": sent}, method, 0
        )
        errors[name] = steps * step_s / found.goodput / result["seconds"] - 1
    assert len(errors) >= 3 and max(map(abs, errors.values())) < 0.03, errors


@pytest.mark.long("simulates thousands of nodes")
def test_defaults_show_that_only_a_quorum_keeps_its_goodput(capsys):
    assert main(["simulate", "--json"]) == 0
    goodput = {
        (row["nodes"], row["method"]): row["goodput"] for row in json.loads(capsys.readouterr().out)["simulated"]
    }
    expected = {
        (10, "synchronous"): 0.591,
        (10, "hidden"): 0.996,
        (100_000, "hidden"): 0.205,
        (100_000, "quorum"): 0.999,
    }
    assert {key: goodput[key] for key in expected} == pytest.approx(expected, abs=1e-3)


def test_table_json_and_report_agree(tmp_path, capsys):
    arguments = ["simulate", "--nodes", "4", "40", "--mbit", "200", "--lifetime-days", "0", "--every", "4"]
    assert main(arguments) == 0
    table = capsys.readouterr().out
    assert "every 4" in table and "\n       40  " in table
    assert main([*arguments, "--json"]) == 0
    text = capsys.readouterr().out
    found = json.loads(text)
    assert found["settings"]["lifetime_s"] is None  # JSON has no infinity
    assert {row["availability"] for row in found["simulated"]} == {1.0}
    by_method = {row["method"]: row["goodput"] for row in found["simulated"] if row["nodes"] == 40}
    assert by_method["synchronous"] < by_method["hidden"] < by_method["every 4"] < by_method["quorum"]
    assert f"{100 * by_method['hidden']:.1f}" in table
    assert main([*arguments, "--json"]) == 0 and capsys.readouterr().out == text, (
        "the same seed must give the same output"
    )
    (tmp_path / "fleet.json").write_text(text)
    assert main(["report", str(tmp_path / "fleet.json"), "--out", str(tmp_path / "page.html")]) == 0
    page = Page((tmp_path / "page.html").read_text())
    assert "Goodput" in page.text and "every 4" in page.text


def test_synchronous_methods_run_at_slowest_speed(capsys):
    def goodput(*arguments):
        assert main(["simulate", "--json", *arguments]) == 0
        return {row["method"]: row["goodput"] for row in json.loads(capsys.readouterr().out)["simulated"]}

    equal, unequal = goodput("--nodes", "4"), goodput("--speeds", "1", "0.5", "0.25", "0.125")
    assert unequal["hidden"] == pytest.approx(equal["hidden"] * 4 * 0.125 / 1.875)
    assert unequal["quorum"] == equal["quorum"]


def test_workload_is_read_from_diagnostics(tmp_path, capsys):
    settings = {"world_size": 2, "n_adapters": 6, "k_active": 3, "wire_dtype": "float32"}
    (tmp_path / "steps-rank0.jsonl").write_text(json.dumps({"run": settings, "time": 1e9 - 1}) + "\n" + steps(50))
    rows = [
        {"step": i, "adapter": 0, "decision": "FIRE", "reason": "fire", "m": i % 3 + 1, "bytes": 4e6} for i in range(9)
    ]
    (tmp_path / "decisions-rank0.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    job = measured(tmp_path)
    assert (job.adapters, job.active, job.megabytes, sorted(job.windows)) == (6, 3, 4.0, [1, 1, 1, 2, 2, 2, 3, 3, 3])
    assert job.step_s == pytest.approx(1.0) and job.spread == pytest.approx(0.0)
    assert main(["simulate", "--run", str(tmp_path), "--nodes", "2", "--json", "--adapters", "12"]) == 0
    used = json.loads(capsys.readouterr().out)["settings"]
    assert (used["adapters"], used["active"], used["bytes"]) == (12, 3, 4e6)


@pytest.mark.parametrize(
    "arguments, expected",
    [
        (["--active", "9"], "--active is 9, expected at most --adapters, which is 8"),
        (["--run", "none"], "none does not exist"),
        (["--run", str(LINKS / "link-50-20.jsonl")], "which contains 0 runs"),
        (["--nodes", "100000000"], "nodes is 100000000, expected from 1 to 10000000"),
    ],
)
def test_invalid_option_gives_one_line_error(capsys, arguments, expected):
    assert main(["simulate", *arguments]) == 1
    error = capsys.readouterr().err
    assert expected in error and error.count("\n") == 1


def test_ctrl_c_interrupts_simulation(capsys):
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    timer = threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT))
    timer.start()
    try:
        assert main(["simulate", "--nodes", *["1000000"] * 20]) == 130
    finally:
        timer.cancel()
        signal.signal(signal.SIGINT, before)
    assert capsys.readouterr().err == "\ninterrupted\n"
