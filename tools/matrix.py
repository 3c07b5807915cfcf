"""Tests one wheel against the supported torch, Python and PEFT versions: builds it once and tests it in two cells.

    make test-matrix                          the oldest torch on the oldest Python, the newest torch on the newest
    .venv/bin/python tools/matrix.py --all    all four combinations

The oldest supported PEFT and transformers are tested in the first cell, from directories prepended to its path.

Each cell is a virtual environment of about 6 GB under build/matrix. Passed tests are cached per wheel, so an
interrupted run resumes. "Newest" is resolved when a cell is created; remove build/matrix to resolve it again.
"""

from __future__ import annotations

import argparse
import glob
import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FOLDER = ROOT / "build" / "matrix"
OLDEST_TORCH = "torch==2.11.0"
TESTS = ["tests/ops/test_ops.py", "tests/backend/test_backend.py", "tests/pool/test_pool.py"]
# Older package versions to test, oldest supported first, and the tests to run on each.
PEFT_TESTS = (
    "tests/pool/test_config.py",
    "tests/pool/test_pool.py",
    "tests/pool/test_pool_training.py",
    "tests/pool/test_export.py",
)
OLDER = {
    "peft==0.20.0": PEFT_TESTS,
    "peft==0.21.0": PEFT_TESTS,
    "transformers==5.5.4": ("tests/pool/test_trainer.py", "tests/backend/test_backend.py"),
}
# The wheel's source files.
SOURCES = (
    "Cargo.toml",
    "Cargo.lock",
    "build.rs",
    "pyproject.toml",
    "src/**/*",
    "cpp/**/*",
    "kernels/**/*",
    *(f"python/**/*.{suffix}" for suffix in "py* css csv html ini jinja json md mplstyle".split()),
)


class MatrixError(Exception):
    """A failed step of the matrix."""


def say(text: str) -> None:
    print(f"matrix: {text}", flush=True)


def run(*command: str | Path, **kwargs) -> None:
    # Test the wheel only: the checkout must not be importable through PYTHONPATH.
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    environment.setdefault("OMP_WAIT_POLICY", "passive")  # as make test does
    done = subprocess.run([str(part) for part in command], cwd=ROOT, env=environment, **kwargs)
    if done.returncode:
        raise MatrixError(f"{' '.join(str(part) for part in command[:6])} ... exited with {done.returncode}.")


def write(file: Path, facts: dict) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.with_suffix(".new").write_text(json.dumps(facts, indent=1))
    file.with_suffix(".new").replace(file)


def read(file: Path) -> dict:
    try:
        return json.loads(file.read_text())
    except (OSError, ValueError):
        return {}


def digest(paths: list[Path]) -> str:
    total = hashlib.sha256()
    for path in sorted(path for path in paths if path.is_file()):
        total.update(f"{path.relative_to(ROOT)}\0{path.stat().st_size}\0".encode() + path.read_bytes())
    return total.hexdigest()


# ---- the wheel -------------------------------------------------------------------------------------------------------


def build_wheel() -> Path:
    """Return the wheel for the current sources, building it if needed."""
    stamp, folder = FOLDER / "wheel.json", FOLDER / "wheel"
    sources = digest([path for pattern in SOURCES for path in ROOT.glob(pattern)])
    facts = read(stamp)
    if facts.get("sources") != sources or not (folder / facts.get("wheel", "none")).is_file():
        say("building the wheel")
        shutil.rmtree(folder, ignore_errors=True)
        run(sys.executable, "-m", "maturin", "build", "--release", "--out", folder)
        facts = {"sources": sources, "wheel": next(folder.glob("*.whl")).name}
        write(stamp, facts)
    say(f"using wheel: {facts['wheel']}")
    return folder / facts["wheel"]


# ---- the cells -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Cell:
    python: str
    version: tuple[int, int]
    torch: str

    @property
    def name(self) -> str:
        which = "oldest" if self.torch == OLDEST_TORCH else "newest"
        return f"python{self.version[0]}.{self.version[1]}-{which}-torch"


def find_pythons() -> dict[tuple[int, int], str]:
    """One interpreter of each version from 3.10 to 3.14, on PATH or under pyenv."""
    names = [f"python3.{minor}" for minor in range(10, 15)] + ["python3"]
    pyenv = os.environ.get("PYENV_ROOT", os.path.expanduser("~/.pyenv"))
    found = {}
    for candidate in [*names, *sorted(glob.glob(f"{pyenv}/versions/3.*/bin/python")), sys.executable]:
        code = "import sys, venv, ensurepip; print(*sys.version_info[:2], sys._base_executable or sys.executable)"
        try:
            answer = subprocess.run([candidate, "-c", code], capture_output=True, text=True, check=True).stdout
        except (OSError, subprocess.CalledProcessError):
            continue
        major, minor, path = answer.split(maxsplit=2)
        version = (int(major), int(minor))
        if (3, 10) <= version <= (3, 14):
            found.setdefault(version, path.strip())
    return found


def choose_cells(everything: bool) -> list[Cell]:
    pythons = find_pythons()
    if len(pythons) < 2:
        have = ", ".join("{}.{}".format(*version) for version in pythons) or "none"
        raise MatrixError(f"Two Pythons of different versions from 3.10 to 3.14 are required; found: {have}.")
    oldest, newest = min(pythons), max(pythons)
    cells = [Cell(pythons[oldest], oldest, OLDEST_TORCH), Cell(pythons[newest], newest, "torch")]
    if everything:
        cells += [Cell(pythons[oldest], oldest, "torch"), Cell(pythons[newest], newest, OLDEST_TORCH)]
    return cells


def prepare(cell: Cell, wheel: Path) -> Path:
    """Create the cell's environment, install the wheel and return the environment's Python."""
    folder = FOLDER / cell.name
    python, stamp = folder / "bin" / "python", folder / "cell.json"
    facts = read(stamp)
    pip = [python, "-m", "pip", "--disable-pip-version-check", "--quiet", "install"]
    if not facts:
        say(f"{cell.name}: creating the environment")
        run(cell.python, "-m", "venv", folder)
        run(*pip, "--upgrade", "pip")
        run(*pip, "--upgrade", cell.torch, "pytest", "pytest-timeout", "parameterized", "scipy")
    if facts.get("wheel") != digest([wheel]):
        run(*pip, wheel)  # with its dependencies; the installed torch satisfies them
        run(*pip, "--force-reinstall", "--no-deps", wheel)
        write(stamp, {"wheel": digest([wheel])})
    return python


def check(cell: Cell, wheel: Path) -> str:
    python = prepare(cell, wheel)
    code = (
        "import sys, torch, tsugi_kpool; print(torch.__version__, sys.version.split()[0]);"
        "assert tsugi_kpool.__file__.startswith(sys.prefix), tsugi_kpool.__file__"
    )
    versions = subprocess.run([python, "-I", "-c", code], capture_output=True, text=True)
    if versions.returncode:
        raise MatrixError(f"{cell.name}: the wheel does not import: {versions.stderr.strip().splitlines()[-1]}")
    torch, version = versions.stdout.split()
    key = {"torch": torch}

    def test() -> None:
        run(python, "-m", "tsugi_kpool", "doctor")
        run(python, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "pythonpath=tests", *TESTS)

    return once(f"torch {torch}, Python {version}", FOLDER / cell.name / "passed.json", wheel, key, test)


def check_older(cell: Cell, wheel: Path, package: str, tests: Sequence[str]) -> str:
    """Run tests in a cell against an older version of one package."""
    python, folder = prepare(cell, wheel), FOLDER / cell.name / package.replace("==", "-")
    name = f"{package}, Python {'.'.join(map(str, cell.version))}"
    return once(name, folder / "passed.json", wheel, {}, lambda: run_on(python, folder, package, tests))


def once(name: str, stamp: Path, wheel: Path, key: dict, test: Callable[[], None]) -> str:
    """Run the tests unless their current version has already passed for this wheel."""
    key = {**key, "wheel": digest([wheel]), "tests": digest(list((ROOT / "tests").rglob("*.py")))}
    if read(stamp) == key:
        return f"{name}: passed before"
    say(f"{name}: testing")
    test()
    write(stamp, key)
    return f"{name}: passed"


def run_on(python: str | Path, folder: Path, package: str, tests: Sequence[str], *paths: Path) -> None:
    """Run tests against a package version that is installed into ``folder`` if needed and put first on the path.

    Args:
        paths: directories of modules that the environment lacks.
    """
    module = package.partition("=")[0]
    if not (folder / module).is_dir():
        pip = [python, "-m", "pip", "--disable-pip-version-check", "--quiet", "install"]
        run(*pip, *(["--no-deps"] if module == "peft" else []), "--target", folder, package)  # PEFT would pull in torch
    behind = [str(path) for path in (ROOT, *paths)]
    code = (
        f"import sys; sys.path[:0] = [{str(folder)!r}, {str(ROOT / 'tests')!r}]; sys.path += {behind!r};"
        f"import {module}, pytest; assert {module}.__file__.startswith({str(folder)!r}), {module}.__file__;"
        f"sys.exit(pytest.main(['-q', '-p', 'no:cacheprovider', '-o', 'pythonpath=', *{list(tests)!r}, '-k', 'not stock']))"
    )
    run(python, "-c", code)


def audit(wheel: Path) -> str:
    """Check that the binary imports only stable-ABI symbols from torch and Python."""
    tool = Path(sys.executable).parent / "torch-abi-audit"
    if not tool.exists():
        raise MatrixError("torch-abi-audit is not installed: it needs an environment of Python 3.11 or newer.")
    folder = FOLDER / "audit"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.unpack_archive(wheel, folder, "zip")
    run(tool, "--check", "both", folder / "tsugi_kpool")
    return "torch-abi-audit: passed"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--all", action="store_true", help="test all four combinations of Python and torch")
    options = parser.parse_args()
    try:
        cells = choose_cells(options.all)
        wheel = build_wheel()
        results = [audit(wheel), *(check(cell, wheel) for cell in cells)]
        results += [check_older(cells[0], wheel, package, tests) for package, tests in OLDER.items()]
    except MatrixError as error:
        print(f"matrix: {error}", file=sys.stderr)
        return 1
    for line in results:
        say(line)
    return 0


if __name__ == "__main__":
    sys.exit(main())
