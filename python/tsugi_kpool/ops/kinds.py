"""Run the self-test for a GPU model in a subprocess, and cache the verdict on disk.

An illegal memory access disables CUDA for the whole process, including PEFT's layers, so the first run on a GPU model must not
happen in the user's process. Verdicts are stored in ``~/.cache/tsugi-kpool`` (``XDG_CACHE_HOME``), one file per combination of
device, driver, torch version and build.
"""

import contextlib
import hashlib
import io
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import torch

from .. import ops
from .selftest_cases import Verdict

PACKAGE = Path(__file__).resolve().parents[1]
DRIVER = Path("/proc/driver/nvidia/version")
TIME_LIMIT_S = 300.0  # the first call on a device can take a minute

#: Signals that mean a crash. Others, such as SIGKILL and SIGTERM, come from outside and say nothing about the device.
CRASHES = [each for each in signal.Signals if each.name in ("SIGSEGV", "SIGABRT", "SIGBUS", "SIGILL", "SIGFPE")]

#: In-process cache by file, which also covers files that cannot be written.
_known: dict[Path, Verdict] = {}


def verdict_on(device: torch.device) -> Verdict | None:
    """Return the cached verdict for this GPU model, or run the self-test. Return None if the subprocess gives no verdict."""
    kind = _kind(device)
    digest = hashlib.blake2b(json.dumps(kind).encode(), digest_size=8).hexdigest()
    path = cache_folder() / f"{re.sub('[^A-Za-z0-9]+', '-', kind['device'])}-{digest}.json"
    if path in _known:
        return _known[path]
    with _locked(path) as file:
        stored = _read(file)
        try:
            verdict = Verdict(stored["fault"], True) if "fault" in stored else _run_subprocess(device, kind["device"])
        except subprocess.TimeoutExpired:
            # One timeout may be due to load, so it disables the kernels only in this process.
            fault = f"the self-test timed out on {kind['device']} after {TIME_LIMIT_S:.0f} s"
            if stored.get("timed_out"):
                fault += f", twice; delete {path} to run it again"
            _write(file, {**kind, "fault": fault} if stored.get("timed_out") else {**kind, "timed_out": True})
            verdict = Verdict(fault, lasting=True)
        else:
            if "fault" not in stored and verdict is not None and verdict.lasting:
                _write(file, {**kind, "fault": verdict.fault})
    if verdict is not None and verdict.lasting:
        _known[path] = verdict
    return verdict


def _kind(device: torch.device) -> dict[str, str]:
    """Return everything that a verdict depends on."""
    driver = DRIVER.read_text().splitlines()[0] if DRIVER.exists() else ""
    build = hashlib.blake2b(Path(ops.native.__file__).read_bytes(), digest_size=16).hexdigest()
    return {"device": torch.cuda.get_device_name(device), "driver": driver, "torch": torch.__version__, "build": build}


def cache_folder() -> Path:
    """Return this package's per-user cache folder."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path("~/.cache").expanduser()) / "tsugi-kpool"


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[IO[str]]:
    """Open and lock the file, so that only one of many ranks runs the test. Yield a buffer if it cannot be created."""
    import fcntl  # not on Windows, which has no kernels to test

    with contextlib.ExitStack() as stack:
        file: IO[str] = io.StringIO()
        with contextlib.suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            file = stack.enter_context(path.open("a+"))
            fcntl.flock(file, fcntl.LOCK_EX)
        yield file


def _read(file: IO[str]) -> dict[str, Any]:
    file.seek(0)
    try:
        return {**json.load(file)}
    except (ValueError, TypeError):  # empty or truncated
        return {}


def _write(file: IO[str], entry: dict[str, Any]) -> None:
    with contextlib.suppress(OSError):  # the disk may be full
        file.truncate(0)
        file.write(json.dumps(entry, indent=1) + "\n")
        file.flush()


def _run_subprocess(device: torch.device, name: str) -> Verdict | None:
    if not sys.executable:  # embedded Python
        return None
    paths = os.pathsep.join(map(os.path.abspath, sys.path))
    # Keep torch from autoloading extensions, including ours, which may patch PEFT.
    environment = {**os.environ, "PYTHONPATH": paths, "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    command = [sys.executable, "-m", "tsugi_kpool.ops.selftest_cases", str(device)]
    try:
        done = subprocess.run(
            command, env=environment, cwd=PACKAGE.parent, capture_output=True, text=True, timeout=TIME_LIMIT_S
        )
    except OSError:
        return None
    if -done.returncode in CRASHES and "bad_alloc" not in done.stderr:  # C++ aborts when it runs out of memory
        return Verdict(f"the self-test crashed on {name} with {signal.Signals(-done.returncode).name}", lasting=True)
    try:
        answer = json.loads(done.stdout.splitlines()[-1])
    except (ValueError, IndexError):
        return None
    # The subprocess may see different devices, and so have tested another one.
    return Verdict(answer["fault"], answer["lasting"]) if answer["name"] == name else None
