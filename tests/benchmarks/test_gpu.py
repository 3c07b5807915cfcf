"""What `make gpu` and `make gpu-pack` do without a GPU. `make gpu-rehearsal` runs their jobs on the stand-in."""

import hashlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from benches.gpu import main, results, stages, step_table, workloads
from benches.gpu.jobs import Job, Runner
from tools import gpu_pack, gpu_tables
from tsugi_kpool import _native
from tsugi_kpool.cli import doctor

ROOT = Path(__file__).resolve().parents[2]


def run_jobs(folder, scripts, at_once, seconds=60):
    """Run shell scripts as jobs, and return the rows and the number of rows at each report of progress."""
    path = folder / "stage.jsonl"
    path.touch()
    seen = []
    jobs = [Job(name, ["sh", "-c", script] if script else [name]) for name, script in scripts.items()]
    runner = Runner(path, folder, folder, time.monotonic() + seconds)
    runner.run(jobs, at_once, lambda: seen.append(len(results.read(path))))
    return results.read(path), seen


def test_jobs_go_on_after_a_failure_a_crash_and_a_missing_program(tmp_path):
    scripts = {
        "fails": "echo first; echo cannot read /home/someone/file; exit 3",
        "crashes": "kill -SEGV $$",
        "no-such-sanitizer": None,
        "passes": f'echo \'{{"value": 1}}\' >> "${results.FILE_VARIABLE}"',
    }
    rows, seen = run_jobs(tmp_path, scripts, at_once=1)
    assert [row.get("failure") for row in rows] == [
        "exit status 3: cannot read <path>",
        "exit status -11: no output",
        "no-such-sanitizer is not on the PATH",
        None,
        None,
    ]
    assert rows[3] == {"value": 1} and 1 in seen
    assert (tmp_path / "stage-fails.log").read_text().startswith("first")


def test_jobs_run_side_by_side(tmp_path):
    scripts = {name: f"touch {name}; until [ -e {other} ]; do sleep 0.05; done" for name, other in ("ab", "ba")}
    rows, _ = run_jobs(tmp_path, scripts, at_once=2)
    assert sorted(row["job"] for row in rows if "failure" not in row) == ["a", "b"]


def is_alive(pid):
    status = Path("/proc", pid, "stat")
    return status.exists() and status.read_text().split()[2] != "Z"


def test_the_time_limit_ends_a_job_with_its_children_and_keeps_its_rows(tmp_path):
    hangs = f'echo \'{{"value": 1}}\' >> "${results.FILE_VARIABLE}"; sleep 600 & echo $! > child; wait'
    rows, _ = run_jobs(tmp_path, {"hangs": hangs, "waits": "true"}, at_once=1, seconds=2)
    assert rows[0] == {"value": 1}
    assert "did not end within" in rows[1]["failure"] and "was reached before it" in rows[2]["failure"]

    while is_alive((tmp_path / "child").read_text().strip()):  # until the signal has arrived
        time.sleep(0.01)


def test_each_stage_has_jobs_with_distinct_names_and_importable_modules(tmp_path):
    for name, stage in stages.STAGES.items():
        jobs = [job for group in stage.groups(stages.Setting(tmp_path, False, 4)) for job in group]
        modules = {word for job in jobs for word in job.command if word.startswith("benches.gpu.")}
        assert len({job.name for job in jobs}) == len(jobs) and stage.seconds <= 480, name
        assert modules and all((ROOT / f"{module.replace('.', '/')}.py").is_file() for module in modules), name
    assert not list((tmp_path / "pure").rglob("*.so")) and (tmp_path / "pure/tsugi_kpool/__init__.py").exists()


def timed(contender, tokens_s, **changes):
    row = dict(loss=11.0, gradient_norm=2.0, trained=100, peak_gb=1.0, first_step_s=1.0, busy=0.5) | changes
    return dict(contender=contender, setup="1B", batches="dense", tokens_s=tokens_s, **row)


@pytest.mark.parametrize("wrong", [dict(loss=11.2), dict(gradient_norm=float("nan")), dict(trained=101)], ids=str)
def test_a_contender_that_computes_something_else_fails_and_gets_no_ratio(tmp_path, capsys, wrong):
    path = tmp_path / "steps.jsonl"
    for row in timed(workloads.OURS, 300), timed(workloads.UNSLOTH, 200), timed(workloads.LIGER, 900, **wrong):
        results.append(path, row)
    step_table.conclude(path)

    (failure,) = (row for row in results.read(path) if "failure" in row)
    assert failure["contender"] == workloads.LIGER and failure["failure"].startswith(*wrong)
    table = capsys.readouterr().out
    assert "1.50x" in table and workloads.LIGER not in table


def test_bad_arguments_and_a_missing_gpu_are_named(capsys, monkeypatch):
    with pytest.raises(SystemExit):
        main.main(["speed"])
    assert "STAGE is 'speed', expected one of verdict, steps" in capsys.readouterr().err

    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(SystemExit, match="no CUDA device was found"):
        main.main([])


def test_a_pack_unpacks_whole_and_make_gpu_then_uses_the_machines_python(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_pack, "PART_BYTES", 10_000)
    pack, node = tmp_path / "the pack", tmp_path / "node"
    pack.mkdir()
    (pack / "unpack.sh").write_text(gpu_pack.UNPACK)
    (weights := tmp_path / "weights").write_bytes(os.urandom(25_000))
    gpu_pack.write_parts({"Makefile": ROOT / "Makefile"}, pack, "project", gpu_pack.FOR_CODE)
    gpu_pack.write_parts({"build/gpu/peers/weights": weights}, pack, "peers", gpu_pack.FOR_WEIGHTS)
    assert [part.stat().st_size for part in sorted(pack.glob("peers.*"))][:-1] == [10_000] * 2

    node.mkdir()
    subprocess.run(["sh", pack / "unpack.sh"], cwd=node, check=True)
    assert (node / "tsugi-kpool/build/gpu/peers/weights").read_bytes() == weights.read_bytes()

    (node / "python3").write_text('#!/bin/sh\necho "$HF_HUB_OFFLINE $PYTHONPATH: $*"\n')
    (node / "python3").chmod(0o755)
    environment = {"PATH": f"{node}:{os.environ['PATH']}"}
    said = subprocess.check_output(["make", "-s", "gpu", "ARGS=steps"], cwd=node / "tsugi-kpool", env=environment)
    paths = f"{node}/tsugi-kpool/python:build/gpu/peers:build/gpu/common"
    assert said.decode() == f"1 {paths}: -m benches gpu steps\n"


@pytest.mark.long("runs a stage on the stand-in")
@pytest.mark.exhaustive
@pytest.mark.skipif(not (torch.version.cuda and _native.build_info()["cuda_kernels"]), reason="needs CUDA builds")
def test_a_stage_runs_on_the_stand_in_and_stores_the_hash_of_the_kernels(tmp_path):
    command = [sys.executable, "-m", "support.stand_in", "90", "-m", "benches", "gpu", "tests", "--tiny"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    environment.pop("PYTEST_XDIST_WORKER", None)  # which would mark the job's pytest as a worker too
    subprocess.run([*command, "--results", tmp_path], cwd=ROOT, env=environment, check=True)

    header, counts, job, end = results.read(tmp_path / "tests.jsonl")
    assert header["kernels_hash"] == _native.build_info()["kernels_hash"] and header["device"] == "stand-in"
    assert counts == {"passed": 2, "failed": 0, "skipped": 0} and "failure" not in job
    assert end["stage"] == "tests" and not end["is_complete"]


def test_the_hash_of_the_build_is_that_of_the_kernels_sources():
    sources = sorted(file for file in (ROOT / "kernels").iterdir() if file.suffix in (".cu", ".cuh"))
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()
    assert _native.build_info()["kernels_hash"] == digest[:12]


@pytest.mark.parametrize(
    ("header", "last_rows", "has_passed"),
    [
        ({}, [{"is_complete": True}], True),
        ({}, [{"failure": "a race"}, {"is_complete": True}], False),
        ({}, [{"job": "racecheck"}], False),
        ({}, [{"is_complete": False}], False),
        ({"kernels_hash": "older"}, [{"is_complete": True}], False),
    ],
)
def test_doctor_names_a_gpu_only_if_these_kernels_have_passed_all_checks(
    tmp_path, monkeypatch, header, last_rows, has_passed
):
    usual = {"device": "NVIDIA L4", "kernels_hash": "abc"}
    (folder := tmp_path / "runs" / "nvidia-l4").mkdir(parents=True)
    for stage in "verdict", "tests":
        for row in usual, {"is_complete": True}:
            results.append(folder / f"{stage}.jsonl", row)
    for row in usual | header, *last_rows:
        results.append(folder / "sanitizers.jsonl", row)

    monkeypatch.setattr(doctor, "GPU_RUNS", tmp_path / "runs.json")
    doctor.GPU_RUNS.write_text(json.dumps(gpu_tables.passed_runs(folder.parent)))
    assert doctor.gpu_runs("abc").endswith("on NVIDIA L4") == has_passed
    assert doctor.gpu_runs("newer").startswith("none is stored for these kernels (newer)")


def test_the_package_lists_the_stored_runs():
    """Regenerate the list with ``python -m tools.tables``."""
    assert json.loads(doctor.GPU_RUNS.read_text()) == gpu_tables.passed_runs()
