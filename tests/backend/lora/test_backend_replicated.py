"""Adapters as replicated DTensors (tensor parallelism) match a single process in outputs and gradients."""

from __future__ import annotations

import contextlib
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn

from support.peft_models import lora_model
from support.sync_worker import launch
from tsugi_kpool import use_backend

pytestmark = pytest.mark.long("starts a process group")


def distributed(rank):
    """Return distributed and single-process results for column-parallel, row-parallel and unsharded layers."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor

    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    found = []
    for count, split in ((1, Shard(0)), (2, Shard(0)), (2, Shard(1)), (2, Replicate())):
        layer = lora_model(
            count=count, targets=["first"], dtype=torch.float64, cast_adapters=False
        ).base_model.model.first
        x = torch.randn(3, 12, dtype=torch.float64, generator=torch.Generator().manual_seed(0)).requires_grad_()
        weights = torch.linspace(-1, 1, 60, dtype=torch.float64).view(3, 20)
        names = [name for name, p in layer.named_parameters() if p.requires_grad]

        def results(x, placements=()):
            parameters = dict(layer.named_parameters())
            y = layer(x)
            assert not placements or list(y.placements) == placements
            w = weights if type(y) is torch.Tensor else distribute_tensor(weights, mesh, y.placements)
            grads = torch.autograd.grad((y * w).sum(), [x, *(parameters[name] for name in names)])
            return [getattr(t, "full_tensor", lambda t=t: t)().detach() for t in (y, *grads)]

        wanted = results(x)
        for module in layer.modules():
            for name, parameter in list(module._parameters.items()):
                if parameter is not None:
                    whole = module is not layer.base_layer or (parameter.ndim == 1 and split == Shard(1))
                    place = Replicate() if whole else split
                    local = distribute_tensor(parameter.data, mesh, [place])
                    module._parameters[name] = nn.Parameter(local, parameter.requires_grad)
        model = nn.Sequential(layer)
        report = use_backend(model, "tsugi")
        placements = [Shard(1) if split == Shard(0) else Replicate()]
        ours = results(distribute_tensor(x.detach(), mesh, [Replicate()]).requires_grad_(), placements)
        found.append((report.fast_calls, ours, wanted))
    return found


def left_to_peft(rank):
    """Return the fallback reasons for unsupported configurations of replicated adapters."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor

    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    found = []
    for change in ("A is split", "B is split", "B is plain", "bias", "dropout", "input"):
        config = {"lora_bias": change == "bias", "init_lora_weights": True, "lora_dropout": 0.5 * (change == "dropout")}
        layer = lora_model(count=1, targets=["first"], cast_adapters=False, **config).base_model.model.first
        for module in layer.modules():
            for name, parameter in list(module._parameters.items()):
                if parameter is not None:
                    factor = {layer.lora_A["a0"]: "A", layer.lora_B["a0"]: "B"}.get(module)
                    place = Shard(0) if change == f"{factor} is split" else Replicate()
                    if change != f"{factor} is plain":
                        module._parameters[name] = nn.Parameter(distribute_tensor(parameter.data, mesh, [place]))
        x = torch.ones(2, 12)
        report = use_backend(nn.Sequential(layer))
        with warnings.catch_warnings(), contextlib.suppress(RuntimeError):  # PEFT's own, of a mixed input
            warnings.simplefilter("ignore")
            layer(x if change == "input" else distribute_tensor(x, mesh, [Replicate()]))
        found.append(list(report.fallback_calls))
    return found


def test_replicated_adapter_fallbacks():
    parameter = ["an adapter's weight is not a plain nn.Parameter (sharded, replicated or substituted)"]
    more = ["replicated adapters with a bias or dropout"]
    unlike = ["replicated adapters on an input that is not replicated like them"]
    expected = [parameter, parameter, parameter, more, more, unlike]
    assert launch(2, left_to_peft, timeout=240) == [expected, expected]


@pytest.mark.parametrize("ranks", [2])
def test_replicated_adapters(ranks):
    for found in launch(ranks, distributed, timeout=240):
        for fast_calls, ours, wanted in found:
            assert fast_calls == 1
            torch.testing.assert_close(ours, wanted, rtol=1e-12, atol=1e-12)
