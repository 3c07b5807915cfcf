"""Validates the release artifacts in dist/: this platform's native wheel, the pure Python wheel and the source distribution.

    make release-check

The last check rebuilds the wheel from the source distribution in another directory and requires identical bytes.
A check that cannot run is reported but does not fail.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

from matrix import MatrixError, audit

ROOT = Path(__file__).resolve().parent.parent
TOOLS = ROOT / "build" / "release-tools" / "bin"
AGAIN = ROOT / "build" / "release"
#: Deliberately not bundled: the extension must use the libtorch that Python has imported.
TORCH = {"libtorch_cpu.so"}


class ReleaseError(Exception):
    """A failed release check."""


def output(*command: str | Path, **kwargs) -> str:
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, cwd=ROOT, **kwargs)
    if done.returncode:
        raise ReleaseError(f"{Path(command[0]).name} failed:\n{(done.stdout + done.stderr).strip()}")
    return done.stdout.strip()


def built(pattern: str) -> Path:
    version = re.search(r'^version = "(.+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE).group(1)
    files = sorted((ROOT / "dist").glob(f"tsugi_kpool-{version}{pattern}"))
    if len(files) != 1:
        raise ReleaseError(
            f"dist/ has {len(files)} files tsugi_kpool-{version}{pattern}: remove dist/ and build again."
        )
    return files[0]


# ---- the checks ------------------------------------------------------------------------------------------------------


def platform_tag(wheel: Path, sdist: Path) -> str:
    seen = json.loads(output(TOOLS / "auditwheel", "show", "--json", wheel))
    if not wheel.stem.endswith(seen["sym_tag"]) or set(seen["external_libs"]) != TORCH:
        raise ReleaseError(
            f"{wheel.name} needs {seen['sym_tag']} and the libraries {list(seen['external_libs'])}: bind the newer symbols "
            "in cpp/old_versions.S."
        )
    return f"auditwheel: {seen['sym_tag']}, matching the file name; external libraries: {', '.join(TORCH)}"


def contents(wheel: Path, sdist: Path) -> str:
    output(TOOLS / "twine", "check", "--strict", wheel, sdist)
    output(TOOLS / "check-wheel-contents", wheel)
    return f"twine, check-wheel-contents: passed; {wheel.stat().st_size / 1e6:.1f} MB"


def pure_python(wheel: Path, sdist: Path) -> str:
    pure = built("-py3-none-any.whl")
    output(TOOLS / "twine", "check", "--strict", pure)
    output(TOOLS / "check-wheel-contents", pure)
    package = [name for name in different(wheel, pure) if name.startswith("tsugi_kpool/")]
    if package != ["tsugi_kpool/_native.abi3.so"]:
        raise ReleaseError(f"{pure.name} and {wheel.name} must differ in the native library only, not in {package}.")
    return f"{pure.name}: the same package without the native library"


def stable_abi(wheel: Path, sdist: Path) -> str:
    return audit(wheel)


def licences(wheel: Path, sdist: Path) -> str:
    output(sys.executable, ROOT / "tools" / "third_party.py", "--check")
    code = "import sys; from cyclonedx.validation.json import JsonStrictValidator as V; from cyclonedx.schema import "
    code += "SchemaVersion as S; sys.exit(str(V(S.V1_5).validate_str(sys.stdin.read()) or '') or 0)"
    with zipfile.ZipFile(wheel) as files:
        names = files.namelist()
        bill = next((name for name in names if name.endswith(".cdx.json")), None)
        if bill is None or not any(name.endswith("THIRD-PARTY.txt") for name in names):
            raise ReleaseError(f"{wheel.name} is missing the files in licenses/.")
        output(TOOLS / "python", "-c", code, input=files.read(bill).decode())
    return "third-party licences and SBOM: present, up to date and valid"


def no_paths(wheel: Path, sdist: Path) -> str:
    with zipfile.ZipFile(wheel) as files:
        for name in files.namelist():
            for path in {str(ROOT), str(Path.home()), sys.prefix}:
                if path.encode() + b"/" in files.read(name):
                    raise ReleaseError(f"{name} in the wheel contains the build machine's path {path}.")
    return "no build paths in the wheel"


def crates(wheel: Path, sdist: Path) -> str:
    if not shutil.which("cargo-deny"):
        return "cargo-deny: NOT RUN, it is not installed (cargo install cargo-deny)"
    output("cargo", "deny", "check", "licenses", "bans", "sources")
    try:
        output("cargo", "deny", "check", "advisories")
    except ReleaseError as error:
        if "fetch" not in str(error):
            raise
        return "cargo-deny: licences, versions and sources passed; advisories NOT CHECKED, the database is unreachable"
    return "cargo-deny: passed"


def workflows(wheel: Path, sdist: Path) -> str:
    output(TOOLS / "zizmor", "--offline", "--no-progress", ROOT / ".github")
    return "zizmor: no vulnerabilities in the build and publish workflows"


def same_bytes(wheel: Path, sdist: Path) -> str:
    shutil.rmtree(AGAIN, ignore_errors=True)
    with tarfile.open(sdist) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # missing in older Pythons
        files.extractall(AGAIN)
    folder = next(AGAIN.iterdir())
    done = subprocess.run(["make", "wheel", f"VENV={sys.prefix}"], cwd=folder, env=without_python_path())
    if done.returncode:
        raise ReleaseError(f"{sdist.name} does not build.")
    again = folder / "dist" / wheel.name
    if again.read_bytes() != wheel.read_bytes():
        raise ReleaseError(f"two builds differ in {', '.join(different(wheel, again))}: {wheel} and {again}.")
    shutil.rmtree(AGAIN)
    return f"{sdist.name} builds the same wheel, byte for byte"


def without_python_path() -> dict[str, str]:
    of_this_make = ("PYTHONPATH", "CARGO_ENCODED_RUSTFLAGS", "MAKEFLAGS")
    return {name: value for name, value in os.environ.items() if name not in of_this_make}


def different(one: Path, other: Path) -> Iterator[str]:
    with zipfile.ZipFile(one) as first, zipfile.ZipFile(other) as second:
        for name in sorted({*first.namelist(), *second.namelist()}):
            if name not in first.namelist() or name not in second.namelist() or first.read(name) != second.read(name):
                yield name


LOOKS: tuple[Callable[[Path, Path], str], ...] = (
    platform_tag,
    contents,
    pure_python,
    stable_abi,
    licences,
    no_paths,
    crates,
    workflows,
    same_bytes,
)


def main() -> int:
    failed = 0
    try:
        files = built(f"-*_{platform.machine()}.whl"), built(".tar.gz")
    except ReleaseError as error:
        print(f"release: {error}", file=sys.stderr)
        return 1
    for look in LOOKS:
        try:
            print(f"release: {look(*files)}", flush=True)
        except (ReleaseError, MatrixError) as error:
            failed = 1
            print(f"release: FAILED: {error}", file=sys.stderr, flush=True)
    return failed


if __name__ == "__main__":
    sys.exit(main())
