"""Runs Windows's Python under Wine, with torch and the newest Windows wheel in dist/.

    python -m tools.windows.wine -m tsugi_kpool doctor

On first use, Python is installed in build/windows, and Wine's Windows in ~/.cache/tsugi-kpool-wine.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from .programs import (
    BUILD,
    CC,
    CXX,
    PYTHON_VERSION,
    cached,
    install_from_conda_forge,
    install_from_pypi,
    require,
    run,
)
from .wheel import newest_wheel

_HOME = BUILD / "python"
#: Wine links a drive to the root folder, and cargo follows every link in the checkout.
_PREFIX = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "tsugi-kpool-wine"
#: These files are in tools/.
_REQUIREMENTS = ("-r", "windows/packages.txt", "-c", "requirements.txt", "-c", "requirements-torch.txt")
#: Linux allows AMX only on request, which a Windows program does not make. torch's matmuls would crash on it.
_WITHOUT_AMX = {"ONEDNN_MAX_CPU_ISA": "AVX512_CORE_BF16", "MKL_ENABLE_INSTRUCTIONS": "AVX512_E3"}


def windows_path(path: Path) -> str:
    return "Z:" + str(path.absolute()).replace("/", "\\")


def environment() -> dict[str, str]:
    """Return all environment variables of a Windows process, which must not import the checkout's package."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    of_wine = {
        "KMP_AFFINITY": "disabled",  # Intel's OpenMP cannot read Wine's description of the processors
        "LC_ALL": "C.UTF-8",  # the encoding of file names on the Linux side
        "WINEDEBUG": "-all",
        # Open no installer or debugger, and prefer Microsoft's runtime libraries to Wine's.
        "WINEDLLOVERRIDES": (
            "mscoree,mshtml,winedbg.exe,winemenubuilder.exe=;ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b"
        ),
        "WINEPATH": windows_path(_HOME / "Library" / "bin"),
        "WINEPREFIX": str(_PREFIX),
    }
    return _WITHOUT_AMX | inherited | of_wine


def _create_windows() -> None:
    library = _PREFIX / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if library.exists():
        return

    _PREFIX.mkdir(parents=True, exist_ok=True)
    run("wine", "winecfg", "-v", "win10", env=environment())
    if not library.exists():
        require(CXX)
        run(CC, "-shared", "-o", library, Path(__file__).with_name("process_prng.c"))


def _install_python(folder: Path) -> None:
    install_from_conda_forge(folder, "--platform", "win-64", f"python={PYTHON_VERSION}", "vc14_runtime", "vcomp14")
    shutil.rmtree(folder / "lib", ignore_errors=True)  # Windows cannot tell it from Lib


def set_up() -> None:
    """Install whatever is missing or outdated."""
    require("wine")
    _create_windows()
    cached("python", PYTHON_VERSION, _install_python)
    install_from_pypi(_HOME / "Lib" / "site-packages", f"{newest_wheel()}[train]", *_REQUIREMENTS)


def start_python(*arguments: str) -> subprocess.Popen[bytes]:
    """The caller must read its output. Under Wine, Python does not start if a standard stream is a file of Linux."""
    command = ["wine", str(_HOME / "python.exe"), *arguments]
    return subprocess.Popen(
        command,
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        bufsize=0,
    )


def print_output(process: subprocess.Popen[bytes]) -> None:
    while process.stdout and (data := process.stdout.read(4096)):
        sys.stdout.buffer.write(data)
        sys.stdout.flush()


if __name__ == "__main__":
    set_up()
    with start_python(*sys.argv[1:]) as python:
        print_output(python)
    sys.exit(python.returncode)
