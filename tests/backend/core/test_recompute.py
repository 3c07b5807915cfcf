"""Norms and gated activations are recomputed instead of saved, and the gradients stay the same."""

import gc
import weakref

import pytest
import torch

from decoders import adapted, chats, device_kind, error, gradient, step  # noqa: F401
from tsugi_kpool import use_backend
from tsugi_kpool.backend.core.plan import DEVICE_TYPES
from tsugi_kpool.backend.frozen import dense as frozen
from tsugi_kpool.backend.lora import linear
from tsugi_kpool.backend.rewrites.layers import mlp

pytestmark = pytest.mark.usefixtures("device_kind")
IDS = torch.randint(6, 200, (2, 128), generator=torch.Generator().manual_seed(0))
BATCH = dict(input_ids=IDS, labels=IDS, use_cache=False)
#: The proportions of SmolLM2-135M.
SMOL = dict(hidden_size=144, intermediate_size=384, num_attention_heads=9, num_key_value_heads=3, head_dim=16)


def saved_per_unit(model):
    """Return the bytes that the decoder saves per token, layer and hidden unit, as hooks see them."""
    sizes = {}

    def pack(tensor):
        if tensor.shape[:1] != (4,) and tensor.shape[-1:] != (4,) and tensor.grad_fn is not None:  # not a weight's cast
            sizes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        output = model.get_base_model().model(input_ids=IDS, use_cache=False)
    assert output.last_hidden_state.requires_grad
    return sum(sizes.values()) / IDS.numel() / 8 / 144


@pytest.mark.sample(3)
@pytest.mark.parametrize("layers", ["fused", "PEFT's", "torch's under autocast"])
def test_saves_at_most_25_bytes(layers, device_kind, monkeypatch):  # noqa: F811
    """PEFT's layers are those of the pure Python wheel on a CPU. They cast each input once per layer."""
    model = adapted(dtype=torch.bfloat16, lora={"target_modules": "all-linear"}, num_hidden_layers=8, **SMOL)
    if device_kind == "torch":  # only a CPU without bfloat16 instructions runs torch's attention in float32
        monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset())
    if layers == "PEFT's":
        monkeypatch.setattr("tsugi_kpool.backend.core.plan.DEVICE_TYPES", DEVICE_TYPES - {"cpu"})
    elif layers != "fused":
        monkeypatch.setattr("tsugi_kpool.backend.frozen.base_layer.LAUNCHED", {"cpu"})
        monkeypatch.setattr(linear, "refuse_device", lambda _: "no kernels")
    with (
        torch.autocast("cpu", enabled="autocast" in layers),
        pytest.warns() if layers == "PEFT's" else torch.enable_grad(),
    ):
        before = saved_per_unit(model)
        use_backend(model)
        assert saved_per_unit(model) < 25 < 39 < before


@pytest.mark.pairwise
@pytest.mark.parametrize("model_type", ["llama", "gemma3_text", "qwen3", "olmo2", "qwen3_moe"])
@pytest.mark.parametrize("context", ["plain", "autocast", "offloading", "trained norms"])
def test_gradients_match(model_type, context):
    model, stored = adapted(model_type), {}
    for name, parameter in model.named_parameters():
        if "norm" in name:
            parameter.data.uniform_(0.5, 1.5)
            parameter.requires_grad_(context == "trained norms")

    def offload(tensor):
        stored[key := object()] = tensor.detach().clone()
        return key

    def run():
        with torch.autocast("cpu", enabled=context == "autocast"):
            if context != "offloading":
                return step(model, BATCH)[1]
            with torch.autograd.graph.saved_tensors_hooks(offload, stored.pop):  # each is given back only once
                return step(model, BATCH)[1]

    want = run()
    use_backend(model)
    assert error(run(), want) < (0.25 if context == "autocast" else 2e-4)


def test_repeated_and_second_derivatives():
    model, results = adapted(), []
    model.set_attn_implementation("eager")
    parameters = [p for p in model.parameters() if p.requires_grad]
    for backend in ("peft", "auto"):
        use_backend(model, backend)
        loss = model(**BATCH).loss
        again = [torch.autograd.grad(loss, parameters, retain_graph=True) for _ in range(2)]
        first = torch.autograd.grad(loss, parameters, create_graph=True)
        second = torch.autograd.grad(sum(each.square().sum() for each in first), parameters)
        results.append([torch.cat([each.flatten() for each in grads]) for grads in (*again, first, second)])
    assert all(error(ours, theirs) < 5e-4 for theirs, ours in zip(*results))


def test_update_before_the_backward_pass_is_still_an_error():
    use_backend(model := adapted())
    loss = model(**BATCH).loss
    with torch.no_grad():
        next(p for name, p in model.named_parameters() if "layers.1" in name and "lora_B" in name).add_(1)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_result_that_a_hook_changes_in_place_is_saved():
    model = adapted()

    def double(module, inputs):
        with torch.no_grad():
            inputs[0].mul_(2)

    model.get_base_model().model.layers[1].mlp.down_proj.register_forward_pre_hook(double)
    want = step(model, BATCH)[1]
    use_backend(model)
    assert error(step(model, BATCH)[1], want) < 2e-4


@pytest.mark.parametrize("backward", [False, True])
def test_graph_is_freed_without_the_garbage_collector(backward):
    use_backend(model := adapted(), packing=True)
    seen, projection = [], model.get_base_model().model.layers[1].mlp.up_proj
    projection.register_forward_hook(lambda _, x, y: seen.append(weakref.ref(y.untyped_storage())))
    gc.disable()
    try:
        loss = model(**chats()).loss
        assert seen[0]() is not None
        loss.backward() if backward else (loss := None)
        assert seen[0]() is None
    finally:
        gc.enable()


def test_replaced_forward_is_respected(monkeypatch):
    """Liger replaces the forward of classes or of instances."""
    use_backend(model := adapted())
    layer, before = model.get_base_model().model.layers[0], model(**BATCH).loss
    with monkeypatch.context() as patch:
        patch.setattr(type(layer.mlp).__base__, "forward", lambda self, x: x)
        by_class = model(**BATCH).loss
    for each in model.get_base_model().model.layers:
        each.mlp.forward = lambda x: x
    assert torch.equal(model(**BATCH).loss, by_class) and by_class != before


def test_wide_mlp_runs_in_slices(monkeypatch, device_kind):  # noqa: F811
    """On a GPU, it does so only under checkpointing."""
    model, rows = adapted(lora={"target_modules": "all-linear"}), []
    want = step(model, BATCH)[1]
    monkeypatch.setattr(mlp, "MAX_ELEMENTS", 2 * 50 * 64)
    use_backend(model, packing=False)
    step(model, BATCH)  # which also runs the probe
    monkeypatch.setattr(mlp, "_gated", lambda *args, plain=mlp._gated: rows.append(args[2].shape[1]) or plain(*args))
    assert error(step(model, BATCH)[1], want) < 2e-4
    assert rows == ([43, 43, 42] if device_kind == "kernels" else [128]) * 2


@pytest.mark.long("profiles whole steps")
@pytest.mark.parametrize("model_type, is_fused", [("llama", True), ("qwen3", True), ("glm4", False)])
def test_cpu_kernels_run_for_accelerated_models_only(model_type, is_fused, device_kind):  # noqa: F811
    """GLM pairs neighboring features in its RoPE."""

    def kernels(model):
        with torch.profiler.profile() as profiler:
            step(model, BATCH)
        return {event.key.removeprefix("tsugi::_") for event in profiler.key_averages() if "tsugi::_" in event.key}

    use_backend(model := adapted(model_type))
    step(model, BATCH)
    expected = {"attention", "rms_norm", "softmax_gradient", "gated", *(("rope",) if is_fused else ())}
    assert kernels(model) & {*expected, "rope"} == (expected if device_kind == "kernels" else set())
    assert not kernels(adapted(model_type))
    use_backend(model, "peft")
    assert not kernels(model)
