"""The on-disk cache of GPU self-test verdicts. test_driver.py runs the real subprocess."""

from __future__ import annotations

import threading
import time

import pytest
import torch

from tsugi_kpool.ops import kinds, selftest
from tsugi_kpool.ops.selftest_cases import Verdict

DEVICE = torch.device("cuda:0")
KIND = {"device": "NVIDIA H200", "driver": "580", "torch": "2.11", "build": "a"}
PASSES = """echo '{"name": "NVIDIA H200", "family": "LoRA", "fault": null, "lasting": true}'"""
HANGS = "exec sleep 60"


@pytest.fixture
def tries(monkeypatch, tmp_path):
    """Return the devices tested so far, and a list whose last item is the next verdict."""
    found = [Verdict(None, lasting=True)]
    tried = []
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(kinds, "_kind", lambda device: dict(KIND))

    def run(device, name, families):
        tried.append(name)
        return {families[0]: found[-1]} if found[-1] else {}

    monkeypatch.setattr(kinds, "_run_subprocess", run)
    forget(monkeypatch)
    return tried, found


@pytest.fixture
def subprocess_runs(monkeypatch, tmp_path):
    """Return a function that gets the verdict in a new process, whose self-test subprocess runs a shell command."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(kinds, "_kind", lambda device: dict(KIND))
    monkeypatch.setattr(kinds.sys, "executable", str(tmp_path / "python"))

    def verdict(command, family="LoRA"):
        monkeypatch.setattr(kinds, "TIME_LIMIT_S", 0.5 if HANGS in command else 60.0)
        (tmp_path / "python").write_text(f"#!/bin/sh\nulimit -c 0\n{command}\n")
        (tmp_path / "python").chmod(0o755)
        forget(monkeypatch)
        return kinds.verdict_on(DEVICE, family)

    return verdict


def forget(monkeypatch):
    """Clear the in-process cache, as in a new process."""
    monkeypatch.setattr(kinds, "_known", {})


def test_verdict_is_shared_between_processes(tries, monkeypatch):
    tried, found = tries
    for verdict in (
        Verdict(None, lasting=True),
        Verdict("the kernels give wrong results on NVIDIA H200", lasting=True),
        Verdict(None, lasting=True, slower={"LoRA in float16 with float16": "300 us"}),
    ):
        found.append(verdict)
        tried.clear()
        monkeypatch.setitem(KIND, "driver", f"for {verdict}")
        for _ in range(3):
            forget(monkeypatch)
            assert kinds.verdict_on(DEVICE) == verdict
        assert tried == ["NVIDIA H200"]


@pytest.mark.parametrize("changed", KIND)
def test_changed_environment_is_tested_again(tries, monkeypatch, changed):
    tried, _ = tries
    kinds.verdict_on(DEVICE)
    monkeypatch.setitem(KIND, changed, "another")
    kinds.verdict_on(DEVICE)
    assert len(tried) == 2


def test_verdict_of_another_self_test_is_not_reused(monkeypatch, tmp_path):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "NVIDIA H200")
    monkeypatch.setattr(kinds, "__file__", str(tmp_path / "kinds.py"))
    builds = set()
    for text in ("MARGIN = 1.0", "MARGIN = 1.15"):
        (tmp_path / "selftest_times.py").write_text(text)
        builds.add(kinds._kind(DEVICE)["build"])
    assert len(builds) == 2


def test_slower_path_is_no_fault_and_leaves_the_others(subprocess_runs, monkeypatch):
    for name in ("_faults", "_slower"):
        monkeypatch.setattr(selftest, name, {})
    subprocess_runs(PASSES.replace("true", 'true, "slower": {"LoRA in bfloat16 with float32": "300 us"}'))
    forget(monkeypatch)

    assert selftest.fault(DEVICE) is None
    assert selftest.slowness(DEVICE, "LoRA", torch.bfloat16, torch.float32) == "300 us"
    assert selftest.slowness(DEVICE, "LoRA", torch.bfloat16, torch.bfloat16) is None
    assert selftest.slowness(torch.device("cuda:1"), "LoRA", torch.bfloat16, torch.float32) is None


def test_corrupt_file_is_rewritten(tries, monkeypatch, tmp_path):
    tried, _ = tries
    kinds.verdict_on(DEVICE)
    (file,) = (tmp_path / "cache").glob("*/NVIDIA-H200-*.json")
    whole = file.read_text()
    for text in ("", whole[:-20], "[]", "null"):
        file.write_text(text)
        forget(monkeypatch)
        assert kinds.verdict_on(DEVICE) == Verdict(None, lasting=True)
        assert file.read_text() == whole
    assert len(tried) == 5


def test_unwritable_cache_tests_once_per_process(tries, monkeypatch, tmp_path):
    tried, _ = tries
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    for _ in range(3):
        assert kinds.verdict_on(DEVICE) == Verdict(None, lasting=True)
    assert tried == ["NVIDIA H200"]


@pytest.mark.parametrize("verdict", [None, Verdict("the self-test could not run: no memory", lasting=False)])
def test_inconclusive_verdict_is_not_cached(tries, verdict):
    tried, found = tries
    found.append(verdict)
    assert kinds.verdict_on(DEVICE) == kinds.verdict_on(DEVICE) == verdict
    assert len(tried) == 2


def test_concurrent_ranks_test_once(tries, monkeypatch):
    """Threads stand in for ranks, since each opens the file separately."""
    tried, found = tries
    monkeypatch.setattr(kinds, "_run_subprocess", lambda *_: time.sleep(0.2) or tried.append(1) or {"LoRA": found[-1]})
    started = [threading.Thread(target=kinds.verdict_on, args=(DEVICE,)) for _ in range(4)]
    for one in started:
        one.start()
    for one in started:
        one.join()
    assert tried == [1]


@pytest.mark.parametrize(
    "command", [*(f"kill -{name} $$" for name in ("KILL", "TERM", "USR1")), "echo std::bad_alloc >&2; kill -ABRT $$"]
)
def test_external_kill_is_not_cached(subprocess_runs, command):
    assert subprocess_runs(command) is None
    assert subprocess_runs(PASSES) == Verdict(None, lasting=True)


@pytest.mark.parametrize("name", ["SEGV", "ABRT", "BUS", "ILL", "FPE"])
def test_crash_is_cached(subprocess_runs, name):
    crashed = Verdict(f"the self-test of the LoRA kernels crashed on NVIDIA H200 with SIG{name}", lasting=True)
    assert subprocess_runs(f"kill -{name} $$") == subprocess_runs(PASSES) == crashed


@pytest.mark.parametrize("timeouts", [1, 2])
def test_only_a_second_timeout_is_cached(subprocess_runs, timeouts):
    for _ in range(timeouts):
        verdict = subprocess_runs(HANGS)
        assert verdict.lasting and "timed out" in verdict.fault, "this process must not run kernels that may hang"
    assert subprocess_runs(PASSES).fault == (None if timeouts == 1 else verdict.fault)


def test_a_driver_that_compiles_gets_more_time(subprocess_runs, monkeypatch):
    monkeypatch.setattr(kinds, "_needs_compiling", lambda _: True)
    monkeypatch.setattr(kinds, "COMPILING_LIMIT_S", 1.0)
    assert subprocess_runs(HANGS).fault.endswith("after 1 s")


@pytest.mark.parametrize("ending", ["kill -SEGV $$", HANGS])
def test_each_family_has_its_own_verdict(subprocess_runs, ending):
    """The first subprocess ends in its third family, which is not blamed before it has had a subprocess of its own."""
    passed, wrong = Verdict(None, lasting=True), Verdict("wrong", lasting=True)
    fails = PASSES.replace("LoRA", "wire").replace("null", '"wrong"')
    assert subprocess_runs(f"echo a warning; {PASSES}; {fails}; {ending}") == passed
    assert (subprocess_runs("exit 1"), subprocess_runs("exit 1", "wire")) == (passed, wrong)

    assert subprocess_runs("exit 1", "sparse") is None
    assert "the self-test of the sparse kernels" in subprocess_runs(ending, "sparse").fault
    assert subprocess_runs("exit 1") == passed
