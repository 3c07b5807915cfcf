"""With every dropout on, each architecture of transformers gets true gradients, and a report of what really ran."""

import copy
import traceback
from collections import Counter

import pytest
import torch

from architectures import KINDS, build, gradient_of, seeded_loss
from decoders import error
from support import sampling
from tsugi_kpool import check_backend, use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import loss

pytestmark = [pytest.mark.long("builds many architectures"), pytest.mark.filterwarnings("ignore")]

#: CI always runs these, and they must build. Most of them once had a wrong gradient, a wrong report or a crash.
ALWAYS = {
    "decoder": ["gpt2", "gpt_neox", "llama", "qwen3_5_text"],
    "encoder": ["mobilebert", "modernbert"],
    "classifier": ["bert"],
    "encoder-decoder": ["bart", "t5"],
    "vision": ["detr", "segformer", "videomae", "yolos"],
    "vision and text": ["clip"],
    "audio": ["wav2vec2"],
    "speech": ["whisper"],
}
#: The operator of each rewrite, and how often one call runs it.
OPERATORS = {
    "RMSNorm": ("_rms_norm", 1),
    "gated MLP": ("_gated", 1),
    "experts": ("_experts", 1),
    "RoPE": ("_rope", 2),
    "attention": ("_attention", 1),
    "GELU": ("_activation", 1),
    "dropout": ("_dropout", 1),
    "causal convolution": ("_causal_conv", 1),
    "delta rule": ("_delta_rule", 1),
    "Mamba-2 scan": ("_mamba2_scan", 1),
    "loss": ("_softmax_gradient", 1),
}


def replay_errors(model, batch):
    """Return how much grad mode changes the loss, and each kind of checkpointing the gradient."""
    kept = (value for module in model.modules() for value in vars(module).values() if torch.is_tensor(value))
    states = {id(each): each.detach() for each in kept if each.grad_fn}  # such as those of RecurrentGemma
    model = copy.deepcopy(model, states)  # checkpointing leaves hooks behind
    with torch.no_grad():  # the first pass, which probes
        without_gradients = seeded_loss(model, batch)
    with_gradients = seeded_loss(model, batch)
    errors = {"no_grad": 100 * error(without_gradients, with_gradients)}
    want = gradient_of(model, with_gradients)

    kinds = [False] if model.config.model_type == "wavlm" else [False, True]  # WavLM would hang, also in PEFT
    for reentrant in kinds if model.supports_gradient_checkpointing else ():
        try:
            errors[f"{reentrant=}"] = error(checkpointed_gradient(model, batch, reentrant), want)
        except Exception:
            errors[f"{reentrant=}"] = float("inf")
    return errors


def checkpointed_gradient(model, batch, reentrant):
    """A teacher's pass comes between the forward and the backward pass."""
    # The reentrant kind needs an input with a gradient, which transformers arranges only for tokens and waveforms.
    images = {name: each for name, each in batch.items() if torch.is_tensor(each) and each.ndim > 2}
    batch = batch | {name: each.clone().requires_grad_() for name, each in images.items()}
    try:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        student = seeded_loss(model, batch)
        with torch.no_grad():
            model.eval()(**batch)
        return gradient_of(model.train(), student)
    finally:
        model.train().gradient_checkpointing_disable()


def assert_report_agrees_with_the_profiler(model, batch, options):
    with use_backend(model, **options):
        seeded_loss(model, batch)
    with use_backend(model, **options) as report, torch.autograd.profiler.profile() as profile:
        seeded_loss(model, batch)

    ran = Counter(event.name() for event in profile.kineto_results.events())
    counted = Counter({name: calls.fast_calls for name, calls in report.rewrite_calls.items()})
    ran.subtract(dict.fromkeys(("tsugi::_rms_norm", "tsugi::_gated"), counted["gated RMSNorm"]))
    ran["tsugi::_attention"] -= counted["attention with sinks"]
    for name, (operator, per_call) in OPERATORS.items():
        assert ran[f"tsugi::{operator}"] == per_call * counted[name], f"{name}\n{report}"
        assert report.rewrites.get(name) != "" or counted[name], name
    assert counted["grouped projections"] <= ran["_LoraLayers"]
    assert report.fast_calls + sum(each.fast_calls for each in report.frozen) >= ran["tsugi::_lora_apply"]


def assert_right(model, batch, options):
    with use_backend(model, **options):
        ours = replay_errors(model, batch)
        check = check_backend(model, batch)
    assert check.agrees and check.gradient_difference < 1e-3 + 10 * check.gradient_rounding, check

    # Some architectures do not repeat themselves in PEFT either.
    if suspects := [name for name, value in ours.items() if not value < 1e-3]:
        theirs = replay_errors(model, batch)
        assert not any(theirs[name] < 1e-4 for name in suspects), f"{ours}, but PEFT has {theirs}"
    assert_report_agrees_with_the_profiler(model, batch, options)
    return check.gradient_rounding < 1e-3 and not suspects


@pytest.mark.timeout(5400)
@pytest.mark.parametrize("kind", KINDS)
def test_every_architecture(kind, monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)
    others = [name for name in KINDS[kind][1] if name not in ALWAYS[kind]]
    lean = dict(packing=True, logits=False)

    conclusive, wrong = {}, {}
    for model_type in ALWAYS[kind] + sampling.sample(others, 1 + len(others) // 50, kind):
        if (built := build(kind, model_type)) is None:
            continue
        try:
            modes = [{}, lean] if kind in ("decoder", "encoder") else [{}]
            conclusive[model_type] = all([assert_right(*built, options) for options in modes])
        except Exception:
            wrong[model_type] = traceback.format_exc(-3)

    unclear = [name for name, is_clear in conclusive.items() if not is_clear]
    print(f"{kind}: {len(conclusive)} of {len(KINDS[kind][1])} are right, and PEFT is no full reference for {unclear}")
    assert not wrong, "\n".join(f"{name}: {text}" for name, text in wrong.items())
    assert all(map(conclusive.get, ALWAYS[kind]))
