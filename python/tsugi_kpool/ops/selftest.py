"""Test the kernels once per device before any layer uses them.

Kernel selection depends on the hardware, and no build has run on all of it. Kernels that fail or disagree with plain torch in
float64 are not used on that device. A GPU has a verdict for each family of kernels (``selftest_families.py``), and is tested in
a subprocess where possible (``kinds.py``). Kernels that are right but slower than torch have no fault. They are left out only
of the path that was timed (``selftest_times.py``).

The test is isolated from its caller:

- It runs in its own thread, because inference mode, autocast, dispatch and function modes, functorch transforms, tracing and
  saved-tensor hooks are thread-local.
- Its OpenMP threads exit with that thread. If the caller's thread owned them, a later fork would deadlock.
- On the CPU, it calls the backward operators directly, because autograd's device threads would also forbid a later fork.
- It uses its own random generator, and explicit dtypes and devices.

Only faults of the kernels are remembered permanently. After a transient failure, such as running out of memory, the test is
retried with exponential backoff.
"""

import contextlib
import itertools
import threading
import time
from dataclasses import dataclass
from pathlib import Path

import torch

from ..util.warn import warn_user
from . import kinds
from .selftest_cases import LORA, Verdict, describe, dtype_name, inconclusive
from .selftest_families import run_family
from .selftest_times import path_name

__all__ = ["LORA", "dtype_name", "fault", "fault_when_compiled", "is_slower", "lasting_fault", "slowness"]

_WAIT_S = 5.0  # threads normally exit within 30 ms, even under heavy load
_FIRST_BACKOFF_S = 1.0
_thread_ids = itertools.count()


@dataclass(frozen=True)
class _Backoff:
    """A transient failure, which is not retried before ``end``."""

    fault: str | None
    end: float
    seconds: float


#: A device for the LoRA kernels, or else a device and a family.
_Key = torch.device | str | tuple[torch.device | str, str]
#: Permanent verdicts; None means passed. There is no lock, which a fork could inherit in the locked state: threads that race
#: both run the test and store the same result.
_faults: dict[_Key, str | None] = {}
_backoffs: dict[_Key, _Backoff] = {}
#: The times of the slower paths, by device and by their names.
_slower: dict[tuple[torch.device | str, str], str] = {}


def _key(device: torch.device | str, family: str) -> _Key:
    return device if family == LORA else (device, family)


def fault(device: torch.device | str, family: str = LORA) -> str | None:
    """Return why a family of kernels cannot be used on ``device`` now, or None. The first call runs its self-test."""
    key = _key(device, family)
    if key in _faults:
        return _faults[key]
    backoff = _backoffs.get(key)
    if backoff is not None and time.monotonic() < backoff.end:
        return backoff.fault
    on_cuda = str(device).startswith("cuda")
    verdict = kinds.verdict_on(torch.device(device), family) if on_cuda else None
    if verdict is None or not verdict.lasting:  # the subprocess may have lacked memory or access to the device
        if on_cuda and torch.cuda.is_current_stream_capturing():
            # Another thread's allocations would invalidate the capture.
            return inconclusive(device, "a CUDA graph is being captured; run the model once before capturing").fault
        verdict = _run_in_thread(device, family)
    if verdict.broken:
        raise RuntimeError(
            f'{verdict.fault}. CUDA is now unusable in this process. Restart it with use_backend(model, "peft")'
        )
    if verdict.lasting:
        _slower.update({(device, path): times for path, times in verdict.slower.items()})
        _faults[key] = verdict.fault
        if verdict.fault and family != LORA:  # the backend reports on its layers
            warn_user(f"tsugi_kpool falls back to torch: {verdict.fault}")
    else:
        seconds = _FIRST_BACKOFF_S if backoff is None else 2 * backoff.seconds
        _backoffs[key] = _Backoff(verdict.fault, time.monotonic() + seconds, seconds)
    return verdict.fault


def slowness(device: torch.device, family: str, *dtypes: torch.dtype) -> str | None:
    """Return why torch is preferred in these dtypes, or None. Call :func:`fault` first, which also takes the times."""
    return _slower.get((device, path_name(family, dtypes))) if _slower else None


def is_slower(device: torch.device, path: str) -> bool:
    """Like :func:`slowness`, for a family that names its own paths."""
    return (device, path) in _slower


def lasting_fault(device: torch.device | str, family: str = LORA) -> str | None:
    """Like :func:`fault`, but return None after a transient failure."""
    fault(device, family)
    return _faults.get(_key(device, family))


def fault_when_compiled(device_type: str, index: int | None, family: str = LORA) -> str | None:
    """Like :func:`lasting_fault`, for traced code. ``torch.compile`` calls it once and treats the result as a constant."""
    return lasting_fault("cpu" if device_type == "cpu" else torch.device(device_type, index or 0), family)


# Equivalent to torch.compiler.assume_constant_result, without importing the compiler.
fault_when_compiled._dynamo_marked_constant = True  # type: ignore[attr-defined]


def _run_in_thread(device: torch.device | str, family: str) -> Verdict:
    outcome: list[Verdict | BaseException] = []

    def run() -> None:
        # Name the OS thread. Threads that it starts, including OpenMP's, inherit the name.
        with contextlib.suppress(OSError):  # Linux only
            Path("/proc/thread-self/comm").write_text(name)
        try:
            outcome.append(run_family(torch.device(device), family))
        except BaseException as error:
            outcome.append(error)

    name = f"tsugi-try-{next(_thread_ids)}"
    thread = threading.Thread(target=run, name=name)
    try:
        thread.start()
    except RuntimeError as error:  # too many threads, or interpreter shutdown
        return inconclusive(device, str(error))
    thread.join()
    _wait_for_exit(name)
    (result,) = outcome
    if isinstance(result, Exception):
        return inconclusive(device, describe(result))
    if isinstance(result, BaseException):  # such as KeyboardInterrupt
        raise result
    return result


def _wait_for_exit(name: str) -> None:
    """Wait until all OS threads with this name have exited, which happens after ``join`` returns.

    An exiting thread takes MKL's allocator locks, so a child forked at that moment deadlocks in its first matmul. The wait is
    bounded because a library may have started a persistent thread.
    """
    deadline = time.monotonic() + _WAIT_S
    while _is_running(name) and time.monotonic() < deadline:
        time.sleep(0.001)


def _is_running(name: str) -> bool:
    for file in Path("/proc/self/task").glob("*/comm"):
        with contextlib.suppress(OSError):  # the thread has just exited
            if file.read_text().rstrip("\n") == name:
                return True
    return False
