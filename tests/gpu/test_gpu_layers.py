"""Single layers and operators on CUDA, in the forms that no whole step has."""

import copy
import itertools

import bitsandbytes as bnb
import numpy as np
import peft
import pytest
import torch
from torch import nn

from gpu_steps import HALF, Step, assert_as_close_as_peft, once_as, only_as, quantize, trained, worst_error
from observed import IS_STAND_IN, calls, has_called
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import base_layer
from tsugi_kpool.backend.rewrites.base.layout import Layout
from tsugi_kpool.backend.rewrites.layers import norm
from tsugi_kpool.ops import kinds, selftest_families, varlen
from tsugi_kpool.util.rows import upload

#: The dtypes of the input and of the adapters, and whether autocast is on.
PRECISIONS = {
    "float32": (torch.float32, torch.float32, False),
    "16 bits": (HALF, HALF, False),
    "float32 adapters": (HALF, torch.float32, False),
    "autocast": (HALF, torch.float32, True),
    "autocast of float32": (torch.float32, torch.float32, True),
}


def layers(base="dense", dtype=HALF, adapter_dtype=torch.float32, adapters=1, **options):
    """Return two layers on the GPU, and their float32 copy on the CPU."""
    model = nn.Sequential(nn.Linear(64, 128), nn.Linear(128, 64, bias=False)).to(dtype)
    if base == "hooked":
        model[0].register_forward_hook(lambda _, __, y: y.tanh())  # which saves its result
    exact = copy.deepcopy(model).float()
    if base == "nf4":
        quantize(model.cuda(), exact)

    names = [*map(str, range(adapters))]
    config = peft.LoraConfig(r=4, target_modules=["0", "1"], init_lora_weights=False, **options)
    both = [peft.get_peft_model(each, config, "0") for each in (model.cuda(), exact)]
    for each in both:
        for name in names[1:]:
            each.add_adapter(name, config)
        each.train().base_model.set_adapter(names)
    for p, of_exact in zip(*map(trained, both)):
        p.data = p.data.to(adapter_dtype)
        of_exact.data.copy_(p.data)
    return both


def results(model, dtype=HALF, autocast=False, needs_grad=True):
    torch.manual_seed(1)
    x = torch.randn(2, 70, 64).to(HALF).to(trained(model)[0].device, dtype).requires_grad_(needs_grad)
    with torch.autocast("cuda", HALF, autocast):
        y = model(x)
    if not torch.is_grad_enabled():
        return [y]
    return [y, *torch.autograd.grad(y.float().square().sum(), [x] * needs_grad + trained(model))]


@pytest.mark.sample(1)
@once_as(75, 80)
@pytest.mark.parametrize("base", ["dense", "hooked", "nf4"])
@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("options", [{}, {"adapters": 2, "lora_bias": True}], ids=["one", "two with biases"])
def test_layers_match_peft(base, precision, options):
    dtype, adapter_dtype, autocast = PRECISIONS[precision]
    model, exact = layers(base, dtype, adapter_dtype, **options)
    of_peft = results(model, dtype, autocast)

    use_backend(model, "tsugi")
    ours = results(model, dtype, autocast)
    assert [x.dtype for x in ours] == [x.dtype for x in of_peft]
    assert_as_close_as_peft(ours, of_peft, results(exact, torch.float32))


@only_as(75)
def test_dropout_without_kernels_draws_pefts_masks():
    model, _ = layers(dtype=torch.float32, adapters=2, lora_dropout=0.3)
    want = results(model, torch.float32)
    use_backend(model, "tsugi")
    assert worst_error(results(model, torch.float32), want) < 1e-5


@pytest.mark.parametrize("adapters", [1, 2])
@pytest.mark.parametrize("dropout", [0.0, 0.3])
def test_output_does_not_depend_on_grad_mode(adapters, dropout):
    use_backend(model := layers(adapters=adapters, lora_dropout=dropout)[0], "tsugi")
    want = results(model, autocast=True)[0]
    with torch.no_grad():
        assert torch.equal(results(model, autocast=True)[0], want)


@pytest.mark.parametrize("needs_grad", [False, True])
def test_4bit_layer_is_base_layer_for_each_pass_and_never_saved(monkeypatch, needs_grad):
    use_backend(model := layers("nf4")[0], "tsugi")
    dequantize, made, saved = bnb.functional.dequantize_4bit, [], []
    monkeypatch.setattr(bnb.functional, "dequantize_4bit", lambda *args: made.append(dequantize(*args)) or made[-1])
    with torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x) or x, lambda x: x):
        results(model, needs_grad=needs_grad)
    assert len(made) == 3 + needs_grad
    assert {x.data_ptr() for x in made}.isdisjoint(x.data_ptr() for x in saved)


def test_4bit_layer_that_computes_in_another_dtype_is_called():
    layer, x = layers("nf4")[0].base_model.model[0].base_layer, torch.ones(base_layer.MIN_ROWS, 64, device="cuda")
    assert base_layer.read_quantized(layer, x.to(HALF)) is not None
    assert base_layer.read_quantized(layer, x) is None


@once_as(80)
@pytest.mark.parametrize("shape", [(64,), (0, 64), (0, 3, 64), (5, 64), (2, 3, 64)], ids=str)
def test_small_layers_use_torchs_matmuls_and_have_second_derivatives(shape):
    model, exact = layers(dtype=torch.float32)
    use_backend(model, "tsugi")
    given, found = torch.randn(shape), []
    for each, x in ((model, given.cuda()), (exact, given)):
        y = each(x.requires_grad_() * 1)
        (first,) = torch.autograd.grad(y.square().sum(), x, create_graph=True)
        found.append([y, *torch.autograd.grad(y.sum() + first.square().sum(), [x, *trained(each)])])
    assert worst_error(*found) < 1e-5
    assert not has_called("tsugi_lora") or not given.numel()


@once_as(80)
@pytest.mark.parametrize(("adapters", "is_large"), [(1, False), (2, False), (1, True)])
def test_large_layers_and_several_adapters_use_the_kernels(adapters, is_large, monkeypatch):
    monkeypatch.setattr("tsugi_kpool.backend.lora.linear._SHORT", 140 * 64 * 128 - is_large)
    use_backend(model := layers(adapter_dtype=HALF, adapters=adapters)[0], "tsugi")
    results(model)
    assert has_called("tsugi_lora") == (adapters > 1 or is_large)


@once_as(75)
@pytest.mark.parametrize("add_one", [False, True])
def test_torchs_norm_keeps_the_dtype_and_the_digits_of_a_small_weight(add_one):
    x, weight = torch.randn(64, 32).bfloat16(), (torch.randn(32) / 300).bfloat16()
    with torch.autocast("cuda"):
        y = norm._by_torch(norm.Formula(1e-6, add_one), x.cuda(), weight.cuda())
    exact = x.double() * (x.double().square().mean(-1, True) + 1e-6).rsqrt() * (weight.double() + add_one)
    assert y.dtype is torch.bfloat16 and worst_error([y], [exact]) < 3e-3


@once_as(80)
@pytest.mark.parametrize("has_prefix", [False, True])
def test_uneven_segments_attend_in_groups_with_little_padding(has_prefix):
    lengths = [3] * 10 + [90] + [2] * 20 + [70, 1, 1]
    parents = [-1] * (len(lengths) - 2) + [10 if has_prefix else -1] * 2
    segments = varlen.Segments.of([*itertools.accumulate(lengths)], parents, torch.device("cuda"))
    padded = [(len(group.key_starts) - 1) * group.most_keys for group in segments.groups]
    assert len(padded) > 1 and max(padded) <= 3 * sum(segments.group_keys)

    states = [torch.randn(1, heads, sum(lengths), 16).to("cuda", HALF) for heads in (4, 2, 2)]
    both = [
        varlen.attend(kernel, states, segments, varlen.Options(0.3)) for kernel in (varlen._efficient, varlen._flash)
    ]
    assert worst_error(both[:1], both[1:]) < 1e-2  # on a device, these two kernels round differently
    assert torch.equal(*both) or not IS_STAND_IN


@once_as(75, 80)
@pytest.mark.parametrize(
    "family",
    [
        pytest.param(name, marks=() if name == "attention" else pytest.mark.exhaustive)
        for name in selftest_families.CASES
    ],
)
def test_self_test_passes(family):
    assert selftest_families._check_results(torch.device("cuda", 0), family).fault is None
    assert has_called("attention_backward" if family == "attention" else "tsugi_")


@only_as(90)
@pytest.mark.parametrize("capability", [(9, 0), (99, 0)])
def test_self_test_says_what_it_waits_for(capability, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(kinds, "cache_folder", lambda: tmp_path)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    monkeypatch.setattr(kinds, "_run_subprocess", lambda *_: {})
    kinds.verdict_on(torch.device("cuda", 0))
    message = capsys.readouterr().err
    assert f"testing and timing the kernels on {torch.cuda.get_device_name()}" in message
    assert ("The driver must first compile them" in message) == (capability > (9, 0))


@once_as(75)
@pytest.mark.parametrize("way", ["attention", "unpack", "to_rows"])
def test_the_gradients_of_a_prefix_of_many_sequences_are_rounded_once(way):
    """In GRPO, they come from all answers to a prompt."""
    answers, prompt = 256, 4
    real = np.ones((answers, prompt + 1), bool)
    keys = np.pad(np.arange(1, answers + 1)[:, None], ((0, 0), (prompt, 0)))
    layout = Layout(real, real.cumsum(1) == 1, keys, torch.device("cuda", 0))
    query, key, tokens = torch.randn(3, 1, 1, prompt + answers, 16).bfloat16().to("cuda", HALF)

    def attend(value):
        states, options = [0 * query.to(value.dtype), key.to(value.dtype), value], varlen.Options(1.0)
        return varlen.attend(varlen.find_kernel(*states, options), states, layout.segments(value.device), options)

    ways = {"attention": attend, "unpack": lambda x: layout.unpack(x[0]), "to_rows": lambda x: layout.to_rows(x[0, 0])}

    def gradient(x):
        y = ways[way](x.requires_grad_())
        return torch.autograd.grad(y, x, torch.full_like(y, 1.1))

    assert worst_error(gradient(tokens.clone()), gradient(tokens.float())) < 1.5 * torch.finfo(HALF).eps


@once_as(75)
@pytest.mark.parametrize("count", [8, 2**20])
def test_uploading_indexes_does_not_wait_for_the_device(count):
    values, device = np.arange(count), torch.device("cuda", 0)
    upload(values, device)  # which allocates the pinned memory
    torch.cuda.synchronize()
    before = calls.waits()

    if IS_STAND_IN:
        uploaded = upload(values, device)
    else:  # the profiler does not see a wait within the driver
        torch.cuda._sleep(3_000_000_000)
        uploaded = upload(values, device)
        assert not torch.cuda.current_stream().query()
    assert calls.waits() == before and uploaded.cpu().equal(torch.arange(count))


@once_as(80)
def test_a_norm_beyond_the_offsets_of_torchs_kernel_keeps_its_own_code(monkeypatch):
    monkeypatch.setattr(norm, "_MOST_ELEMENTS", 4096)
    report = Step(is_large=True).compare()
    assert not has_called("rms_norm")
    assert "too large for torch's kernel" in str(report)
