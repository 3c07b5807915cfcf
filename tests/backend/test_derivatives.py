"""Second and batched derivatives of a decoder equal PEFT's."""

import contextlib

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from decoders import adapted, chats, error
from tsugi_kpool import use_backend
from tsugi_kpool.backend.rewrites.base import grants
from tsugi_kpool.backend.rewrites.head import chunked as head
from tsugi_kpool.backend.rewrites.head import loss


@pytest.fixture(autouse=True)
def small_tensors_are_rewritten(monkeypatch):
    monkeypatch.setattr(grants, "MIN_ELEMENTS", 0)
    monkeypatch.setattr(loss, "_MIN_LOGITS", 0)
    monkeypatch.setattr(head, "chunk_rows", lambda *_: 16)


def trained(model):
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def flat(tensors):
    return torch.cat([tensor.flatten() for tensor in tensors])


def hessian_vector_product(model, batch):
    first = torch.autograd.grad(model(**batch).loss, trained(model), create_graph=True)
    return flat(torch.autograd.grad(flat(first).square().sum(), trained(model)))


def jacobian_vector_product(model, batch):
    def logits(x):
        return model(inputs_embeds=x, attention_mask=batch["attention_mask"]).logits[batch["attention_mask"].bool()]

    x = model.get_input_embeddings()(batch["input_ids"])
    return torch.autograd.functional.jvp(logits, x, x.flip(1))[1]


def vmap_over_grad(model, batch):
    total = model(**batch).loss
    return flat(torch.vmap(lambda x: torch.autograd.grad(total, trained(model), x))(torch.tensor([1.0, -2.0])))


def batched_grad(model, batch):
    weights = torch.tensor([1.0, -2.0])
    return flat(torch.autograd.grad(model(**batch).loss, trained(model), weights, is_grads_batched=True))


@pytest.mark.pairwise
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kernel", ["chosen by the user", "default"])
@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("derivative", [hessian_vector_product, jacobian_vector_product, vmap_over_grad, batched_grad])
def test_derivative_matches_peft(derivative, is_packed, kernel):
    """PEFT has second derivatives only with torch's math kernel. The CPU kernel has them in any case."""
    model, batch = adapted("gemma3_text", sliding_window=10 if is_packed else 64), chats("left")
    if not is_packed:
        batch["attention_mask"] = torch.ones_like(batch["attention_mask"])
    with sdpa_kernel(SDPBackend.MATH):
        want = derivative(model, batch)

    report = use_backend(model, packing=is_packed, logits=False)
    with contextlib.nullcontext() if kernel == "default" else sdpa_kernel(SDPBackend.MATH):
        assert error(derivative(model, batch), want) < 1e-3
    assert (report.packed_share < 1) == is_packed
