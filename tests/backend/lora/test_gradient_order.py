"""ZeRO and transformers' FSDP reduce gradients as they arrive, so every route must deliver them in PEFT's order."""

import contextlib

import pytest
import torch

from decoders import adapted, chats
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import grants


def arrivals(model, autocast):
    names = []
    with contextlib.ExitStack() as hooks:
        for name, each in model.named_parameters():
            if each.requires_grad:
                hooks.enter_context(each.register_post_accumulate_grad_hook(lambda _, name=name: names.append(name)))
        with torch.autocast("cpu", enabled=autocast):
            loss = model(**chats()).loss
        loss.backward()
    return names


@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("least_elements", [0, 2**30])
def test_gradients_arrive_in_the_same_order_for_any_size_of_batch(least_elements, autocast, monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", least_elements)
    model = adapted()
    of_peft = arrivals(model, autocast)
    use_backend(model, packing=True, logits=False)
    assert arrivals(model, autocast) == of_peft and len(of_peft) == 28
