"""Test the kernels once per device before any layer uses them.

Kernel selection depends on the hardware, and no build has run on all of it. If the kernels fail or disagree with plain torch in
float64, layers on that device fall back to PEFT. The cases are in ``selftest_cases.py``. GPUs are tested in a subprocess where
possible (``kinds.py``).

The test is isolated from its caller:

- It runs in its own thread, because inference mode, autocast, dispatch and function modes, functorch transforms, tracing and
  saved-tensor hooks are thread-local.
- Its OpenMP threads exit with that thread. If the caller's thread owned them, a later fork would deadlock.
- It calls the backward operators directly, because autograd's device threads would also forbid a later fork.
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

from . import kinds
from .selftest_cases import Verdict, describe, dtype_name, inconclusive, run_selftest

__all__ = ["dtype_name", "fault", "fault_when_compiled", "lasting_fault"]

_WAIT_S = 5.0  # threads normally exit within 30 ms, even under heavy load
_FIRST_BACKOFF_S = 1.0
_thread_ids = itertools.count()


@dataclass(frozen=True)
class _Backoff:
    """A transient failure, which is not retried before ``end``."""

    fault: str | None
    end: float
    seconds: float


#: Permanent verdicts by device; None means passed. There is no lock, which a fork could inherit in the locked state: threads
#: that race both run the test and store the same result.
_faults: dict[torch.device | str, str | None] = {}
_backoffs: dict[torch.device | str, _Backoff] = {}


def fault(device: torch.device | str) -> str | None:
    """Return why the kernels cannot be used on ``device`` now, or None. The first call runs the self-test."""
    if device in _faults:
        return _faults[device]
    backoff = _backoffs.get(device)
    if backoff is not None and time.monotonic() < backoff.end:
        return backoff.fault
    on_cuda = str(device).startswith("cuda")
    verdict = kinds.verdict_on(torch.device(device)) if on_cuda else None
    if verdict is None or not verdict.lasting:  # the subprocess may have lacked memory or access to the device
        if on_cuda and torch.cuda.is_current_stream_capturing():
            # Another thread's allocations would invalidate the capture.
            return inconclusive(device, "a CUDA graph is being captured; run the model once before capturing").fault
        verdict = _run_in_thread(device)
    if verdict.broken:
        raise RuntimeError(
            f'{verdict.fault}. CUDA is now unusable in this process. Restart it with use_backend(model, "peft")'
        )
    if verdict.lasting:
        _faults[device] = verdict.fault
    else:
        seconds = _FIRST_BACKOFF_S if backoff is None else 2 * backoff.seconds
        _backoffs[device] = _Backoff(verdict.fault, time.monotonic() + seconds, seconds)
    return verdict.fault


def lasting_fault(device: torch.device | str) -> str | None:
    """Like :func:`fault`, but return None after a transient failure."""
    fault(device)
    return _faults.get(device)


def fault_when_compiled(device_type: str, index: int | None) -> str | None:
    """Like :func:`lasting_fault`, for traced code. ``torch.compile`` calls it once and treats the result as a constant."""
    return lasting_fault("cpu" if device_type == "cpu" else torch.device(device_type, index or 0))


# Equivalent to torch.compiler.assume_constant_result, without importing the compiler.
fault_when_compiled._dynamo_marked_constant = True  # type: ignore[attr-defined]


def _run_in_thread(device: torch.device | str) -> Verdict:
    outcome: list[Verdict | BaseException] = []

    def run() -> None:
        # Name the OS thread. Threads that it starts, including OpenMP's, inherit the name.
        with contextlib.suppress(OSError):  # Linux only
            Path("/proc/thread-self/comm").write_text(name)
        try:
            outcome.append(run_selftest(torch.device(device)))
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
