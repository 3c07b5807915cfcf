"""Recomputation repeats its forward pass, whatever a program does between the two."""

import contextlib
import functools
import traceback

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from architectures import gradient_of, seeded_loss
from decoders import adapted, chats, device_kind, error  # noqa: F401
from test_encoder_rewrites import batch, encoder, t5, with_lora
from tsugi_kpool import use_backend

pytestmark = [pytest.mark.usefixtures("device_kind"), pytest.mark.filterwarnings("ignore")]


def llama(**lora):
    return adapted(lora={"lora_dropout": 0.2} | lora, attention_dropout=0.2), chats()


def t5_with_dropout():
    torch.manual_seed(0)
    base, inputs = t5()
    return with_lora(base).train(), inputs


MODELS = {
    "Llama": llama,
    "DoRA": lambda: llama(use_dora=True),
    "BERT": lambda: (encoder().train(), batch()),
    "T5": t5_with_dropout,
}
#: The ends of the names of modules, in any of these models.
PLACES = {
    "keys": ("k_proj", ".key", ".k"),
    "MLP's input": ("up_proj", "intermediate.dense", "wi_1"),
    "blocks": ("mlp", "self_attn", "attention.self", "Attention"),
    "norms": ("norm", "Norm"),
    "activations": ("act_fn", ".act"),
    "dropout": (".dropout", "lora_dropout.default"),
    "A": ("lora_A.default",),
    "base layers": ("base_layer",),
}


@contextlib.contextmanager
def watching(model, place):
    with contextlib.ExitStack() as stack:
        if place == "everything":
            stack.enter_context(nn.modules.module.register_module_forward_hook(lambda *_: None))
        elif place == "operations":
            stack.enter_context(FlopCounterMode(display=False))
        else:
            modules = [module for name, module in model.named_modules() if name.endswith(PLACES[place])]
            assert modules
            for module in modules:
                stack.enter_context(module.register_forward_pre_hook(lambda *_: None))
        yield


def in_the_forward_pass(model, inputs, place):
    with watching(model, place):
        loss = seeded_loss(model, inputs)
    return gradient_of(model, loss)


def in_the_backward_pass(model, inputs, place):
    loss = seeded_loss(model, inputs)
    with watching(model, place):
        return gradient_of(model, loss)


def in_a_teachers_pass(model, inputs, place):
    loss = seeded_loss(model, inputs)
    with watching(model, place), torch.no_grad(), model.disable_adapter():
        model.eval()(**inputs)
    return gradient_of(model.train(), loss)


def in_one_of_two_passes(model, inputs, place):
    with watching(model, place):
        loss = seeded_loss(model, inputs)
    return gradient_of(model, loss + model(**inputs).loss)


def enable(model, kind):
    if kind == "whole model":
        model.forward = functools.partial(checkpoint, model.forward, use_reentrant=False)
    elif kind != "torch's wrapper":
        model.gradient_checkpointing_enable({"use_reentrant": kind != "not reentrant"})
    if kind in ("torch's wrapper", "nested"):
        apply_activation_checkpointing(model, check_fn=lambda module: "is_causal" in vars(module))


@pytest.mark.long("trains many tiny models")
@pytest.mark.pairwise
@pytest.mark.parametrize("kind", ["reentrant", "not reentrant", "torch's wrapper", "nested", "whole model"])
@pytest.mark.parametrize("place", [*PLACES, "everything", "operations"])
@pytest.mark.parametrize(
    "program", [in_the_forward_pass, in_the_backward_pass, in_a_teachers_pass, in_one_of_two_passes]
)
@pytest.mark.parametrize("name", MODELS)
def test_hooks_may_come_and_go(name, program, place, kind):
    model, inputs = MODELS[name]()
    inputs = inputs | {"use_cache": False}
    use_backend(model, packing=True)
    want = program(model, inputs, place)

    enable(model, kind)
    assert error(program(model, inputs, place), want) < 1e-4


@pytest.mark.pairwise
@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("place", ["keys", "MLP's input", "blocks", "norms", "activations", "base layers"])
@pytest.mark.parametrize("name", MODELS)
def test_one_seed_gives_one_loss_without_checkpointing(name, place, mode):
    """GradCache replays a pass by itself."""
    model, inputs = MODELS[name]()
    use_backend(model, packing=False)
    with mode(), watching(model, place):
        want = seeded_loss(model, inputs)
    assert error(seeded_loss(model, inputs), want) < 1e-6


def test_a_part_draws_the_same_masks_before_and_after_a_pass_of_its_model():
    model, inputs = MODELS["BERT"]()
    use_backend(model)

    def of_parts():
        torch.manual_seed(0)
        return model.bert.encoder(model.bert.embeddings(inputs["input_ids"]))[0]

    want = of_parts()
    model(**inputs)
    assert error(of_parts(), want) < 1e-5


def test_an_error_in_a_checkpointed_function_does_not_hide_later_hooks():
    model, inputs = llama()
    use_backend(model)
    with pytest.raises(ZeroDivisionError) as kept, torch.no_grad():  # whose traceback keeps torch's generator alive
        checkpoint(lambda: model(**inputs) and 1 / 0, use_reentrant=False)

    seen = []
    model.get_decoder().layers[0].mlp.up_proj.lora_A.default.register_forward_hook(lambda *_: seen.append(1))
    model(**inputs)
    assert seen == [1]
    traceback.clear_frames(kept.tb)


def test_switching_the_backend_before_backward_warns():
    model, inputs = llama()
    enable(model, "reentrant")
    with use_backend(model):
        loss = model(**inputs).loss
    with pytest.warns(UserWarning, match="the backend was switched between"):
        loss.backward()


def test_a_trained_attention_bias_gets_the_gradient_of_its_dropout():
    model, inputs = t5_with_dropout()
    bias = model.encoder.block[0].layer[0].SelfAttention.relative_attention_bias.weight.requires_grad_()
    use_backend(model)
    seeded_loss(model, inputs).backward()

    losses, step = [], 0.02 * bias.grad / bias.grad.norm()
    with torch.no_grad():
        for factor in (1, -2):
            bias += factor * step
            losses.append(seeded_loss(model, inputs))
    assert error(losses[0] - losses[1], 0.04 * bias.grad.norm()) < 0.01
