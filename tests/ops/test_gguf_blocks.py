"""GGUF's block formats in the native matmuls and in torch, against the gguf package."""

import copy
import io

import pytest
import torch
import torch.nn.functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from support.gguf_models import random_blocks, reference_values
from tsugi_kpool import ops
from tsugi_kpool.backend.frozen import gguf_weight
from tsugi_kpool.backend.frozen.gguf_weight import GgufWeight
from tsugi_kpool.backend.frozen.quantizer import nf4_blocks
from tsugi_kpool.ops.frozen import Blocks, Precision
from tsugi_kpool.ops.gguf_blocks import FORMATS, TORCH_FORMATS, decode


def weights(format, rows=203, dtype=torch.float32):
    columns = 768 if format.endswith("K") else 576 if format == "NF4" else 608
    blocks = random_blocks(format, rows, columns)
    return GgufWeight(blocks, format, columns, dtype), reference_values(blocks, format)


def error(found, expected):
    return float((found.double() - expected).detach().norm() / expected.detach().norm())


@pytest.mark.parametrize("format", TORCH_FORMATS)
def test_values_have_the_bits_of_the_gguf_package(format):
    weight, expected = weights(format)
    assert decode(weight.blocks, format).equal(expected)
    assert F.linear(torch.eye(weight.shape[1]), weight).equal(expected.T)


def test_every_exponent_of_mxfp4_has_the_bits_of_the_gguf_package():
    blocks = random_blocks("MXFP4", 253, 32)  # larger exponents overflow
    blocks[:, 0] = torch.arange(253)
    expected = reference_values(blocks, "MXFP4")
    assert decode(blocks, "MXFP4").view(torch.int32).equal(expected.view(torch.int32))
    weight = GgufWeight(blocks, "MXFP4", 32, torch.float32)
    assert torch.stack([F.linear(row, weight) for row in torch.eye(32)]).equal(expected.T)


@pytest.mark.parametrize("is_native", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_nf4_blocks_have_the_values_of_bitsandbytes(dtype, is_native, monkeypatch):
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    monkeypatch.setattr(ops, "available", lambda: is_native)
    matrix = torch.randn(2880, 400, dtype=dtype).T
    matrix[3] = 0
    expected = dequantize_4bit(*quantize_4bit(matrix.contiguous(), blocksize=64, quant_type="nf4"))
    assert decode(nf4_blocks(matrix), "NF4", dtype).equal(expected)
    with pytest.raises(ValueError, match="matrix has 96 columns"):
        nf4_blocks(matrix[:, :96])


@pytest.mark.parametrize("format", [*TORCH_FORMATS, "IQ4_NL"])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_values_are_rounded_once(format, dtype, monkeypatch):
    monkeypatch.setattr(gguf_weight, "_CPU_CHUNK", 2**16)
    weight, expected = weights(format, dtype=dtype)
    assert weight.dequantize().equal(expected.to(dtype))
    assert torch.cat([values for _, values in weight.decoded_rows(dtype)]).equal(expected.to(dtype))


class Traffic(TorchDispatchMode):
    nbytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if not function.is_view and function is not torch.ops.aten._unsafe_view.default:
            self.nbytes += sum(each.nbytes for each in tree_leaves((args, result)) if torch.is_tensor(each))
        return result


@pytest.mark.parametrize("format", TORCH_FORMATS)
def test_decoding_moves_few_bytes(format):
    blocks = random_blocks(format, 64, 256)
    with Traffic() as traffic:
        values = decode(blocks, format, torch.float16)
    limit = {"Q8_0": 4, "Q4_0": 6, "Q4_1": 6, "Q4_K": 6.5, "Q2_K": 9, "MXFP4": 22, "NF4": 22}.get(format, 15)
    assert traffic.nbytes < limit * values.numel()


@pytest.mark.parametrize("format", FORMATS)
def test_codes_are_replaced_and_factors_stay(format):
    known = FORMATS[format]
    first, second = (random_blocks(format, 5, 256, seed=seed).view(-1, known.nbytes) for seed in (1, 2))
    mixed = known.with_codes(first, known.codes(second))
    assert known.codes(mixed).equal(known.codes(second)) and known.with_codes(mixed, known.codes(first)).equal(first)


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize(("dtype", "rounding"), [(torch.float32, 3e-4), (torch.bfloat16, 4e-3), (torch.float16, 1e-3)])
def test_every_kernel_multiplies_in_both_passes(format, dtype, rounding):
    weight, values = weights(format)
    for tokens, int8, bound in [(1, "off", rounding), (5, "off", rounding), (45, "off", rounding), (131, "all", 0.03)]:
        x = torch.randn(tokens, weight.shape[1], dtype=dtype, requires_grad=True)
        y = Blocks([weight.blocks], weight.sizes, format).forward(x, None, Precision(int8, allows_int16=True))
        y.backward(grad := torch.randn_like(y))
        assert error(y, x.float() @ values.T) < bound and error(x.grad, grad.float() @ values) < bound


@pytest.mark.parametrize(("format", "is_native"), [("Q4_K", True), ("Q5_0", False), ("Q3_K", True), ("IQ4_NL", True)])
def test_linear_keeps_no_decoded_weight(format, is_native, monkeypatch):
    monkeypatch.setattr(ops, "available", lambda: is_native)
    monkeypatch.setattr(gguf_weight, "_CPU_CHUNK", 2**15)
    weight, values = weights(format)
    x, bias, saved = torch.randn(2, 9, weight.shape[1], requires_grad=True), torch.randn(len(weight)), []
    with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: None):
        y = F.linear(x, weight, bias)

    y.backward(grad := torch.randn_like(y))
    assert not saved and error(y, F.linear(x, values, bias)) < 1e-5 and error(x.grad, grad @ values) < 1e-5


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_other_code_reads_the_decoded_values(mode):
    weight, values = weights("Q6_K")
    weight, ids = torch.nn.Parameter(weight, requires_grad=False), torch.tensor([[3, 202], [0, 3]])
    readers = [torch.t, torch.sum, copy.deepcopy, torch.Tensor.bfloat16, torch.Tensor.double, lambda w: w[5:50:2]]
    readers += [lambda w: w[-1], lambda w: w[:, 7:], lambda w: w[ids], lambda w: F.embedding(ids, w)]
    with mode():
        assert all((read(weight) + 0).equal(read(values)) for read in readers)
        assert all(isinstance(each, GgufWeight) for each in (weight.half(), weight[:9], *weight.split(100)))


def test_a_module_is_cast_and_pickled_but_not_changed():
    weight, values = weights("Q4_0")
    layer = torch.nn.Linear(*weight.shape[::-1], bias=False)
    layer.weight = torch.nn.Parameter(weight, requires_grad=False)
    torch.save(layer.bfloat16(), file := io.BytesIO())
    loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=False).weight
    assert loaded.nbytes == weight.blocks.numel() and loaded.dequantize().equal(values.bfloat16())

    with pytest.raises(RuntimeError, match="cannot be trained or changed"):
        layer.weight.data += 1
    with pytest.raises(RuntimeError, match="cannot be trained or changed"):
        layer.requires_grad_()(torch.ones(1, weight.shape[1]))


@pytest.mark.parametrize(
    ("sizes", "message"),
    [((2, 256, 19), "block_size is 19"), ((4, 128, 144), "in_features is 128"), ((3, 256, 144), "must be 432")],
)
def test_wrong_sizes_are_refused(sizes, message):
    with pytest.raises((RuntimeError, ValueError), match=message):
        Blocks([random_blocks("Q4_K", 2, 256)], sizes, "Q4_K").forward(torch.ones(1, sizes[1]))
