"""The sideband across two network namespaces, with a one-day clock offset, asymmetric delays and link failures.

Each node is a process with its own TUN device, and a thread forwards packets between them. Agents measure time from
their own start, so the offset reaches the wire only in src/sideband/tests/simulation.rs. Skipped without root.
"""

import json
import os
import secrets
import select
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from support.namespaces import MTU, unavailable
from test_sideband import until
from tsugi_kpool.sideband import STATES

pytestmark = pytest.mark.long("real-time link failures between network namespaces")

ALIVE, SUSPECT, DEAD = (STATES.index(state) for state in ("alive", "suspect", "dead"))
DAY, DEAD_AFTER, LAG = 86400.0, 3.0, 0.03

# Commands on stdin: "<wall-clock start> <first step>" starts stepping, "rest" stops, and "read" prints a snapshot.
NODE = """
import json, select, socket, sys, time
from support.namespaces import open_tun
node, channel, key, lag = int(sys.argv[1]), socket.socket(fileno=int(sys.argv[2])), sys.argv[3], float(sys.argv[4])
tun = open_tun(f"10.78.0.{node + 1}")
socket.send_fds(channel, [b"tun"], [tun])
from tsugi_kpool import Sideband
own, other = ("10.78.0.%d:51820" % (n + 1) for n in (node, 1 - node))
with Sideband(own, [other], psk_file=key, dead_after_ms=3000) as sideband:
    start, step, marks, seen = None, 0, {}, set()
    lines = open(0, "rb", buffering=0)  # select does not see what a buffer holds
    print(time.monotonic(), flush=True)
    while True:
        due = 0.05 if start is None else max(0.0, start + (step - first) * 0.1 + lag - time.time())
        if select.select([lines], [], [], min(due, 0.05))[0]:
            line = lines.readline().decode().strip()
            if not line:
                break
            if line == "read":
                found = {k: float(sideband.snapshot()[k][0]) for k in ("state", "drift_ms", "bound_ms", "step")}
                print(json.dumps({**found, "marks": marks, "seen": sorted(seen)}), flush=True)
                seen.clear()
            else:
                start = None if line == "rest" else float(line.split()[0])
                first = step = 0 if start is None else int(line.split()[1])
                marks.clear()
        if start is not None and time.time() >= start + (step - first) * 0.1 + lag:
            before = time.time()
            sideband.report_step(step, 100.0)
            marks[step] = [before, time.time()]
            marks.pop(step - 20, None)
            step += 1
        seen.add(int(sideband.snapshot()["state"][0]))
"""


class Link(threading.Thread):
    """Forwards packets from node k after ``delay[k]`` seconds, and drops them while ``cut`` is set."""

    def __init__(self, tuns):
        super().__init__(daemon=True)
        self.tuns, self.delay, self.cut, self.ended = tuns, [0.0, 0.0], False, False

    def run(self):
        waiting = []
        while not self.ended:
            rest = max(0.0, min(waiting)[0] - time.monotonic()) if waiting else 0.05
            for tun in select.select(self.tuns, [], [], min(rest, 0.05))[0]:
                k = self.tuns.index(tun)
                packet = os.read(tun, MTU + 64)
                if not self.cut:
                    waiting.append((time.monotonic() + self.delay[k], 1 - k, packet))
            for each in sorted(each for each in waiting if each[0] <= time.monotonic()):
                waiting.remove(each)
                os.write(self.tuns[each[1]], each[2])


class Node:
    def __init__(self, node, key, day):
        ours, theirs = socket.socketpair()
        shift = ["unshare", "-T", "--monotonic", str(int(DAY)), "--boottime", str(int(DAY)), "--fork", "--kill-child"]
        command = [sys.executable, "-c", NODE, str(node), str(theirs.fileno()), key, str(LAG * node)]
        root = Path(__file__).parents[2]
        path = os.pathsep.join([str(root / "tests"), str(root / "python"), os.environ.get("PYTHONPATH", "")])
        self.process = subprocess.Popen(
            [*shift, *command] if day else command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            pass_fds=[theirs.fileno()],
            env={**os.environ, "PYTHONPATH": path},
        )
        theirs.close()
        ours.settimeout(120)
        self.tun = socket.recv_fds(ours, 16, 1)[1][0]

    def send(self, line):
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def read(self):
        self.send("read")
        return json.loads(self.process.stdout.readline())


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    reason = unavailable()
    if reason is None:
        probe = subprocess.run(["unshare", "-T", "--monotonic", "1", "true"], capture_output=True, text=True)
        reason = f"no time namespace can be made: {probe.stderr.strip()}" if probe.returncode else None
    if reason:
        pytest.skip(reason)
    key = tmp_path_factory.mktemp("sideband") / "key"
    key.write_text(secrets.token_hex(32))
    key.chmod(0o600)
    nodes, link = [], None
    try:
        for node in range(2):
            nodes.append(Node(node, str(key), day=node == 1))
        link = Link([node.tun for node in nodes])
        link.start()
        clocks = [float(node.process.stdout.readline()) for node in nodes]
        assert abs(clocks[1] - clocks[0] - DAY) < 120, "the clocks should differ by a day"
        yield nodes, link
    finally:
        if link is not None:
            link.ended = True
            link.join()
        for node in nodes:
            node.process.kill()
            node.process.wait()
            os.close(node.tun)


@pytest.fixture
def pair(started):
    """Return the two idle nodes and a link without delay."""
    nodes, link = started
    link.delay, link.cut = [0.0, 0.0], False
    for node in nodes:
        node.send("rest")
    until(lambda: states(nodes) == [ALIVE, ALIVE], 20)
    return nodes, link


def states(nodes):
    return [node.read()["state"] for node in nodes]


def step(nodes, first):
    start = time.time() + 0.5
    for node in nodes:
        node.send(f"{start} {first}")


def test_drift_within_bound_with_asymmetric_delay(pair):
    nodes, link = pair
    for first, link.delay in ((1000, [0.021, 0.001]), (2000, [0.001, 0.021])):
        step(nodes, first)
        time.sleep(2.5)
        stated = 0
        for _ in range(40):
            found = [node.read() for node in nodes]
            for here, there in (found, found[::-1]):
                common = sorted(set(here["marks"]) & set(there["marks"]), key=int)[-4:]
                both = [(here["marks"][s], there["marks"][s]) for s in common]
                # If only one node has reached a step, the other reaches it now at the earliest.
                now = time.time()
                both += [((now, now), mark) for s, mark in there["marks"].items() if int(s) > int(common[-1])]
                both += [(mark, (now, now)) for s, mark in here["marks"].items() if int(s) > int(common[-1])]
                # Each timestamp is an interval around the report_step call.
                low = min(1e3 * (theirs[0] - ours[1]) for ours, theirs in both)
                high = max(1e3 * (theirs[1] - ours[0]) for ours, theirs in both)
                assert low - here["bound_ms"] <= here["drift_ms"] <= high + here["bound_ms"]
                stated += here["bound_ms"] < 1e3 * LAG
            time.sleep(0.05)
        assert stated > 40, "the bounds are wider than the drift, so the test is vacuous"


def test_link_failure_and_recovery(pair):
    nodes, link = pair
    time.sleep(3)  # let the idle heartbeat rate back off
    link.cut = True
    # Guaranteed limits: 2 s, dead_after_ms and 2 s, plus 1 s each for a loaded machine.
    noticed = until(lambda: all(state in (SUSPECT, DEAD) for state in states(nodes)), 2 + 1)
    gone = noticed + until(lambda: states(nodes) == [DEAD, DEAD], DEAD_AFTER - noticed + 1)
    time.sleep(2)
    link.cut = False
    back = until(lambda: states(nodes) == [ALIVE, ALIVE], 2 + 1)
    print(f"suspect after {noticed:.2f} s, dead after {gone:.2f} s, back after {back:.2f} s")
