"""Settings of Windows for long runs and for its console. On other systems, these functions change nothing."""

import contextlib
import ctypes
from collections.abc import Iterator

_ES_CONTINUOUS, _ES_SYSTEM_REQUIRED = 0x80000000, 0x1
_PROCESS_POWER_THROTTLING, _EXECUTION_SPEED = 4, 0x1
_STD_OUTPUT_HANDLE, _VIRTUAL_TERMINAL_PROCESSING = -11, 0x4
_CURRENT_PROCESS = ctypes.c_void_p(-1)


def _kernel32() -> ctypes.CDLL | None:
    load = getattr(ctypes, "WinDLL", None)
    return load("kernel32") if load else None


@contextlib.contextmanager
def at_full_speed() -> Iterator[None]:
    """Keep Windows from sleeping, and from moving this process to efficiency cores once its window is minimized."""
    kernel32 = _kernel32()
    if kernel32 is None:
        yield
        return

    before = kernel32.SetThreadExecutionState(ctypes.c_uint32(_ES_CONTINUOUS | _ES_SYSTEM_REQUIRED))
    _turn_off_throttling(kernel32, _EXECUTION_SPEED)
    try:
        yield
    finally:
        _turn_off_throttling(kernel32, 0)
        kernel32.SetThreadExecutionState(ctypes.c_uint32(_ES_CONTINUOUS | before))


def _turn_off_throttling(kernel32: ctypes.CDLL, kinds: int) -> None:
    """Windows decides about the other kinds. A version that refuses the call does not throttle."""
    state = (ctypes.c_uint32 * 3)(1, kinds, 0)  # Version, ControlMask and StateMask
    if hasattr(kernel32, "SetProcessInformation"):
        kernel32.SetProcessInformation(_CURRENT_PROCESS, _PROCESS_POWER_THROTTLING, state, ctypes.sizeof(state))


def enable_colors() -> bool:
    """Return whether the terminal shows ANSI colors, for which the older console needs a mode."""
    kernel32 = _kernel32()
    if kernel32 is None:
        return True

    kernel32.GetStdHandle.restype = ctypes.c_void_p
    output, mode = ctypes.c_void_p(kernel32.GetStdHandle(_STD_OUTPUT_HANDLE)), ctypes.c_uint32()
    if not kernel32.GetConsoleMode(output, ctypes.pointer(mode)):
        return False
    return bool(kernel32.SetConsoleMode(output, mode.value | _VIRTUAL_TERMINAL_PROCESSING))
