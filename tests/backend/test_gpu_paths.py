"""What only a GPU runs, here on the CPU, where the results can be compared with PEFT's."""

import bitsandbytes as bnb
import peft
import pytest
import torch
from torch import nn

from decoders import adapted, chats, compare_step, device_kind, error, step  # noqa: F401
from support.varlen import emulated_kernels  # noqa: F401
from tsugi_kpool import use_backend
from tsugi_kpool.backend import dequantized, group, linear, matmuls, shared_input
from tsugi_kpool.backend.rewrites import attention, grants, mlp, norm, recompute


@pytest.mark.parametrize("device_kind", ["torch"], indirect=True)
@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize(("model_type", "fields"), [("llama", {}), ("mistral", {"sliding_window": 9})])
def test_packed_attention_needs_no_padded_rows(device_kind, emulated_kernels, side, model_type, fields):  # noqa: F811
    _, _, report = compare_step(adapted(model_type, **fields), chats(side), packing=True)
    assert report.packed_share < 0.7 and len(set(emulated_kernels)) == (1 if fields else 2)


@pytest.mark.parametrize("device_kind", ["torch"], indirect=True)
def test_a_short_common_prefix_is_not_worth_its_copies(device_kind):  # noqa: F811
    batch = chats()
    batch["input_ids"][:, 1] = torch.arange(10, 15)
    _, _, report = compare_step(adapted(), batch, packing=True)
    assert report.packed_share == batch["attention_mask"].float().mean().item()


@pytest.mark.parametrize("add_one", [False, True])
def test_torchs_norm_keeps_the_dtype_and_the_digits_of_a_small_weight(add_one):
    x, weight = torch.randn(64, 32).bfloat16(), (torch.randn(32) / 300).bfloat16()
    with torch.autocast("cpu"):
        y = norm._by_torch(norm.Formula(1e-6, add_one), x, weight)
    exact = x.double() * (x.double().square().mean(-1, True) + 1e-6).rsqrt() * (weight.double() + add_one)
    assert y.dtype is torch.bfloat16 and error(y, exact) < 3e-3


@pytest.mark.parametrize("checkpointing", [None, "reentrant", "not reentrant", "by hand"])
def test_only_the_mlps_drop_their_products(monkeypatch, checkpointing):
    monkeypatch.setattr(attention, "has_kernel", lambda _: False)
    monkeypatch.setattr("tsugi_kpool.backend.rewrites.grants.MIN_ELEMENTS", 0)
    monkeypatch.setattr("tsugi_kpool.backend.rewrites.passes.dropping_results", torch.enable_grad)
    monkeypatch.setattr(mlp, "MAX_ELEMENTS", 2**12)
    model, dropped = adapted(lora={"target_modules": "all-linear"}), []
    if checkpointing in ("reentrant", "not reentrant"):
        model.gradient_checkpointing_enable({"use_reentrant": checkpointing == "reentrant"})
    elif checkpointing:
        from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing

        apply_activation_checkpointing(model, check_fn=lambda module: "DecoderLayer" in type(module).__name__)

    again = recompute._recompute
    monkeypatch.setattr(recompute, "_recompute", lambda *arguments: dropped.append(1) or again(*arguments))
    compare_step(model, chats())
    savings = grants.granted[model.get_base_model().model.layers[0].mlp].verdicts["gated MLP"]
    assert savings.slices == (checkpointing in ("reentrant", "not reentrant"))
    assert len(dropped) == (0 if checkpointing else 2)


# ---- LoRA layers -----------------------------------------------------------------------------------------------------


def layers(base, dtype, adapter_dtype, adapters=1, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.Linear(128, 64, bias=False)).to(dtype)
    if base == "nf4":
        for index, dense in enumerate(model):
            model[index] = bnb.nn.Linear4bit(*dense.weight.shape[::-1], index == 0, dtype, quant_type="nf4")
            model[index].to(dtype).load_state_dict(dense.state_dict())
            model[index].weight = bnb.nn.Params4bit(dense.weight.data, False, quant_type="nf4").to("cpu")
        model.is_loaded_in_4bit = True
    elif base == "hooked":
        model[0].register_forward_hook(lambda _, __, y: y.tanh())  # which saves its result

    config = peft.LoraConfig(r=4, target_modules=["0", "1"], init_lora_weights=False, **options)
    model = peft.get_peft_model(model, config, "0")
    for name in map(str, range(1, adapters)):
        model.add_adapter(name, config)
    model.base_model.set_adapter([*map(str, range(adapters))])
    for name, parameter in model.named_parameters():
        if "lora_" in name:
            parameter.data = parameter.data.to(adapter_dtype)
    return model.train()


def results(model, dtype, autocast=False, needs_grad=True):
    x = torch.randn(2, 150, 64, generator=torch.Generator().manual_seed(1)).to(dtype).requires_grad_(needs_grad)
    with torch.autocast("cpu", enabled=autocast):
        y = model(x)
    leaves = [x] * needs_grad + [p for p in model.parameters() if p.requires_grad]
    return [y, *torch.autograd.grad(y.float().square().sum(), leaves)]


def assert_close(got, want, tolerance):
    assert [(x.dtype, x.shape) for x in got] == [(x.dtype, x.shape) for x in want]
    assert max(map(error, got, want)) < tolerance


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.setattr(linear, "LAUNCHED", {"cpu"})
    monkeypatch.setattr(linear, "_SHORT", 0)


@pytest.fixture
def without_kernels(gpu, monkeypatch):
    """Returns the number of layers that torch's matmuls have computed."""
    calls, add, forward = [], matmuls._add, group.Matmuls.forward
    monkeypatch.setattr(group.Matmuls, "forward", lambda *args: calls.append(1) or forward(*args))
    monkeypatch.setattr(linear, "refuse_device", lambda _: "no kernel image is available")
    monkeypatch.setattr(matmuls, "_add", lambda *args, **kwargs: calls.append(1) or add(*args, **kwargs))
    return calls


PRECISIONS = {
    "float32": (torch.float32, torch.float32, False),
    "bfloat16": (torch.bfloat16, torch.bfloat16, False),
    "float32 adapters": (torch.bfloat16, torch.float32, False),
    "autocast": (torch.bfloat16, torch.float32, True),
    "autocast of float32": (torch.float32, torch.float32, True),
}


@pytest.mark.parametrize("base", ["dense", "hooked", "nf4"])
@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("options", [{}, {"adapters": 2, "lora_bias": True}], ids=["one", "two with biases"])
@pytest.mark.filterwarnings("ignore:.*lora_bias")
def test_layers_without_kernels_match_peft(without_kernels, base, precision, options):
    dtype, adapter_dtype, autocast = PRECISIONS[precision]
    model = layers(base, dtype, adapter_dtype, **options)
    want = results(model, dtype, autocast)
    use_backend(model, "tsugi")
    assert_close(results(model, dtype, autocast), want, 1e-5 if precision == "float32" else 3e-2)
    assert len(without_kernels) == 2


def test_dropout_without_kernels_draws_pefts_masks(without_kernels):
    model, found = layers("dense", torch.float32, torch.float32, 2, lora_dropout=0.3), []
    for backend in ("peft", "tsugi"):
        use_backend(model, backend)
        torch.manual_seed(5)
        found.append(results(model, torch.float32))
    assert_close(*found, 1e-5)
    assert without_kernels


@pytest.mark.parametrize("needs_grad", [False, True])
@pytest.mark.parametrize("is_shared", [False, True])
def test_4bit_layer_is_dequantized_for_each_pass_and_never_saved(gpu, monkeypatch, needs_grad, is_shared):
    model, made = layers("nf4", torch.float32, torch.float32), []
    want = results(model, torch.float32, needs_grad=needs_grad)
    if is_shared:  # the two layers are siblings, as q and k are
        monkeypatch.setattr(shared_input, "_READS_ONCE", {"cpu"})
        monkeypatch.setattr(shared_input, "_LARGE", 0)
        monkeypatch.setattr(shared_input, "_readers", lambda layer, A, _: {layer: A, model: A})

    use_backend(model, "tsugi")
    dequantize, saved = bnb.functional.dequantize_4bit, []
    monkeypatch.setattr(bnb.functional, "dequantize_4bit", lambda *args: made.append(dequantize(*args)) or made[-1])
    with torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x.data_ptr()) or x, lambda x: x):
        assert_close(results(model, torch.float32, needs_grad=needs_grad), want, 1e-5)
    assert len(made) == 3 + needs_grad and not {weight.data_ptr() for weight in made} & set(saved)


@pytest.mark.parametrize("has_kernels", [False, True])
@pytest.mark.parametrize("needs_grad", [False, True])
def test_4bit_layer_after_preparation_for_kbit_training_is_dense(gpu, request, monkeypatch, has_kernels, needs_grad):
    if not has_kernels:
        request.getfixturevalue("without_kernels")
    model = layers("nf4", torch.bfloat16, torch.float32)
    want = results(model, torch.float32, True, needs_grad)

    use_backend(model, "tsugi")
    monkeypatch.delattr(bnb, "matmul_4bit")
    assert_close(results(model, torch.float32, True, needs_grad), want, 3e-2)


def test_4bit_layer_that_computes_in_another_dtype_is_called(gpu):
    layer = layers("nf4", torch.bfloat16, torch.float32).base_model.model[0].base_layer
    assert dequantized.read_weight(layer, torch.ones(3, 64).bfloat16()) is not None
    assert dequantized.read_weight(layer, torch.ones(3, 64)) is None


def test_float32_adapters_under_autocast_give_the_same_result_without_gradients(gpu, monkeypatch):
    monkeypatch.setattr(shared_input, "keeps_float32", lambda *_: True)
    model = layers("dense", torch.bfloat16, torch.float32)
    want = results(model, torch.bfloat16, autocast=True)
    use_backend(model, "tsugi")
    assert_close(got := results(model, torch.bfloat16, autocast=True), want, 3e-2)
    x = torch.randn(2, 150, 64, generator=torch.Generator().manual_seed(1)).bfloat16()
    with torch.no_grad(), torch.autocast("cpu"):
        assert torch.equal(model(x), got[0])


@pytest.mark.parametrize("device_kind", ["torch"], indirect=True)
def test_attention_dropout_never_reaches_the_private_operators(device_kind, emulated_kernels):  # noqa: F811
    use_backend(model := adapted("gpt2", attn_pdrop=0.3), packing=True)
    step(model, chats())
    assert not emulated_kernels

    with torch.no_grad():
        model.eval()(**chats())
    assert emulated_kernels


@pytest.mark.parametrize("adapters", [1, 2])
def test_dropout_without_kernels_does_not_depend_on_grad_mode(without_kernels, adapters):
    use_backend(model := layers("dense", torch.float32, torch.float32, adapters, lora_dropout=0.3))
    outputs = []
    for mode in (torch.enable_grad, torch.no_grad):
        torch.manual_seed(5)
        with mode():
            outputs.append(model(torch.ones(9, 64)))
    assert torch.equal(*outputs)
