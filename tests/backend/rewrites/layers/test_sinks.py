"""Attention with sinks runs on the CPU's kernel in a packed batch, and gives PEFT's results."""

import pytest

from decoders import adapted, chats, compare_step, error, step
from test_derivatives import hessian_vector_product
from test_every_architecture import replay_errors
from tsugi_kpool import RewriteReport, check_backend, use_backend

NAME = "attention with sinks"


def gpt_oss(**fields):
    model = adapted("gpt_oss", num_experts_per_tok=4, experts_implementation="eager", **fields)
    for layer in model.get_base_model().model.layers:
        layer.self_attn.sinks.data.normal_(1.0, 2.0)
    return model


@pytest.mark.parametrize("side", ["left", "right"])
def test_frozen_sinks_use_the_kernel_and_trained_ones_the_models_code(side):
    model, batch = gpt_oss(), chats(side)
    batch["labels"] = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    model.get_base_model().model.layers[side == "left"].self_attn.sinks.requires_grad_()
    _, _, report = compare_step(model, batch, packing=True)
    assert report.rewrite_calls[NAME] == RewriteReport(1, {"its sinks are trained or sharded": 1})


def test_a_padded_pass_still_returns_its_weights():
    got, want, report = compare_step(gpt_oss(), chats() | {"output_attentions": True})
    assert error(got.attentions[1], want.attentions[1]) < 1e-5 and report.rewrites[NAME] != ""


def test_second_derivatives():
    want = hessian_vector_product(model := gpt_oss(), chats())
    report = use_backend(model, packing=True)
    assert error(hessian_vector_product(model, chats()), want) < 1e-3 and report.rewrites[NAME] == ""


def test_dropout():
    report = use_backend(model := gpt_oss(attention_dropout=0.3), packing=True)
    step(model, chats())
    check = check_backend(model, chats())
    assert check.agrees and check.is_conclusive and report.rewrites[NAME] == ""
    assert max(replay_errors(model, chats()).values()) < 1e-4
