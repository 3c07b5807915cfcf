"""One of the two workers of test_pure_python.py: ``mixed_worker.py RANK FOLDER ADDRESS``. Rank 1 has no native library."""

from __future__ import annotations

import importlib
import pkgutil
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model

import tsugi_kpool
from limited_device import DEVICE
from tsugi_kpool import KPoolLoraConfig, SyncConfig, ops

rank, folder, address = int(sys.argv[1]), Path(sys.argv[2]), sys.argv[3]
VARIANCE = SyncConfig(trigger="variance", compression=20)


def adapted(config):
    torch.manual_seed(0)
    return get_peft_model(torch.nn.Sequential(torch.nn.Linear(40, 40), torch.nn.Linear(40, 40)), config)


def train(config: SyncConfig, device: torch.device | str = "cpu", **arguments) -> torch.Tensor:
    """Train on this rank's own data, and return the adapter's final weights."""
    model = adapted(LoraConfig(target_modules=["0", "1"])).to(device)
    parameters = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=1e-2)
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(rank)).to(device)
    losses = []
    with tsugi_kpool.attach(model, optimizer=optimizer, config=config, **arguments) as sync:
        dist.barrier()
        for _ in range(30):
            with sync.step():
                losses.append(model(x).square().mean())
                losses[-1].backward()
                sync.record_loss(losses[-1])
            optimizer.step()
            optimizer.zero_grad()
        sync.flush()
        dist.barrier()
        sync.flush()  # a coordinator's workers do not wait for each other
    assert losses[-1].item() < losses[0].item()
    return torch.cat([p.detach().cpu().flatten() for p in parameters])


def check_operators_on_device() -> None:
    results = []
    for device in "cpu", DEVICE:
        values = torch.linspace(-1, 3, 1000).to(device)
        dense, residual = ops.wire_pack(values, values, 4)
        sparse, _ = ops.sparse_pack(values, 64)
        ops.sparse_add_(values, sparse, -1.0)
        results.append([dense, residual, ops.wire_unpack(dense[None], 1000, 4), sparse, values])
    assert all(two.device == DEVICE and torch.equal(one, two.cpu()) for one, two in zip(*results))


def check_pure_python() -> None:
    for module in pkgutil.walk_packages(tsugi_kpool.__path__, "tsugi_kpool."):
        importlib.import_module(module.name)
    with pytest.raises(RuntimeError, match="attach: a K-of-N pool needs the native library"):
        tsugi_kpool.attach(adapted(KPoolLoraConfig(target_modules=["0"])))
    with pytest.raises(RuntimeError, match="Sideband needs the native library"):
        tsugi_kpool.Sideband()


assert ops.is_pure_python() == (rank == 1)
if rank == 1:
    check_pure_python()
dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
weights = {dtype: train(SyncConfig(wire_dtype=dtype)) for dtype in ("int4", "int8")}
weights["variance"] = train(VARIANCE)
for name, config in {"dense": SyncConfig(), "sparse": VARIANCE}.items():
    weights[name] = train(config, DEVICE, coordinator=address.replace("#", f"/{name}#"))
check_operators_on_device()
torch.save(weights, folder / f"{rank}.pt")
dist.destroy_process_group()
