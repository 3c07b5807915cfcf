"""Ports for servers that start later, in another process."""

from __future__ import annotations

import contextlib
import random
import socket

_returned: set[int] = set()


def free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Return new free ports below the ephemeral range.

    The system could give a port in that range to any other socket before the server starts, or while it restarts.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    socket.create_server((host, 0), family=family).close()  # raises if the host is unusable
    ports: set[int] = set()
    while len(ports) < count:
        with contextlib.suppress(OSError), socket.socket(family) as probe:
            probe.bind((host, random.SystemRandom().randrange(10_000, 28_000)))
            ports |= {probe.getsockname()[1]} - _returned
    _returned.update(ports)
    return list(ports)
