"""Layers that share keys and values, as in Gemma 4 E2B and E4B, keep their gradient under any checkpointing."""

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from decoders import adapted, chats, error, step
from tsugi_kpool import check_backend, use_backend

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.pairwise
@pytest.mark.parametrize("family", ["gemma4_text", "gemma4"])
@pytest.mark.parametrize("options", [{"use_reentrant": True}, {}], ids=str)
@pytest.mark.parametrize("packing", [False, True])
def test_reentrant_checkpointing_gives_the_gradient_of_a_plain_pass(family, options, packing):
    model = adapted(family)
    want = step(model, chats())[1]
    use_backend(model, packing=packing)
    model.gradient_checkpointing_enable(options)  # as Trainer does, after use_backend
    assert error(step(model, chats())[1], want) < 2e-4


@pytest.mark.exhaustive
def test_a_compiled_model_gets_the_right_gradient():
    model = adapted("gemma4_text")
    want = step(model, chats())[1]
    use_backend(model)
    model.gradient_checkpointing_enable({"use_reentrant": True})
    assert error(step(torch.compile(model, backend="eager"), chats())[1], want) < 2e-4

    report = use_backend(other := adapted("gemma4_text", hidden_size=48), packing=True)
    step(other, chats())
    assert report.packed_share < 1, "what the compiler has left in the family's module is no patch"


def test_check_backend_compares_with_the_right_gradient():
    model = adapted("gemma4_text")
    model.gradient_checkpointing_enable({"use_reentrant": True})
    assert check_backend(model, chats()).agrees


def with_own_function(model, use_reentrant):
    model.enable_input_require_grads()
    model.get_base_model()._set_gradient_checkpointing(
        gradient_checkpointing_func=lambda layer, *args: checkpoint(layer, *args, use_reentrant=use_reentrant)
    )
    return model


def test_another_packages_function_stops_only_if_it_is_reentrant():
    model = adapted("gemma4_text")
    want = step(model, chats())[1]
    use_backend(model)
    assert error(step(with_own_function(model, False), chats())[1], want) < 2e-4
    with pytest.raises(RuntimeError, match=r"share keys and values.*\"use_reentrant\": False"):
        step(with_own_function(model, True), chats())

    model.gradient_checkpointing_enable({"use_reentrant": False})  # as the error says
    assert error(step(model, chats())[1], want) < 2e-4


def test_other_models_keep_reentrant_checkpointing():
    use_backend(model := adapted("gemma4_text", num_kv_shared_layers=0))
    model.gradient_checkpointing_enable({"use_reentrant": True})
    modes = []
    model.get_base_model().model.layers[0].mlp.register_forward_hook(lambda *_: modes.append(torch.is_grad_enabled()))
    model(**chats())
    assert modes == [False]
