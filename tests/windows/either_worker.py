"""A worker of test_beside_linux.py: ``either_worker.py RANK COORDINATOR SIDEBAND_0 SIDEBAND_1``."""

import itertools
import sys
import time
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model

import tsugi_kpool.finetuning.run
from tsugi_kpool import Sideband, SyncConfig, ops
from tsugi_kpool.__main__ import main

rank, address, sidebands = int(sys.argv[1]), sys.argv[2], sys.argv[3:]
barriers = itertools.count()


def barrier():
    number = next(barriers)
    Path(f"barrier-{number}-{rank}").touch()
    while not Path(f"barrier-{number}-{1 - rank}").exists():
        time.sleep(0.01)


def operator_results():
    """The messages, the dropout masks and the integer GEMMs must not depend on the system."""
    torch.manual_seed(0)
    values = torch.randint(-(2**20), 2**20, (128, 128)) / 3e5
    flat, half = values.flatten(), values.bfloat16()
    return [
        *(ops.wire_pack(flat, flat / 7, bits) for bits in (4, 8)),
        ops.sparse_pack(flat, 900),
        ops.lora_shrink(torch.ones(8, 16), [torch.eye(16)], 0.3, ops.draw_rng()),
        ops.lora_linear(half, half, None, [half[:0]], [half[:, :0]], [1.0]),
    ]


def train(name, config):
    torch.manual_seed(0)
    base = torch.nn.Sequential(torch.nn.Linear(40, 40, bias=False))
    base[0].weight.data = torch.randint(-8, 8, (40, 40)) / 32
    model = get_peft_model(base, LoraConfig(target_modules=["0"]))
    tsugi_kpool.use_backend(model, "tsugi")
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    data = torch.randn(2, 4, 40)
    before = model(data).square().mean((1, 2))

    with tsugi_kpool.attach(
        model, optimizer=optimizer, config=config, coordinator=address.replace("#", f"/{name}#")
    ) as sync:
        barrier()
        for _ in range(40):
            with sync.step():
                model(data[rank]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.02)
        sync.flush()
        barrier()
        sync.flush()  # a coordinator's workers do not wait for each other

    assert (model(data).square().mean((1, 2)) < 0.8 * before).all(), "it has learned from both workers' rows"
    return model.state_dict()


def exchange_heartbeats():
    with Sideband(sidebands[rank], [sidebands[1 - rank]], psk_file="key") as sideband:
        for step in range(100):
            sideband.report_step(step, 20.0)
            time.sleep(0.02)
        barrier()
        assert sideband.snapshot()["step"][0] > 50
        barrier()


barrier()
exchange_heartbeats()
sparse = SyncConfig(trigger="variance", compression=5)
torch.save([operator_results(), train("dense", SyncConfig()), train("sparse", sparse)], f"{rank}.pt")
barrier()
sys.exit(main(f"train model qa.csv --goal generalize --max-steps 80 --out out-{rank} --coordinator {address}".split()))
