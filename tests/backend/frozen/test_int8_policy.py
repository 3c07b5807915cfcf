"""Which layers and passes the backend runs in int8, and the table of kernels."""

import copy

import pytest
import torch
from peft import LoraConfig
from torch import nn

from support.peft_models import TwoLinears, lora_model, tiny_llama
from tsugi_kpool import ops, use_backend
from tsugi_kpool.backend.frozen import quantized

WIDTH = 256
needs_int8 = pytest.mark.skipif(len(quantized.INT8_KERNELS) < 3, reason="the int8 GEMM is not the default here")


def llama(targets=("q_proj",), dtype=torch.bfloat16, **config):
    base = tiny_llama(1, hidden_size=WIDTH, intermediate_size=WIDTH, vocab_size=WIDTH)
    model = lora_model(base, count=1, targets=targets, dtype=dtype, **config)
    use_backend(model)
    return model


def find(model, name):
    return next(module for key, module in model.named_modules() if key.endswith(name))


def run(layer, int8, dtype=torch.bfloat16, grad=True):
    """Returns the output and the input gradient under this setting."""
    x = torch.randn(80, WIDTH, generator=torch.Generator().manual_seed(0)).to(dtype).requires_grad_(grad)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(quantized, "INT8", int8)
        y = layer(x)
    return (y, *torch.autograd.grad(y, x, torch.ones_like(y).cumsum(1).sin())) if grad else (y,)


def in_int8(layer, int8="backward", dtype=torch.bfloat16):
    """Returns whether this setting changes the output and the input gradient, which must stay close."""
    pairs = list(zip(run(layer, int8, dtype), run(layer, "off", dtype)))
    assert all((got - want).float().norm() < 0.025 * want.float().norm() for got, want in pairs)
    return [not torch.equal(*pair) for pair in pairs]


@needs_int8
@pytest.mark.parametrize("name", ["q_proj", "up_proj"], ids=["with LoRA", "without LoRA"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_layers_follow_the_switch(name, dtype):
    layer = find(llama(dtype=dtype), name)
    assert in_int8(layer, "backward", dtype) == [False, True] and in_int8(layer, "all", dtype) == [True, True]


@needs_int8
@pytest.mark.parametrize("name", ["q_proj", "up_proj"])
@pytest.mark.parametrize("setting", ["highest", "high", "medium"])
def test_float32_needs_medium_precision(name, setting, precision):
    precision(setting)
    assert in_int8(find(llama(dtype=torch.float32), name), dtype=torch.float32) == [False, setting == "medium"]


@needs_int8
@pytest.mark.parametrize("name", ["q_proj", "up_proj"])
def test_autocast_counts_as_16_bits(name):
    with torch.autocast("cpu"):
        assert in_int8(find(llama(dtype=torch.float32), name), dtype=torch.float32) == [False, True]


@needs_int8
@pytest.mark.parametrize("name", ["q_proj", "up_proj"])
def test_compiled_layers_use_int8(name):
    layer = find(llama(), name)
    compiled = torch.compile(layer, backend="aot_eager", fullgraph=True)
    for setting in ("backward", "all"):
        assert all(map(torch.equal, run(compiled, setting), run(layer, setting)))


@needs_int8
def test_dora_uses_int8_only_for_gradients():
    assert in_int8(find(llama(use_dora=True), "q_proj"), "all") == [False, True]


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("int8", ["backward", "all"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_grad_mode_does_not_change_the_output(dtype, int8, mode, precision):
    precision("medium")
    model = llama(dtype=dtype)
    for layer in (find(model, name) for name in ("q_proj", "up_proj", "lm_head")):
        with mode():
            (without,) = run(layer, int8, dtype, grad=False)
        assert torch.equal(without, run(layer, int8, dtype)[0])


@pytest.mark.parametrize("case", ["frozen", "lora", "added lora", "resized", "copied", "replaced", "default backend"])
def test_head_is_never_in_int8(case):
    model = llama(["q_proj", "lm_head"] if case == "lora" else ["q_proj"])
    if case == "replaced":
        model.set_output_embeddings(nn.Linear(WIDTH, WIDTH, dtype=torch.bfloat16))
    if case in ("added lora", "replaced"):
        model.add_adapter("head", LoraConfig(target_modules=["lm_head"]))
        model.set_adapter("head")
    elif case == "resized":
        model.resize_token_embeddings(WIDTH + 64)
    elif case == "copied":
        model = copy.deepcopy(model)
    elif case == "default backend":
        with use_backend():
            base = tiny_llama(1, hidden_size=WIDTH, vocab_size=WIDTH)
            model = lora_model(base, count=1, targets=["lm_head"], dtype=torch.bfloat16)
            assert in_int8(find(model, "lm_head"), "all") == [False, False]
    assert in_int8(find(model, "lm_head"), "all") == [False, False]


@needs_int8
def test_last_layer_of_any_model_counts_as_its_head():
    model = lora_model(TwoLinears(WIDTH, WIDTH, WIDTH), dtype=torch.bfloat16)
    report = use_backend(model)
    assert in_int8(find(model, "first")) == [False, True] and in_int8(find(model, "second")) == [False, False]
    assert ["backward: int8" in layer.kernel for layer in report.layers] == [True, False]


@needs_int8
@pytest.mark.filterwarnings("ignore")  # bitsandbytes' own
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize("format", ["nf4", "nf4 nested", "fp4", "int8"])
def test_quantized_layers_follow_the_switch(format, dtype):
    from test_bitsandbytes import Model

    base = Model(format, WIDTH, 200, dtype)
    base.head = nn.Linear(200, 3)
    model = lora_model(base, count=1, targets=["first"])
    use_backend(model)
    assert in_int8(model, "backward", dtype) == [False, True] and in_int8(model, "all", dtype) == [True, True]
    with torch.no_grad():
        (without,) = run(model, "all", dtype, grad=False)
    assert torch.equal(without, run(model, "all", dtype)[0])


def test_switch_is_read_from_the_environment(monkeypatch):
    for value, expected in {"": "auto", "backward": "backward", "off": "off", "all": "all"}.items():
        monkeypatch.setenv("TSUGI_KPOOL_INT8", value)
        assert ops.native.build_info()["int8"] == (expected if quantized.INT8_KERNELS else "off")
    monkeypatch.setenv("TSUGI_KPOOL_INT8", "on")
    with pytest.raises(ValueError, match="TSUGI_KPOOL_INT8 is 'on', expected one of 'off', 'backward', 'all'"):
        ops.native.build_info()
