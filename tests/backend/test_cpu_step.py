"""A whole training step on the CPU: the int16 GEMM in every kind of layer, the attention backward pass, and the loss."""

import functools
import pickle

import pytest
import torch
import transformers
from torch.profiler import profile
from transformers.loss import loss_utils

from support.moe_models import adapted_moe
from support.peft_models import lora_model, tiny_llama
from tsugi_kpool import use_backend
from tsugi_kpool.backend.frozen import dense as frozen
from tsugi_kpool.backend.frozen.quantized import KERNELS

needs_int16 = pytest.mark.skipif("int16" not in KERNELS[torch.float32], reason="the int16 GEMM is not the default here")
VOCABULARY = 4096
IDS = torch.randint(0, VOCABULARY, (3, 32), generator=torch.Generator().manual_seed(1))
MASK = torch.arange(32) < torch.tensor([32, 20, 9])[:, None]
BATCHES = {
    "full": dict(input_ids=IDS, labels=IDS),
    "right padded": dict(input_ids=IDS, attention_mask=MASK, labels=IDS.masked_fill(~MASK, -100)),
    "left padded": dict(input_ids=IDS, attention_mask=MASK.flip(1), labels=IDS.masked_fill(~MASK.flip(1), -100)),
    "token count": dict(input_ids=IDS, labels=IDS, num_items_in_batch=torch.tensor(300)),
    "shifted labels": dict(input_ids=IDS, labels=IDS, shift_labels=IDS.masked_fill(~MASK, -100)),
}


@pytest.fixture(autouse=True)
def emulated_half_precision(monkeypatch):
    monkeypatch.setattr(frozen, "SLOW_DTYPES", frozenset({torch.bfloat16, torch.float16}))


def build(dtype, attention="sdpa", **config):
    base = tiny_llama(hidden_size=64, intermediate_size=96, vocab_size=VOCABULARY)
    base.set_attn_implementation(attention)
    return lora_model(base, count=1, targets=["q_proj", "v_proj", "down_proj"], dtype=dtype, **config)


def step(model, batch, scale=1.0):
    model.zero_grad()
    torch.manual_seed(0)
    loss = model(**batch).loss
    (loss * scale).backward()
    return loss.detach(), torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None]) / scale


def error(got, want):
    return float((got - want).norm() / want.norm())


def operators(call):
    """Returns the name and first input dtype of every operator that ran."""
    with profile(record_shapes=True) as profiler:
        call()
    return {(event.name(), *event.dtypes()[:1]) for event in profiler.profiler.kineto_results.events()}


@pytest.mark.parametrize("batch", BATCHES.values(), ids=BATCHES)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_is_as_accurate_as_peft(dtype, batch):
    model = build(dtype)
    theirs, truth = step(model, batch, 256), step(build(dtype).double(), batch)
    use_backend(model)
    ours = step(model, batch, 256)
    assert ours[0].dtype is torch.float32 and error(ours[0], truth[0]) < 1e-3
    assert error(ours[1], truth[1]) < 1.5 * error(theirs[1], truth[1])


@needs_int16
@pytest.mark.parametrize("batch", BATCHES.values(), ids=BATCHES)
@pytest.mark.parametrize("config", [{}, {"use_dora": True}], ids=["lora", "dora"])
def test_float32_is_reduced_only_on_request(config, batch, precision):
    model = build(torch.float32, **config)
    truth = step(model, batch)
    report = use_backend(model)
    assert error(step(model, batch)[1], truth[1]) < 3e-6
    assert 'set_float32_matmul_precision("high") enables' in str(report) and [f.name for f in report.frozen] == [
        "base_model.model.lm_head"
    ]
    precision("high")
    ours = step(model, batch)
    assert error(ours[0], truth[0]) < 1e-5 and 3e-6 < error(ours[1], truth[1]) < 1e-3
    assert report.layers[0].kernel == report.frozen[0].kernel == KERNELS[torch.float32]


@needs_int16
def test_float32_experts_use_the_int16_gemm(precision):
    model = adapted_moe("qwen3_moe", hidden_size=128, moe_intermediate_size=128)
    ids = IDS.repeat(2, 1) % model.config.vocab_size
    use_backend(model)
    with torch.no_grad():
        experts = next(m for name, m in model.named_modules() if name.endswith("mlp.experts"))
        x, chosen, weights = torch.randn(ids.numel(), 128), ids.reshape(-1, 1) % 2, torch.ones(ids.numel(), 1)
        truth = experts(x, chosen, weights)
        precision("high")
        assert 3e-6 < error(experts(x, chosen, weights), truth) < 1e-3


@pytest.mark.long("compiles a model")
@pytest.mark.parametrize("context", ["plain", "autocast", "checkpointing", "compiled"])
def test_attention_backward_runs_in_float32(context, monkeypatch):
    model, name = (
        build(torch.float32 if context == "autocast" else torch.bfloat16),
        "aten::_scaled_dot_product_flash_attention_for_cpu_backward",
    )
    if context == "checkpointing":
        model.train().gradient_checkpointing_enable()
    batch, results = BATCHES["right padded"] | {"use_cache": False}, []

    def run():
        with torch.autocast("cpu", enabled=context == "autocast"):
            results.append(step(model, batch)[1])

    use_backend(build(torch.bfloat16))  # patches transformers, but must not affect this model
    assert (name, "c10::BFloat16") in operators(run)
    use_backend(model)
    if context == "compiled":
        model.compile(backend="aot_eager", fullgraph=True)
        run()
    ran = operators(run)
    assert (name, "c10::BFloat16") not in ran and error(results[-1], results[0]) < 0.05

    monkeypatch.setattr("tsugi_kpool.backend.rewrites.layers.cpu_attention.fits", lambda *_: False)
    ran = operators(run)
    assert (name, "float") in ran and (name, "c10::BFloat16") not in ran
    assert error(results[-1], results[0]) < 0.05


def test_loss_is_replaced_for_accelerated_models_only():
    model = build(torch.bfloat16)
    for backend, expected in (("auto", False), ("peft", True)):
        use_backend(model, backend)
        assert any(op[0] == "aten::nll_loss" for op in operators(lambda: step(model, BATCHES["full"]))) == expected
    original = transformers.loss.loss_utils.ForCausalLMLoss
    assert model.loss_function is original is transformers.loss.loss_utils.LOSS_MAPPING["ForCausalLM"]


def test_loss_allows_what_torch_allows(precision):
    precision("high")
    model, results = build(torch.float32, "eager"), []
    parameter = next(p for p in model.parameters() if p.requires_grad)
    for backend in ("peft", "auto"):
        use_backend(model, backend)
        output = model(**BATCHES["right padded"])
        output.logits.detach().zero_()
        twice = [torch.autograd.grad(3 * output.loss, parameter, retain_graph=keep)[0] for keep in (True, False)]
        with pytest.raises(RuntimeError, match="a second time"):
            output.loss.backward()
        (first,) = torch.autograd.grad(model(**BATCHES["full"]).loss, parameter, create_graph=True)
        results.append([*twice, *torch.autograd.grad(first.square().sum(), parameter)])
        with pytest.raises(IndexError, match="out of bounds"):
            model(input_ids=IDS, labels=IDS + VOCABULARY)
        assert model(input_ids=IDS, labels=torch.full_like(IDS, -100)).loss.isnan()
    assert all(error(ours, theirs) < 2e-3 for theirs, ours in zip(*results))


@pytest.mark.parametrize("factor", [1, 1 / 3, -0.7, 1024])
@pytest.mark.parametrize("count", [None, 1, 100])
@pytest.mark.parametrize("retain_graph", [False, True])
def test_loss_gradient_is_rounded_once(factor, count, retain_graph):
    """A second rounding biases the sum of each row, and Adam follows that bias."""
    model, labels = build(torch.bfloat16), torch.randint(VOCABULARY, (1, 128))
    logits, gradients = (3 * torch.randn(1, 128, VOCABULARY)).bfloat16().requires_grad_(), []
    for backend in ("peft", "auto"):
        use_backend(model, backend)
        loss = model.loss_function(logits, labels, VOCABULARY, num_items_in_batch=count)
        backward = functools.partial((factor * loss).backward, retain_graph=retain_graph)
        assert any(op[0] == "aten::nll_loss_backward" for op in operators(backward)) == (backend == "peft")
        gradients, logits.grad = [*gradients, logits.grad], None
    assert (gradients[0] != gradients[1]).float().mean() < 1e-3


@pytest.mark.parametrize("owner, name", [(loss_utils, "fixed_cross_entropy"), (torch.nn.functional, "cross_entropy")])
def test_patched_cross_entropy_stays_the_loss(owner, name, monkeypatch):
    use_backend(model := build(torch.bfloat16))
    loss, gradient = step(model, BATCHES["full"])
    plain = getattr(owner, name)
    monkeypatch.setattr(owner, name, functools.wraps(plain)(lambda *args, **kwargs: 2 * plain(*args, **kwargs)))
    doubled = step(model, BATCHES["full"])
    assert error(doubled[0], 2 * loss) < 1e-3 and error(doubled[1], 2 * gradient) < 0.02


def test_stored_loss_function_is_pickled_without_this_package():
    use_backend(model := build(torch.bfloat16))
    pickled = pickle.dumps(model.base_model.model.loss_function)
    assert b"tsugi" not in pickled and pickle.loads(pickled).func is loss_utils.ForCausalLMLoss
