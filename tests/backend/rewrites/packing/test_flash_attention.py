"""A model that attends with a FlashAttention is packed into one row, and keeps that kernel with its options."""

import pytest
import torch

from decoders import adapted, chats, compare_step, joined
from support import flash_attention
from tsugi_kpool.backend.rewrites.layers import flash

LEAN = dict(packing=True, logits=False)
#: Gemma 2 caps its scores, which "sdpa" would ignore.
FAMILIES = {
    "llama": {},
    "mistral": dict(sliding_window=8),
    "gemma2": dict(attn_logit_softcapping=0.5),
    "qwen3_moe": {},
}
BATCHES = {
    "right": chats,
    "left": lambda: chats("left"),
    "positions": lambda: joined(chats()),
    "boundaries": lambda: joined(chats(), return_flash_attn_kwargs=True),
}


@pytest.fixture(autouse=True)
def with_flash_attention():
    flash._verdict.cache_clear()
    with flash_attention.installed():
        yield
    flash._verdict.cache_clear()


def model_of(family="llama"):
    return flash_attention.use(adapted(family, **FAMILIES.get(family, {})))


@pytest.mark.sample(4)
@pytest.mark.parametrize("rows", BATCHES)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_packed_row_has_the_gradients_of_the_padded_batch(family, rows):
    *_, report = compare_step(model_of(family), BATCHES[rows](), **LEAN)
    assert report.rewrite_calls["packing into one row"].fast_calls == 1
    assert report.rewrite_calls["attention"].fast_calls == 2 and report.packed_share < 0.7


@pytest.mark.parametrize("rows", [1, 2])
def test_sequences_that_only_sdpa_would_separate_stay_together(rows):
    ids = chats()["input_ids"][:rows, :12]
    positions = torch.tensor([0, 1, 2, 3, 0, 1, 2, 3, 2, 3, 4, 5]).expand(rows, -1)
    with pytest.warns(UserWarning, match="FlashAttention separates the sequences elsewhere"):
        compare_step(model_of(), dict(input_ids=ids, labels=ids, position_ids=positions, use_cache=False), **LEAN)


def test_a_kernel_that_aligns_its_mask_otherwise_gets_no_packed_row(monkeypatch):
    right = flash_attention.hidden_keys
    monkeypatch.setattr(
        flash_attention, "hidden_keys", lambda queries, keys, *sides: right(keys, keys, *sides)[:queries]
    )
    *_, report = compare_step(model_of(), chats(), **LEAN)
    (reason,) = report.rewrite_calls["packing into one row"].fallback_calls
    assert "attends differently within a packed row" in reason


def test_code_for_flash_attention_alone_is_noticed():
    from transformers.models.llama.modeling_llama import LlamaAttention
    from transformers.models.qwen2_vl.modeling_qwen2_vl import VisionAttention

    assert flash.refuse_code([LlamaAttention]) is None
    assert "VisionAttention has its own code" in str(flash.refuse_code([LlamaAttention, VisionAttention]))
