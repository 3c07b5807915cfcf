"""Adapters on GGUF and 4-bit layers are fused and grouped as on dense ones, with the results of the decoded weights."""

import copy

import pytest
import torch
from torch import nn

from decoders import chats, error, gradient, in_blocks, wide_llama
from tsugi_kpool import use_backend

BATCH = chats()


def in_nf4(model):
    bnb = pytest.importorskip("bitsandbytes")
    for layer in [*model.modules()]:
        if isinstance(base := getattr(layer, "base_layer", None), nn.Linear):
            sizes, dtype = (base.in_features, base.out_features), base.weight.dtype
            layer.base_layer = bnb.nn.Linear4bit(*sizes, bias=base.bias is not None, compute_dtype=dtype)
            layer.base_layer.weight = bnb.nn.Params4bit(base.weight, requires_grad=False, quant_type="nf4").to("cpu")
            layer.base_layer.bias = base.bias
    return model


def with_values_of(quantized, model):
    for name, layer in quantized.named_modules():
        weight = layer._parameters.get("weight")
        if hasattr(weight, "blocks"):
            model.get_submodule(name).weight.data = weight.dequantize()
        elif hasattr(weight, "quant_state"):
            from test_bitsandbytes import dequantized

            model.get_submodule(name).weight.data = dequantized(layer)
    return model


def pair(quantize, dtype=torch.float32, dropout=0.0, **options):
    """Return a quantized model, its report, and a dense model with the same values. Both are accelerated."""
    dense = wide_llama(dtype, lora={"lora_dropout": dropout}, attention_bias=True)
    quantized = quantize(copy.deepcopy(dense))
    use_backend(with_values_of(quantized, dense), **{"int8": "off"} | options)
    return quantized, use_backend(quantized, **{"int8": "off"} | options), dense


def step(model, loss_of=lambda model: model(**BATCH).loss):
    torch.manual_seed(0)
    model.zero_grad()
    with torch.profiler.profile() as profile:
        loss_of(model).backward()
    return gradient(model), [event.name for event in profile.events()]


formats = pytest.mark.parametrize("quantize", [in_blocks, in_nf4])


@formats
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-4), (torch.bfloat16, 0.04)], ids=str)
@pytest.mark.parametrize("checkpointing", [None, "reentrant", "non-reentrant"])
def test_a_step_with_dropout(quantize, dtype, tolerance, checkpointing):
    quantized, report, dense = pair(quantize, dtype, dropout=0.1)
    for model in (quantized, dense) if checkpointing else ():
        model.gradient_checkpointing_enable({"use_reentrant": checkpointing == "reentrant"})

    got, operators = step(quantized)
    assert error(got, step(dense)[0]) < tolerance
    assert report.rewrite_calls["grouped projections"].fast_calls and "tsugi::_lora_backward_onto_" in operators
    assert operators.count("tsugi::_quantized_linear") <= 2  # the output layer


@formats
@pytest.mark.parametrize("setting", ["backward", "all"])
def test_int8(quantize, setting):
    quantized, _, dense = pair(quantize, torch.bfloat16, int8=setting)
    assert error(step(quantized)[0], step(dense)[0]) < 0.06


@formats
def test_autocast(quantize):
    quantized, _, dense = pair(quantize, torch.bfloat16)
    loss_of = torch.autocast("cpu")(lambda model: model(**BATCH).loss)
    assert error(step(quantized, loss_of)[0], step(dense, loss_of)[0]) < 0.04


@formats
def test_a_pass_without_gradients_is_rounded_alike(quantize):
    quantized, _, _ = pair(quantize, torch.bfloat16)
    logits = quantized(**BATCH).logits
    for mode in (torch.no_grad, torch.inference_mode):
        with mode():
            assert torch.equal(quantized(**BATCH).logits, logits)


@formats
def test_second_derivative(quantize):
    def penalty(model):
        first = next(each for each in model.parameters() if each.requires_grad)
        return torch.autograd.grad(model(**BATCH).loss, first, create_graph=True)[0].square().sum()

    quantized, _, dense = pair(quantize)
    assert error(step(quantized, penalty)[0], step(dense, penalty)[0]) < 1e-3


@formats
def test_a_hook_on_a_base_layer_is_called(quantize):
    quantized, _, dense = pair(quantize)
    for model in (quantized, dense):
        base = model.get_decoder().layers[0].self_attn.v_proj.base_layer
        base.register_forward_hook(lambda module, inputs, output: 2 * output)
    assert error(step(quantized)[0], step(dense)[0]) < 1e-4
