"""Installs and runs the programs that building and testing for Windows need."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from tools.setup import install_with_uv

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "windows"
PYTHON_VERSION = "3.11"
#: MinGW-w64's compilers. Its other thread model lacks parts of the C++ standard library.
CC, CXX = "x86_64-w64-mingw32-gcc-posix", "x86_64-w64-mingw32-g++-posix"
_DEBIAN_PACKAGES = {CXX: ["g++-mingw-w64-x86-64-posix"], "wine": ["wine", "wine64"]}


def run(*command: str | Path, env: Mapping[str, str] | None = None) -> None:
    """Run a command with these additional environment variables, and exit if it fails."""
    done = subprocess.run(command, env={**os.environ, **(env or {})}, cwd=ROOT)
    if done.returncode:
        raise SystemExit(f"This command failed with status {done.returncode}: {shlex.join(map(str, command))}")


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


def require(program: str) -> None:
    """Install a missing program if this user may do so. Otherwise exit with the command that installs it."""
    if shutil.which(program):
        return

    install = ["apt-get", "install", "--yes", "--no-install-recommends", *_DEBIAN_PACKAGES[program]]
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        raise SystemExit(f"{program} is missing. On Debian or Ubuntu, run: sudo {shlex.join(install)}")
    run("apt-get", "update")
    run(*install)


def cached(name: str, version: str, fill: Callable[[Path], None]) -> Path:
    """Return a folder of the build directory, which ``fill`` creates unless it is complete and has this version."""
    folder, stamp = BUILD / name, BUILD / f"{name}.version"
    if folder.exists() and stamp.exists() and stamp.read_text() == version:
        return folder

    print(f"windows: setting up {folder.relative_to(ROOT)}", file=sys.stderr, flush=True)
    stamp.unlink(missing_ok=True)
    shutil.rmtree(folder, ignore_errors=True)
    BUILD.mkdir(parents=True, exist_ok=True)
    fill(folder)
    stamp.write_text(version)
    return folder


def install_from_conda_forge(folder: Path, *arguments: str) -> None:
    if not shutil.which("micromamba"):
        raise SystemExit("micromamba is missing: put it on PATH (https://mamba.readthedocs.io).")
    channel = "--override-channels", "--channel", "conda-forge"
    run("micromamba", "create", "--yes", "--quiet", "--prefix", folder, *channel, *arguments)


def install_from_pypi(folder: Path, *arguments: str | Path) -> None:
    """Install packages for Windows. pip would select their dependencies for Linux, so this uses the setup's uv."""
    platform = "--python-platform", "x86_64-pc-windows-msvc", "--python-version", PYTHON_VERSION
    if not install_with_uv(Path(sys.prefix), [*platform, "--target", str(folder), *map(str, arguments)]):
        raise SystemExit(f"uv could not install the packages for Windows in {folder}: see its output above.")


def pinned_torch() -> str:
    return re.findall(r"^torch==\S+", (ROOT / "tools" / "requirements-torch.txt").read_text(), re.MULTILINE)[0]
