"""Time the disk from which a model's file would be read again and again."""

import contextlib
import os
import time
from pathlib import Path

_CHUNK, _MAX_CHUNKS, _MAX_S = 2**23, 32, 1.0
#: Bytes per second. Only Linux can drop a file from its cache, so a higher rate may be that of the memory.
_MAX_RATE = 2e9


def disk_rate(path: Path) -> float:
    """Return the bytes per second at which the middle of a file is read."""
    buffer, count = bytearray(_CHUNK), 0
    with path.open("rb", buffering=0) as file:
        middle = file.seek(path.stat().st_size // 2)
        with contextlib.suppress(AttributeError, OSError):
            os.posix_fadvise(file.fileno(), middle, _CHUNK * _MAX_CHUNKS, os.POSIX_FADV_DONTNEED)

        start = time.perf_counter()
        for _ in range(_MAX_CHUNKS):
            count += file.readinto(buffer)
            if (seconds := time.perf_counter() - start) > _MAX_S:
                break
    return min(count / seconds, _MAX_RATE)
