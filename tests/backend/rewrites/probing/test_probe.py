"""The probe is decisive, leaves no trace, and runs again only when the model changes."""

import copy
import gc
import signal
import threading
import time
import types
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode
from transformers.integrations import sdpa_attention
from transformers.loss import loss_utils

from customizations import code_of, last_layer, later_release
from decoders import adapted, chats, compare_step, error, step
from support.causal_models import tiny_model
from support.sync_worker import launch
from tsugi_kpool import use_backend
from tsugi_kpool.backend.core.plan import original_class
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import loss
from tsugi_kpool.backend.rewrites.probing import evidence, probe, twin
from tsugi_kpool.backend.rewrites.probing.probe import run_probe

pytestmark = pytest.mark.filterwarnings("ignore:use_backend|tsugi_kpool cannot use")
LEAN = dict(packing=True, logits=False)
ALL_REWRITES = dict.fromkeys(("RMSNorm", "gated MLP", "RoPE", "attention"), "")


@pytest.fixture(autouse=True)
def small_tensors_are_rewritten(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)


@pytest.fixture
def probes(monkeypatch):
    """The results of the probes that have run."""
    results = []
    monkeypatch.setattr(evidence, "run_probe", lambda each: results.append(probe.run_probe(each)) or results[-1])
    return results


def compare(model, batch):
    return compare_step(model, batch, **LEAN)[2]


# ---- decisive --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_verdicts_do_not_depend_on_the_dtype_or_the_weights(dtype):
    good = adapted(dtype=dtype)
    bad = adapted("gemma3_text", dtype, sliding_window=12)
    attention = last_layer(bad.get_base_model()).self_attn
    attention.sliding_window = None  # so only its mask has the window
    for parameter in attention.o_proj.parameters():  # until it is trained
        nn.init.zeros_(parameter)

    reports = [use_backend(model, **LEAN) for model in (good, bad)]
    with torch.autocast("cpu", dtype):
        step(good, chats()), step(bad, chats())
    assert reports[0].packed_share < 0.5 and reports[0].rewrites == ALL_REWRITES
    assert "packing into one row: the probe gave a different result" in str(reports[1])


@pytest.mark.parametrize(
    "path, old, new, kind",
    [
        ("LlamaRMSNorm.forward", "variance + self", "2 * variance + self", None),
        ("LlamaMLP.forward", "self.up_proj(x)", "self.up_proj(x).clamp(-7, 7) * 2", "gated MLP"),
        ("LlamaMLP.forward", "self.up_proj(x)", "self.up_proj(x).clamp(-50, 50)", "gated MLP"),
        ("rotate_half", "(-x2, x1)", "(x2, -x1)", "RoPE"),
    ],
)
def test_changed_formula_of_a_later_release_is_kept(path, old, new, kind, monkeypatch):
    """A norm that no kernel equals is still recomputed, with its own code."""
    model, (*owner, name) = adapted(), path.split(".")
    holder = code_of(model.get_base_model())
    holder = getattr(holder, owner[0]) if owner else holder
    monkeypatch.setattr(holder, name, later_release(getattr(holder, name), old, new))

    report = compare(model, chats())
    assert report.packed_share < 0.5
    without_kernel = {"RMSNorm": "no kernel has its formula, so it only saves memory"}
    assert report.rewrites == ALL_REWRITES | ({kind: "the probe gave a different result"} if kind else without_kernel)


def test_changed_attention_and_loss_of_a_later_release_are_kept(monkeypatch):
    attention = sdpa_attention.sdpa_attention_forward
    monkeypatch.setattr(attention, "__code__", later_release(attention, "scale=scaling", "scale=1.0").__code__)
    changed = later_release(
        loss_utils.fixed_cross_entropy, "reduction=reduction", "reduction=reduction, label_smoothing=0.1"
    )
    monkeypatch.setattr(loss_utils, "fixed_cross_entropy", changed)

    report = compare(adapted(), chats())
    assert report.rewrites["attention"] == "the probe gave a different result" and report.packed_share < 0.5


def test_effect_that_begins_after_many_tokens_is_found(monkeypatch):
    """Llama 4 scales its queries by their index, but only beyond 8,192."""
    model = adapted()
    cls = original_class(last_layer(model.get_base_model()).mlp)
    scaled = "return down_proj * (1 + torch.arange(x.shape[1]) // 30)[:, None]"
    monkeypatch.setattr(cls, "forward", later_release(cls.forward, "return down_proj", scaled))
    assert not compare(model, chats()).rewrite_calls["packing into one row"].fast_calls


@pytest.mark.parametrize("window, is_packed", [(12, False), (24, True)])
def test_window_that_is_only_in_the_mask_matters_once_a_batch_reaches_it(window, is_packed):
    model = adapted("gemma3_text", sliding_window=window)
    last_layer(model.get_base_model()).self_attn.sliding_window = None
    assert compare(model, chats()).rewrite_calls["packing into one row"].fast_calls == is_packed


def test_kernels_of_the_hub_are_accepted():
    """kernelize() needs a built kernel, so this calls its last step. The probe must not run the kernel on the CPU."""
    from kernels._internals.layer.layer import _replace_forward

    model, calls = adapted(), []
    norm = last_layer(model.get_base_model()).input_layernorm
    plain = type(norm).forward

    def forward(self, x):
        calls.append(self)
        return plain(self, x)

    forward.__qualname__ = "RMSNorm.forward"
    _replace_forward(norm, type("RMSNorm", (), {"forward": forward}), repo=types.SimpleNamespace(layer_name="RMSNorm"))
    assert compare(model, chats()).packed_share < 0.5 and calls == [norm] * 2


# ---- no trace --------------------------------------------------------------------------------------------------------


class Recorder(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.operators = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.operators.append(operator)
        return operator(*args, **(kwargs or {}))


def test_first_pass_is_like_any_other(probes):
    """The model draws random numbers, and its RoPE keeps the longest length in a buffer."""
    rope = dict(rope_type="dynamic", factor=2.0, rope_theta=1e4)
    model = adapted("mixtral", rope_parameters=rope, max_position_embeddings=16, attention_dropout=0.1)
    use_backend(model, **LEAN)
    step(copy.deepcopy(model), chats())  # for the self-test, and other work that a process does once
    probes.clear()

    def observe():
        torch.manual_seed(0)
        with Recorder() as recorder:
            output, gradient = step(model, chats())
        return recorder.operators, output.loss, gradient, torch.get_rng_state(), *map(torch.clone, model.buffers())

    with torch.no_grad():  # the frequencies grow before the probe runs
        model.get_base_model().model.rotary_emb(torch.ones(1), torch.arange(40)[None])
    first, count = observe(), len(probes)
    second = observe()
    assert 0 < count == len(probes)
    assert first[0] == second[0] and all(map(torch.equal, first[1:], second[1:]))


def test_hooks_of_the_user_see_only_real_passes():
    model, seen = adapted(), []
    for module in model.modules():
        module.register_forward_pre_hook(lambda module, inputs: seen.append(module))
    step(model, chats())
    want = [*seen]
    seen.clear()

    use_backend(model, **LEAN)
    step(model, chats())
    assert seen == want


def sharded_step(rank):
    from torch.distributed.fsdp import fully_shard

    model = adapted()
    want = model(**chats()).loss
    report = use_backend(model, **LEAN)
    for layer in model.get_base_model().model.layers:
        fully_shard(layer)
    fully_shard(model)

    # Only rank 0 probes packing, so a collective in that probe would hang.
    batch = chats() if rank == 0 else chats() | {"output_hidden_states": True}
    output = model(**batch)
    output.loss.backward()
    return error(output.loss, want), report.packed_share, output.logits is None, str(report)


@pytest.mark.long("starts ranks")
def test_probe_starts_no_collective():
    (difference, share, drops_logits, text), other = launch(2, sharded_step, timeout=240)
    assert difference < 1e-5 and share < 0.5 and drops_logits and other[1:3] == (1, True), text


def test_model_is_freed_without_the_garbage_collector():
    use_backend(model := tiny_model().train(), **LEAN)
    model(**chats())
    reference = weakref.ref(model.model.layers[0].mlp)
    gc.collect()
    gc.disable()
    try:
        del model
        assert reference() is None
    finally:
        gc.enable()


# ---- repeated --------------------------------------------------------------------------------------------------------


def test_probes_run_once_for_each_state(probes):
    use_backend(model := adapted(), **LEAN)

    def count_new():
        probes.clear()
        step(model, chats())
        return len(probes)

    assert count_new() == 6 and count_new() == 0  # norm, MLP, RoPE, packing and the head
    model.eval()
    assert count_new() > 0

    model.train()
    use_backend(model, "peft")
    use_backend(model, **LEAN)
    assert count_new() == 0

    model.config.attention_dropout = 0.5
    assert count_new() > 0


def test_an_interrupt_during_a_probe_leaves_the_random_state_and_the_settings():
    interrupted = threading.Event()

    def interrupt(*_):
        interrupted.set()
        raise KeyboardInterrupt

    def probe():
        time.sleep(0.1)  # until the caller waits
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        interrupted.wait()
        time.sleep(0.1)
        torch.rand(4)

    state, previous = torch.get_rng_state(), signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_probe(probe)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert torch.equal(torch.get_rng_state(), state) and torch.backends.mkldnn.enabled


# ---- other threads ---------------------------------------------------------------------------------------------------


def settings():
    cuda = torch.backends.cuda
    return torch.backends.mkldnn.enabled, cuda.mem_efficient_sdp_enabled(), cuda.cudnn_sdp_enabled()


def test_another_thread_keeps_its_settings_and_its_random_numbers():
    torch.manual_seed(0)
    want = [(settings(), torch.rand(1).item()) for _ in range(2)]

    torch.manual_seed(0)
    with ThreadPoolExecutor(1) as other:
        during = run_probe(lambda: other.submit(lambda: (settings(), torch.rand(1).item())).result())
    assert [during, (settings(), torch.rand(1).item())] == want


def test_simultaneous_first_requests_are_all_fused():
    def answer(model):
        return model.generate(input_ids=chats()["input_ids"][:1], max_new_tokens=3, min_new_tokens=3, do_sample=False)

    want, before = answer(model := adapted().eval()), settings()
    report = use_backend(model)
    with ThreadPoolExecutor(4) as threads:
        assert all(torch.equal(got, want) for got in threads.map(answer, [model] * 4))
    assert settings() == before and not report.rewrite_calls["generation"].fallback_calls


@pytest.mark.parametrize(
    "draw",
    [torch.rand_like, torch.Tensor.uniform_, torch.Tensor.bernoulli_, nn.Dropout1d(), nn.functional.gumbel_softmax],
)
def test_code_that_draws_random_numbers_is_refused(draw):
    state = torch.get_rng_state()
    assert run_probe(lambda: draw(torch.ones(2, 2))).reason.startswith("the model draws random numbers")
    assert torch.equal(torch.get_rng_state(), state)


def test_probes_depend_on_no_choice_of_kernels(precision):
    x = probe.noise(1, 2, 64, 64)
    want = nn.functional.scaled_dot_product_attention(x, x, x, is_causal=True) @ x

    precision("medium")
    with sdpa_kernel(SDPBackend.EFFICIENT_ATTENTION):  # which the CPU lacks
        got = run_probe(lambda: nn.functional.scaled_dot_product_attention(x, x, x, is_causal=True) @ x)
    assert got.dtype is torch.float32 and error(got, want) < 1e-6


@pytest.mark.parametrize("multiply", [nn.functional.linear, torch.matmul, nn.functional.conv1d])
def test_a_weight_without_data_fails_the_probe(multiply):
    refusal = run_probe(lambda: multiply(torch.ones(4, 4), torch.empty(4, 4, device="meta")))
    assert "uses a weight that is too large for a probe" in str(refusal)


def test_large_fp8_layers_are_probed_as_linear_layers(monkeypatch):
    fp8 = pytest.importorskip("transformers.integrations.finegrained_fp8")
    monkeypatch.setattr(twin, "MAX_ELEMENTS", 2**13)
    model = adapted(intermediate_size=512, lora={"target_modules": ["q_proj"]})
    for layer in model.get_base_model().model.layers:
        replacement = fp8.FP8Linear(layer.mlp.up_proj.in_features, 512)
        replacement.weight = layer.mlp.up_proj.weight  # with which it computes as nn.Linear does
        layer.mlp.up_proj = replacement.requires_grad_(False)
    assert compare_step(model, chats(), packing=True)[2].packed_share < 0.7
