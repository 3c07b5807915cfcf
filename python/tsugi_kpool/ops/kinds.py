"""Run the self-test for a GPU model in a subprocess, and cache its verdicts on disk.

An illegal memory access disables CUDA for the whole process, including PEFT's layers, so the first run on a GPU model must not
happen in the user's process. Verdicts are stored in ``~/.cache/tsugi-kpool`` (``XDG_CACHE_HOME``), one file per combination of
device, driver, torch version, build and self-test.
"""

import contextlib
import hashlib
import io
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import torch

from ..util import system
from . import varlen
from .selftest_cases import LORA, Verdict, native_library
from .selftest_families import FAMILIES

PACKAGE = Path(__file__).resolve().parents[1]
TIME_LIMIT_S = 300.0  # the first call on a device can take a minute
#: The limit on a GPU for which the driver must compile the kernels. It keeps nothing of a compilation that is cut short.
COMPILING_LIMIT_S = 1800.0

#: In-process cache by file and family, which also covers files that cannot be written.
_known: dict[tuple[Path, str], Verdict] = {}


def verdict_on(device: torch.device, family: str = LORA) -> Verdict | None:
    """Return the cached verdict for this GPU model, or run the self-test. Return None if the subprocess gives no verdict."""
    kind = _kind(device)
    digest = hashlib.blake2b(json.dumps(kind).encode(), digest_size=8).hexdigest()
    path = cache_folder() / f"{re.sub('[^A-Za-z0-9]+', '-', kind['device'])}-{digest}.json"
    if (path, family) in _known:
        return _known[path, family]

    with _locked(path) as file:
        stored = _read(file)
        faults, slower, timed_out = stored.get("faults", {}), stored.get("slower", {}), stored.get("timed_out", [])
        found = {name: Verdict(fault, lasting=True, slower=slower.get(name, {})) for name, fault in faults.items()}
        if family not in found:
            # A subprocess takes seconds to start, so it also tests the other families.
            others = [name for name in _families() if name not in (family, *found, *timed_out)]
            _announce(device, kind["device"], path)
            try:
                found |= _run_subprocess(device, kind["device"], [family, *others])
                faults = {name: verdict.fault for name, verdict in found.items() if verdict.lasting}
            except subprocess.TimeoutExpired:
                # One timeout may be due to load, so it disables the kernels only in this process.
                limit = _time_limit(device)
                fault = f"the self-test of the {family} kernels timed out on {kind['device']} after {limit:.0f} s"
                if family in timed_out:
                    fault = faults[family] = f"{fault}, twice; delete {path} to run it again"
                found[family], timed_out = Verdict(fault, lasting=True), sorted({*timed_out, family})
            slower = {name: verdict.slower for name, verdict in found.items() if verdict.slower}
            _write(file, {**kind, "faults": faults, "slower": slower, "timed_out": timed_out})

    _known.update({(path, name): verdict for name, verdict in found.items() if verdict.lasting})
    return found.get(family)


def _announce(device: torch.device, name: str, path: Path) -> None:
    message = f"tsugi_kpool: testing and timing the kernels on {name}. The result is kept in {path.parent}."
    if _needs_compiling(device):
        message += " The driver must first compile them for this GPU, which may take several minutes."
    print(message, file=sys.stderr, flush=True)


def _time_limit(device: torch.device) -> float:
    return COMPILING_LIMIT_S if _needs_compiling(device) else TIME_LIMIT_S


def _needs_compiling(device: torch.device) -> bool:
    """Return whether this GPU is newer than all machine code in the library."""
    library = native_library()
    if not (library and library.build_info()["cuda_kernels"] and torch.cuda.is_available()):
        return False
    built = {int(architecture.strip("sm_a")) // 10 for _, architecture, *_ in library.kernel_resources()}
    return torch.cuda.get_device_capability(device)[0] > max(built)


def _families() -> Sequence[str]:
    """Return the families that this build can run. The attention kernels are torch's."""
    library = native_library()
    return [*FAMILIES] if library and library.build_info()["cuda_kernels"] else ["attention"]


def _kind(device: torch.device) -> dict[str, str]:
    """Return everything that a verdict depends on."""
    driver = system.nvidia_driver()
    files = [Path(str(module.__file__)) for module in (varlen, native_library()) if module]
    files += sorted(Path(__file__).parent.glob("selftest_*.py"))
    build = hashlib.blake2b(b"".join(map(Path.read_bytes, files)), digest_size=16).hexdigest()
    return {"device": torch.cuda.get_device_name(device), "driver": driver, "torch": torch.__version__, "build": build}


def cache_folder() -> Path:
    """Return this package's per-user cache folder."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path("~/.cache").expanduser()) / "tsugi-kpool"


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[IO[str]]:
    """Open and lock the file, so that only one of many ranks runs the test. Yield a buffer if it cannot be created."""
    with contextlib.ExitStack() as stack:
        file: IO[str] = io.StringIO()
        with contextlib.suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            file = stack.enter_context(path.open("a+"))
            system.lock(file)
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


def _run_subprocess(device: torch.device, name: str, families: Sequence[str]) -> dict[str, Verdict]:
    """Test these families in order, and return the verdicts up to the first one that ends the subprocess.

    Raises:
        subprocess.TimeoutExpired: If the first family has no verdict in time.
    """
    if not sys.executable:  # embedded Python
        return {}
    paths = os.pathsep.join(map(os.path.abspath, sys.path))
    # Keep torch from autoloading extensions, including ours, which may patch PEFT.
    environment = {**os.environ, "PYTHONPATH": paths, "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    command = [sys.executable, "-m", "tsugi_kpool.ops.selftest_families", str(device), *families]
    limit = _time_limit(device)
    try:
        done = subprocess.run(command, env=environment, cwd=PACKAGE.parent, capture_output=True, timeout=limit)
    except subprocess.TimeoutExpired as timeout:
        if found := _verdicts_in(timeout.stdout or b"", name):
            return found
        raise
    except OSError:
        return {}

    found = _verdicts_in(done.stdout, name)
    how = system.crash_of(done.returncode)
    has_crashed = how and b"bad_alloc" not in done.stderr  # C++ aborts without memory
    if has_crashed and not found:  # a later family may have crashed because of an earlier one, and gets its own run
        return {families[0]: Verdict(f"the self-test of the {families[0]} kernels crashed on {name} with {how}", True)}
    return found


def _verdicts_in(output: bytes, name: str) -> dict[str, Verdict]:
    found = {}
    for line in output.splitlines():
        with contextlib.suppress(ValueError, KeyError, TypeError):  # other libraries print too
            answer = json.loads(line)
            if answer["name"] == name:  # the subprocess may see different devices, and so have tested another one
                found[answer["family"]] = Verdict(answer["fault"], answer["lasting"], slower=answer.get("slower", {}))
    return found
