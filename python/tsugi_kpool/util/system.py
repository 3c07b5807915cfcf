"""What differs between Linux, macOS and Windows."""

import contextlib
import ctypes
import io
import os
import platform
import shlex
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable
from pathlib import Path, PureWindowsPath
from typing import IO, TypeVar

_Result = TypeVar("_Result")

_SOURCE = "git+https://github.com/tsugiai/tsugi-kpool"
_LINUX_DRIVER = Path("/proc/driver/nvidia/version")
#: Other signals, such as SIGKILL and SIGTERM, come from outside the process.
_CRASH_SIGNALS = ("SIGSEGV", "SIGABRT", "SIGBUS", "SIGILL", "SIGFPE")
_WINDOWS_CRASHES = {
    0xC0000005: "an access violation",
    0xC000001D: "an illegal instruction",
    0xC0000094: "a division by zero",
    0xC00000FD: "a stack overflow",
    0xC0000374: "a corrupted heap",
    0xC0000409: "an abort",
}
_RETRY_DELAYS_S = (0.001, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)
_M_MMAP_THRESHOLD = -3  # malloc.h: the size from which an allocation is mapped by itself
_SIOCGIFADDR = 0x8915  # linux/sockios.h: the IPv4 address of an interface
_LINK_LOCAL = 0x20  # IPv6 link-local scope; such an address needs an interface suffix


def is_windows() -> bool:
    return sys.platform == "win32"


def is_linux() -> bool:
    return sys.platform == "linux"


def is_apple() -> bool:
    return sys.platform == "darwin"


# ---- the native library ----------------------------------------------------------------------------------------------


def has_native_library(package: Path) -> bool:
    return any(package.glob("_native*.pyd" if is_windows() else "_native*.so"))


def how_to_get_kernels(with_cuda: bool) -> str:
    """Return a sentence for the user of the pure Python build."""
    machine = platform.machine()
    if is_windows() and machine == "AMD64":
        return (
            "To get the kernels, run `make wheel-windows` in a checkout on Linux or in WSL, and here: "
            "pip install --force-reinstall --no-deps WHEEL"
        )
    if sys.platform == "linux" and machine in ("x86_64", "aarch64") and platform.libc_ver()[0] == "glibc":
        return (
            "To compile the kernels, which needs a C++ compiler and 10 to 20 CPU minutes, run: "
            f"TSUGI_KPOOL_BUILD={'cuda' if with_cuda else 'cpu'} "
            f"pip install --force-reinstall --no-deps --no-cache-dir {_SOURCE}"
        )
    return "The kernels are not available for this platform"


def nvidia_driver() -> str:
    """Return a text that changes when the driver is updated."""
    with contextlib.suppress(OSError, KeyError):
        if is_windows():
            return f"nvcuda.dll of {Path(os.environ['SYSTEMROOT'], 'System32', 'nvcuda.dll').stat().st_mtime:.0f}"
        return _LINUX_DRIVER.read_text().partition("\n")[0]
    return ""


# ---- memory ----------------------------------------------------------------------------------------------------------


def map_large_allocations() -> None:
    """Make each large tensor return to the system when it is freed, in the whole process. New tensors get slower.

    glibc cannot reuse a freed tensor's aligned memory for one of the same size, which wastes a third of its heap.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 2**22)


# ---- processes and shells --------------------------------------------------------------------------------------------


def crash_of(returncode: int) -> str | None:
    """Return what a process has crashed with, or None if it has exited or was killed."""
    signals = {-each.value: each.name for each in signal.Signals if each.name in _CRASH_SIGNALS}
    return (signals | _WINDOWS_CRASHES).get(returncode)


def command_arguments(command: str) -> str | list[str]:
    """Return a command line as ``subprocess`` takes it. Windows leaves the splitting to the program."""
    return command if is_windows() else shlex.split(command)


def shell_name() -> str:
    name = PureWindowsPath(os.environ.get("SHELL", "")).stem  # accepts both path separators
    if not name and is_windows():
        return "cmd" if "PROMPT" in os.environ else "pwsh"  # only cmd exports its prompt
    return name


def key_command() -> str:
    """Return a command that writes a new key file."""
    if is_windows():
        return "python -c \"import secrets; open('FILE', 'w').write(secrets.token_hex(32))\""
    return "(umask 077; openssl rand -hex 32 > FILE)"


def write_output_as_utf8() -> None:
    """Windows would write redirected output in its ANSI code page, which lacks most letters."""
    if not is_windows() or os.environ.get("PYTHONIOENCODING"):
        return
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")


# ---- files -----------------------------------------------------------------------------------------------------------


def retrying(operation: Callable[[], _Result]) -> _Result:
    """Run a file operation. Windows refuses it while a reader or a virus scanner has the file open."""
    for delay in _RETRY_DELAYS_S if is_windows() else ():
        try:
            return operation()
        except PermissionError:
            time.sleep(delay)
    return operation()


def replace(source: Path, target: Path) -> None:
    retrying(lambda: os.replace(source, target))


def is_open_elsewhere(file: Path) -> bool:
    """Return whether another program keeps this file from being replaced, as Excel does on Windows."""
    if not (is_windows() and file.is_file()):
        return False
    try:
        retrying(lambda: os.rename(file, file))
    except PermissionError as error:
        return getattr(error, "winerror", None) == 32  # ERROR_SHARING_VIOLATION
    return False


def sync_folder(folder: Path) -> None:
    """Make the renames in a folder durable. Windows cannot open a folder."""
    if is_windows():
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def lock(file: IO[str]) -> None:
    """Wait for an advisory lock, which ends when the file is closed. Windows has none."""
    if not is_windows():
        import fcntl

        fcntl.flock(file, fcntl.LOCK_EX)


# ---- the network -----------------------------------------------------------------------------------------------------


def address_of(interface: str) -> str | None:
    """Return the interface's IPv4 address, else its IPv6 address, else None. Only Linux tells them."""
    if sys.platform != "linux":
        return None
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError, ImportError):
        import fcntl

        request = struct.pack("256s", interface.encode()[:15])
        return socket.inet_ntoa(fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, request)[20:24])
    addresses = []
    with contextlib.suppress(OSError), open("/proc/net/if_inet6") as table:
        for line in table:  # address, index, prefix length, scope, flags, interface
            address, _, _, scope, _, name = line.split()
            if name == interface:
                addresses.append((int(scope, 16), socket.inet_ntop(socket.AF_INET6, bytes.fromhex(address))))
    if not addresses:
        return None
    reach, found = min(addresses)  # prefer global scope
    return f"{found}%{interface}" if reach == _LINK_LOCAL else found
