"""Ask the operating system to read pages of a mapped file.

Nothing here touches a page, so neither a truncated file nor an address that is no longer mapped can end the process.
"""

import ctypes
import functools
import mmap

from .system import is_linux, is_windows

_MADV_NORMAL, _MADV_SEQUENTIAL, _MADV_WILLNEED, _MADV_HUGEPAGE, _MADV_POPULATE_READ = 0, 2, 3, 14, 22
#: Linux cuts each MADV_WILLNEED to the disk's read-ahead size, which is at least this by default.
_WILLNEED_BYTES = 2**17
_CURRENT_PROCESS = ctypes.c_void_p(-1)


def fetch_pages(address: int, size: int) -> None:
    """This is only advice, so failures are ignored. It may wait for the disk, but without the GIL."""
    start, end = address - address % mmap.PAGESIZE, address + size
    if is_windows():
        span = (ctypes.c_size_t * 2)(start, end - start)
        kernel32 = ctypes.WinDLL("kernel32")  # type: ignore[attr-defined]
        kernel32.PrefetchVirtualMemory(_CURRENT_PROCESS, ctypes.c_size_t(1), span, 0)
    elif not (is_linux() and _populate(start, end)):
        for part in range(start, end, _WILLNEED_BYTES):
            _advise(part, min(part + _WILLNEED_BYTES, end), _MADV_WILLNEED)


def _populate(start: int, end: int) -> bool:
    """Read and map the pages, which Linux can since 5.14. In huge pages, 1 GB took 0.03 CPU seconds instead of 0.3."""
    _advise(start, end, _MADV_HUGEPAGE)

    # Once many faults have missed the cache, Linux reads single pages, unless the access is declared sequential.
    _advise(start, end, _MADV_SEQUENTIAL)
    is_read = _advise(start, end, _MADV_POPULATE_READ)
    _advise(start, end, _MADV_NORMAL)  # sequential pages would be evicted however recently they were used
    return is_read


def _advise(start: int, end: int, advice: int) -> bool:
    return _libc().madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), advice) == 0


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)
