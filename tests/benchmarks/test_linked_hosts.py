"""On the emulated link, hosts whose names resolve to loopback find each other without a setting for Gloo."""

import functools
import os
import socket
import time
import traceback
import warnings

import pytest
import torch.distributed as dist

from benches.distributed import link
from tsugi_kpool.comm.ranks import Ranks
from tsugi_kpool.sideband import STATES, Sideband


def state_of_peer(sideband):
    deadline = time.monotonic() + 20
    while (state := STATES[sideband.snapshot()["state"][0]]) != "alive" and time.monotonic() < deadline:
        time.sleep(0.05)
    return state


def host(owner, rank, pipe):
    """The default group stands in for NCCL, which finds its own interface. ``owner`` reaches its store on loopback."""
    try:
        link.connect(rank, pipe)
        address = "127.0.0.1" if rank == owner else link.address_of(owner)
        store = dist.TCPStore(address, 29400, 2, is_master=rank == owner)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
        del os.environ["GLOO_SOCKET_IFNAME"]
        socket.gethostname = lambda: "localhost"
        warnings.simplefilter("error", UserWarning)  # such as that of a missing liveness connection

        ranks = Ranks(None, 20.0)
        with Sideband() as sideband:
            found = ranks.gather_objects("compare", (rank, state_of_peer(sideband)))
        ranks.close()
        pipe.send(("ran", found))
        pipe.recv()
    except Exception:
        pipe.send(("error", traceback.format_exc()))


@pytest.mark.long("starts two network namespaces")
@pytest.mark.skipif(link.unavailable() is not None, reason="network namespaces need root")
@pytest.mark.parametrize("owner", [0, 1])
def test_ranks_and_sidebands_on_two_hosts_need_no_setting_for_gloo(owner):
    with link.linked_hosts(link.Link.parse("1000/1"), 2, functools.partial(host, owner)) as pipes:
        for rank, pipe in enumerate(pipes):
            assert dict(link.receive(pipe, rank, "attach")) == {0: "alive", 1: "alive"}
