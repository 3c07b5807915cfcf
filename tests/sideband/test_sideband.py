"""The sideband across real processes that are stopped and killed. Untrusted input is tested in src/sideband/tests."""

import os
import secrets
import signal
import socket
import subprocess
import sys
import time

import numpy as np
import pytest
import torch  # noqa: F401  the native library finds libtorch through the process

from support.ports import free_ports
from tsugi_kpool.sideband import PHI_SUSPECT, STATES, Sideband

pytestmark = pytest.mark.long("agents that are stopped and killed, in real time")

CHILD = """
import sys, time
from tsugi_kpool import Sideband
own, others, key = sys.argv[1], sys.argv[2].split(","), sys.argv[3]
with Sideband(own, others, psk_file=key, dead_after_ms=3000) as sideband:
    print("up", flush=True)
    for step in range(100000):
        sideband.report_step(step, 20.0, 0.5, step, 2 * step)
        time.sleep(0.02)
"""
ALIVE, SUSPECT, DEAD = (STATES.index(state) for state in ("alive", "suspect", "dead"))


@pytest.fixture
def key(tmp_path):
    path = tmp_path / "key"
    path.write_text(secrets.token_hex(32))
    path.chmod(0o600)
    return str(path)


@pytest.fixture
def spawn():
    children = []

    def run(*arguments, code=CHILD):
        child = subprocess.Popen([sys.executable, "-c", code, *arguments], stdout=subprocess.PIPE, text=True)
        children.append(child)
        assert child.stdout.readline() == "up\n"
        return child

    yield run
    for child in children:
        child.kill()
        child.wait()


def addresses(count, host="127.0.0.1"):
    """Return addresses with currently free ports, sorted so that the first is node 0."""
    return sorted(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for port in free_ports(count, host))


def until(condition, seconds):
    """Wait for a condition and return the elapsed seconds.

    ``seconds`` is only a timeout, unless the test documents it as a guarantee of the sideband.
    """
    start = time.monotonic()
    while not condition():
        assert time.monotonic() < start + seconds, f"not within {seconds} s"
        time.sleep(0.02)
    return time.monotonic() - start


def test_reports_drift_and_detects_failed_peers(key, spawn):
    own, second, third = addresses(3)
    with Sideband(own, [second, third], psk_file=key, dead_after_ms=3000) as sideband:
        peers = [spawn(second, f"{own},{third}", key), spawn(third, f"{own},{second}", key)]

        def state(node):
            return sideband.snapshot()["state"][node - 1]

        until(lambda: state(1) == state(2) == ALIVE, 10)
        for step in range(60):
            sideband.report_step(step, 20.0)
            time.sleep(0.02)
        found = sideband.snapshot()
        assert found["node"].tolist() == [1, 2]
        assert (found["step"] > 0).all() and (found["fires"] == found["step"]).all()
        assert (found["holds"] == 2 * found["step"]).all()
        assert np.isfinite(found["drift_ms"]).all() and (found["bound_ms"] < 500).all()
        assert sideband.drift_ms(1) is not None and sideband.max_drift_ms_across_peers() > 0
        assert sideband.drift_ms(7) is None

        def checked_state():
            found = sideband.snapshot()
            state, phi = found["state"][0], found["phi"][0]
            assert state == DEAD or (phi > PHI_SUSPECT) == (state == SUSPECT), (state, phi)
            assert state == ALIVE or np.isnan(found["drift_ms"][0])
            return state

        assert checked_state() == ALIVE
        peers[0].send_signal(signal.SIGSTOP)
        until(lambda: checked_state() == SUSPECT, 2)
        until(lambda: checked_state() == DEAD, 4)
        assert sideband.drift_ms(1) is None and state(2) == ALIVE
        peers[0].send_signal(signal.SIGCONT)
        until(lambda: state(1) == ALIVE, 2)

        boot = sideband.snapshot()["boot"][1]
        peers[1].kill()
        until(lambda: state(2) == SUSPECT, 2)
        until(lambda: state(2) == DEAD, 4)
        spawn(third, f"{own},{second}", key)
        until(lambda: state(2) == ALIVE, 2)
        assert sideband.snapshot()["boot"][1] != boot
    assert sideband.snapshot()["node"].size == 0


def test_ipv6_and_host_names(key, spawn):
    first, own = addresses(2, "::1") if socket.has_ipv6 and os.path.exists("/proc/net/if_inet6") else addresses(2)
    with Sideband(f"tcp://{own}", [first], psk_file=key) as sideband:
        spawn(first, own, key)
        until(lambda: sideband.snapshot()["state"][0] == ALIVE, 10)
    first, own = (address.replace("127.0.0.1", "localhost") for address in addresses(2))
    with Sideband(own, [first], psk_file=key) as sideband:
        spawn(first, own, key)
        until(lambda: sideband.snapshot()["state"][0] == ALIVE, 10)


def test_invalid_arguments_raise(key):
    with pytest.raises(ValueError, match="address has 'nowhere'"):
        Sideband("nowhere")
    with pytest.raises(RuntimeError, match="torch.distributed"):
        Sideband("127.0.0.1:0").start()
    with pytest.raises(ValueError, match="nonzero port is required"):
        Sideband("127.0.0.1:0", ["127.0.0.1:1"], psk_file=key).start()
    with pytest.raises(ValueError, match=r"peers has '127.0.0.1:0'.*nonzero port is required"):
        Sideband(addresses(1)[0], ["127.0.0.1:0"], psk_file=key).start()
    for address in ("a:²", "a:99999", "a:" + "9" * 5000, "udp://a:1", "[::1:1", "a b:1", ":1", None, ("a", 1)):
        with pytest.raises(ValueError, match="address has .*, but addresses must be host:port"):
            Sideband(address)
    with pytest.raises(ValueError, match=r"peers is 'a:1', but must be a list of addresses: \['a:1'\]"):
        Sideband("127.0.0.1:1", "a:1")
    for value in (0, 50.5, float("nan"), "50", None, True, 2**63):
        with pytest.raises(
            ValueError, match="dead_after_ms is .*, but must be a positive integer number of milliseconds"
        ):
            Sideband("127.0.0.1:1", ["a:1"], dead_after_ms=value)
    assert Sideband(addresses(1)[0], ["127.0.0.1:1"], psk_file=key).start().stop()
    os.chmod(key, 0o644)
    with pytest.raises(ValueError, match="0644.*chmod 600"):
        Sideband(addresses(1)[0], ["127.0.0.1:1"], psk_file=key).start()
