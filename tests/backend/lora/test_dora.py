"""DoRA matches PEFT in outputs and gradients, in every layer state."""

import copy
import re
import warnings
from functools import partial

import pytest
import torch
from peft import LoraConfig, VeloraConfig
from peft.tuners.lora.dora import DoraLinearLayer
from torch import nn
from torch.utils.checkpoint import checkpoint
from transformers.pytorch_utils import Conv1D

from support.good_arguments import misaligned
from support.peft_models import Kept, TwoLinears, assert_as_exact, assert_same, autocast, lora_model, run
from test_backend_quantised import bnb_4bit, bnb_8bit, hqq_4bit, torchao_int8
from tsugi_kpool import use_backend
from tsugi_kpool.backend.lora import dora
from tsugi_kpool.backend.lora.adapters import Adapter

X = torch.randn(2, 5, 12, generator=torch.Generator().manual_seed(3))
DOUBLE = {"dtype": torch.float64, "cast_adapters": False}


def dora_model(count=1, variants=None, p=0.0, **kwargs):
    """Return a model with DoRA on all adapters, or as given by ``variants``, and magnitudes unequal to the norms."""
    variants = [True] * count if variants is None else variants
    model = lora_model(count=1, use_dora=variants[0], lora_dropout=p, **kwargs)
    cast = kwargs.get("cast_adapters", True)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for k, use_dora in enumerate(variants[1:], 1):
            config = LoraConfig(
                r=3 + k,
                lora_alpha=2 * k + 3,
                target_modules=kwargs.get("targets", ["first", "second"]),
                init_lora_weights=False,
                use_dora=use_dora,
                lora_dropout=p,
            )
            model.add_adapter(f"a{k}", config, autocast_adapter_dtype=cast)
    model.base_model.set_adapter([f"a{k}" for k in range(len(variants))])
    stretch(model)
    return model


def stretch(model):
    generator = torch.Generator().manual_seed(9)
    for module in model.modules():
        if isinstance(module, DoraLinearLayer):
            stretched = module.weight.data * (0.5 + torch.rand(module.weight.shape, generator=generator))
            module.weight.data = stretched.to(module.weight.dtype)


def first(model):
    return model.base_model.model.first


def seeded(model, x, **kwargs):
    torch.manual_seed(5)
    return run(model, x, **kwargs)


def check(model, x=X, tolerance=None, calls=2, **kwargs):
    """Check that the operators match PEFT, starting from the same RNG state."""
    tolerance = tolerance or {torch.float32: 2e-6, torch.float64: 1e-13}[x.dtype]
    use_backend(model, "peft")
    theirs = seeded(model, x, **kwargs)
    report = use_backend(model, "tsugi")
    before = report.fast_calls
    assert_same(seeded(model, x, **kwargs), theirs, tolerance)
    assert (report.fast_calls - before, report.fallback_calls) == (calls, {})
    return report


BASE = "DoRA on a base layer that is none of nn.Linear, transformers' Conv1D and what bitsandbytes, torchao and HQQ make of them"


# ---- numbers -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("p", [0.0, 0.3])
@pytest.mark.parametrize("training", [True, False])
@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_outputs_and_gradients_match_peft(dtype, count, training, p):
    model = dora_model(count, p=p, dtype=dtype, cast_adapters=False).train(training)
    check(model, X.to(dtype))
    trained = [name for name, parameter in model.named_parameters() if parameter.grad is not None]
    assert len(trained) == 2 * 3 * count and sum("magnitude" in name for name in trained) == 2 * count


@pytest.mark.parametrize("p", [0.0, 0.3])
@pytest.mark.parametrize(
    "variants",
    [(True, False), (False, True), (False, True, False), (True, False, True), (False, False, True)],
)
def test_mixed_with_plain_lora(variants, p):
    check(dora_model(variants=variants, p=p, dtype=torch.float64, cast_adapters=False), X.double())


@pytest.mark.parametrize("rates", [(0.0, 0.4), (0.4, 0.0), (0.2, 0.6)])
@pytest.mark.parametrize("training", [True, False])
def test_adapters_that_differ_in_dropout(rates, training):
    model = dora_model(2, dtype=torch.float64, cast_adapters=False)
    for layer in (first(model), model.base_model.model.second):
        for k, p in enumerate(rates):
            layer.lora_dropout[f"a{k}"] = nn.Dropout(p) if p else nn.Identity()
    check(model.train(training), X.double())


@pytest.mark.parametrize("frozen", ["layer", "dropout", "rate"])
def test_dropout_follows_layer_mode(frozen):
    # PEFT recomputes W x if the layer is training and its dropout is not nn.Identity, whatever the rate.
    model = dora_model(2, p=0.3, dtype=torch.float64, cast_adapters=False)
    for layer in (first(model), model.base_model.model.second):
        if frozen == "layer":
            layer.training = False
        for dropout in layer.lora_dropout.values():
            if frozen == "dropout":
                dropout.eval()
            elif frozen == "rate":
                dropout.p = 0.0
    check(model, X.double())


@pytest.mark.parametrize("p", [0.0, 0.3])
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("cast_adapters", [True, False], ids=["fp32 adapters", "adapters in the model's dtype"])
def test_half_precision_accuracy(dtype, cast_adapters, count, p):
    model = dora_model(count, p=p, dtype=dtype, cast_adapters=cast_adapters)
    x = X.to(dtype)
    theirs = seeded(model, x)
    use_backend(model, "peft")
    double = copy.deepcopy(model).double()
    truth = seeded(double, x.double())
    report = use_backend(model, "tsugi")
    ours = seeded(model, x)
    assert (report.fast_calls, report.fallback_calls) == (2, {})
    assert_as_exact(ours, theirs, truth, more=2e-3)


@pytest.mark.parametrize("p", [0.0, 0.3])
def test_autocast(p):
    model = dora_model(p=p)

    def context():
        return torch.autocast("cpu", torch.bfloat16)

    theirs = seeded(model, X, context=context)
    truth = seeded(copy.deepcopy(model).double(), X.double())
    report = use_backend(model, "tsugi")
    ours = seeded(model, X, context=context)
    assert (report.fast_calls, report.fallback_calls) == (2, {})
    assert_as_exact(ours, theirs, truth, more=2e-3)


def test_new_adapter_is_identity():
    # B is zero and the magnitude is the norm, rounded: their quotient must be one, in every dtype.
    for dtype in (torch.float32, torch.bfloat16):
        model = lora_model(count=1, use_dora=True, init_lora_weights=True, dtype=dtype, cast_adapters=False)
        use_backend(model, "tsugi")
        x = X.to(dtype)
        ours = model(x)
        with model.disable_adapter():
            torch.testing.assert_close(ours, model(x), rtol=2e-2 if dtype is torch.bfloat16 else 1e-6, atol=1e-2)


def test_second_derivatives():
    model = dora_model(dtype=torch.float64, cast_adapters=False)

    def curvature():
        x = X.double().requires_grad_()
        (slope,) = torch.autograd.grad(model(x).square().sum(), x, create_graph=True)
        return torch.autograd.grad(slope.square().sum(), [p for p in model.parameters() if p.requires_grad])

    theirs = curvature()
    report = use_backend(model, "tsugi")
    for our, their in zip(curvature(), theirs, strict=True):
        torch.testing.assert_close(our, their)
    assert report.fast_calls == 2


# ---- other base layers -------------------------------------------------------------------------------------------


def train_the_base(model):
    first(model).base_layer.weight.requires_grad_()
    first(model).base_layer.bias.requires_grad_()


def hook_the_base(model):
    first(model).base_layer.register_forward_hook(lambda module, args, result: result * 1)


@pytest.mark.parametrize("change", [train_the_base, hook_the_base])
@pytest.mark.parametrize("p", [0.0, 0.3])
@pytest.mark.parametrize("variants", [(True,), (False, True), (True, True)])
def test_non_dense_base(variants, p, change):
    model = dora_model(variants=variants, p=p, targets=["first"], **DOUBLE)
    change(model)
    report = check(model, X.double(), calls=1)
    assert report.layers[0].op == "lora_delta (DoRA)"
    with torch.no_grad():
        first(model).base_layer.weight.mul_(1.2)
    check(model, X.double(), calls=1)


def test_non_dense_base_without_bias():
    model = dora_model(targets=["second"], **DOUBLE)
    model.base_model.model.second.base_layer.weight.requires_grad_()
    check(model, X.double(), calls=1)


@pytest.mark.parametrize("trained", [False, True])
@pytest.mark.parametrize("count", [1, 2])
def test_a_transposed_base(count, trained):
    """transformers' Conv1D keeps its weight as [in, out]."""
    p = 0.0 if trained else 0.3  # with dropout PEFT cuts a part of this weight's gradient off
    base = TwoLinears().double()
    base.first = Conv1D(20, 12).double()
    model = lora_model(base, count, targets=["first"], use_dora=True, lora_dropout=p, fan_in_fan_out=True, **DOUBLE)
    model.base_model.model.first.base_layer.weight.requires_grad_(trained)
    stretch(model)
    check(model, X.double(), calls=1)


def quantised(make, count=1, p=0.0, dtype=torch.float32):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = lora_model(make(dtype)[0], count, dtype=None, targets=["first"], use_dora=True, lora_dropout=p)
    stretch(model)
    return model


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("p", [0.0, 0.3])
def test_quantized_base(count, p):
    model = quantised(bnb_4bit, count, p)
    x = torch.randn(5, 64)
    report = check(model, x, 5e-6, calls=1)
    assert report.layers[0].op == "lora_delta (DoRA)"
    with torch.no_grad():
        check(model.eval(), x, 5e-6, calls=1)


@pytest.mark.parametrize("p", [0.0, 0.3])
def test_quantized_base_half_precision(p):
    report = check(quantised(bnb_4bit, p=p, dtype=torch.bfloat16), torch.randn(5, 64).bfloat16(), 1e-2, calls=1)
    assert report.layers[0].op == "lora_delta (DoRA)"


@pytest.mark.parametrize("cuda", [False, True])
@pytest.mark.parametrize("p", [0.0, 0.3])
@pytest.mark.parametrize("x_dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("base", ["4 bits", "hooked"])
def test_autocast_with_non_dense_base(base, x_dtype, p, cuda):
    if base == "4 bits":
        model, x = quantised(bnb_4bit, 2, p), torch.randn(5, 64)
    else:
        model, x = dora_model(2, p=p, targets=["first"]), X
        hook_the_base(model)
    # In bfloat16 each of the two is up to a hundredth away from what float32 gives.
    check(model, x.to(x_dtype), 2e-2, calls=1, context=partial(autocast, cuda))


@pytest.mark.parametrize("make", [bnb_8bit, torchao_int8, hqq_4bit])
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("p", [0.0, 0.3])
def test_other_quantization_libraries(make, count, p):
    x, models = torch.randn(5, 64), []
    for _ in range(2):
        torch.manual_seed(1)
        models.append(quantised(make, count, p))
    theirs = seeded(models[0], x)
    report = use_backend(models[1])
    for _ in range(2):  # PEFT's second call of an 8-bit layer on a CPU fails
        assert_same(seeded(models[1], x), theirs, 5e-6)
    assert report.layers[0].op == "lora_delta (DoRA)"
    assert report.fallback_calls == {}


@pytest.mark.parametrize(
    ("weight", "a", "x", "wanted"),
    [
        (torch.bfloat16, torch.float32, torch.float32, torch.bfloat16),
        (torch.float32, torch.bfloat16, torch.bfloat16, torch.bfloat16),
        (torch.float16, torch.bfloat16, torch.float32, torch.float32),
    ],
    ids=str,
)
def test_dequantized_weight_dtype(monkeypatch, weight, a, x, wanted):
    monkeypatch.setattr("peft.utils.integrations.dequantize_module_weight", lambda base: torch.ones(2, 3, dtype=weight))
    assert dora._dequantised(None, torch.ones(1, dtype=x), torch.ones(1, dtype=a)).dtype is wanted


# ---- the norm ----------------------------------------------------------------------------------------------------


def norm_of(weight, a, b, scaling):
    part = Adapter("a0", a, b, scaling)
    return dora.norm(nn.Module(), weight, part)


@pytest.mark.parametrize("size", [1.0, 1e4, 1e-4])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_the_norm_in_float64(dtype, size):
    torch.manual_seed(0)
    weight = (torch.randn(64, 96) * size).to(dtype)
    a, b = torch.randn(8, 96), torch.randn(64, 8)
    wanted = torch.linalg.vector_norm(weight.double() + 1.5 * (b.double() @ a.double()), dim=1)
    norm = norm_of(weight, a, b, 1.5)
    assert norm.dtype is torch.float32
    assert ((norm - wanted).abs() / wanted).max() < 1e-6
    with torch.autocast("cpu", torch.bfloat16):
        assert torch.equal(norm_of(weight, a, b, 1.5), norm)


@pytest.mark.parametrize("which", range(3))
def test_norm_with_inference_tensor(which):
    """Inference tensors have no version counter."""
    torch.manual_seed(0)
    tensors = [torch.randn(6, 5), torch.randn(2, 5), torch.randn(6, 2)]
    wanted = norm_of(*tensors, 1.5)
    with torch.inference_mode():
        tensors[which] = tensors[which].clone()
    torch.testing.assert_close(norm_of(*tensors, 1.5), wanted)


@pytest.mark.parametrize("left", [1e-1, 1e-3, 1e-5])
def test_norm_with_cancellation(left):
    torch.manual_seed(0)
    a, b = torch.randn(8, 96), torch.randn(64, 8)
    weight = -1.5 * (b @ a) + left * torch.randn(64, 96)
    wanted = torch.linalg.vector_norm(weight.double() + 1.5 * (b.double() @ a.double()), dim=1)
    # The tolerance is float32's limit for this sum, in PEFT too.
    limit = 1e-6 + 1e-6 * (torch.linalg.vector_norm(weight, dim=1) / wanted).max()
    assert ((norm_of(weight, a, b, 1.5) - wanted).abs() / wanted).max() < limit


def test_a_scaling_of_zero():
    weight = torch.randn(6, 5)
    a, b = torch.full((2, 5), torch.inf), torch.randn(6, 2)
    assert not norm_of(weight, a, b, 1.0).isfinite().any()
    model = dora_model(dtype=torch.float64, cast_adapters=False)
    first(model).set_scale("a0", 0.0)
    check(model, X.double())


# ---- changes of state --------------------------------------------------------------------------------------------


def add_in_place(layer, part):
    with torch.no_grad():
        part.add_(torch.linspace(0.0, 1.0, part.numel(), dtype=part.dtype).view_as(part))


def add_to_data(layer, part):
    part.data.mul_(1.5)


def replace_data(layer, part):
    part.data = part.data * 1.5


def one_element(layer, part):
    part.data.view(-1)[5] = 0.0


def reorder(layer, part):
    part.data.copy_(part.data.flip(0))


def swap_two(layer, part):
    numbers = part.data.view(-1)
    numbers[[1, 2]] = numbers[[2, 1]]


CHANGES = [add_in_place, add_to_data, replace_data, one_element, reorder, swap_two]


@pytest.mark.sample(12)
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("what", ["weight", "A", "B", "magnitude"])
def test_parameter_updates_invalidate_norms(what, change):
    model = dora_model(2, **DOUBLE).eval()
    layer = first(model)
    part = {
        "weight": layer.base_layer,
        "A": layer.lora_A["a1"],
        "B": layer.lora_B["a1"],
        "magnitude": layer.lora_magnitude_vector["a1"],
    }[what]
    check(model, X.double())
    change(layer, part.weight)
    check(model, X.double())
    part.weight = nn.Parameter(part.weight.detach() * 1.1, requires_grad=what != "weight")
    check(model, X.double())
    layer.set_scale("a1", 3.0)
    check(model, X.double())


@pytest.mark.pairwise
@pytest.mark.parametrize("tokens", [1, 10, 40])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("what", ["base_layer.weight", "lora_A.a0.weight", "lora_B.a0.weight"])
def test_untracked_edits_during_decode(what, change, tokens):
    """Edit each tensor through ``.data`` or NumPy, which torch does not track."""
    model = dora_model(targets=["first"]).eval()
    x = torch.randn(tokens, 12)
    with torch.no_grad():
        check(model, x, calls=1)
        change(None, first(model).get_parameter(what))
        check(model, x, calls=1)
        first(model).get_parameter(what).detach().numpy()[1] *= 3.0
        check(model, x, calls=1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", ["linear", "embedding"])
def test_unaligned_parameters(kind, dtype):
    """Memory-mapped checkpoints can have unaligned weights."""
    base = TwoLinears() if kind == "linear" else nn.Sequential(nn.Embedding(9, 12))
    targets, x = (["first"], X) if kind == "linear" else (["0"], torch.tensor([[1, 2, 8]]))
    model = lora_model(base, 1, targets=targets, use_dora=True, dtype=dtype)
    for parameter in model.parameters():
        parameter.data = misaligned(parameter)
    x = x.to(dtype) if kind == "linear" else x
    theirs = run(model, x)
    report = use_backend(model)
    assert_same(run(model, x), theirs, 2e-6 if dtype is torch.float32 else 2e-2)
    assert report.fallback_calls == {} and report.fast_calls == 1


def test_probe_detects_scaled_balanced_rows():
    model = dora_model(targets=["first"]).eval()
    b = first(model).lora_B["a0"].weight.data
    b[:3] = -b[3:6]
    b[6] = 0.0
    check(model, X, calls=1)
    b.mul_(3.0)
    check(model, X, calls=1)


@pytest.mark.parametrize("variants", [(False, True), (True, True)])
def test_probe_detects_compensated_edit(variants):
    """Move the first adapter's update into the base weight, and scale the base where that adapter adds nothing."""
    model = dora_model(variants=variants, targets=["first"]).eval()
    layer = first(model)
    check(model, X, calls=1)
    layer.base_layer.weight.data += layer.get_delta_weight("a0")
    layer.lora_B["a0"].weight.data.zero_()
    check(model, X, calls=1)
    layer.base_layer.weight.data *= 2.0
    check(model, X, calls=1)


def test_norms_are_cached(monkeypatch):
    model = dora_model()
    formed = []
    monkeypatch.setattr(dora, "_norms", lambda *a, original=dora._norms: formed.append(0) or original(*a))
    use_backend(model, "tsugi")
    with torch.inference_mode():
        model(X)
    for x in (X, X[:1, :1], X.repeat(4, 1, 1)):  # the probe's output does not depend on the batch size
        run(model, x)
    assert len(formed) == 2
    torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1).step()
    run(model, X)
    assert len(formed) == 4


def test_norm_is_detached():
    model = dora_model(**DOUBLE)
    use_backend(model, "tsugi")
    model(X.double())
    kept = dora._norm_cache[first(model)]["a0"]
    assert not any(tensor.requires_grad for tensor in kept)


@pytest.mark.parametrize("p", [0.0, 0.3])
@pytest.mark.parametrize("use_reentrant", [True, False])
def test_checkpointing(use_reentrant, p):
    model = dora_model(p=p, **DOUBLE)
    inner = model.base_model.model
    use_backend(model, "tsugi")
    plain = seeded(model, X.double())
    forward = inner.forward
    inner.forward = lambda x: checkpoint(forward, x, use_reentrant=use_reentrant)
    assert_same(seeded(model, X.double()), plain, 1e-14)


def test_frozen_magnitudes_and_no_grad():
    model = dora_model(**DOUBLE)
    first(model).lora_magnitude_vector["a0"].weight.requires_grad_(False)
    check(model, X.double())
    use_backend(model, "peft")
    with torch.no_grad():
        theirs = model(X.double())
        use_backend(model, "tsugi")
        ours = model(X.double())
    assert not ours.requires_grad
    torch.testing.assert_close(ours, theirs)


@pytest.mark.parametrize("rows", [0, 1])
@pytest.mark.parametrize("p", [0.0, 0.3])
def test_few_rows(rows, p):
    check(dora_model(p=p, **DOUBLE), X.double().reshape(-1, 12)[:rows])


def test_adapter_dtype_change():
    model = lora_model(count=1, use_dora=True, init_lora_weights=True, dtype=torch.bfloat16)
    x = X.bfloat16()
    check(model, x, 1e-2)
    model.to(torch.bfloat16)
    norms = dora.norm(
        first(model),
        first(model).base_layer.weight,
        Adapter("a0", first(model).lora_A["a0"].weight, first(model).lora_B["a0"].weight, 1.0),
    )
    assert norms.dtype is torch.bfloat16


def test_single_base_matmul_without_identity():
    from torch.utils._python_dispatch import TorchDispatchMode

    class Seen(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            names.append(func.overloadpacket._qualified_op_name)
            return func(*args, **(kwargs or {}))

    names = []
    model = dora_model(targets=["first"])
    use_backend(model, "tsugi")
    model(X)
    with Seen():
        first(model)(X)
    assert "aten::eye" not in names
    assert sum(name.startswith("tsugi::") for name in names) == 1
    assert not any("mm" in name or name == "aten::linear" for name in names)


# ---- what is left to PEFT ----------------------------------------------------------------------------------------


def hook(model):
    first(model).lora_magnitude_vector["a0"].register_forward_hook(lambda *args: None)


class Other(nn.Linear):
    pass


def substitute_the_magnitude(model):
    module = first(model).lora_magnitude_vector["a0"]
    module.weight = Kept(module.weight.detach())


def replace_the_base(model):
    first(model).base_layer.__class__ = Other


def patch_the_base(model):
    base = first(model).base_layer
    base.forward = lambda x: nn.Linear.forward(base, x) * 1


def trainable_variant(model):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        config = LoraConfig(target_modules=["first"], velora_config=VeloraConfig(num_groups=2, init_type="random"))
        model.add_adapter("velora", config)
    model.base_model.set_adapter(["a0", "velora"])


MAGNITUDE = "DoRA whose magnitude is not a plain nn.Parameter on the base layer's device, or has hooks"


@pytest.mark.parametrize(
    "change, reason",
    [
        (hook, MAGNITUDE),
        (substitute_the_magnitude, MAGNITUDE),
        (replace_the_base, BASE),
        (patch_the_base, BASE),
        (trainable_variant, "LoRA variant VeloraLinearVariant"),
    ],
)
def test_fallback_reasons(change, reason):
    model = dora_model(targets=["first"])
    change(model)
    theirs = run(model, X)
    report = use_backend(model)
    with pytest.warns(UserWarning, match=re.escape(reason)):
        assert_same(run(model, X), theirs, 0)
    assert (report.fast_calls, report.fallback_calls) == (0, {reason: 1})
    assert report.layers[0].op is None
    use_backend(model, "peft")
    with pytest.raises(RuntimeError, match=re.escape(reason)):
        use_backend(model, "tsugi")


def test_1d_input_falls_back():
    model = dora_model(targets=["first"])
    theirs = first(model)(X[0, 0])
    report = use_backend(model)
    with pytest.warns(UserWarning, match="DoRA on an input without rows"):
        torch.testing.assert_close(first(model)(X[0, 0]), theirs)
    assert report.fast_calls == 0


def test_compile():
    model = dora_model()
    theirs = run(model, X)
    use_backend(model, "tsugi")
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    ours = run(compiled, X)
    assert_same({name.removeprefix("_orig_mod."): t for name, t in ours.items()}, theirs, 2e-6)
