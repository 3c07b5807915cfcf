"""A pool's steps and the syncs of local SGD on CUDA give the weights that they give on the CPU."""

import peft
import pytest
import torch
from torch import nn

import tsugi_kpool
from gpu_steps import HALF, SIZES, assert_as_close_as_peft, batch_of, trained, worst_error
from observed import has_called
from support.causal_models import tiny_model
from support.thread_ranks import run_ranks
from tsugi_kpool.ops import selftest


@pytest.fixture(params=[True, False], ids=["kernels", "after a failed self-test"])
def has_kernels(request, monkeypatch):
    for family in () if request.param else ("wire", "sparse", "accumulation", "variance"):
        monkeypatch.setitem(selftest._faults, (torch.device("cuda", 0), family), "wrong results")
    return request.param


def pool_update(device, dtype, backend, **options):
    base = tiny_model(**SIZES, num_hidden_layers=1).to(HALF).to(device, dtype)
    config = tsugi_kpool.KPoolLoraConfig(r=4, target_modules="all-linear", n_adapters=4, k_active=2, **options)
    model = peft.get_peft_model(base, config)
    tsugi_kpool.use_backend(model, backend)
    factors = [p for name, p in model.named_parameters() if "lora_B" in name]
    optimizer = torch.optim.SGD(trained(model), 1e-4)

    with tsugi_kpool.attach(model, optimizer=optimizer) as pool:
        for row in range(4):
            ids = batch_of()["input_ids"][row, None, :20].to(device)
            with pool.step():
                model(input_ids=ids, labels=ids).loss.mul(256).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert all(p.any() for p in factors)
    return factors


@pytest.mark.sample(1)
@pytest.mark.parametrize("mode", ["synchronous", "buffer_convergence"])
def test_steps_of_a_pool(mode, has_kernels):
    setups = ("cuda", HALF, "tsugi"), ("cuda", HALF, "peft"), ("cpu", torch.float32, "peft")
    assert_as_close_as_peft(*(pool_update(*setup, aggregation_mode=mode) for setup in setups))
    assert has_called("tsugi_sideband") == has_kernels or mode == "synchronous"


def synced_weights(devices, config):
    def train(ranks):
        torch.manual_seed(0)
        model = peft.get_peft_model(nn.Sequential(nn.Linear(256, 256)), peft.LoraConfig(target_modules=["0"]))
        optimizer = torch.optim.SGD(trained(model.to(devices[ranks.rank])), 0.1)
        generator = torch.Generator().manual_seed(ranks.rank)
        with tsugi_kpool.attach(model, optimizer=optimizer, config=config) as sync:
            for _ in range(4):
                with sync.step():
                    for p in trained(model):
                        p.grad = torch.randn(p.shape, generator=generator).to(p.device)
                optimizer.step()
        return trained(model)

    return run_ranks(len(devices), train)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("trigger", "kernels"), [("round_robin", "tsugi_wire"), ("variance", "tsugi_sparse")])
def test_syncs_of_two_ranks(trigger, kernels, has_kernels):
    config = tsugi_kpool.SyncConfig(trigger=trigger, overlap=False)
    first, second = synced_weights(["cuda"] * 2, config)
    assert worst_error(first, second) == 0 and has_called(kernels) == has_kernels
    assert worst_error(first, synced_weights(["cpu"] * 2, config)[0]) < 1e-6


@pytest.mark.sample(1)
@pytest.mark.parametrize(("trigger", "ranks"), [("round_robin", 3), ("variance", 5)])
def test_overlapped_syncs_pass_through_the_host(trigger, ranks):
    """With so many ranks, a sync has a second phase, which is computed there."""
    config = tsugi_kpool.SyncConfig(trigger=trigger)
    first, *others = synced_weights(["cuda"] * ranks, config)
    assert all(worst_error(first, other) == 0 for other in others)
    assert worst_error(first, synced_weights(["cpu"] * ranks, config)[0]) < 1e-3
