"""The step benchmark times a contender only if its gradients are about as close to float32 as PEFT's in bfloat16."""

import pytest
import torch

from benches.steps import step

NAMES = ["peft float32", "tsugi bfloat16", "tsugi float32"]
TINY = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2, "num_hidden_layers": 1, "vocab_size": 64}


@pytest.fixture
def contenders(monkeypatch, precision):
    """``precision`` restores the setting that a contender changes."""
    monkeypatch.setattr(step, "LLAMA_1B", TINY)
    return {name: step.Contender.named(name, "1b") for name in NAMES}


@pytest.fixture
def batch():
    ids = torch.randint(64, (2, 16))
    return {"input_ids": ids, "labels": ids}


def test_peft_in_bfloat16_is_measured_even_if_it_is_not_timed(contenders, batch):
    errors = step.check_gradients("1b", contenders, batch)
    assert errors.keys() == {*NAMES, "peft bfloat16"}
    assert errors["peft float32"] == 0 < errors["peft bfloat16"] < 0.02
    step.check_decode("1b", contenders, batch)


def test_gradient_that_is_off_by_5_percent_is_refused(contenders, batch):
    for parameter in contenders["tsugi bfloat16"].model.parameters():
        if parameter.requires_grad:
            parameter.register_hook(lambda gradient: 1.05 * gradient)

    with pytest.raises(AssertionError, match="tsugi bfloat16: gradient has relative error"):
        step.check_gradients("1b", contenders, batch)
