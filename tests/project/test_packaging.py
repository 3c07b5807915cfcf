"""The release checks that need no wheel, and the symbols and libraries that keep one build compatible with every torch."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tsugi_kpool import _native

ROOT = Path(__file__).resolve().parents[2]
#: Newest symbol versions in manylinux_2_28, the wheel's tag in pyproject.toml.
NEWEST = {"GLIBC": (2, 28), "GLIBCXX": (3, 4, 24), "CXXABI": (1, 3, 11)}


def numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def test_symbol_versions_fit_manylinux_tag():
    assert 'compatibility = "manylinux_2_28"' in (ROOT / "pyproject.toml").read_text()
    done = subprocess.run(["readelf", "--dyn-syms", "--wide", _native.__file__], capture_output=True, text=True)
    found = re.findall(r"UND (\w+)@(GLIBC|GLIBCXX|CXXABI)_([\d.]+)", done.stdout)
    assert len(found) > 50, done.stderr
    newer = [f"{name}@{kind}_{version}" for name, kind, version in found if numbers(version) > NEWEST[kind]]
    assert not newer, "bind these to older versions in cpp/old_versions.S"


def test_licenses_and_sbom_match_lock_file():
    command = [sys.executable, ROOT / "tools" / "third_party.py", "--check"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_only_stable_abis_of_torch_and_python_are_used():
    pytest.importorskip("torch_abi_audit", reason="torch-abi-audit needs Python 3.11")
    command = [Path(sys.executable).with_name("torch-abi-audit"), "--check", "both", "--json", _native.__file__]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    oldest = [library["torch"]["min_torch_version"] for library in json.loads(done.stdout)["extensions"]]
    assert oldest and all(tuple(map(int, version.split("."))) <= (2, 11, 0) for version in oldest), oldest


def test_no_cuda_library_or_rpath_is_linked():
    dynamic = subprocess.run(["readelf", "--dynamic", "--wide", _native.__file__], capture_output=True, text=True)
    assert dynamic.returncode == 0, dynamic.stderr
    lines = dynamic.stdout.splitlines()
    libraries = {line.split("[")[1].rstrip("]") for line in lines if "(NEEDED)" in line}
    assert "libtorch_cpu.so" in libraries
    system = {
        "libstdc++.so.6",
        "libgcc_s.so.1",
        "libm.so.6",
        "libc.so.6",
        "ld-linux-x86-64.so.2",
        "ld-linux-aarch64.so.1",
    }
    assert libraries - system == {"libtorch_cpu.so"}
    assert not [line for line in lines if "RPATH" in line or "RUNPATH" in line]


def test_library_contains_no_build_path():
    assert str(Path(torch.__file__).parent).encode() not in Path(_native.__file__).read_bytes()


@pytest.mark.long("starts a process")
def test_only_arrays_need_numpy():
    code = """
import sys, torch
sys.modules["numpy"] = None
import importlib.util
spec = importlib.util.spec_from_file_location("tsugi_kpool._native", sys.argv[1])
native = importlib.util.module_from_spec(spec)
spec.loader.exec_module(native)
router = native.Router("random", 4, 2, 0)
assert len(router.select(3)) == 2 and torch.ops.tsugi.lora_shrink
alone = native.SidebandAgent("127.0.0.1:0")  # no peers
times = {"heartbeat_ms": 100, "dead_after_ms": 400, "expire_after_ms": 400}
alone.start(node=0, peers=[""], key="1" * 64, job=0, epoch=0, **times)
try:
    alone.snapshot()
except ImportError as error:
    assert "numpy" in str(error), error
else:
    raise AssertionError("an array without NumPy")
"""
    done = subprocess.run([sys.executable, "-c", code, _native.__file__], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
