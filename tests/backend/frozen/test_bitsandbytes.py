"""bitsandbytes weights are decoded inside the matmul: results against the library's own dequantization."""

import copy
import io

import pytest
import torch
from torch import nn

from support.peft_models import lora_model
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import quantized

bnb = pytest.importorskip("bitsandbytes")
pytestmark = pytest.mark.filterwarnings("ignore")  # bitsandbytes' own
TOLERANCE = {torch.float32: 2e-6, torch.float16: 1e-3, torch.bfloat16: 8e-3}
FORMATS = {
    "nf4": dict(quant_type="nf4", compress_statistics=False),
    "nf4 nested": dict(quant_type="nf4", compress_statistics=True),
    "fp4": dict(quant_type="fp4", compress_statistics=False, blocksize=32),
    "fp4 nested": dict(quant_type="fp4", compress_statistics=True, blocksize=256),
    "nf4 in bfloat16 storage": dict(quant_type="nf4", quant_storage=torch.bfloat16),
    "int8": None,
}


class Model(nn.Module):
    def __init__(self, format, inputs, outputs, compute_dtype):
        super().__init__()
        self.is_loaded_in_8bit, self.is_loaded_in_4bit = format == "int8", format != "int8"
        if format == "int8":
            self.first = bnb.nn.Linear8bitLt(inputs, outputs, has_fp16_weights=False)
        else:
            self.first = bnb.nn.Linear4bit(inputs, outputs, compute_dtype=compute_dtype)
        quantize(self.first, format)

    def forward(self, x):
        return self.first(x)


def quantize(layer, format):
    weight = torch.randn(layer.out_features, layer.in_features) * torch.rand(layer.out_features, 1)
    if format == "int8":
        layer.weight = bnb.nn.Int8Params(weight, requires_grad=False, has_fp16_weights=False).to("cpu")
    else:
        layer.weight = bnb.nn.Params4bit(weight, requires_grad=False, **FORMATS[format]).to("cpu")


def dequantized(layer):
    weight = layer.weight
    if weight.dtype is torch.int8:
        return bnb.functional.int8_vectorwise_dequant(
            weight.data, weight.SCB if weight.SCB is not None else layer.state.SCB
        )
    # As one row, because bitsandbytes' AVX-512 kernel is wrong for blocks that cross rows.
    state = copy.copy(weight.quant_state)
    state.shape = torch.Size((1, state.shape.numel()))
    return bnb.functional.dequantize_4bit(weight.data, state).view(weight.quant_state.shape)


def build(format, inputs=192, outputs=136, compute_dtype=torch.float32):
    torch.manual_seed(0)
    model = lora_model(Model(format, inputs, outputs, compute_dtype), count=1, dtype=None, targets=["first"])
    return model, model.base_model.model.first, use_backend(model, "tsugi")


def assert_matches(model, layer, x, tolerance, call=None):
    """Checks the output, with and without autograd, and the input gradient for a dY with zero rows."""
    base, call = layer.base_layer, model if call is None else call
    weight = dequantized(base).double() + layer.get_delta_weight("a0").detach().double()
    y = call(x.requires_grad_())
    grad = torch.randn_like(y) * (torch.arange(len(x)) % 2 == 0)[:, None]
    with torch.no_grad():
        without_grad = call(x)
    want = x.double() @ weight.T + base.bias.double()
    for a, b in ((y, want), (without_grad, want), (*torch.autograd.grad(y, x, grad), grad.double() @ weight)):
        assert a.dtype is x.dtype and (a - b).norm() < tolerance * b.norm()


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("dtype", TOLERANCE)
def test_output_and_gradient(format, dtype):
    model, layer, _ = build(format, compute_dtype=dtype)
    for rows in (1, 3, 12, 70):
        assert_matches(model.train(rows > 3), layer, torch.randn(rows, 192, dtype=dtype), TOLERANCE[dtype])
    assert layer._tsugi_calls.routes == {"lora_delta": 2, "quantized_linear": 2, "lora_linear": 4}
    assert layer.base_layer._tsugi_calls.fast == 2 and not layer.base_layer._tsugi_calls.fallback


@pytest.mark.parametrize("format", ["nf4 nested", "fp4", "int8"])
@pytest.mark.parametrize("sizes", [(70, 66), (96, 10), (34, 2), (4160, 200), (130, 4200)])
@pytest.mark.parametrize("setting", ["highest", "high"])
def test_blocks_that_cross_rows(format, sizes, setting, precision):
    model, layer, _ = build(format, *sizes)
    precision(setting)
    for rows in (1, 40):
        assert_matches(model, layer, torch.randn(rows, sizes[0]), 2e-6 if setting == "highest" else 3e-4)


@pytest.mark.parametrize("format", ["nf4 nested", "int8"])
def test_requantized_between_calls(format):
    model, layer, _ = build(format)
    assert_matches(model, layer, torch.randn(20, 192), 2e-6)
    quantize(layer.base_layer, format)
    assert_matches(model, layer, torch.randn(20, 192), 2e-6)


@pytest.mark.parametrize("where", ["x", "scale"])
def test_nan_reaches_the_output(where):
    model, layer, _ = build("nf4", compute_dtype=torch.bfloat16)
    x = torch.randn(40, 192)
    (x[5] if where == "x" else layer.base_layer.weight.quant_state.absmax)[7] = torch.nan
    assert torch.equal(model(x).isnan(), (x @ dequantized(layer.base_layer).T).isnan())


def test_second_derivative():
    model, layer, _ = build("nf4")
    x, results = torch.randn(5, 192, requires_grad=True), []
    for backend in ("tsugi", "peft"):
        use_backend(model, backend)
        (dx,) = torch.autograd.grad(model(x).square().sum(), x, create_graph=True)
        results.append(torch.autograd.grad(dx.square().sum(), x)[0])
    assert (results[0] - results[1]).norm() < 1e-5 * results[1].norm()


def test_unknown_layout_falls_back_with_a_reason():
    model, layer, report = build("nf4", 64, 64)
    assert report.layers[0].kernel.startswith("NF4 decoded into")
    layer.base_layer.weight.quant_state.code = layer.base_layer.weight.quant_state.code.double()
    assert "bitsandbytes, because the quantization scales are torch.float64" in str(report)
    x = torch.randn(3, 64)
    ours = model(x)
    assert layer.base_layer._tsugi_calls.fast == 0
    use_backend(model, "peft")
    torch.testing.assert_close(ours, model(x))


def test_hooks_on_the_base_layer_run():
    model, layer, _ = build("nf4")
    layer.base_layer.register_forward_hook(lambda module, args, output: output + 100)
    with torch.no_grad():
        assert model(torch.zeros(1, 192)).min() > 90


@pytest.mark.parametrize("format", ["nf4 nested", "int8"])
def test_copies_and_state_dicts(format):
    model, layer, _ = build(format)
    x = torch.randn(3, 192)
    y, keys, file = model(x), model.state_dict().keys(), io.BytesIO()
    torch.testing.assert_close(copy.deepcopy(model)(x), y, rtol=1e-4, atol=1e-4)
    torch.save(layer.base_layer, file)
    assert b"tsugi" not in file.getvalue()
    use_backend(model, "peft")
    assert type(layer.base_layer) in (bnb.nn.Linear4bit, bnb.nn.Linear8bitLt) and model.state_dict().keys() == keys


@pytest.mark.long("compiles a model")
@pytest.mark.parametrize("format", ["nf4 nested", "int8"])
def test_compiles_without_graph_breaks(format):
    model, layer, _ = build(format)
    assert_matches(model, layer, torch.randn(20, 192), 2e-6, torch.compile(model, backend="aot_eager", fullgraph=True))


def test_operator_checks_its_arguments():
    op, x = torch.ops.tsugi._quantized_linear.default, torch.randn(2, 64)
    weight = [torch.zeros(96, dtype=torch.uint8), torch.ones(3), torch.ones(16)]
    rest = None, 3, 64, 64, False, False, [], [], []
    torch.library.opcheck(op, (x, weight, *rest))
    for i, part in enumerate(weight):
        for wrong in (part[:-1], part.double()):
            with pytest.raises(RuntimeError, match=rf"weight\[{i}\] is"):
                op(x, [*weight[:i], wrong, *weight[i + 1 :]], *rest)
    with pytest.raises(RuntimeError, match=r"x is \[2, 63\]; its last size must be 64"):
        op(x[:, 1:], weight, *rest)
    with pytest.raises(RuntimeError, match="weight has 4 tensors"):
        op(x, [*weight, weight[0]], *rest)
    with pytest.raises(RuntimeError, match="weight has 1 tensor, as in GGUF, but block_size is 64"):
        op(x, weight[:1], *rest)
    with pytest.raises(RuntimeError, match=r"are \[3, 64, 0\]"):
        op(x, weight, None, 3, 64, 0, *rest[4:])


@pytest.mark.parametrize("format", ["nf4", "int8"])
def test_training_continues_after_a_merge_in_inference_mode(format):
    model = lora_model(Model(format, 64, 64, torch.float32), count=1, targets=["first"])
    use_backend(model)
    with torch.inference_mode():
        model.merge_adapter()
        model.unmerge_adapter()
    model(x := torch.randn(4, 64, requires_grad=True)).sum().backward()
    assert x.grad.isfinite().all() and x.grad.any()


def test_compute_dtype_is_followed_where_it_is_fast(monkeypatch):
    monkeypatch.setitem(quantized.KERNELS, torch.bfloat16, "torch")
    model = lora_model(Model("nf4", 64, 64, torch.bfloat16), count=1, targets=["first"])
    use_backend(model)
    layer, x = model.base_model.model.first.base_layer, torch.randn(40, 64)
    assert layer(x).dtype is torch.float32 and torch.equal(layer(x), layer(x.bfloat16()).float())
    with torch.no_grad():
        without_grad = model(x)
    assert torch.equal(without_grad, model(x))
