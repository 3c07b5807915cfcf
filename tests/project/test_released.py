"""Programs and files of released versions keep working. Each release adds its stored files to tests/released."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
import torch
from peft import PeftModel

from released import checkpoints, runs
from released.surface import lost, surface
from support.ports import free_ports
from support.sync_worker import launch
from tsugi_kpool import export, merge
from tsugi_kpool.__main__ import main

HERE = Path(__file__).parents[1] / "released"
RELEASES = sorted(path.name for path in HERE.iterdir() if (path / "stored.tar.xz").exists())
PROGRAMS = sorted(str(path) for path in HERE.glob("*/*.py") if path.stem != "model")
LIMIT = 600.0


@pytest.fixture(scope="module")
def programs():
    """Exit status and output of each program. They are forked from one process to share the import time."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-W", "ignore", HERE / "programs.py", *PROGRAMS]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.long("programs and runs of earlier versions")
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: "-".join(Path(path).parts[-2:]))
def test_released_program_runs(programs, program):
    status, output = programs[program]
    assert status == 0, output


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """The extracted archive of each release."""
    folders = {}
    for release in RELEASES:
        folders[release] = tmp_path_factory.mktemp(release)
        with tarfile.open(HERE / release / "stored.tar.xz") as archive:
            archive.extractall(folders[release], filter="data")
    return folders


def resume_pools(rank: int, file: str, ways: list[str]) -> dict:
    """Resume each training mode. Return whether the decisions match, and the error relative to the total update."""
    found, runs_ = {}, torch.load(file, weights_only=True)
    for way in ways:
        fields, saved = runs_[way]["fields"], runs_[way]["ranks"][rank]
        model, optimizer, pool = run = runs.build(fields)
        model.load_state_dict(saved["adapters"], strict=False)
        optimizer.load_state_dict(saved["optimizer"])
        pool.load_state_dict(saved["pool"])
        decisions = runs.train(*run, range(pool.current_step, runs.END), rank)
        pool.close(flush=False)
        end, start, here = (
            torch.cat([each[name].flatten() for name in saved["end"]])
            for each in (saved["end"], saved["adapters"], runs.trained(model))
        )
        off = float((here - end).norm() / (end - start).norm()) if not torch.equal(here, end) else 0.0
        found[way] = decisions == [sorted(map(list, step)) for step in saved["decisions"]], off
    return found


@pytest.fixture(scope="module")
def resumed(stored):
    """Per-rank results of :func:`resume_pools` for each release and mode. Each world size is launched once."""
    found = {}
    for release, folder in stored.items():
        ways = torch.load(folder / "runs.pt", weights_only=True)
        for size in {len(way["ranks"]) for way in ways.values()}:
            names = [name for name, way in ways.items() if len(way["ranks"]) == size]
            results = launch(size, resume_pools, str(folder / "runs.pt"), names, timeout=LIMIT)
            found |= {(release, name): [each[name] for each in results] for name in names}
    return found


@pytest.mark.long("programs and runs of earlier versions")
@pytest.mark.parametrize("way", runs.WAYS)
@pytest.mark.parametrize("release", RELEASES)
def test_pool_resumes_from_released_state(resumed, release, way):
    """The run must keep its wire format: a different one gives a relative error of 10% or more."""
    if (release, way) not in resumed:
        pytest.skip("this release did not have this mode")
    for decides_alike, off in resumed[release, way]:
        assert decides_alike and off < 1e-3


@pytest.mark.long("programs and runs of earlier versions")
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.filterwarnings("ignore")
def test_released_pool_files_load(stored, release, tmp_path):
    folder = stored[release]
    outputs = torch.load(folder / "outputs.pt", weights_only=True)
    trainer = outputs.pop("trainer")
    x = runs.batch(99, 0)[0]
    for name, expected in outputs.items():
        with torch.no_grad():
            now = PeftModel.from_pretrained(runs.Net(), folder / name).eval()(x)
        torch.testing.assert_close(now, expected, msg=lambda text, name=name: f"{name}: {text}")
        if name in ("pool", "pool, relative"):
            export(PeftModel.from_pretrained(runs.Net(), folder / name), tmp_path / name)
            with torch.no_grad():
                torch.testing.assert_close(PeftModel.from_pretrained(runs.Net(), tmp_path / name).eval()(x), expected)
    shutil.copytree(folder / "trainer", tmp_path / "trainer")  # the resumed run writes here
    resumed = runs.by_trainer(tmp_path / "trainer", resume=str(tmp_path / "trainer" / "checkpoint-4"))
    for name, expected in trainer.items():
        torch.testing.assert_close(resumed[name], expected)
    results = [folder / "diagnostics", *(HERE / release).glob("link*.json")]
    assert main(["report", *map(str, results), "--out", str(tmp_path / "report.html")]) == 0


#: Intended changes since the last release. docs/migrating.md has the upgrade step of each.
CHANGED = {
    "field hold_action='defer' is None",
    "field buffer_convergence_eps=0.001 is None",
    "attach has no argument meet",
    "options meet",
    "environment.TSUGI_KPOOL_MEET",
}


def surfaces() -> tuple[dict, dict]:
    return json.loads((HERE / "surface.json").read_text()), json.loads(json.dumps(surface()))


def test_public_surface_is_kept():
    """Names, arguments, field defaults, schemas, options and variables. Additions are allowed."""
    assert set(lost(*surfaces())) == CHANGED


def test_lost_name_and_option_are_detected():
    before, now = surfaces()
    now["names"]["ops"].remove("lora_linear")
    del now["options"]["merge"]["--weights"]
    assert set(lost(before, now)) - CHANGED == {"ops.lora_linear", "merge --weights"}


# ---- files of 3cd9813: local SGD, the coordinator, Trainer checkpoints, merges ---------------------------------------


@pytest.fixture(scope="module")
def extracted(tmp_path_factory):
    folder = tmp_path_factory.mktemp("3cd9813")
    with tarfile.open(HERE / "3cd9813" / "checkpoints.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


@pytest.fixture
def archive(extracted, tmp_path, monkeypatch):
    """A fresh copy of the archive as the working directory."""
    monkeypatch.chdir(shutil.copytree(extracted, tmp_path / "archive"))


#: Name: world size, function, folder, further arguments. These must end where the released version did.
REPRODUCED = {
    **{name: (size, checkpoints.resume, name, fields) for name, (size, fields) in checkpoints.LOOPS.items()},
    "adapter-2-all-ranks": (2, checkpoints.resume, "adapter-2-waits", checkpoints.BLOCKING, "all_ranks.pt"),
    "pool-2-all-ranks": (2, checkpoints.resume, "pool-2-held", None, "all_ranks.pt"),
    **{name: (size, checkpoints.resume_trainer, name) for name, (size, *_) in checkpoints.TRAINERS.items()},
}
#: The same with the expected first step in front. The archive has no result to compare these with.
CONTINUED = {
    "from-2-ranks-to-1": (checkpoints.SAVED, 1, checkpoints.resume, "adapter-2", checkpoints.BLOCKING),
    "from-1-rank-to-2": (checkpoints.SAVED, 2, checkpoints.resume, "adapter-1", checkpoints.BLOCKING),
    "worker-alone": (checkpoints.WORKERS["desk"], 1, checkpoints.resume, "meet/desk", checkpoints.OVERLAPPED),
    "merged": (0, 1, checkpoints.resume, "derived/merge", None, None),
    "compressed": (0, 1, checkpoints.resume, "derived/merge-r3", None, None),
    "exported": (0, 1, checkpoints.resume, "pool-export", None, None),
}


@pytest.fixture(scope="module")
def results(extracted, tmp_path_factory):
    """Per-rank results of all runs above. Each world size is launched once."""
    folder = shutil.copytree(extracted, tmp_path_factory.mktemp("resumed") / "archive")
    cases, found = {name: case[1:] for name, case in CONTINUED.items()} | REPRODUCED, {}
    for size in (1, 2, 3):
        calls = {name: case[1:] for name, case in cases.items() if case[0] == size}
        ranks = launch(size, checkpoints.run_all, str(folder), calls, timeout=LIMIT)
        found |= {name: [rank[name] for rank in ranks] for name in calls}
    return found


def assert_trained(result: dict, first_step: int) -> None:
    assert result["step"] == first_step
    assert result["end"].isfinite().all() and not torch.equal(result["start"], result["end"])


@pytest.mark.long("programs and runs of earlier versions")
@pytest.mark.parametrize("name", REPRODUCED)
def test_resumed_run_ends_as_in_the_released_version(results, extracted, name):
    tolerance = 0.5 if name == "adapter-2" else 1e-3  # overlapped synchronization depends on timing
    for rank, now in enumerate(results[name]):
        then = checkpoints.load(extracted / REPRODUCED[name][2] / f"end-rank{rank}.pt")
        assert now["step"] == then["step"]
        assert now.get("factor") == pytest.approx(then.get("factor"))
        assert (now["end"] - then["end"]).norm() < tolerance * (then["end"] - then["start"]).norm()


@pytest.mark.long("programs and runs of earlier versions")
@pytest.mark.parametrize("name", CONTINUED)
def test_training_continues_in_another_setup(results, name):
    for result in results[name]:
        assert_trained(result, CONTINUED[name][0])


@pytest.mark.long("programs and runs of earlier versions")
def test_workers_resume_at_a_new_coordinator(archive):
    key = "0123456789abcdef" * 4
    Path("key").touch(0o600)
    Path("key").write_text(key)
    (port,) = free_ports(1)
    options = ["--port", str(port), "--key-file", "key", "--log", "meet/log.jsonl"]
    command = [sys.executable, "-m", "tsugi_kpool", "coordinator", *options]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            calls = {"worker": (checkpoints.resume_worker, f"127.0.0.1:{port}#{key}")}
            workers = launch(2, checkpoints.run_all, os.getcwd(), calls, timeout=LIMIT)
        finally:
            server.kill()
    for result, step in zip(workers, checkpoints.WORKERS.values()):
        assert_trained(result["worker"], step)


@pytest.mark.filterwarnings("ignore")
def test_stored_adapters_give_the_same_outputs(archive):
    files = sorted(Path().rglob("outputs.pt"))
    assert len(files) == 14
    for file in files:
        torch.testing.assert_close(checkpoints.outputs(file.parent), checkpoints.load(file), msg=str(file))


@pytest.mark.filterwarnings("ignore")
def test_stored_adapters_merge_and_export_again(archive):
    merge(["derived/merge", "other"], [1, -0.5], "subtracted")
    torch.testing.assert_close(checkpoints.outputs("subtracted"), checkpoints.load("adapter-2-waits/outputs.pt"))
    export(PeftModel.from_pretrained(checkpoints.Net(), "pool-2-all-learn"), "exported")
    torch.testing.assert_close(checkpoints.outputs("exported"), checkpoints.load("pool-export/outputs.pt"))


def test_report_reads_stored_diagnostics_and_coordinator_log(archive):
    assert main(["report", *map(str, sorted(Path().rglob("diagnostics"))), "--out", "runs.html"]) == 0
    assert "<svg" in Path("runs.html").read_text()
    assert main(["report", "meet/log.jsonl", "--out", "log.html"]) == 0
    assert all(name in Path("log.html").read_text() for name in checkpoints.WORKERS)
