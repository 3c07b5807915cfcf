"""Hosts whose names resolve to loopback find each other, although nobody has told Gloo its interface."""

import os
import socket
import sys
import traceback
import warnings

import psutil
import pytest
import torch.distributed as dist

from tsugi_kpool.comm import interfaces
from tsugi_kpool.comm.ranks import Ranks

VARIABLE = "GLOO_SOCKET_IFNAME"


@pytest.mark.parametrize(
    ("chosen", "address", "is_name_local", "expected"),
    [
        (None, "192.0.2.1", True, "eth1"),
        ("ib0", "192.0.2.1", True, "ib0"),
        (None, "192.0.2.1", False, None),
        (None, "127.0.0.1", True, None),
        (None, "192.0.2.9", True, None),
    ],
)
def test_only_an_unreachable_default_is_replaced(monkeypatch, chosen, address, is_name_local, expected):
    entry = next(iter(psutil.net_if_addrs().values()))[0]
    table = {"lo": [entry._replace(address="127.0.0.1")], "eth1": [entry._replace(address="192.0.2.1")]}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: table)
    monkeypatch.setattr(interfaces, "_is_name_local", lambda: is_name_local)
    monkeypatch.delenv(VARIABLE, raising=False)
    if chosen:
        monkeypatch.setenv(VARIABLE, chosen)

    with interfaces.reachable_gloo(address):
        assert os.environ.get(VARIABLE) == expected
    assert os.environ.get(VARIABLE) == chosen


def host(rank, pipe):
    """The default group stands in for NCCL, which finds its own interface. Rank 0 reaches its store over loopback."""
    from benches.training import link

    try:
        link.connect(rank, pipe)
        store = link.address_of(0) if rank else "127.0.0.1"
        dist.init_process_group("gloo", f"tcp://{store}:29400", rank=rank, world_size=2)
        del os.environ[VARIABLE]
        socket.gethostname = lambda: "localhost"
        warnings.simplefilter("error", UserWarning)  # such as that of a missing liveness connection

        ranks = Ranks(None, 20.0)
        found = ranks.gather_objects("compare", rank)
        ranks.close()
        pipe.send(("ran", found))
        pipe.recv()
    except Exception:
        pipe.send(("error", traceback.format_exc()))


@pytest.mark.long("starts two network namespaces")
@pytest.mark.skipif(sys.platform != "linux", reason="network namespaces need Linux")
def test_ranks_on_two_hosts_need_no_setting_for_gloo():
    from benches.training import link

    if reason := link.unavailable():
        pytest.skip(reason)
    with link.linked_hosts(link.Link.parse("1000/1"), 2, host) as pipes:
        assert [link.receive(pipe, rank, "attach") for rank, pipe in enumerate(pipes)] == [[0, 1]] * 2
