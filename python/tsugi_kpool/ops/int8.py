"""Whether the running backward pass may multiply in int8. ``backend/frozen/precision.py`` decides that."""

import threading


class _Backward(threading.local):
    """On the CPU, a backward pass runs in the thread that has called it."""

    allows_int8 = False


backward = _Backward()


def in_backward(setting: str) -> bool:
    """Return whether an input gradient uses int8 now, under this value of ``TSUGI_KPOOL_INT8``."""
    return backward.allows_int8 if setting == "auto" else setting != "off"
