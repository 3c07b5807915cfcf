"""Finds the network interface on which other hosts reach this one."""

import contextlib
import ipaddress
import os
import socket
from collections.abc import Iterable, Iterator

import psutil

_GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def address_towards(host: str) -> str:
    """Return this host's address on the route to ``host``. Like Gloo, fall back to loopback if there is none."""
    try:
        family, _, _, _, target = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # sends nothing
            return probe.getsockname()[0]
    except OSError:
        return "127.0.0.1"


def reachable_from(others: Iterable[str], own: str) -> str:
    """Return ``own``, unless it is loopback and one of the ``others`` shows the interface that leads to another host.

    The host of a job's store may know its own name only as loopback.
    """
    remote = next((address for address in others if not is_loopback(address)), None)
    return address_towards(remote) if remote and is_loopback(own) else own


@contextlib.contextmanager
def reachable_gloo(address: str) -> Iterator[None]:
    """Let new Gloo groups listen on the interface of ``address``, if they would otherwise listen on loopback.

    Gloo listens where the host's name resolves to, which is loopback on Debian and Ubuntu. NCCL finds its interface
    itself, so its users have had no reason to configure that of Gloo.
    """
    is_needed = not (_GLOO_INTERFACE in os.environ or is_loopback(address)) and _is_name_local()
    interface = _interface_of(address) if is_needed else None
    if interface is None:
        yield
        return

    os.environ[_GLOO_INTERFACE] = interface
    try:
        yield
    finally:
        del os.environ[_GLOO_INTERFACE]


def _is_name_local() -> bool:
    return is_loopback(address_towards(socket.gethostname()))


def _interface_of(address: str) -> str | None:
    interfaces = psutil.net_if_addrs().items()
    return next((name for name, entries in interfaces if any(each.address == address for each in entries)), None)
