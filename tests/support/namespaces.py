"""Network namespaces with a TUN device, whose packets the caller forwards. Linux only, and needs root."""

from __future__ import annotations

import ctypes
import fcntl
import os
import shutil
import struct
import subprocess
from pathlib import Path

CLONE_NEWNET, TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x40000000, 0x400454CA, 0x0001, 0x1000
# Jumbo frames reduce the load on the emulator, which shares the CPUs with the hosts.
MTU = 9000


def unavailable() -> str | None:
    """Return the reason why links cannot be emulated on this host, or None."""
    if os.geteuid() != 0:
        return "network emulation needs root to create network namespaces"
    if not os.path.exists("/dev/net/tun"):
        return "network emulation needs /dev/net/tun, which is missing"
    if shutil.which("rustc") is None:
        return "network emulation needs rustc to build the packet forwarder"
    probe = subprocess.run(["unshare", "-n", "ip", "link", "set", "lo", "up"], capture_output=True, text=True)
    return None if probe.returncode == 0 else f"could not create a network namespace: {probe.stderr.strip()}"


def open_tun(address: str) -> int:
    """Move this process to a new network namespace with a TUN device. Return the device's file descriptor."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "unshare(CLONE_NEWNET)")
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"kpool", IFF_TUN | IFF_NO_PI))
    for command in (
        "ip link set lo up",
        f"ip addr add {address}/24 dev kpool",
        f"ip link set kpool mtu {MTU} txqueuelen 10000 up",
    ):
        subprocess.run(command.split(), check=True, capture_output=True, timeout=300)
    return tun


def sent_bytes() -> int:
    """Return the bytes that this process's namespace has sent over its TUN device."""
    line = next(line for line in Path("/proc/self/net/dev").read_text().splitlines() if "kpool:" in line)
    return int(line.partition(":")[2].split()[8])
