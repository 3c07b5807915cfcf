"""Machines that train one adapter, come and go: what they have in common has each change of each machine once."""

from __future__ import annotations

import math
import os
import random
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from tsugi_kpool import KPoolLoraConfig, SyncError
from tsugi_kpool.distributed.windows import Limit
from tsugi_kpool.machines import link as link_
from tsugi_kpool.machines import place as place_
from tsugi_kpool.machines.line import Address, address_of
from tsugi_kpool.machines.place import Place
from tsugi_kpool.machines.server import Server
from tsugi_kpool.machines.trader import Trader

KEY = b"0123456789abcdef"
NOWHERE = Address("nowhere", 1, KEY)
PARTS, WIDTH = 3, 64


class Cut(ConnectionError):
    pass


class World:
    """A meeting place without sockets, whose connections fail as ``chance`` says."""

    def __init__(self, seed=0, chance=0.0):
        self.random, self.chance, self.lock = random.Random(seed), chance, threading.RLock()
        self.place, self.cuts, self.is_up = Place(), 0, True

    def dial(self, address, seconds):
        with self.lock:
            if not self.is_up or self._fails():
                raise Cut("nobody is there")
            return Wire(self, self.place)

    def _fails(self):
        fails = self.random.random() < self.chance
        self.cuts += fails
        return fails

    def restart(self):
        with self.lock:
            self.place = Place()


class Wire:
    """As :class:`line.Line`, for what a machine sees of it."""

    def __init__(self, world, place):
        self.world, self.place, self.name = world, place, None

    def send(self, head, body=()):
        self.name = head.get("machine", self.name)
        data = b"".join(bytes(memoryview(part).cast("B")) for part in body)
        with self.world.lock:
            if self.place is not self.world.place or self.world._fails():
                self.place.lost(self.name)
                raise Cut("before it came")
            head, parts = self.place.answer(self.name, head, memoryview(bytearray(data)))
            self.answer = head, b"".join(bytes(memoryview(part).cast("B")) for part in parts)
            if self.world._fails():
                self.place.lost(self.name)
                raise Cut("after it came")

    def receive(self, longest):
        head, data = self.answer
        return head, memoryview(bytearray(data))

    def close(self): ...


class Counting:
    """A machine that learns 1 in a place of its own with each step, so that what all have in common can be counted."""

    def __init__(self, number, meet=NOWHERE, **config):
        self.number, self.steps = number, 0
        self.parts = [[nn.Parameter(torch.zeros(WIDTH))] for _ in range(PARTS)]
        model = nn.ParameterList(p for part in self.parts for p in part)
        config = KPoolLoraConfig(all_learn=True, k_active=1, wire_dtype="float32", sync_timeout_s=20.0, **config)
        self.trader = Trader(self.parts, config, meet, model=model)

    def step(self):
        self.trader.before_step(self.steps, ())
        with torch.no_grad():
            for (p,) in self.parts:
                p[self.number] += 1
        self.trader.after_backward(self.steps, ())
        self.steps += 1

    @property
    def counts(self):
        """What it sees of each machine's steps."""
        return torch.stack([p for (p,) in self.parts]).detach()


@pytest.fixture
def counted(monkeypatch):
    """Changes add up as they are, and connections are made anew at once."""
    monkeypatch.setattr(Place, "_factor", lambda self, machine: (1.0, 1.0))
    monkeypatch.setattr(link_, "_AGAIN_S", (0.0005, 0.002))
    monkeypatch.setattr(link_, "BEAT_S", 0.01)
    monkeypatch.setattr(place_, "GATHER_S", 0.5)  # who comes later than that after a restart has lost something


def in_world(monkeypatch, **kwargs):
    world = World(**kwargs)
    monkeypatch.setattr(link_, "dial", world.dial)
    return world


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(i, marks=pytest.mark.long("250 cut connections")) for i in (1, 2, 3))]
)
def test_each_change_counts_once_whatever_fails(counted, monkeypatch, seed):
    """A thousand connections cut before or after a message came, machines that die, come and leave, and a place that starts anew."""
    world = in_world(monkeypatch, seed=seed, chance=0.1)
    draw = random.Random(100 + seed)
    machines = [Counting(i) for i in range(3)]
    dead, number, restarts = {}, 3, 0
    while world.cuts < 250:
        for machine in list(machines):
            for _ in range(draw.randrange(4)):
                machine.step()
        time.sleep(0.0005)
        what = draw.random()
        if what < 0.01 and len(machines) > 2:  # killed: what it has not sent is gone with it
            victim = machines.pop(draw.randrange(len(machines)))
            victim.trader._link.close(leave=False, seconds=1)
            dead[victim.number] = victim.steps
        elif (
            what < 0.02 and world.place.machines
        ):  # all machines are in this thread, so one that waits keeps the others from coming back
            machines.append(Counting(number))
            number += 1
        if world.cuts // 60 > restarts:
            world.restart()
            restarts += 1
    world.chance = 0.0
    while any(machine.trader._link.is_away for machine in machines):  # on a busy computer
        time.sleep(0.01)
    for _ in range(2):  # the second time each hears what the others have sent in the first
        for machine in machines:
            machine.trader.flush()
    for machine in machines:
        machine.trader.close()
    last = machines[-1].counts
    for machine in machines:
        assert last[:, machine.number].tolist() == [machine.steps] * PARTS, (machine.number, restarts)
    for i, steps in dead.items():
        assert (last[:, i] <= steps).all()
    assert restarts == 4


def test_a_new_machine_has_what_the_others_have(counted, monkeypatch):
    in_world(monkeypatch)
    first = Counting(0)
    for _ in range(5):
        first.step()
    first.trader.flush()
    second = Counting(1)
    assert torch.equal(first.counts, second.counts) and first.counts[0, 0] == 5
    second.step()
    second.trader.flush()
    first.trader.flush()
    assert first.counts[0].tolist()[:2] == [5, 1]
    first.trader.close()
    second.trader.close()


def test_machines_count_by_their_speed():
    """The factors of all, each as often as it comes, add up to the fastest machine's steps."""
    place = Place()
    for name, step_s in (("fast", 0.1), ("half", 0.2), ("slow", 0.8)):
        place.machines[name] = place_.Machine(name, [], time.monotonic(), step_s=step_s)
    factors = {name: place._factor(machine)[0] for name, machine in place.machines.items()}
    assert factors == pytest.approx(dict.fromkeys(factors, 10 / (10 + 5 + 1.25)))
    assert sum(place._factor(machine)[1] for machine in place.machines.values()) == pytest.approx(1)
    place.machines["slow"].seen -= 60  # asleep: the others go on as if it were not there
    assert place._factor(place.machines["fast"])[0] == pytest.approx(10 / 15)


@pytest.mark.parametrize("noise", [0.0, 30.0])
@pytest.mark.parametrize("paces", [[1], [1, 1], [1, 1, 2, 4]])
def test_adam_steps_as_far_as_with_the_gradients_of_all_machines(monkeypatch, paces, noise):
    """Its rate is raised by the root of the machines' speed together, as far as their gradients differ."""
    monkeypatch.setattr(place_, "GATHER_S", 0.0)
    monkeypatch.setattr(Limit, "step_s", math.nan)  # each machine is told below how fast it is
    world, machines = in_world(monkeypatch), []
    for pace in paces:
        model = nn.ParameterList(nn.Parameter(torch.zeros(4096)) for _ in range(PARTS))
        optimizer = torch.optim.AdamW(model, weight_decay=0.0)
        config = KPoolLoraConfig(all_learn=True, k_active=1, overlap=False, sync_timeout_s=20.0)
        trader = Trader([[p] for p in model], config, NOWHERE, model=model, optimizer=optimizer)
        trader._limit.step_s = 0.1 * pace
        machines.append((pace, trader, optimizer, model))
    generator = torch.Generator().manual_seed(0)
    for tick in range(60):
        for _, trader, optimizer, model in (each for each in machines if tick % each[0] == 0):
            trader.before_step(tick, ())
            for p in model:
                p.grad = 1 + noise * torch.randn(p.shape, generator=generator)
            trader.after_backward(tick, ())
            optimizer.step()
    wanted = math.sqrt(sum(1 / pace for pace in paces)) if noise else 1.0
    assert [trader.lr_factors[0] for _, trader, _, _ in machines] == pytest.approx([wanted] * len(paces), rel=0.12)
    _, first, _, _ = machines[0]
    world.is_up = False
    world.restart()
    first._timeout_s, until = 0.05, time.monotonic() + 30
    while first.lr_factors[0] != 1.0 and time.monotonic() < until:  # cut off, it learns alone
        first.before_step(first.step + 1, ())
        first.after_backward(first.step + 1, ())
    assert first.lr_factors[0] == 1.0
    for _, trader, _, _ in machines:
        trader._link.close(leave=False, seconds=0)


# ---- over real connections -------------------------------------------------------------------------------------------


@pytest.fixture
def server():
    made = Server("127.0.0.1", 0, KEY)
    yield made
    made.close()


def meet_at(server, key=KEY):
    return Address("127.0.0.1", server.port, key)


def test_another_key_is_refused(server):
    with pytest.raises(SyncError, match="wants another key"):
        Counting(0, meet_at(server, b"another key 1234"))


def test_who_trains_something_else_is_told_what(server):
    first = Counting(0, meet_at(server))
    other = SimpleNamespace(a=nn.Parameter(torch.zeros(4)))
    config = KPoolLoraConfig(all_learn=True, sync_timeout_s=20.0)
    with pytest.raises(
        SyncError, match=r"trains another adapter than the others: 0 is of shape \[4\] here, and of shape \[64\] there"
    ):
        Trader([[other.a]], config, meet_at(server), model=nn.ParameterList([other.a]))
    first.trader.close()


def test_another_base_model_is_named(server):
    def trader(factor, dtype=torch.float32):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 4))
        model[0].requires_grad_(False).to(dtype).weight.mul_(factor)
        config = KPoolLoraConfig(all_learn=True, sync_timeout_s=20.0)
        return Trader([[model[1].weight]], config, meet_at(server), model=model, beside=[model[1].bias])

    traders = [trader(1.0), trader(1.0, torch.bfloat16)]
    with pytest.raises(SyncError, match=r"another base model than the others: 0\.weight has other numbers"):
        trader(1.5)
    for each in traders:
        each.close()


def test_nobody_there_is_an_error_that_says_what_to_start():
    server = Server("127.0.0.1", 0, KEY)
    address = meet_at(server)
    server.close()
    config = KPoolLoraConfig(all_learn=True, sync_timeout_s=0.5)
    with pytest.raises(
        SyncError, match=r"nobody answers at 127\.0\.0\.1:\d+ after 0\.5 s: start `tsugi-kpool meet` there"
    ):
        Trader([[nn.Parameter(torch.zeros(4))]], config, address, model=nn.Module())


@pytest.mark.parametrize(
    "text, sentence",
    [
        ("desktop", "expected host:port#key"),
        ("desktop:99999#" + "a" * 32, "expected host:port#key"),
        ("desktop:29510", "with no key: copy all of the line"),
        ("desktop:29510#abcd", "a key of 4 digits, not of 32 or more"),
    ],
)
def test_an_address_that_is_none_is_refused_without_showing_a_key(text, sentence, monkeypatch):
    monkeypatch.delenv("KPOOL_PSK_FILE", raising=False)
    with pytest.raises(ValueError, match=sentence) as error:
        address_of(text, "meet")
    assert "a" * 32 not in str(error.value)


def test_an_address_has_its_key_with_it_or_in_a_file(monkeypatch, tmp_path):
    assert address_of(" [fd00::1]:29510#" + KEY.hex(), "meet") == Address("fd00::1", 29510, KEY)
    (tmp_path / "key").write_text("ab" * 32)
    (tmp_path / "key").chmod(0o600)
    monkeypatch.setenv("KPOOL_PSK_FILE", str(tmp_path / "key"))
    assert address_of("desktop:1", "meet") == Address("desktop", 1, bytes.fromhex("ab" * 32))


SCRIPT = """
import sys, time, torch
from torch import nn
from tsugi_kpool import KPoolLoraConfig
from tsugi_kpool.machines.line import address_of
from tsugi_kpool.machines.trader import Trader

torch.manual_seed(int(sys.argv[1]))
p = nn.Parameter(torch.zeros(5000))
config = KPoolLoraConfig(all_learn=True, k_active=2, sync_timeout_s=60.0)
trader = Trader([[p]], config, address_of(sys.argv[2], "meet"), model=nn.ParameterList([p]))
for step in range(200):
    trader.before_step(step, ())
    with torch.no_grad():
        p.add_(torch.randn(5000))
    trader.after_backward(step, ())
    time.sleep(0.005)
trader.flush()
time.sleep(3)  # the other's last changes are there by now
trader.flush()
print(torch.backends.cpu.get_cpu_capability(), hash(tuple(p.tolist())))
trader.close()
"""


@pytest.mark.long("a process for each kind of processor")
def test_processors_of_different_kinds_have_the_same_bits(server):
    where = f"127.0.0.1:{server.port}#{KEY.hex()}"
    runs = [
        subprocess.Popen(
            [sys.executable, "-c", SCRIPT, str(seed), where],
            env=os.environ | {"ATEN_CPU_CAPABILITY": kind, "OMP_NUM_THREADS": "1"},
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed, kind in enumerate(("default", "avx2"))
    ]
    said = [run.communicate(timeout=120)[0].split() for run in runs]
    assert said[0][0] == "DEFAULT"
    assert said[0][1] == said[1][1]
    assert server.place.repairs == 0


def test_a_flush_loses_nothing_where_the_place_begins_anew(counted, monkeypatch):
    world = in_world(monkeypatch)
    machine = Counting(0)
    for _ in range(5):
        machine.step()
    world.restart()
    machine.trader.flush()
    assert machine.counts[:, 0].tolist() == [5] * PARTS
    machine.trader.close()
