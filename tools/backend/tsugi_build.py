"""The PEP 517 build backend: maturin builds native wheels, and hatchling the pure Python wheel.

``TSUGI_KPOOL_BUILD`` selects the wheel: ``cuda`` (CPU and CUDA kernels), ``cpu`` or ``python``. The default is ``cuda``
where the native library can be compiled, and ``python`` elsewhere.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

VARIABLE = "TSUGI_KPOOL_BUILD"
ROOT = Path(__file__).resolve().parents[2]
PINS = ROOT / "tools" / "requirements-torch.txt"
STAMP = ROOT / "python" / "tsugi_kpool" / "_commit.txt"
CUDA_HEADERS = "nvidia-cuda-runtime==13.0.96"
MATURIN = "maturin>=1.13,<2"


def _output(*command: str, source: str = "") -> str:
    try:
        return subprocess.run(command, input=source, capture_output=True, text=True, timeout=60).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def stamp_commit() -> None:
    """Put the checkout's commit into the package. A source distribution has it already."""
    if (ROOT / ".git").exists():
        STAMP.write_text(_output("git", "-C", str(ROOT), "rev-parse", "HEAD").strip(), encoding="utf-8")


def missing_compiler() -> str | None:
    """Return which compiler is absent or too old for a native build, or None."""
    needed = re.findall(r'rust-version = "(\d+)\.(\d+)', (ROOT / "Cargo.toml").read_text(encoding="utf-8"))[0]
    found = re.findall(r"(\d+)\.(\d+)", _output("cargo", "--version") if shutil.which("cargo") else "")
    if not found or [*map(int, found[0])] < [*map(int, needed)]:
        return f"Rust {'.'.join(needed)} or later"
    compiler = (os.environ.get("CXX") or "c++").split()
    standard = shutil.which(compiler[0]) and _output(*compiler, "-std=c++20", "-xc++", "-E", "-", source="__cplusplus")
    return None if re.search(r"^20(2\d|17)\d\dL", standard or "", re.MULTILINE) else "a C++20 compiler"


def selected_build() -> str:
    supported = platform.machine() in ("x86_64", "aarch64") and platform.libc_ver()[0] == "glibc"
    build = os.environ.get(VARIABLE) or ("cuda" if supported and not missing_compiler() else "python")
    if build not in ("cuda", "cpu", "python"):
        raise SystemExit(f"{VARIABLE} is {build!r}, expected 'cuda', 'cpu' or 'python'")
    if build != "python" and not supported:
        raise SystemExit(f"{VARIABLE}={build} needs Linux with glibc on x86-64 or aarch64; use {VARIABLE}=python")
    return build


def build_tools(build: str) -> list[str]:
    """Return the pinned packages that a native build compiles against and with."""
    pins = re.findall(r"^[\w-]+==\S+", PINS.read_text(encoding="utf-8"), re.MULTILINE)
    torch = [pin for pin in pins if pin.startswith("torch==")]
    compiler = [*(pin for pin in pins if pin not in torch), CUDA_HEADERS]
    return ([] if "TORCH_DIR" in os.environ else torch) + (compiler if build == "cuda" else [])


def _installers_arguments() -> list[str]:
    """Return the command line of the process that runs this build, which is pip or uv."""
    try:
        return os.fsdecode(Path(f"/proc/{os.getppid()}/cmdline").read_bytes()).split("\0")
    except OSError:
        return []


def index_settings() -> dict[str, str]:
    """Return the variables that give pip the installer's index. pip reads its own variables and config files anyway.

    Installers do not tell a build backend their index. As in both of them, the command line wins over the environment.
    """
    arguments, settings = " ".join(_installers_arguments()), {}
    for variable, flags, names in (
        ("PIP_INDEX_URL", "-i|--index-url|--default-index", ("UV_DEFAULT_INDEX", "UV_INDEX_URL")),
        ("PIP_EXTRA_INDEX_URL", "--extra-index-url|--index", ("UV_INDEX", "UV_EXTRA_INDEX_URL")),
    ):
        given = re.findall(rf" (?:{flags})[ =](\S+://\S+)", arguments)
        if not given and variable not in os.environ:
            given = [url for name in names for url in os.environ.get(name, "").split()]
        if urls := [re.sub(r"^[\w.-]+=", "", url) for url in given]:  # uv allows NAME=URL
            settings[variable] = urls[0] if variable == "PIP_INDEX_URL" else " ".join(urls)
    return settings


@contextlib.contextmanager
def _temporary_tools(build: str) -> Iterator[None]:
    """Provide :func:`build_tools` and cargo's build directory, and delete both before the installer unpacks torch.

    As a build requirement, torch would bring 4 GB of CUDA libraries that the build does not use.
    """
    if importlib.util.find_spec("torch"):  # --no-build-isolation: the caller provides the tools
        yield
        return
    with tempfile.TemporaryDirectory(prefix="tsugi-kpool-") as folder:
        packages = os.path.join(folder, "packages")
        pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile", "--target", packages]
        if (tools := build_tools(build)) and subprocess.run(
            [*pip, *tools], env=os.environ | index_settings()
        ).returncode:
            raise SystemExit(f"pip could not download {' '.join(tools)}; to use a mirror, set PIP_INDEX_URL")
        environment = {
            "PYTHONPATH": os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), packages))),  # for build.rs
            "CARGO_TARGET_DIR": os.environ.get("CARGO_TARGET_DIR") or os.path.join(folder, "target"),
        }
        with mock.patch.dict(os.environ, environment):
            yield


def _backend() -> Any:
    os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"
    return importlib.import_module("hatchling.build" if selected_build() == "python" else "maturin")


def _build(hook: str, wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None) -> str:
    build = selected_build()
    stamp_commit()
    print(f"tsugi-kpool: building with {VARIABLE}={build}", flush=True)
    if build == "python" and not os.environ.get(VARIABLE) and (missing := missing_compiler()):
        print(f"tsugi-kpool: the kernels are left out, because they need Linux and {missing}", flush=True)
    if build == "cpu":  # replaces the features in pyproject.toml
        arguments = [*_backend().get_maturin_pep517_args(config_settings), "--features", "extension"]
        config_settings = {"maturin.build-args": arguments}
    with contextlib.nullcontext() if build == "python" else _temporary_tools(build):
        return getattr(_backend(), hook)(wheel_directory, config_settings, metadata_directory)


build_wheel = functools.partial(_build, "build_wheel")
build_editable = functools.partial(_build, "build_editable")


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    if selected_build() == "python":
        return ["hatchling>=1.27,<2"]
    return [MATURIN, "pip", *([] if shutil.which("cargo") else ["puccinialin"])]  # with which maturin downloads Rust


def get_requires_for_build_editable(config_settings: Any = None) -> list[str]:
    return [*get_requires_for_build_wheel(), "editables"]


def get_requires_for_build_sdist(config_settings: Any = None) -> list[str]:
    return [MATURIN]


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    stamp_commit()
    return importlib.import_module("maturin").build_sdist(sdist_directory, config_settings)


def __getattr__(name: str) -> Any:
    """Offer the optional metadata hooks if the selected backend does."""
    if name.startswith("prepare_metadata_for_build_"):
        return getattr(_backend(), name)
    raise AttributeError(name)


if __name__ == "__main__":  # for the Makefile, which calls maturin itself
    stamp_commit()
