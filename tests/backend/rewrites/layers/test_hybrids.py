"""Recurrent layers get PEFT's gradients from the CPU's kernels, and keep other kernels where they have them."""

import functools
import inspect
import pickle

import pytest
import torch
import transformers
from torch.nn.attention import SDPBackend, sdpa_kernel

from architectures import on_all_layers
from decoders import chats, compare_step, error, gradient, step
from support.causal_models import tiny_model
from test_derivatives import batched_grad, hessian_vector_product
from test_every_architecture import replay_errors
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import dense as frozen
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.base.family_functions import original_of
from tsugi_kpool.backend.rewrites.layers import attention, recurrence
from tsugi_kpool.backend.rewrites.probing.provenance import has_hub_kernel
from tsugi_kpool.backend.rewrites.table import is_mixer
from tsugi_kpool.finetuning.models.hub_kernels import load_recurrent_kernels

pytestmark = pytest.mark.filterwarnings("error:tsugi_kpool cannot use")
#: The rewrites that each family must get.
HYBRIDS = {
    "qwen3_5": ["delta rule", "causal convolution", "gated RMSNorm", "RoPE", "gated MLP"],
    "granitemoehybrid": ["Mamba-2 scan", "causal convolution", "gated RMSNorm", "gated MLP"],
    "lfm2": ["causal convolution", "gated MLP"],
}
hybrids = pytest.mark.parametrize("family", HYBRIDS)
LEAN = dict(packing=True, logits=False)


@pytest.fixture(autouse=True)
def small_tensors_are_rewritten(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)


def hybrid(family, lora_dropout=0.0, **fields):
    """Its recurrences remember many tokens, and its biases are not zero."""
    base = tiny_model(family, **fields | ({"num_local_experts": 0} if "granite" in family else {}))
    for name, parameter in base.named_parameters():
        if name.endswith("bias"):
            parameter.data.normal_(-4.0 if "dt_bias" in name else 0.0, 0.3)
    if family == "qwen3_5":
        del base.model.visual  # whose adapters would get no gradient
    return on_all_layers(base, lora_dropout)


def in_one_row(report):
    return report.rewrite_calls["packing into one row"].fast_calls > 0


@hybrids
@pytest.mark.parametrize("case", ["one line with a cache", "shared prefixes", "left padding that is read"])
def test_every_recurrent_layer_runs_on_the_kernels(family, case):
    batch = chats("left" if "left" in case else "right", 70) | {"use_cache": "cache" in case}
    batch["labels"] = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    model = hybrid(family)
    _, _, report = compare_step(model, batch, **{} if "cache" in case else LEAN)

    assert all(
        report.rewrites[name] == "" and not report.rewrite_calls[name].fallback_calls for name in HYBRIDS[family]
    )
    passes_the_layout_on = family != "lfm2" or not transformers.__version__.startswith("5.20.")
    assert "cache" in case or not passes_the_layout_on or in_one_row(report)
    assert b"tsugi_kpool" not in pickle.dumps(model)


@hybrids
def test_trained_parameters_of_a_recurrent_layer(family):
    model = hybrid(family)
    next(filter(is_mixer, model.modules())).requires_grad_()
    _, _, report = compare_step(model, chats(), **LEAN)
    assert in_one_row(report) and report.rewrites["causal convolution"] == "its weights are trained"


@hybrids
def test_a_dtype_without_kernels_gets_rows_for_its_recurrences(family):
    _, _, report = compare_step(hybrid(family).double(), chats(), **LEAN)
    assert in_one_row(report) and "no kernel for float64" in report.rewrites[HYBRIDS[family][0]]


@hybrids
@pytest.mark.parametrize("autocast", [False, True])
def test_bfloat16_is_as_close_to_float32_as_in_peft(family, autocast):
    _, exact = step(model := hybrid(family, initializer_range=0.05), chats())
    model = model if autocast else model.bfloat16()

    def rounding():
        model.zero_grad()
        with torch.autocast("cpu", enabled=autocast):
            loss = model(**chats()).loss
        loss.backward()
        return error(gradient(model), exact)

    theirs, report = rounding(), use_backend(model, **LEAN)
    assert rounding() < 2 * theirs and report.rewrites[HYBRIDS[family][0]] == ""


@hybrids
def test_dropout_repeats_under_checkpointing(family):
    use_backend(model := hybrid(family, lora_dropout=0.2), **LEAN)
    errors = replay_errors(model, chats())
    assert len(errors) == 3 and max(errors.values()) < 1e-4


@pytest.mark.sample(3)
@hybrids
@pytest.mark.parametrize("derivative", [hessian_vector_product, batched_grad])
@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_other_derivatives(family, derivative):
    with sdpa_kernel(SDPBackend.MATH):
        want = derivative(model := hybrid(family), chats())
    use_backend(model, **LEAN)
    assert error(derivative(model, chats()), want) < 1e-3


@pytest.mark.parametrize(("family", "field"), [("lfm2", "conv_bias"), ("granitemoehybrid", "mamba_proj_bias")])
@pytest.mark.filterwarnings("ignore:use_backend")
def test_left_padding_that_a_bias_lets_through_is_computed(family, field):
    _, _, report = compare_step(hybrid(family, **{field: True}), chats("left"), **LEAN)
    assert report.packed_share == 1 and "to gain more: pad on the right" in str(report)
    assert compare_step(hybrid(family, **{field: True}), chats(), **LEAN)[2].packed_share < 0.5


@hybrids
def test_other_devices_skip_left_padding_around_their_own_kernels(family, monkeypatch):
    monkeypatch.setattr(attention, "has_kernel", lambda _: False)
    _, _, report = compare_step(hybrid(family), chats("left"), **LEAN)
    assert report.packed_share == 75 / 120 and not in_one_row(report) and HYBRIDS[family][0] not in report.rewrites


@hybrids
def test_joined_sequences_are_not_told_apart_where_the_model_does_not(family):
    ids = chats()["input_ids"][:1]
    batch = dict(input_ids=ids, labels=ids, position_ids=torch.arange(24)[None] % 9, use_cache=False)
    assert compare_step(hybrid(family), batch, **LEAN)[2].packed_share == 1


def test_the_probe_finds_a_recurrence_that_ignores_the_layout_however_little_it_adds(monkeypatch):
    monkeypatch.setattr(recurrence, "_by_library", lambda original, call, _: original(**vars(call)))
    model = hybrid("granitemoehybrid", residual_multiplier=1e-7)
    _, _, report = compare_step(model, chats(), **LEAN)
    assert report.packed_share < 0.5 and "the model has a recurrence of its own" in str(report)


def test_a_library_that_computes_something_else_keeps_its_code(monkeypatch):
    reference_of = recurrence._reference_of

    def with_twice_the_decay(original):
        return lambda **named: reference_of(original)(**named | ({"g": 2 * named["g"]} if "g" in named else {}))

    monkeypatch.setattr(recurrence, "_reference_of", with_twice_the_decay)
    with pytest.warns(UserWarning, match="cannot use its rewrite 'delta rule' with transformers"):
        _, _, report = compare_step(hybrid("qwen3_5"), chats(), **LEAN)
    assert report.rewrites["delta rule"] == "the probe gave a different result"


class Repository:
    """Stands for a kernel on the Hub that knows nothing of packing."""

    def __init__(self, function, shapes):
        reference = recurrence._reference_of(original_of(function))
        self.layer_name = function.kernel_layer_name

        def forward(_, *args, **kwargs):
            shapes.append(args[0].shape)
            return reference(*args, **kwargs)

        forward.__signature__ = inspect.signature(type(function).forward)
        self.load = functools.partial(type, self.layer_name, (torch.nn.Module,), {"forward": forward})


def test_train_loads_the_hubs_kernels_on_a_gpu_and_they_get_padded_rows(monkeypatch):
    kernels = pytest.importorskip("kernels")
    model, shapes = hybrid("granitemoehybrid"), []
    mixer = next(filter(is_mixer, model.modules()))
    scans = [function for function in mixer._kernel_funcs.values() if "scan_combined" in function.kernel_layer_name]
    mapping = {each.kernel_layer_name: {"cuda": Repository(each, shapes)} for each in scans}
    monkeypatch.setattr("transformers.integrations.hub_kernels.register_kernel_mapping_transformers", lambda: None)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_, **__: (8, 0))

    with kernels.use_kernel_mapping(mapping, inherit_mapping=False):
        load_recurrent_kernels(model, torch.device("cpu"), trust_remote_code=True)
        with pytest.warns(UserWarning, match="pass --trust-remote-code"):
            load_recurrent_kernels(model, torch.device("cuda", 0), trust_remote_code=False)
        assert not has_hub_kernel(mixer)
        load_recurrent_kernels(model, torch.device("cuda", 0), trust_remote_code=True)

    # The other scan would skip the adapter of the output layer.
    _, _, report = compare_step(model, chats(), **LEAN)
    assert len(scans) == 2 and shapes == [(5, 24, 4, 16)] * 2
    assert report.packed_share < 0.5 and "keep the kernels of the Hub" in str(report)


@hybrids
@pytest.mark.parametrize("autocast", [False, True])
def test_generated_tokens_are_convolved_in_float32_where_their_dtype_is_emulated(family, autocast, monkeypatch):
    monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset({torch.bfloat16}))
    ids = torch.randint(6, 200, (40, 9), generator=torch.Generator().manual_seed(0))  # too many rows for a fused step
    model = hybrid(family).bfloat16().float().eval()
    exact = model(input_ids=ids).logits[:, 4:]
    model.bfloat16()

    @torch.no_grad()
    @torch.autocast("cpu", enabled=autocast)
    def decode():
        cache = model(input_ids=ids[:, :4], use_cache=True).past_key_values
        with torch.autograd.profiler.profile(record_shapes=True, use_kineto=True) as profile:
            logits = [model(input_ids=each, past_key_values=cache).logits for each in ids[:, 4:].split(1, 1)]
        events = profile.kineto_results.events()
        names = (event.dtypes()[0] for event in events if event.name() == "aten::convolution")
        dtypes = {name.removeprefix("struct ") for name in names}  # which Microsoft's compiler adds
        return error(torch.cat(logits, 1), exact), dtypes

    with use_backend(model):
        our_error, our_dtypes = decode()
    peft_error, peft_dtypes = decode()
    assert our_dtypes == {"float"} and peft_dtypes == {"c10::BFloat16"}
    assert our_error < 1.5 * peft_error
