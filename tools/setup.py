"""Sets up this checkout: checks prerequisites, installs the virtual environment and builds the native library.

    tools/python tools/setup.py [--venv DIR] [--no-native | --for-wheel | --no-idle-kernels]

Each step writes a stamp on success and is skipped while the stamp is valid, so an interrupted run resumes and a
finished one returns immediately. The environment contains only PyPI packages. The native library is placed in this
checkout's python/tsugi_kpool, so checkouts can share an environment.

Standard library only; it runs before anything is installed.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import fcntl
import hashlib
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TOOLS = ROOT / "tools"
NATIVE = ROOT / "python" / "tsugi_kpool" / "_native.abi3.so"

# uv installs about 7x faster than pip. The fallback is this pip version, which can resume interrupted downloads.
UV = "uv==0.14.1"
PIP = "pip==26.3.1"
# (name, description, pip arguments, files that invalidate the stamp)
STAGES = (
    (
        "torch",
        "torch 2.11.0 and the CUDA compiler (about 2.5 GB to download)",
        ["-r", "requirements-torch.txt", "-c", "requirements.txt"],
        ["requirements-torch.txt"],
    ),
    ("packages", "PEFT, transformers and the test dependencies", ["-r", "requirements.txt"], ["requirements.txt"]),
    (
        "data",
        "the demo's data and the sibling packages",
        ["--no-deps", "-r", "requirements-data.txt"],
        ["requirements-data.txt"],
    ),
)
#: The stages for `make wheel`: torch's headers, without its runtime dependencies.
FOR_WHEEL = (
    (
        "torch",
        "torch's headers, the CUDA compiler and maturin (about 0.8 GB to download)",
        [
            "--no-deps",
            "-r",
            "requirements-torch.txt",
            "nvidia-cuda-runtime==13.0.96",
            "maturin",
            "-c",
            "requirements.txt",
        ],
        ["requirements-torch.txt"],
    ),
)
VENV_GB, WHEEL_GB, TARGET_GB = 7, 3, 2


class SetupError(Exception):
    """A setup failure, with one problem per line."""


def say(text: str) -> None:
    print(f"setup: {text}", file=sys.stderr, flush=True)


def run(command: list[str | Path], **kwargs) -> subprocess.CompletedProcess:
    return subprocess.run([str(part) for part in command], **kwargs)


def output(command: list[str | Path]) -> str:
    """Return a command's output, or an empty string if it is missing or fails."""
    try:
        return run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return ""


# ---- prerequisites ---------------------------------------------------------------------------------------------------


def missing_prerequisites(venv: Path, venv_gb: int = VENV_GB) -> list[str]:
    """Return one message per missing prerequisite, each with what to install."""
    missing = []
    system, machine = platform.system(), platform.machine()
    if system != "Linux" or machine not in ("x86_64", "aarch64"):
        return [
            f"This machine is {system} on {machine}, but the native library needs Linux on x86-64 or aarch64: "
            "run `pip install .` for the pure Python build."
        ]
    libc = c_library()
    if not libc.startswith("glibc") or numbers(libc) < (2, 28):
        missing.append(f"This system has {libc}: torch's packages need glibc 2.28 or newer.")
    if not (venv / "bin" / "python").exists():
        try:
            import ensurepip  # noqa: F401
            import venv as _  # noqa: F401
        except ImportError:
            package = "python{}.{}-venv".format(*sys.version_info)
            missing.append(
                f"Python's venv module is missing: install it (on Debian or Ubuntu: apt-get install {package})."
            )
    missing += missing_rust() + missing_compiler()
    missing += missing_space(venv, venv_gb)
    return missing


def c_library() -> str:
    try:
        return os.confstr("CS_GNU_LIBC_VERSION") or "another C library"
    except (OSError, ValueError):
        return "another C library"


def missing_rust() -> list[str]:
    wanted = re.search(r'^rust-version\s*=\s*"([\d.]+)"', (ROOT / "Cargo.toml").read_text(), re.M).group(1)
    for tool in ("cargo", "rustc"):
        version = output([tool, "--version"])
        if not version:
            return [f"{tool} was not found: install Rust {wanted} or newer (https://rustup.rs)."]
    found = version.split()[1]
    if numbers(found) < numbers(wanted):
        return [f"rustc {found} is too old: install Rust {wanted} or newer (rustup update stable)."]
    return []


def missing_compiler() -> list[str]:
    if NATIVE.exists():
        return []  # a previous build succeeded; cargo reports any later problem
    advice = "install one, and name it in CXX if it is not c++ (on Debian or Ubuntu: apt-get install g++)."
    compiler = os.environ.get("CXX", "c++")
    if not shutil.which(compiler.split()[0]):
        return [f"No C++ compiler was found as {compiler}: {advice}"]
    missing = []
    if not shutil.which("cc"):
        missing.append(
            "No linker was found as cc, which Rust needs: install one (on Debian or Ubuntu: apt-get install gcc)."
        )
    source = "#include <concepts>\n#include <string>\nint main() { std::integral auto zero = 0; return zero; }\n"
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder) / "program.cpp"
        program.write_text(source)
        command = [*compiler.split(), "-std=c++20", program, "-o", program.with_suffix("")]
        if run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).returncode:
            missing.append(
                f"The C++ compiler {compiler} cannot build a C++20 program: {advice.replace('one', 'g++ 11', 1)}"
            )
    return missing


def existing(folder: Path) -> Path:
    """Return the directory, or its nearest existing ancestor."""
    folder = folder.absolute()
    while not folder.exists():
        folder = folder.parent
    return folder


def one_disk(*folders: Path) -> bool:
    return len({existing(folder).stat().st_dev for folder in folders}) == 1


def missing_space(venv: Path, venv_gb: int = VENV_GB) -> list[str]:
    """Check the disk space for the remaining steps. Directories on one file system share its free space."""
    wanted: dict[int, list] = {}

    def want(folder: Path, gigabytes: int) -> None:
        folder = existing(folder)
        entry = wanted.setdefault(folder.stat().st_dev, [folder, 0])
        entry[1] += gigabytes

    if not stamp_file(venv, "torch").exists():
        want(venv, venv_gb)
        if not one_disk(venv, package_cache(venv)):
            want(package_cache(venv), venv_gb)
    if not NATIVE.exists():
        want(target_dir(), TARGET_GB)
    missing = []
    for folder, gigabytes in wanted.values():
        free = shutil.disk_usage(folder).free / 1e9
        if free < gigabytes:
            remedy = "free some space, or set VENV to a folder on a larger disk"
            missing.append(f"{folder} has {free:.1f} GB free and setup needs {gigabytes} GB there: {remedy}.")
    return missing


def numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:3])


# ---- the virtual environment -----------------------------------------------------------------------------------------


def stamp_file(venv: Path, stage: str) -> Path:
    return venv / ".setup" / f"{stage}.json"


def installed(venv: Path) -> set[str]:
    """Return the installed packages as the names of their name-version.dist-info directories."""
    return {path.name for path in venv.glob("lib/python3.*/site-packages/*.dist-info")}


def pinned(venv: Path, names: list[str]) -> list[str]:
    """Return the installed packages that these requirements files list."""
    text = "\n".join((TOOLS / name).read_text() for name in names)
    wanted = {normal(name) for name in re.findall(r"^([\w.-]+)==", text, re.M)}
    return sorted(folder for folder in installed(venv) if normal(folder.rsplit("-", 2)[0]) in wanted)


def normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def digest(names: list[str]) -> str:
    return hashlib.sha256(b"\0".join((TOOLS / name).read_bytes() for name in names)).hexdigest()


def holds(venv: Path, stage: str, files: list[str]) -> bool:
    """Return whether a stage completed with these files and its packages are still installed at the same versions."""
    try:
        stamp = json.loads(stamp_file(venv, stage).read_text())
        return stamp["files"] == digest(files) and installed(venv).issuperset(stamp["installed"])
    except (OSError, ValueError, KeyError):
        return False


def make_environment(venv: Path) -> None:
    python = venv / "bin" / "python"
    if not output([python, "-m", "pip", "--version"]):
        foreign = [path for path in venv.iterdir() if path.name != ".setup"]
        if foreign and not (venv / "pyvenv.cfg").exists():
            raise SetupError(
                f"VENV={venv} contains other files and is not a virtual environment: use an empty or new directory."
            )
        say(f"creating a virtual environment in {venv}")
        if run([sys.executable, "-m", "venv", venv]).returncode:
            raise SetupError(
                f"Could not create the virtual environment in {venv}: remove that directory and try again."
            )
    version = output([python, "-c", "import sys; print(*sys.version_info[:2])"])
    if not (3, 10) <= numbers(version) <= (3, 14):
        raise SetupError(f"VENV={venv} has Python {version.replace(' ', '.')}: torch 2.11.0 needs 3.10 to 3.14.")


def fill_environment(venv: Path, meanwhile: contextlib.AbstractContextManager, stages: tuple = STAGES) -> None:
    """Install missing packages. The ``meanwhile`` context is active during the installation."""
    if (venv / "bin" / "python").exists() and all(holds(venv, stage, files) for stage, _, _, files in stages):
        return
    make_environment(venv)
    forget_half_installed(venv)
    pip = [venv / "bin" / "python", "-m", "pip", "--disable-pip-version-check", "--no-input", "install"]
    with meanwhile:
        has_uv = run([*pip, "--quiet", "--retries", "1", UV], stderr=subprocess.DEVNULL).returncode == 0
        for stage, what, arguments, files in stages:
            if holds(venv, stage, files):
                continue
            say(f"installing {what}")
            if not (has_uv and install_with_uv(venv, arguments)):
                run([*pip, "--quiet", PIP])
                quiet = [] if sys.stderr.isatty() else ["--quiet"]
                if run([*pip, *quiet, *arguments], cwd=TOOLS).returncode:
                    why = why_pip_failed(pip, venv)
                    raise SetupError(f"pip could not install {what}: {why}; the next run resumes here.")
            stamp = {"files": digest(files), "installed": pinned(venv, files)}
            file = stamp_file(venv, stage)
            file.with_suffix(".new").write_text(json.dumps(stamp, indent=1))
            file.with_suffix(".new").replace(file)


def install_with_uv(venv: Path, arguments: list[str]) -> bool:
    """Install with uv from pip's configured index, and return whether it succeeded."""
    settings = pip_settings(output([venv / "bin" / "python", "-m", "pip", "config", "list"]))
    command: list[str | Path] = [venv / "bin" / "uv", "pip", "install", "--python", venv / "bin" / "python"]
    command += ["--index-strategy", "unsafe-best-match"]  # like pip, pick the best version across all indexes
    for name, option in UV_OPTIONS.items():
        for value in settings.get(name, []):
            command += [option, value]
    if not sys.stderr.isatty():
        command.append("--quiet")
    cache = package_cache(venv)
    command += ["--cache-dir", cache, "--link-mode", "hardlink" if one_disk(venv, cache) else "copy"]
    environment = dict(os.environ)
    for certificates in settings.get("cert", []):
        environment["SSL_CERT_FILE"] = certificates
    for proxy in settings.get("proxy", []):
        environment["ALL_PROXY"] = proxy
    try:
        return run([*command, *arguments], cwd=TOOLS, env=environment).returncode == 0
    except OSError:  # uv does not run on this system
        return False
    finally:
        if venv in cache.parents:
            shutil.rmtree(cache, ignore_errors=True)


# Maps pip settings to uv options.
UV_OPTIONS = {
    "index-url": "--default-index",
    "extra-index-url": "--index",
    "find-links": "--find-links",
    "trusted-host": "--allow-insecure-host",
}


def pip_settings(listed: str) -> dict[str, list[str]]:
    """Parse ``pip config list`` into lists of values. As in pip, environment variables override files."""
    found = {}
    for kind in ("global", "install", ":env:"):
        for name, value in re.findall(rf"^{kind}\.([\w-]+)=(.*)$", listed, re.M):
            found[name] = str(ast.literal_eval(value)).split()
    return found


def package_cache(venv: Path) -> Path:
    """Return uv's shared cache directory, or a private one if that is not writable."""
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    cache = Path(os.environ.get("UV_CACHE_DIR") or home / "uv")
    return cache if os.access(existing(cache), os.W_OK) else venv / ".setup" / "cache"


def show_checkout(venv: Path) -> None:
    """Add the package to the path of the checkout's own environment, so that PYTHONPATH is not needed.

    An external environment may serve several checkouts and is left unchanged. The path is relative, so the checkout
    can be moved and can have any name.
    """
    if venv.parent != ROOT:
        return
    for folder in venv.glob("lib/python3.*/site-packages"):
        file, line = folder / "tsugi_kpool_checkout.pth", os.path.relpath(ROOT / "python", folder) + "\n"
        if not file.exists() or file.read_text() != line:
            file.write_text(line)


def why_pip_failed(pip: list[str | Path], venv: Path) -> str:
    """Diagnose the two most common pip failures, which are hard to spot in its output."""
    if shutil.disk_usage(venv).free < 1e8:
        return f"the disk of {venv} is full"
    once = ["--retries", "0", "--timeout", "10", "--quiet", "--no-deps", "--dry-run", "--ignore-installed", PIP]
    if run([*pip, *once], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).returncode:
        return "the package index cannot be reached; behind a proxy set HTTPS_PROXY, for a mirror set PIP_INDEX_URL"
    return "see pip's output above"


def forget_half_installed(venv: Path) -> None:
    """Remove the metadata of partially installed packages, which pip would otherwise consider installed.

    pip writes INSTALLER after all files of a package.
    """
    for folder in venv.glob("lib/python3.*/site-packages/*.dist-info"):
        if not (folder / "INSTALLER").exists():
            shutil.rmtree(folder)


# ---- the native library ----------------------------------------------------------------------------------------------


def target_dir() -> Path:
    return ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


# Paths that indicate an NVIDIA GPU on Linux and WSL.
DEVICES = (Path("/proc/driver/nvidia"), Path("/dev/dxg"))


def wanted_features(idle_kernels: bool) -> str:
    """Return the cargo features. Without ``idle_kernels``, include CUDA only if a GPU exists or it is already built."""
    device = any(sign.exists() for sign in DEVICES)
    return "extension cuda" if idle_kernels or device or built_features() == "extension cuda" else "extension"


def built_features() -> str:
    """Return the features of the current native library."""
    file = target_dir() / ".setup" / "features"
    return file.read_text() if NATIVE.exists() and file.exists() else ""


def cargo(venv: Path, features: str) -> dict:
    """Return the build's keyword arguments for `run` and Popen."""
    command = ["cargo", "build", "--release", "--features", features]
    return {"args": command, "cwd": ROOT, "env": {**os.environ, "PYO3_PYTHON": str(venv / "bin" / "python")}}


@contextlib.contextmanager
def head_start(venv: Path, features: str):
    """Build the crates that do not need torch in the background while packages install. build_native continues."""
    if NATIVE.exists():
        yield
        return
    build = cargo(venv, features)
    build["args"] += ["--quiet", "--keep-going"]
    # Use a new session, so that its compiler processes can be killed with it.
    early = subprocess.Popen(**build, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(early.pid, signal.SIGTERM)
        early.wait()


def build_native(venv: Path, features: str) -> None:
    """Run cargo, which returns quickly if nothing changed, and copy the library if it is new."""
    python = venv / "bin" / "python"
    build = cargo(venv, features)
    # cargo's JSON messages give the library's path, whatever target directory is configured.
    build["args"].append("--message-format=json-render-diagnostics")
    same = built_features() == features
    if same:
        build["args"].append("--quiet")
    else:
        say(f"building the native library{' and its CUDA kernels' if 'cuda' in features else ''} (several minutes)")
    built = subprocess.run(**build, stdout=subprocess.PIPE, text=True)
    if built.returncode:
        raise SetupError("Could not build the native library: see cargo's output above.")
    library = None
    for line in built.stdout.splitlines():
        message = json.loads(line)
        if message.get("reason") == "compiler-artifact" and "cdylib" in message["target"]["kind"]:
            library = Path(next(name for name in message["filenames"] if name.endswith(".so")))
    if same and NATIVE.stat().st_mtime >= library.stat().st_mtime:
        return
    new = NATIVE.with_suffix(".new")
    shutil.copyfile(library, new)
    new.replace(NATIVE)  # atomic, so running programs keep the old library
    check = "from tsugi_kpool import ops; print(ops.unavailable_reason or '')"
    loaded = run(
        [python, "-c", check], env={**os.environ, "PYTHONPATH": str(ROOT / "python")}, capture_output=True, text=True
    )
    if loaded.returncode or loaded.stdout.strip():
        NATIVE.unlink()
        raise SetupError(f"The native library was built but fails to load: {(loaded.stdout or loaded.stderr).strip()}")
    (target_dir() / ".setup" / "features").write_text(features)


# ---- the command -----------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def alone(file: Path):
    """Hold a lock, so that concurrent setups run one at a time."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("w") as handle:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say(f"waiting for another setup of {file.parent.parent}")
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--venv", type=Path, default=ROOT / ".venv", help="the virtual environment (default: .venv in the checkout)"
    )
    library = parser.add_mutually_exclusive_group()
    library.add_argument("--no-native", action="store_true", help="skip the native library, which maturin builds")
    library.add_argument(
        "--for-wheel", action="store_true", help="like --no-native, and install only the wheel's build dependencies"
    )
    library.add_argument("--no-idle-kernels", action="store_true", help="skip the CUDA kernels if there is no GPU")
    arguments = parser.parse_args()
    venv, native = arguments.venv.absolute(), not (arguments.no_native or arguments.for_wheel)
    stages, venv_gb = (FOR_WHEEL, WHEEL_GB) if arguments.for_wheel else (STAGES, VENV_GB)
    try:
        missing = missing_prerequisites(venv, venv_gb)
        if missing:
            raise SetupError("\n".join(missing))
        with alone(venv / ".setup" / "lock"):
            features = wanted_features(not arguments.no_idle_kernels)
            fill_environment(venv, head_start(venv, features) if native else contextlib.nullcontext(), stages)
            show_checkout(venv)
        if native:
            with alone(target_dir() / ".setup" / "lock"):
                build_native(venv, features)
    except SetupError as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        say("interrupted; the next run resumes")
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
