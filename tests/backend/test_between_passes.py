"""A backward pass differentiates the model as it was in the forward pass, whatever the program has changed since."""

import contextlib
import copy
import sys

import pytest
import torch
from peft import get_peft_model
from peft.helpers import rescale_adapter_scale

from decoders import chats, error, lora_config
from support.causal_models import tiny_model
from test_trainers import in_a_folder, trained_gradient, trainer_of  # noqa: F401
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import chunked, loss

PROJECTIONS = ["q_proj", "v_proj", "down_proj"]
HEADS = {
    "frozen": {},
    "LoRA": dict(target_modules=[*PROJECTIONS, "lm_head"]),
    "DoRA": dict(target_modules=[*PROJECTIONS, "lm_head"], use_dora=True),
    "saved": dict(modules_to_save=["lm_head", "input_layernorm"]),
    "tokens": dict(trainable_token_indices={"lm_head": [7, 8, 9]}),
}


@pytest.fixture(autouse=True)
def small_tensors_are_rewritten(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)
    monkeypatch.setattr(chunked, "chunk_rows", lambda *_: 16)


def with_two_adapters(family="llama", head="frozen", dropout=0.0):
    base = tiny_model(family, tie_word_embeddings=False)
    config = lora_config(base, task_type="CAUSAL_LM", lora_dropout=dropout, **HEADS[head])
    model = get_peft_model(base, config)
    model.add_adapter("second", copy.deepcopy(config))
    for name, parameter in model.named_parameters():
        if "second" in name:
            parameter.data += 0.05 * torch.randn_like(parameter)
    return model.train()


def trained(model):
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


@contextlib.contextmanager
def switched(model):
    model.set_adapter("second")
    yield
    model.set_adapter("default")


@contextlib.contextmanager
def evaluating(model):
    model.eval()
    yield
    model.train()


CHANGES = {
    "switch": switched,
    "disable": lambda model: model.disable_adapter(),
    "eval": evaluating,
    "rescale": lambda model: rescale_adapter_scale(model, 3.0),
    "backend": lambda model: use_backend(model, "peft"),
}


@contextlib.contextmanager
def forbidding_methods_of(model):
    modules, called = set(map(id, model.modules())), []

    def watch(frame, event, _):
        if event == "call" and id(frame.f_locals.get("self")) in modules:
            called.append(frame.f_code)

    sys.setprofile(watch)
    try:
        yield
    finally:
        sys.setprofile(None)
    assert not called


def gradient_after(change, model, create_graph):
    parameters = trained(model)
    torch.manual_seed(0)
    total = model(**chats()).loss
    with change(model):
        for parameter in parameters:  # PEFT freezes an adapter that it turns off
            parameter.requires_grad_()
        with forbidding_methods_of(model):
            found = torch.autograd.grad(total, parameters, create_graph=create_graph)
    return torch.cat([each.flatten() for each in found])


def assert_unchanged_by(change, model, create_graph=False):
    report = use_backend(model, packing=True, logits=False)
    want = gradient_after(contextlib.nullcontext, model, create_graph)
    assert error(gradient_after(change, model, create_graph), want) < 1e-6
    assert report.rewrite_calls["chunked head"].fast_calls == 2, report


@pytest.mark.pairwise
@pytest.mark.parametrize("create_graph", [False, True])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("head", HEADS)
def test_no_head_sees_a_later_change(head, change, create_graph):
    assert_unchanged_by(CHANGES[change], with_two_adapters(head=head, dropout=0.2), create_graph)


@pytest.mark.sample(6)
@pytest.mark.parametrize("create_graph", [False, True])
@pytest.mark.parametrize("change", ["switch", "disable", "eval"])
@pytest.mark.parametrize("family", ["gemma2", "gemma4_text", "gpt2", "gpt_oss", "granitemoehybrid", "qwen3_next"])
def test_no_rewrite_sees_a_later_change(family, change, create_graph):
    assert_unchanged_by(CHANGES[change], with_two_adapters(family, dropout=0.2), create_graph)


def test_a_frozen_adapter_on_the_head_has_its_second_derivative():
    model = with_two_adapters(head="LoRA", dropout=0.2)
    model.get_output_embeddings().requires_grad_(False)
    assert_unchanged_by(switched, model, create_graph=True)


def test_a_norm_that_is_frozen_meanwhile_gets_no_gradient():
    use_backend(model := with_two_adapters(head="saved"), logits=False)
    total = model(**chats()).loss
    with model.disable_adapter():
        total.backward()
    assert all(parameter.grad is None for parameter in model.parameters())


@pytest.mark.parametrize(("head", "bf16"), [("LoRA", False), ("saved", False), ("LoRA", True)])
def test_a_trainer_with_an_adapter_for_each_task_equals_peft(head, bf16):
    from transformers import Trainer

    class Tasks(Trainer):
        def compute_loss(self, model, inputs, **kwargs):
            total = 0
            for name in ("default", "second"):
                model.set_adapter(name)
                total += super().compute_loss(model, dict(inputs))
            for name, parameter in model.named_parameters():
                parameter.requires_grad_("default" in name or "second" in name)
            return total

    model = with_two_adapters(head=head)
    want = trained_gradient(trainer_of(copy.deepcopy(model), chats(), Tasks))
    report = use_backend(model)
    got = trained_gradient(trainer_of(model, chats(), Tasks, bf16=bf16))
    assert error(got, want) < (0.2 if bf16 else 3e-4)
    assert report.rewrite_calls["chunked head"].fast_calls == 2
