"""Cross-builds the Windows wheel into dist/, and checks which DLLs it needs. Run it with ``make wheel-windows``.

torch's stable ABI is C, so MinGW-w64 can link against a torch that Microsoft's compiler built.
"""

import fnmatch
import os
import re
import sys
import tempfile
import zipfile
from pathlib import Path

from .programs import CC, CXX, ROOT, cached, install_from_pypi, output, pinned_torch, require, run

TARGET = "x86_64-pc-windows-gnu"
_WINDOWS_DLLS = ("api-ms-win-core-*", "bcryptprimitives", "kernel32", "msvcrt", "ntdll", "userenv", "ws2_32")
_ALLOWED_DLLS = (*_WINDOWS_DLLS, "python3", "torch_cpu")


def newest_wheel() -> Path:
    return max((ROOT / "dist").glob("*-win_amd64.whl"), key=os.path.getmtime)


def _build() -> None:
    torch = cached("torch", pinned_torch(), lambda folder: install_from_pypi(folder, "--no-deps", pinned_torch()))
    flags = [flag for flag in os.environ.get("CARGO_ENCODED_RUSTFLAGS", "").split("\x1f") if flag]
    flags.append("-Clink-arg=-Wl,--no-insert-timestamp")

    target = TARGET.replace("-", "_")
    variables = {
        "CARGO_ENCODED_RUSTFLAGS": "\x1f".join(flags),
        f"CARGO_TARGET_{target.upper()}_LINKER": CC,
        f"CC_{target}": CC,
        f"CXX_{target}": CXX,
        f"CXXSTDLIB_{target}": "static:-bundle=stdc++",
        "TORCH_DIR": str(torch / "torch"),
    }
    options = "--release", "--target", TARGET, "--out", "dist", "--target-dir", "target/wheel"
    run(sys.executable, "-m", "maturin", "build", *options, env=variables)


def _check_dlls(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive, tempfile.TemporaryDirectory() as folder:
        headers = output("x86_64-w64-mingw32-objdump", "-p", archive.extract("tsugi_kpool/_native.pyd", folder))

    needed = sorted(set(re.findall(r"dll name: (\S+)\.dll", headers.lower())))
    others = [name for name in needed if not any(fnmatch.fnmatch(name, allowed) for allowed in _ALLOWED_DLLS)]
    if others:
        wheel.unlink()
        raise SystemExit(f"{wheel.name} needs DLLs that Windows, Python and torch do not have: {', '.join(others)}")
    print(f"{wheel.relative_to(ROOT)} needs these DLLs: {', '.join(needed)}")


if __name__ == "__main__":
    require(CXX)
    _build()
    _check_dlls(newest_wheel())
