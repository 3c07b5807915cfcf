"""With each kind of dropout, a step on CUDA has the gradient that PEFT gives for the same masks."""

import contextlib
import copy
import functools

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from gpu_steps import (
    IS_T4,
    LEAN,
    SIZES,
    Step,
    assert_as_close_as_peft,
    batch_of,
    loss_and_gradients,
    paths_of_a_real_model,
)
from observed import IS_STAND_IN
from tsugi_kpool import ops, reference, use_backend
from tsugi_kpool.backend.rewrites.packing.batch import Batch

LORA = dict(lora_dropout=0.2)


def bert():
    config = transformers.BertConfig(**SIZES, num_hidden_layers=2, num_attention_heads=4)
    lora = LoraConfig(target_modules=["query", "value"], init_lora_weights=False, **LORA)
    exact = get_peft_model(transformers.BertForMaskedLM(config), lora).train()
    return copy.deepcopy(exact).cuda(), exact


MODELS = {
    "LoRA": Step(lora=LORA).models,
    "LoRA on NF4": Step(lora=LORA, weights="nf4").models,
    "attention": Step(fields=dict(attention_dropout=0.2)).models,
    "all of GPT-2": Step("gpt2", dict(attn_pdrop=0.2, resid_pdrop=0.2, embd_pdrop=0.2), LORA).models,
    "all of BERT": bert,
}


def drop_as_the_backend(name, p, layout, dtypes, x):
    """Draw a mask for the tokens that the backend computes, and with its kernels' generator where it uses that.

    A device's mask depends on the dtype. So all passes use the one that a layer has first seen.
    """
    is_packed = layout is not None and "bert.embeddings" not in name
    shape = (1, len(layout.kept), x.shape[2]) if is_packed else x.shape
    if "lora_dropout" in name and not IS_T4:
        rng = ops.draw_rng(x.device).cpu()
        factors = reference.dropout_factors(rng, shape[0] * shape[1], shape[2], p, torch.float32).view(shape).cuda()
    else:
        factors = nn.functional.dropout(torch.ones(shape, device="cuda", dtype=dtypes.setdefault(name, x.dtype)), p)
        factors = factors.bool() / (1 - p)
    return (x * (layout.unpack(factors) if is_packed else factors)).to(x.dtype)


def by_peft(model, batch, layout, dtypes, autocast):
    dropouts = {name: module for name, module in model.named_modules() if isinstance(module, nn.Dropout)}
    for name, module in dropouts.items():
        module.forward = functools.partial(drop_as_the_backend, name, module.p, layout, dtypes)
    results = loss_and_gradients(model, batch, autocast)
    for module in dropouts.values():
        del module.forward
    return results


def same_masks_in_attention(kind):
    """On a device, each fused kernel draws its own masks, and float32 takes another one than 16 bits do."""
    return contextlib.nullcontext() if IS_STAND_IN or "LoRA" in kind else sdpa_kernel(SDPBackend.MATH)


def compare(kind, is_packed, reentrant):
    (model, exact), batch = MODELS[kind](), batch_of("prefixes")
    layout = Batch(batch, True).row_layout(model.device, False, None) if is_packed else None
    dtypes = {}
    with paths_of_a_real_model(), same_masks_in_attention(kind):
        of_peft = by_peft(model, batch, layout, dtypes, True)
        want = by_peft(exact.cuda(), batch, layout, dtypes, False)

        report = use_backend(model, **LEAN if is_packed else {})
        assert_as_close_as_peft(loss_and_gradients(model, batch), of_peft, want)
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        assert_as_close_as_peft(loss_and_gradients(model, batch), of_peft, want)
    assert (report.packed_share < 1) == is_packed and not report.fallback_calls


def test_every_dropout_at_once():
    compare("all of GPT-2", is_packed=True, reentrant=False)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("is_packed", [False, True], ids=["padded", "packed"])
@pytest.mark.parametrize("reentrant", [False, True], ids=["checkpoints", "reentrant checkpoints"])
def test_dropout(kind, is_packed, reentrant):
    compare(kind, is_packed, reentrant)
