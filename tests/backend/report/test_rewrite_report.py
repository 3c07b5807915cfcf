"""The report counts the calls of each rewrite, and says why others fell back."""

import ast
from pathlib import Path

import pytest
import torch

from customizations import last_layer
from decoders import adapted, chats, compare_step, error, step
from test_encoder_rewrites import IDS, encoder, t5, with_lora
from tsugi_kpool import RewriteReport, use_backend
from tsugi_kpool.backend.rewrites import table
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import loss


@pytest.fixture(autouse=True)
def small_tensors_are_rewritten(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)


@pytest.mark.parametrize("is_default", [False, True])
def test_calls_are_counted(is_default):
    model = None if is_default else adapted()
    with use_backend(model, packing=True, logits=False) as report:
        assert report.rewrites == report.rewrite_calls == {}
        step(model := model or adapted(), chats())
    step(model, chats())

    of_layers = dict.fromkeys(("attention", "gated MLP", "grouped projections", "RoPE"), 2) | {"RMSNorm": 5}
    counts = of_layers | dict.fromkeys(("chunked head", "last layer", "loss", "packing", "packing into one row"), 1)
    assert report.rewrite_calls == {name: RewriteReport(count, {}) for name, count in counts.items()}
    assert "rewritten: attention x2, gated MLP x2" in str(report) and "to gain more" not in str(report)


def test_a_verified_rewrite_that_declines_every_call_is_not_called_rewritten(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 2**14)
    _, _, report = compare_step(adapted("phi3", partial_rotary_factor=0.5), chats())
    assert report.rewrites["RoPE"] == "" and report.rewrites["gated MLP"] == "the input is too small to gain"
    assert "not rewritten: RMSNorm: the input is too small to gain (x5)" in str(report)


def test_one_refused_layer_is_named():
    model = adapted()
    last_layer(model.get_base_model()).mlp.register_forward_hook(hook := lambda *_: None)
    _, _, report = compare_step(model, chats())

    reason = f"layers.1.mlp has a hook ({hook.__qualname__})"
    assert report.rewrite_calls["gated MLP"] == RewriteReport(1, {reason: 1}) and report.rewrites["gated MLP"] == reason
    assert f"partly rewritten: gated MLP: {reason} (x1)" in str(report)


def test_the_report_says_what_to_change():
    _, _, report = compare_step(model := adapted(), chats())
    model.set_attn_implementation("eager")
    step(model, chats())

    advice = [line.removeprefix("to gain more: ") for line in str(report).splitlines() if "to gain more" in line]
    assert advice == [
        "load the model with 'sdpa' if it supports that",
        "pass packing=True to use_backend",
        "pass logits=False to use_backend, if training needs only the loss",
    ]


def test_both_halves_of_an_encoder_decoder_are_counted():
    base, inputs = t5()
    _, _, report = compare_step(with_lora(base), inputs)
    assert report.rewrite_calls["grouped projections"] == RewriteReport(2 + 2 + 2, {})  # the last for cross attention


def test_small_float32_inference_is_left_to_torch():
    model = encoder(head="")
    want, report = model(IDS[:1, :9])[0], use_backend(model)
    with torch.no_grad():
        assert error(model(IDS[:1, :9])[0], want) < 1e-5 and not report.rewrites and report.fast_calls
        model.bfloat16()(IDS[:1, :9])
    assert report.rewrites["GELU"] == ""


def test_only_the_table_names_the_modules_of_a_model():
    names = {"q_proj", "k_proj", "up_proj", "down_proj", "act_fn", "self_attn", "input_layernorm", "embed_tokens"}
    names |= {"rotary_emb", "feed_forward_chunk", "RMSNorm", "RotaryEmbedding", "ForSequenceClassification"}

    files = set()
    for file in Path(table.__file__).parents[1].rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if (node.value if isinstance(node, ast.Constant) else getattr(node, "attr", None)) in names:
                files.add(file.name)
    assert files == {"table.py"}
