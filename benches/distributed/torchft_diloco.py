"""torchft's DiLoCo as a baseline in the same training loop: ``benches link --methods "torchft DiLoCo"``.

It needs extra packages, including an older OpenTelemetry:

    pip install torchft==0.2.0 opentelemetry-sdk==1.39.0 opentelemetry-exporter-otlp-proto-http==1.39.0
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed import TCPStore

LIGHTHOUSE = 29500


@contextmanager
def diloco(
    rank: int,
    ranks: int,
    parameters: Sequence[Sequence[nn.Parameter]],
    optimizer: torch.optim.Optimizer,
    *,
    addresses: Sequence[str],
    every: int,
    momentum: bool,
) -> Iterator[Callable[[], int]]:
    """Hook the optimizer so that each fragment is synchronized once per ``every`` steps.

    Yields a function that returns the bytes this host has sent, including headers and quorum traffic.

    Args:
        parameters: Those of each fragment.
        addresses: IP address of each rank.
        momentum: Use the outer optimizer of the DiLoCo paper. Otherwise the replicas are averaged.
    """
    os.environ["RUST_LOG"] = "error"
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    limit, address = timedelta(seconds=120), addresses[rank]
    lighthouse = LighthouseServer(f"[::]:{LIGHTHOUSE}", ranks, join_timeout_ms=60_000) if rank == 0 else None
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    fragments = [nn.ParameterList(params) for params in parameters]
    manager = Manager(
        ProcessGroupGloo(limit),
        lambda state: None,
        dict,
        ranks,
        use_async_quorum=False,
        timeout=limit,
        quorum_timeout=limit,
        connect_timeout=limit,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{addresses[0]}:{LIGHTHOUSE}",
        replica_id=f"host{rank}",
        hostname=address,
        init_sync=False,  # all ranks initialize the adapters identically
    )
    options: dict[str, Any] = dict(lr=0.7, momentum=0.9, nesterov=True) if momentum else dict(lr=1.0)
    outer = [torch.optim.SGD(each.parameters(), **options) for each in fragments]
    try:
        late = every // len(fragments) - 1  # steps that a sync may overlap with training
        with DiLoCo(manager, fragments, optimizer, outer, every, use_bucketization=True, fragment_sync_delay=late):
            before = _sent()
            yield lambda: _sent() - before
    finally:
        manager.shutdown(wait=False)
        if lighthouse is not None:
            lighthouse.shutdown()


def _sent() -> int:
    """Return the bytes sent from this network namespace."""
    devices = (line.split(":") for line in Path("/proc/self/net/dev").read_text().splitlines()[2:])
    return sum(int(counts.split()[8]) for name, counts in devices if name.strip() != "lo")
