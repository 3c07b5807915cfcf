"""Which wheel ``pip install`` builds, and what it downloads for that."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import maturin
import pytest

spec = importlib.util.spec_from_file_location("backend", Path(__file__).parents[2] / "tools/backend/tsugi_build.py")
backend = importlib.util.module_from_spec(spec)
spec.loader.exec_module(backend)


@pytest.fixture
def host(monkeypatch):
    """Return a function that describes the build machine."""

    def describe(
        machine="x86_64", libc="glibc", programs=("cargo", "c++"), build="", rust="1.100.1", standard="202002L"
    ):
        monkeypatch.setattr(backend, "_output", lambda name, *_, **__: f"cargo {rust}" if name == "cargo" else standard)
        monkeypatch.setattr(backend.platform, "machine", lambda: machine)
        monkeypatch.setattr(backend.platform, "libc_ver", lambda: (libc, ""))
        monkeypatch.setattr(backend.shutil, "which", lambda name: name if name in programs else None)
        monkeypatch.setenv(backend.VARIABLE, build)
        for name in "CXX", "TORCH_DIR", "CARGO_TARGET_DIR", "MATURIN_PEP517_ARGS":
            monkeypatch.delenv(name, raising=False)

    return describe


@pytest.mark.parametrize(
    "description, build",
    [
        ({}, "cuda"),
        ({"machine": "aarch64"}, "cuda"),
        ({"build": "cpu"}, "cpu"),
        ({"build": "python"}, "python"),
        ({"programs": ["cargo"]}, "python"),
        ({"programs": ["c++"]}, "python"),
        ({"rust": "1.99.1"}, "python"),
        ({"rust": "1.100.0"}, "cuda"),
        ({"standard": ""}, "python"),
        ({"libc": "musl"}, "python"),
        ({"machine": "arm64", "libc": ""}, "python"),
        ({"machine": "AMD64", "libc": ""}, "python"),
    ],
)
def test_build_suits_the_machine(host, description, build):
    host(**description)
    assert backend.selected_build() == build
    requires = " ".join(backend.get_requires_for_build_wheel())
    assert ("maturin" in requires) == (build != "python") and "torch" not in requires


def test_impossible_build_is_explained(host):
    host(build="gpu")
    with pytest.raises(SystemExit, match="is 'gpu', expected 'cuda', 'cpu' or 'python'"):
        backend.selected_build()
    host(machine="arm64", libc="", build="cpu")
    with pytest.raises(SystemExit, match="needs Linux .* use TSUGI_KPOOL_BUILD=python"):
        backend.selected_build()


@pytest.mark.parametrize("build", ["cuda", "cpu"])
def test_native_build_borrows_torch_without_its_dependencies(host, monkeypatch, build):
    host(build=build)
    pip, seen = [], {}

    def build_wheel(folder, settings, metadata):
        seen.update(os.environ, arguments=maturin.get_maturin_pep517_args(settings))
        assert Path(seen["CARGO_TARGET_DIR"]).parent.is_dir()

    monkeypatch.setattr(backend.importlib.util, "find_spec", lambda name: None)
    monkeypatch.setattr(
        subprocess, "run", lambda command, env: pip.extend(command) or subprocess.CompletedProcess([], 0)
    )
    monkeypatch.setattr(maturin, "build_wheel", build_wheel)
    backend.build_wheel("dist")
    assert "--no-deps" in pip and "torch==2.11.0" in pip
    assert any(name.startswith("nvidia-cuda-nvcc==") for name in pip) == (build == "cuda")
    assert seen["arguments"] == (["--features", "extension"] if build == "cpu" else [])
    packages = pip[pip.index("--target") + 1]
    assert seen["PYTHONPATH"].endswith(packages) and not Path(packages).parent.exists()


@pytest.mark.parametrize(
    "arguments, variables, index, extra",
    [
        ("", {}, None, None),
        ("-i https://a/simple", {"PIP_INDEX_URL": "https://b"}, "https://a/simple", None),
        ("--index-url=https://a --extra-index-url https://b --index c=https://c", {}, "https://a", "https://b https://c"),
        ("", {"UV_DEFAULT_INDEX": "mirror=https://a", "UV_INDEX": "https://b c=https://c"}, "https://a", "https://b https://c"),
        ("", {"UV_INDEX_URL": "https://a", "PIP_INDEX_URL": "https://b"}, None, None),
    ],
)  # fmt: skip
def test_build_uses_the_index_of_its_installer(arguments, variables, index, extra):
    build = "import json, tsugi_build; print(json.dumps(tsugi_build.index_settings()))"
    installer = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {build!r}])"
    command, folder = [sys.executable, "-c", installer, *arguments.split()], Path(backend.__file__).parent
    settings = json.loads(subprocess.check_output(command, cwd=folder, env=variables))
    assert (settings.get("PIP_INDEX_URL"), settings.get("PIP_EXTRA_INDEX_URL")) == (index, extra)
