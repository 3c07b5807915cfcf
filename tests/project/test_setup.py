"""tools/setup.py: messages for missing prerequisites, and when a stage is rerun."""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

spec = importlib.util.spec_from_file_location("setup_tool", ROOT / "tools" / "setup.py")
setup = importlib.util.module_from_spec(spec)
spec.loader.exec_module(setup)


def program(folder: Path, name: str, prints: str = "", status: int = 0) -> None:
    file = folder / name
    file.write_text(f"#!/bin/sh\necho '{prints}'\nexit {status}\n")
    file.chmod(0o755)


@pytest.fixture
def bare(tmp_path, monkeypatch):
    """A host with an empty PATH and no native library."""
    tools = tmp_path / "bin"
    tools.mkdir()
    monkeypatch.setenv("PATH", str(tools))
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setattr(setup, "NATIVE", tmp_path / "none.so")
    return tools


def one_sentence(missing: list[str], *words: str) -> None:
    found = [line for line in missing if all(word in line for word in words)]
    assert len(found) == 1, missing
    assert found[0].endswith(".") and "\n" not in found[0]


def test_all_missing_prerequisites_are_reported(bare, tmp_path):
    missing = setup.missing_prerequisites(tmp_path / "venv")
    one_sentence(missing, "cargo was not found", "1.100")
    one_sentence(missing, "C++ compiler", "apt-get install g++")


def test_old_rust_reports_required_version(bare):
    program(bare, "cargo", "cargo 1.99.1 (aaaa 2026-10-15)")
    program(bare, "rustc", "rustc 1.99.1 (aaaa 2026-10-15)")
    one_sentence(setup.missing_rust(), "rustc 1.99.1 is too old", "1.100")
    program(bare, "rustc", "rustc 1.100.0 (aaaa 2026-11-12)")
    assert setup.missing_rust() == []


def test_compiler_without_cpp20_is_reported(bare):
    program(bare, "cc")
    program(bare, "c++", status=1)
    one_sentence(setup.missing_compiler(), "c++ cannot build a C++20 program")


def test_cxx_variable_selects_compiler(bare, monkeypatch):
    program(bare, "cc")
    program(bare, "my-compiler")
    monkeypatch.setenv("CXX", "my-compiler")
    assert setup.missing_compiler() == []
    monkeypatch.setenv("CXX", "no-such-compiler")
    one_sentence(setup.missing_compiler(), "no-such-compiler")


def test_disk_space_is_checked_only_before_large_stages(tmp_path, monkeypatch):
    usage = type("Usage", (), {"free": 1e9})
    monkeypatch.setattr(setup.shutil, "disk_usage", lambda folder: usage)
    monkeypatch.setattr(setup, "NATIVE", Path(setup.__file__))
    one_sentence(setup.missing_space(tmp_path / "venv"), "1.0 GB free")
    stamp(tmp_path / "venv", "torch", [], [])
    assert setup.missing_space(tmp_path / "venv") == []


def test_pip_index_settings_are_used():
    listed = (
        "global.index-url='https://one.example/simple'\n"
        "global.extra-index-url='https://two.example/simple\\nhttps://three.example/simple'\n"
        "install.trusted-host='one.example'\n"
        "freeze.timeout='10'\n"
        ":env:.index-url='https://four.example/simple'\n"
    )
    assert setup.pip_settings(listed) == {
        "index-url": ["https://four.example/simple"],
        "extra-index-url": ["https://two.example/simple", "https://three.example/simple"],
        "trusted-host": ["one.example"],
    }


@pytest.mark.parametrize("works", [True, False])
def test_falls_back_from_uv_to_pip(tmp_path, monkeypatch, works):
    venv, ran = tmp_path / "venv", []

    def run(command, **_):
        ran.append([str(part) for part in command])
        fails = "uv" in Path(command[0]).name and not works
        return subprocess.CompletedProcess(command, int(fails))

    monkeypatch.setattr(setup, "run", run)
    monkeypatch.setattr(setup, "make_environment", lambda venv: stamp(venv, "before", [], []))
    monkeypatch.setattr(setup, "output", lambda command: "global.index-url='https://one.example/simple'")
    entered = []

    @contextlib.contextmanager
    def meanwhile():
        entered.append(len(ran))
        yield

    setup.fill_environment(venv, meanwhile())
    by_uv = [command for command in ran if command[0].endswith("/uv")]
    wanted = [arguments for _, _, arguments, _ in setup.STAGES]
    by_pip = [command for command in ran if "-m" in command and any(command[-len(each) :] == each for each in wanted)]
    assert entered == [0] and len(by_uv) == len(setup.STAGES)
    assert all("https://one.example/simple" in command for command in by_uv)
    assert len(by_pip) == (0 if works else len(setup.STAGES)), ran


def test_read_only_cache_falls_back_to_venv(tmp_path, monkeypatch):
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "packages"))
    assert setup.package_cache(tmp_path / "venv") == tmp_path / "packages"
    monkeypatch.setattr(setup.os, "access", lambda *_: False)
    assert setup.package_cache(tmp_path / "venv") == tmp_path / "venv" / ".setup" / "cache"


def test_cuda_is_built_with_a_gpu_or_on_request(tmp_path, monkeypatch):
    monkeypatch.setenv("CARGO_TARGET_DIR", str(tmp_path))
    monkeypatch.setattr(setup, "NATIVE", tmp_path / "library.so")
    monkeypatch.setattr(setup, "DEVICES", (tmp_path / "device",))
    assert setup.wanted_features(idle_kernels=True) == "extension cuda"
    assert setup.wanted_features(idle_kernels=False) == "extension"
    (tmp_path / "device").touch()
    assert setup.wanted_features(idle_kernels=False) == "extension cuda"
    (tmp_path / "device").unlink()
    # An existing build with CUDA kernels keeps them.
    (tmp_path / ".setup").mkdir()
    (tmp_path / ".setup" / "features").write_text("extension cuda")
    assert setup.wanted_features(idle_kernels=False) == "extension"
    setup.NATIVE.touch()
    assert setup.wanted_features(idle_kernels=False) == "extension cuda"


def test_background_build_ends_with_the_install(tmp_path, monkeypatch):
    monkeypatch.setattr(setup, "NATIVE", tmp_path / "none.so")
    marker = tmp_path / "compiler"
    script = f"sleep 600 & echo $! > {marker}.new; mv {marker}.new {marker}; wait"
    build = {"args": ["sh", "-c", script], "cwd": tmp_path, "env": dict(os.environ)}
    monkeypatch.setattr(setup, "cargo", lambda venv, features: build)
    with setup.head_start(tmp_path, "extension"):
        deadline = time.monotonic() + 60
        while not marker.exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        compiler = Path("/proc") / marker.read_text().strip() / "stat"
        assert compiler.exists()
    while compiler.exists() and compiler.read_text().rpartition(")")[2].split()[0] != "Z":
        assert time.monotonic() < deadline, "the compiler outlived the setup that started it"
        time.sleep(0.01)


def test_pip_failure_is_diagnosed(tmp_path, monkeypatch):
    assert "package index cannot be reached; behind a proxy set HTTPS_PROXY" in setup.why_pip_failed(
        ["false"], tmp_path
    )
    assert setup.why_pip_failed(["true"], tmp_path) == "see pip's output above"
    monkeypatch.setattr(setup.shutil, "disk_usage", lambda folder: type("Usage", (), {"free": 1e6}))
    assert setup.why_pip_failed(["true"], tmp_path) == f"the disk of {tmp_path} is full"


@pytest.mark.parametrize("system, machine", [("Linux", "riscv64"), ("Darwin", "x86_64")])
def test_unsupported_platform_is_rejected(monkeypatch, tmp_path, system, machine):
    monkeypatch.setattr(setup.platform, "system", lambda: system)
    monkeypatch.setattr(setup.platform, "machine", lambda: machine)
    one_sentence(setup.missing_prerequisites(tmp_path), f"{system} on {machine}", "pure Python")


def test_linux_on_aarch64_is_accepted(monkeypatch, tmp_path):
    monkeypatch.setattr(setup.platform, "machine", lambda: "aarch64")
    assert not [line for line in setup.missing_prerequisites(tmp_path) if "aarch64" in line]


def test_unsupported_python_is_rejected(bare):
    program(bare, "old-python", status=1)
    done = subprocess.run(
        ["/bin/sh", ROOT / "tools" / "python", "-V"],
        env={"PATH": str(bare), "PYTHON": "old-python"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1 and "PYTHON=old-python is not a Python of version 3.10 to 3.14" in done.stderr
    done = subprocess.run(
        ["/bin/sh", ROOT / "tools" / "python", "-V"], env={"PATH": str(bare)}, capture_output=True, text=True
    )
    assert done.returncode == 1 and done.stderr.startswith("No Python of version 3.10 to 3.14 was found")


# ---- resuming --------------------------------------------------------------------------------------------------------


def site_packages(venv: Path) -> Path:
    folder = venv / "lib" / "python3.11" / "site-packages"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def install(venv: Path, name: str) -> None:
    folder = site_packages(venv) / f"{name}.dist-info"
    folder.mkdir()
    (folder / "INSTALLER").touch()


def stamp(venv: Path, stage: str, files: list[str], installed: list[str]) -> None:
    file = setup.stamp_file(venv, stage)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps({"files": setup.digest(files), "installed": installed}))


def test_stage_reruns_when_requirements_or_packages_change(tmp_path, monkeypatch):
    monkeypatch.setattr(setup, "TOOLS", tmp_path)
    requirements = tmp_path / "requirements.txt"
    requirements.write_text("torch==2.11.0\nsome_package==1.0\n")
    venv = tmp_path / "venv"
    for name in ("torch-2.11.0", "some_package-1.0", "unrelated-3.0"):
        install(venv, name)
    assert not setup.holds(venv, "packages", ["requirements.txt"])
    pinned = setup.pinned(venv, ["requirements.txt"])
    assert pinned == ["some_package-1.0.dist-info", "torch-2.11.0.dist-info"]
    stamp(venv, "packages", ["requirements.txt"], pinned)
    assert setup.holds(venv, "packages", ["requirements.txt"])
    folder = site_packages(venv) / "torch-2.11.0.dist-info"
    folder.rename(folder.with_name("torch-2.15.0.dist-info"))
    assert not setup.holds(venv, "packages", ["requirements.txt"])
    folder.with_name("torch-2.15.0.dist-info").rename(folder)
    requirements.write_text("torch==2.11.0\nsome_package==1.1\n")
    assert not setup.holds(venv, "packages", ["requirements.txt"])


def test_interrupted_install_is_redone(tmp_path):
    install(tmp_path, "whole-1.0")
    (site_packages(tmp_path) / "half-1.0.dist-info").mkdir()
    setup.forget_half_installed(tmp_path)
    assert setup.installed(tmp_path) == {"whole-1.0.dist-info"}


def test_unrelated_folder_is_not_used_as_venv(tmp_path):
    (tmp_path / "thesis.tex").write_text("precious")
    with pytest.raises(setup.SetupError, match="contains other files"):
        setup.make_environment(tmp_path)
    assert (tmp_path / "thesis.tex").read_text() == "precious"


def test_only_the_checkout_venv_imports_the_checkout(tmp_path, monkeypatch):
    checkout = tmp_path / "Grüße an Jörg"
    (checkout / "python").mkdir(parents=True)
    monkeypatch.setattr(setup, "ROOT", checkout)
    for venv in (checkout / ".venv", tmp_path / "shared"):
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
        setup.show_checkout(venv)
        seen = subprocess.run(
            [venv / "bin" / "python", "-c", "import sys; print(*sys.path, sep='\\n')"],
            env={**os.environ, "PYTHONPATH": ""},
            capture_output=True,
            text=True,
        ).stdout.splitlines()
        assert (str(checkout / "python") in seen) == (venv.parent == checkout), seen


def test_concurrent_setups_are_serialized(tmp_path):
    code = (
        "import importlib.util, pathlib, sys\n"
        f"spec = importlib.util.spec_from_file_location('setup_tool', {str(ROOT / 'tools' / 'setup.py')!r})\n"
        "setup = importlib.util.module_from_spec(spec); spec.loader.exec_module(setup)\n"
        f"with setup.alone(pathlib.Path({str(tmp_path)!r}) / 'folder' / 'lock'): print('second', flush=True)\n"
    )
    with setup.alone(tmp_path / "folder" / "lock"):
        second = subprocess.Popen(
            [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert "waiting for another setup" in second.stderr.readline()
    out, _ = second.communicate(timeout=60)
    assert out == "second\n" and second.returncode == 0


def test_every_pin_is_exact():
    for file in (ROOT / "tools").glob("requirements*.txt"):
        lines = [line for line in file.read_text().splitlines() if line and not line.startswith("#")]
        assert lines and all("==" in line for line in lines), file


#: Crates that the Rust code must depend on.
DESIGNED = {"cxx", "cxx-build", "cc", "cudarc", "half", "bytemuck", "pyo3", "numpy", "criterion", "rand"}


def test_required_crates_are_dependencies():
    manifest = (ROOT / "Cargo.toml").read_text()
    tables = re.findall(r"^\[(?:build-|dev-)?dependencies\]\n(.*?)(?=^\[|\Z)", manifest, re.M | re.S)
    assert len(tables) == 3
    named = {line.split("=")[0].strip() for table in tables for line in table.splitlines() if "=" in line}
    assert DESIGNED <= named, f"Cargo.toml lacks {sorted(DESIGNED - named)}"
