"""Uncommon usage that works with PEFT's layers also works with the backend."""

from __future__ import annotations

from functools import partial

import pytest
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from peft.tuners.lora import layer as peft_layer
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts
from torch.utils.flop_counter import FlopCounterMode

from support.moe_models import adapted_moe
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import dense as frozen

IDS = torch.randint(3, 64, (2, 9), generator=torch.Generator().manual_seed(1))


@pytest.fixture
def one_process():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def both(build, call, **tolerance):
    """Return ``call(model)`` with PEFT and with the backend."""
    results = []
    for backend in ("peft", "auto"):
        torch.manual_seed(0)
        model = build()
        use_backend(model, backend)
        torch.manual_seed(1)
        results.append(call(model))
    torch.testing.assert_close(results[1], results[0], **tolerance)
    return results[1]


def one(layer, dtype=torch.float32, **config):
    config = dict(target_modules=["0"], init_lora_weights=False) | config
    return lambda: get_peft_model(nn.Sequential(layer(), nn.Linear(8, 8)).to(dtype), LoraConfig(**config))


def gradients(model):
    return [parameter.grad for parameter in model.parameters() if parameter.requires_grad]


def test_in_place_edit_of_embedding_output():
    """As CTRL does."""

    def call(model):
        y = model.base_model.model[0](IDS)
        y *= 2
        y.sum().backward()
        return [y, *gradients(model)]

    both(one(lambda: nn.Embedding(64, 8)), call)


def test_embedding_of_empty_input():
    both(one(lambda: nn.Embedding(64, 8)), lambda model: model(IDS[:, :0]))


@pytest.mark.parametrize(
    ("target", "keep"),
    [
        ("layer", "products"),
        ("parameter", "products"),
        ("embedding", "products"),
        ("layer", "all"),
        ("embedding", "all"),
    ],
)
def test_selective_checkpointing(target, keep):
    """Cached results must not be overwritten. PEFT's ParamWrapper does not support caching all results."""
    policy = [torch.ops.aten.addmm.default]
    if keep == "all":
        from torch.utils.checkpoint import CheckpointPolicy

        def policy(ctx, op, *args, **kwargs):
            return CheckpointPolicy.MUST_SAVE

    build = {
        "layer": one(partial(nn.Linear, 8, 8)),
        "parameter": one(partial(nn.Linear, 8, 8), target_modules=[], target_parameters=["0.weight"]),
        "embedding": one(partial(nn.Embedding, 64, 8)),
    }[target]
    x = IDS if target == "embedding" else torch.randn(2, 8, generator=torch.Generator().manual_seed(1))

    def call(model):
        contexts = partial(create_selective_checkpoint_contexts, policy)
        y = checkpoint(model, x, use_reentrant=False, context_fn=contexts)
        y.square().sum().backward()
        return [y, *gradients(model)]

    both(build, call)


@pytest.mark.parametrize("rnn", [nn.LSTM, nn.GRU])
def test_parameters_in_a_list(rnn):
    x = torch.randn(3, 8, generator=torch.Generator().manual_seed(1))
    build = one(partial(rnn, 8, 8), target_modules=[], target_parameters=["0.weight_ih_l0"])
    both(build, lambda model: model.base_model.model[0](x)[0])


def test_batched_expert_gradients():
    seeds = torch.randn(3, *IDS.shape, 64, generator=torch.Generator().manual_seed(2))

    def call(model):
        leaves = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return torch.autograd.grad(model(IDS).logits, leaves, seeds, is_grads_batched=True)

    both(lambda: adapted_moe("qwen3_moe"), call, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_flops_are_counted(dtype, monkeypatch):
    """FlopCounterMode only counts torch's operators, and is detected by its global module hooks."""
    monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset({torch.bfloat16}))

    def call(model):
        with FlopCounterMode(display=False) as counter, torch.no_grad():
            model(IDS)
        return counter.get_total_flops()

    assert both(lambda: adapted_moe("qwen3_moe").to(dtype), call) > 100_000


@pytest.mark.parametrize("rows", [1, 7])
def test_slow_dtype_frozen_layer_call_and_compile(rows, monkeypatch):
    monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset({torch.bfloat16}))
    x = torch.ones(rows, 8, dtype=torch.bfloat16)

    def call(model):
        torch._dynamo.reset()
        whole = torch.compile(model, backend="eager", fullgraph=True)(x)
        return whole, model.base_model.model[1](input=x)

    both(one(partial(nn.Linear, 8, 8), torch.bfloat16), call, rtol=0.02, atol=0.02)


@pytest.mark.parametrize("place", [(3,), (slice(None), 5), (slice(None), 255)], ids=["row", "column", "last column"])
@pytest.mark.parametrize("layer", ["linear", "wide", "embedding"])
def test_partial_weight_edit_through_data(place, layer):
    """Such an edit does not bump the version counter, but must invalidate DoRA's cached norms."""
    sizes = {"linear": (256, 256), "wide": (40, 256), "embedding": (300, 256)}[layer]
    x = torch.tensor([3, 4]) if layer == "embedding" else torch.ones(2, 256)

    def call(model):
        layer = model.base_model.model[0]
        layer(x)
        layer.get_base_layer().weight.data[place] *= 100
        return layer(x)

    first = partial(nn.Embedding, *sizes) if layer == "embedding" else partial(nn.Linear, *sizes[::-1], bias=False)
    both(one(first, use_dora=True), call)


def test_peft_forward_patched_later(monkeypatch):
    build, x = one(partial(nn.Linear, 8, 8)), torch.ones(1, 8)
    model = build()
    report = use_backend(model)
    before = model(x)
    plain = peft_layer.Linear.forward
    monkeypatch.setattr(
        peft_layer.Linear, "forward", lambda self, x, *args, **kwargs: 0 * plain(self, x, *args, **kwargs)
    )
    with pytest.warns(UserWarning, match="Linear.forward was replaced by test_backend_unusual"):
        assert torch.equal(model(x), model.base_model.model[1](torch.zeros(1, 8)))
    monkeypatch.undo()
    assert torch.equal(model(x), before) and report.fast_calls == 2


@pytest.mark.parametrize("layer", ["linear", "embedding"])
def test_dora_under_fsdp(layer, one_process):
    """FSDP frees the memory of parameters between calls."""
    first = partial(nn.Embedding, 64, 8) if layer == "embedding" else partial(nn.Linear, 8, 8)
    x = IDS if layer == "embedding" else torch.randn(3, 8, generator=torch.Generator().manual_seed(1))

    def call(model):
        fully_shard(model.base_model.model[0], mesh=dist.init_device_mesh("cpu", (1,)))
        for _ in range(2):
            model(x).square().sum().backward()
        return [parameter.grad.full_tensor() for parameter in model.parameters() if parameter.grad is not None]

    both(one(first, use_dora=True), call)
